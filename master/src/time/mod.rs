//! The cluster time, which a master uses in place of its machine's wall clock (`docs/design/time.md`, I20).
//!
//! This folder has the clock and its arithmetic. `timekeeper/` sets it.

pub mod backup_dates;
mod clock;
mod reading;
pub mod vote;

pub use clock::ClusterClock;
pub use reading::{Reading, lock_end_ms, start_of_extended_lock};

/// Clocks that differ by no more than this agree.
pub const TOLERANCE_MS: u64 = dfs_proto::limits::CLOCK_WARNING_MS;
/// The start of 2020. A clock that shows less was never set.
pub const EARLIEST_MS: u64 = 1_577_836_800_000;
/// Within this distance of the machine's wall clock, the cluster time is that clock's.
pub const SNAP_MS: u64 = 1_000;
#[cfg(test)]
pub const DAY_MS: u64 = 86_400_000;
