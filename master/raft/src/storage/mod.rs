//! Local storage of a master: the state store, checkpoints, the disk reserve and the identity of the data
//! directory.
//!
//! All files but those of sled and `lsm-tree` are accessed through [`dfs_env::Disk`]. The cargo feature `sim` adds
//! a state store in memory for the simulator.

pub mod checkpoint;
pub mod cold_reads;
pub mod disk_reserve;
pub mod files;
pub mod founding_marker;
pub mod identity;
pub mod join_marker;
pub mod name_journal;
pub(crate) mod partial_checkpoint;
pub mod raft_meta;
pub mod start_error;
pub mod state_store;

pub use checkpoint::{CheckpointData, CheckpointWriter, Checkpoints};
#[cfg(any(test, feature = "sim"))]
pub use state_store::sim::SimStore;
#[cfg(any(test, feature = "sim"))]
use std::sync::Arc;
use std::time::Duration;

/// A new file of the log begins once the last one has this size.
pub(crate) const LOG_FILE_BYTES: usize = 32 << 20;

/// Where a master keeps its state store.
#[derive(Clone)]
pub enum Storage {
    Disk,
    /// In memory that outlives a restart of the simulated master.
    #[cfg(any(test, feature = "sim"))]
    Sim(Arc<SimStore>),
}

impl Storage {
    /// The simulated time from a write to the log to the end of its sync.
    pub(crate) fn sync_time(&self) -> Duration {
        match self {
            Self::Disk => Duration::ZERO,
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(store) => store.sync_time(),
        }
    }

    pub(crate) fn log_file_bytes(&self) -> usize {
        match self {
            Self::Disk => LOG_FILE_BYTES,
            #[cfg(any(test, feature = "sim"))]
            Self::Sim(store) => store.log_file_bytes(),
        }
    }
}
