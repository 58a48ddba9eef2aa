//! Replica reconciliation: compares a daemon's chunk report with the applied state, then closes, re-adds or
//! deletes each replica that differs.

mod plan;
mod run;

pub use plan::{Report, evaluate};
pub(super) use run::{DELETED, delete, reconcile_replica};
