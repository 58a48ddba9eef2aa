//! Leases: the right of a session to cache an inode, or to buffer writes to it.
//!
//! `table/` decides grants and recalls. `hint_queue.rs` and `hint_writer.rs` keep the lease hints in the log
//! up to date. `getattr_callbacks.rs` tracks callbacks to holders of write leases. `shared_directories.rs`
//! finds the directories on which leases would only cause recalls.

pub(crate) mod getattr_callbacks;
pub(crate) mod hint_queue;
pub(crate) mod hint_writer;
pub(crate) mod shared_directories;
pub mod table;
