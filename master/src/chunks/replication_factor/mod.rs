//! Replication factor changes: propagates a file's new replication factor to its chunks. Repair then adds or
//! drops the replicas.

pub mod plan;
mod run;
mod sweep;

pub(crate) use run::ReplicationUpdater;
