//! File I/O.

mod close;
mod open;
mod open_intent;
mod read;
mod write;

pub(in crate::vfs) use open_intent::OpenIntent;
