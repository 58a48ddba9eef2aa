//! Request handlers, one module for each family of FUSE operations.

pub mod dirs;
pub mod files;
pub mod getattr;
pub mod init;
pub mod ioctl;
pub mod lock_owners;
pub mod locks;
pub mod lookup;
pub mod names;
mod personal;
pub mod removals;
pub mod setattr;
mod snapshot_times;
pub mod statfs;
pub mod sync_fs;
pub mod xattrs;
