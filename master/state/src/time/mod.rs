//! The arithmetic of the cluster time (`docs/design/raft.md`, I20). The master has the clock.

pub mod backup_dates;
mod reading;

pub use reading::{Reading, lock_end_ms, start_of_extended_lock};

/// Clocks that differ by no more than this agree.
pub const TOLERANCE_MS: u64 = dfs_proto::limits::CLOCK_WARNING_MS;
#[cfg(test)]
pub const DAY_MS: u64 = 86_400_000;
