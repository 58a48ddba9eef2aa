//! The FUSE adapter's part of a takeover: pausing the mount, saving its state, and serving a connection that
//! another process has initialized. `process/takeover/` drives it.
//!
//! | state | how it moves |
//! |---|---|
//! | The session, open files and locks | Reclaimed with an ordinary hello, so the masters need no support |
//! | Leases | Reclaimed as read leases, with their deadline. The kernel's caches stay valid |
//! | Lookup counts, cached names, handles, unreported errors | In the snapshot |
//! | Dirty pages of shared mappings | They stay in the kernel, until the new process has them written back |
//! | Open chunks | The new process has them sealed |
//! | Blocked lock requests | Replayed. They lose their place in the leader's queue, as after a reconnect |
//!
//! A request must be answered on the descriptor that read it, so all readers share one. The old process may
//! have read a waiter's only `FUSE_INTERRUPT`. The new one answers that with EAGAIN, so the kernel sends it
//! again.

pub mod lock_waits;
pub mod reader_gate;
pub mod replay;
mod snapshot;
