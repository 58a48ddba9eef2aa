//! Replica reconciliation: compares a daemon's chunk report with the applied state, then closes, re-adds or
//! deletes each replica that differs.
//!
//! A daemon may finish a command after the leader has stopped waiting. So it also reports each replica that
//! it has copied or rewritten, and its unsealed replicas periodically. A missing replica is confirmed with a
//! seal command, whose response reflects all earlier commands.

mod plan;
mod run;

pub use plan::{Report, evaluate};
pub(super) use run::{DELETED, delete, reconcile_replica};
