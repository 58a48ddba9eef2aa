//! Chunk management: the leader's view of the chunk daemons, replica placement, and the background jobs that
//! maintain chunks.
//!
//! `manager.rs` holds what they share. Each job has a folder, in which `plan.rs` decides and `run.rs`
//! proposes commands and sends orders to the daemons. The folder reaches client sessions only through the
//! trait `SessionView`.

pub(crate) mod allocate;
pub(crate) mod classes;
pub mod compact;
pub(crate) mod convert;
pub mod dead_bytes;
pub mod defragment;
pub(crate) mod gc;
pub(crate) mod host_loss;
pub(crate) mod locations;
pub(crate) mod maintenance;
pub(crate) mod manager;
pub(crate) mod nodes;
pub mod placement;
pub(crate) mod reconcile;
pub(crate) mod recovery;
pub(crate) mod reencrypt;
pub mod repair;
pub(crate) mod replicas;
pub mod replication_factor;
pub(crate) mod reports;
mod rewrite;
pub(crate) mod scanner;
pub mod seal;
pub(crate) mod space;
pub(crate) mod stripe;
mod striping;
pub(crate) mod task_queue;
pub(crate) mod tiers;
pub(crate) mod worker;
pub(crate) mod write_quorum;
