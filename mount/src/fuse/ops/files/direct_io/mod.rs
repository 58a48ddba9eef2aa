//! Direct writes, which bypass the kernel's pages.
//!
//! With FUSE_ASYNC_DIO the kernel sends all parts of an asynchronous call at once, and does not wait for AIO
//! and io_uring calls within the file's size. The mount then does what the kernel and its inode lock no longer
//! do (docs/adr/0038-asynchronous-direct-io.md):
//!
//! | module | job |
//! |---|---|
//! | [`arrival`] | restore the order of writes |
//! | [`mod@write`] | buffer a write in its turn; invalidate attributes, and sync, after it |
//! | [`failure`] | stop a call at its first failed part; ignore the kernel's truncation |
//! | [`privileges`] | keep a program from running with a set-id bit that it has lost |

pub mod arrival;
pub mod failure;
mod privileges;
mod write;
