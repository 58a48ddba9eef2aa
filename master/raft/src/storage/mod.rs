//! Local storage of a master: the state store, checkpoints, the disk reserve and the identity of the data
//! directory.
//!
//! The cargo feature `sim` adds an in-memory twin of all of it for the simulator.

pub mod checkpoint;
pub mod cold_reads;
pub mod disk_reserve;
pub mod files;
pub mod founding_marker;
pub mod identity;
pub mod join_marker;
pub(crate) mod log_record;
pub mod name_journal;
pub(crate) mod partial_checkpoint;
pub mod raft_meta;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod sim;
pub mod start_error;
pub mod state_store;

pub use checkpoint::{CheckpointData, CheckpointWriter, Checkpoints};
#[cfg(any(test, feature = "sim"))]
pub use sim::{Crashed, SimStorage};
#[cfg(any(test, feature = "sim"))]
use std::sync::Arc;

/// Where a master keeps its log and state.
#[derive(Clone)]
pub enum Storage {
    Disk,
    /// In memory that outlives a restart of the simulated master.
    #[cfg(any(test, feature = "sim"))]
    Sim(Arc<SimStorage>),
}
