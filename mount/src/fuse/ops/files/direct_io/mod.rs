//! Direct I/O: reads and writes that bypass the page cache.
//!
//! With FUSE_ASYNC_DIO the kernel sends all parts of a call at once, and does not wait for AIO and io_uring
//! calls within the file's size. The mount then does what the kernel and its inode lock no longer do
//! (docs/adr/0038-asynchronous-direct-io.md):
//!
//! | module | job |
//! |---|---|
//! | [`arrival`], [`queue`] | restore the order of writes |
//! | [`mod@write`] | invalidate pages and attributes, and sync, after a write |
//! | [`failure`] | stop a call at its first failed part; ignore the kernel's truncation |
//! | [`refresh`] | make up for the attributes that the kernel discards when a call completes |

pub mod arrival;
pub mod failure;
pub mod queue;
mod read;
mod refresh;
pub mod table;
mod write;
