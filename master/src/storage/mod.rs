//! Local storage of a master: the state store, checkpoints, the disk reserve and the identity of the data
//! directory.
//!
//! The cargo feature `sim` adds an in-memory twin of all of it for the simulator.

pub(crate) mod checkpoint;
pub(crate) mod disk_reserve;
pub(crate) mod files;
pub(crate) mod founding_marker;
pub(crate) mod identity;
pub(crate) mod join_marker;
pub(crate) mod log_record;
pub(crate) mod partial_checkpoint;
pub(crate) mod raft_meta;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod sim;
pub(crate) mod state_store;

#[doc(hidden)]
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
