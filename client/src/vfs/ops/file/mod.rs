//! File I/O.

mod close;
mod disk_cache;
mod lingering;
mod mapping;
mod open;
mod open_intent;
mod read;
mod read_cache;
mod truncation;
mod unopened;
mod wal_index;
mod write;

pub(in crate::vfs) use lingering::LingeringOpens;
pub(in crate::vfs) use open_intent::OpenIntent;
pub(in crate::vfs) use truncation::Truncation;
pub(in crate::vfs) use wal_index::WalIndex;
