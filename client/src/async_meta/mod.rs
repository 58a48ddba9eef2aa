//! Asynchronous metadata operations: namespace and attribute changes that the client acknowledges to the
//! application before the master has applied them.
//!
//! Under write leases on every inode that an operation touches, the client can compute the outcome itself.
//! This folder holds the bookkeeping, which does no I/O and knows neither the session nor the VFS. Two
//! modules of the same name drive it: `vfs/async_meta/` decides whether an operation may be asynchronous and
//! updates the caches, and `session/async_meta/` sends it, checks the answer and replays it.

mod backlog;
pub(crate) mod contention;
pub(crate) mod deferred_errors;
pub(crate) mod idle_leases;
pub(crate) mod inode_numbers;
pub(crate) mod ordered_queue;
pub(crate) mod refused_resizes;
pub(crate) mod tracker;
pub(crate) mod turns;
pub(crate) mod xattrs;
