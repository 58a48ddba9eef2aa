//! What a mount records for the case that it crashes, and what the next process makes of that
//! (`docs/design/data.md`).
//!
//! | state | after the crash |
//! |---|---|
//! | The session | A new one. The old one expires, as that of a dead machine |
//! | Closed files and changes of names | Replayed from the journal before any request is read |
//! | Cached names and attributes | They time out before the old session's leases end |
//! | Cached pages | Invalidated for the files that were open. Those of others go with their next open |
//! | Lookup counts | An unknown inode enters the table with its first request |
//! | Handles | Opened again if they have lost nothing. The others stay in the table until they are closed |
//!
//! If the journal is missing or damaged, or meets a conflict, all recorded changes count as lost. The old
//! session is not ended at once, because before Linux 6.16 the kernel cannot drop all cached names. A kill
//! between an open's record and its reply leaves a handle that is never closed.

mod plan;
mod records;
mod reopen;
mod tracking;

pub use tracking::CrashTracker;
