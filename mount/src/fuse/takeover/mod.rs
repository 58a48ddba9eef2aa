//! The FUSE adapter's part of a takeover: pausing the mount, saving its state, and serving a connection that
//! another process has initialized. `process/takeover/` drives it.

pub mod lock_waits;
pub mod reader_gate;
pub mod replay;
mod snapshot;
