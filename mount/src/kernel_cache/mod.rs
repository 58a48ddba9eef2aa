//! Kernel cache tracking: which inodes, pages and directory entries the kernel may hold, and the
//! notifications that invalidate them.
//!
//! These modules keep records and send notifications. `fuse/invalidation/` decides when to invalidate.

pub mod aliases;
pub mod dir_cache;
pub mod inflight_io;
pub mod inodes;
pub mod names;
pub mod node_ids;
pub mod notify;
pub mod size;
pub mod walks;
