//! The FUSE adapter: decodes a request, calls the client and replies.
//!
//! File system semantics belong to the client. The submodules handle only what is specific to FUSE: kernel
//! cache coherence, handle numbers and interrupts.

mod atime;
mod cache_mode;
mod caller;
mod convert;
mod crash;
pub mod errno;
mod fencing;
mod file_cache;
mod filesystem;
mod handles;
pub mod interrupt;
mod invalidation;
pub mod metrics;
mod name_cache;
mod ops;
mod overlay;
mod reply;
mod state;
pub mod takeover;
mod xattr_cache;

pub use atime::AtimePolicy;
pub use cache_mode::CacheMode;
pub use file_cache::helper::PathResolver;
pub use ops::init::ConnectionOptions;
pub use ops::ioctl::SERVER_PID;
pub use state::{Dfs, MountState};
