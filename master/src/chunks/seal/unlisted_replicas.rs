//! Stray replicas: sealed replicas on daemons that an unsealed chunk does not list. Sealing takes them into
//! account.

use dfs_proto::{ChunkId, NodeId};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};

/// Unlisted daemons that have sealed replicas of chunks that are not sealed in this state. They arise after a
/// restore from a backup that predates the seal, or when the listed daemons had no space. At most one entry
/// for each such replica.
#[derive(Default)]
pub struct StrayReplicas(Mutex<BTreeMap<ChunkId, BTreeSet<NodeId>>>);

impl StrayReplicas {
    fn map(&self) -> MutexGuard<'_, BTreeMap<ChunkId, BTreeSet<NodeId>>> {
        self.0.lock()
    }

    pub fn add(&self, chunk: ChunkId, node: NodeId) {
        self.map().entry(chunk).or_default().insert(node);
    }

    pub fn of(&self, chunk: ChunkId) -> Vec<NodeId> {
        self.map().get(&chunk).map(|nodes| nodes.iter().copied().collect()).unwrap_or_default()
    }

    /// Removes and returns the strays of a chunk that is now sealed.
    pub fn forget(&self, chunk: ChunkId) -> BTreeSet<NodeId> {
        self.map().remove(&chunk).unwrap_or_default()
    }
}
