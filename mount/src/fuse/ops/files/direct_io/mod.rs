//! Direct writes, which bypass the kernel's pages.
//!
//! With FUSE_ASYNC_DIO the kernel sends all parts of an asynchronous call at once, and does not wait for AIO
//! and io_uring calls within the file's size. The mount then does what the kernel and its inode lock no
//! longer do:
//!
//! | module | job |
//! |---|---|
//! | [`arrival`] | restore the order of writes |
//! | [`mod@write`] | buffer a write in its turn; invalidate attributes, and sync, after it |
//! | [`failure`] | stop a call at its first failed part; ignore the kernel's truncation |
//! | [`privileges`] | keep a program from running with a set-id bit that it has lost |
//!
//! With 4,096 direct requests waiting, readahead, the write-back of mappings and the recalls that need them
//! wait too. For a mount by a user other than root, the kernel's `max_user_bgreq` may be lower.
//!
//! Without `FUSE_ASYNC_DIO`, a database gets one request for each round trip. A single reader thread would
//! keep the order, but slow every parallel workload. Parts cannot be ordered by offset, because only the
//! kernel knows that of an append.

pub mod arrival;
pub mod failure;
mod privileges;
mod write;
