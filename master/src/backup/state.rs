//! The leader's state for backups.

use super::automatic::run::AutomaticBackups;
use crate::chunks::manager::ChunkManager;
use crate::leader::state::LeaderState;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The leader's state for backups. The term owns it.
pub struct Backups {
    pub leader: Arc<LeaderState>,
    pub chunks: Arc<ChunkManager>,
    /// Held while an explicit backup runs.
    pub permit: Arc<Semaphore>,
    pub automatic: AutomaticBackups,
    /// Held while a verification uses the scratch directory.
    pub verifying: Semaphore,
}

impl Backups {
    pub fn new(leader: Arc<LeaderState>, chunks: Arc<ChunkManager>) -> Self {
        Self {
            leader,
            chunks,
            permit: Arc::new(Semaphore::new(1)),
            automatic: AutomaticBackups::default(),
            verifying: Semaphore::new(1),
        }
    }
}
