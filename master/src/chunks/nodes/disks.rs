//! The disks of the chunk daemons. Each daemon owns their state, and reports it in its heartbeats.

use super::{Node, Nodes};
use crate::chunks::manager::ChunkManager;
use crate::chunks::replicas;
use dfs_proto::limits::WANTED_SEALS_MAX;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{DirState, Disk};
use dfs_proto::{ChunkId, NodeId};

impl Nodes {
    /// The disks of every daemon that has reported to this leader.
    pub fn disks(&self) -> Vec<Disk> {
        let now = self.clock.boot();
        let disk = |node: &Node, dir: &DirState| Disk {
            node: node.row.node,
            host: node.row.host.clone(),
            is_current: node.responds(now),
            dir: Some(dir.clone()),
        };

        let mut disks = Vec::new();
        for node in self.table().nodes.values() {
            disks.extend(node.heartbeat.iter().flat_map(|beat| &beat.dirs).map(|dir| disk(node, dir)));
        }
        disks
    }

    pub fn disk(&self, node: NodeId, path: &str) -> Option<DirState> {
        self.read_heartbeat(node, |beat| beat.dirs.iter().find(|dir| dir.path == path).cloned())?
    }

    /// A warning for each drain of a disk that cannot go on.
    pub fn stalled_disk_drains(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (id, node) in &self.table().nodes {
            let dirs = node.heartbeat.iter().flat_map(|beat| &beat.dirs);
            for dir in dirs.filter(|dir| dir.draining && !dir.failed && !dir.problem.is_empty()) {
                warnings.push(format!(
                    "chunk daemon {:016x}: the drain of {} waits: {}",
                    id.get(),
                    dir.path,
                    dir.problem
                ));
            }
        }
        warnings
    }
}

/// Seals the open chunks that a daemon wants to move off a draining disk.
pub fn seal_wanted(manager: &ChunkManager, node: NodeId, chunks: &[u64]) {
    for chunk in
        chunks.iter().take(WANTED_SEALS_MAX).filter_map(|chunk| replicas::read(manager, ChunkId(*chunk)))
    {
        if chunk.phase() == Phase::Open && chunk.nodes.contains(&node.get()) {
            manager.tasks.seal(ChunkId(chunk.chunk), false);
        }
    }
}
