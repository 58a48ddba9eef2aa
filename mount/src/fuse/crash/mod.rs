//! What a mount records for the case that it crashes, and what the next process makes of that
//! (`docs/design/crash-recovery.md`).

mod plan;
mod records;
mod reopen;
mod tracking;

pub use tracking::CrashTracker;
