//! The leader's state for backups.

use super::automatic::run::AutomaticBackups;
use crate::chunks::manager::ChunkManager;
use crate::leader::state::LeaderState;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::sync::Semaphore;

/// Totals of the term, for `dfs jobs`. Most of this work runs outside a job.
#[derive(Default)]
pub struct Figures {
    pub exported_bytes: AtomicU64,
    /// A verification reads its file several times.
    pub verified_bytes: AtomicU64,
    pub verified_chunks: AtomicU64,
}

/// The leader's state for backups. The term owns it.
pub struct Backups {
    pub leader: Arc<LeaderState>,
    pub chunks: Arc<ChunkManager>,
    /// Held while an explicit backup runs.
    pub permit: Arc<Semaphore>,
    pub automatic: AutomaticBackups,
    /// Held while a verification uses the scratch directory.
    pub verifying: Semaphore,
    pub figures: Arc<Figures>,
}

impl Backups {
    pub fn new(leader: Arc<LeaderState>, chunks: Arc<ChunkManager>) -> Self {
        Self {
            leader,
            chunks,
            permit: Arc::new(Semaphore::new(1)),
            automatic: AutomaticBackups::default(),
            verifying: Semaphore::new(1),
            figures: Arc::default(),
        }
    }
}
