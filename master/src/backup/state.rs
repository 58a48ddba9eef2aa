//! The leader's state for backups.

use crate::chunks::manager::ChunkManager;
use crate::leader::state::LeaderState;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The leader's state for backups. The term owns it. It has no lock besides the permit.
pub struct Backups {
    pub leader: Arc<LeaderState>,
    pub chunks: Arc<ChunkManager>,
    /// Held while a backup runs.
    pub permit: Arc<Semaphore>,
}

impl Backups {
    pub fn new(leader: Arc<LeaderState>, chunks: Arc<ChunkManager>) -> Self {
        Self { leader, chunks, permit: Arc::new(Semaphore::new(1)) }
    }
}
