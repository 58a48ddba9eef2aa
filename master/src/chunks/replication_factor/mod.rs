//! Replication factor changes: propagates a file's new replication factor to its chunks. Repair then adds or
//! drops the replicas. The state crate has the planner, `replication_plan`.

mod run;
mod sweep;

pub(crate) use run::ReplicationUpdater;
