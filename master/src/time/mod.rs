//! The cluster time, which a master uses in place of its machine's wall clock (`docs/design/raft.md`, I20).
//!
//! This folder has the clock, and the state machine its arithmetic. `timekeeper/` sets it.
//!
//! The log records the time's steps, and rows keep one timestamp: a second stamp for elapsed time would need
//! a migration, and log entries on an idle cluster. In doubt, things expire late.

mod clock;
pub mod vote;

pub use crate::state::time::{Reading, TOLERANCE_MS, backup_dates};
pub use clock::ClusterClock;

/// The start of 2020. A clock that shows less was never set.
pub const EARLIEST_MS: u64 = 1_577_836_800_000;
/// Within this distance of the machine's wall clock, the cluster time is that clock's.
pub const SNAP_MS: u64 = 1_000;
#[cfg(test)]
pub const DAY_MS: u64 = 86_400_000;
