//! File I/O.

mod close;
mod disk_cache;
mod open;
mod open_intent;
mod read;
mod read_cache;
mod write;

pub(in crate::vfs) use open_intent::OpenIntent;
