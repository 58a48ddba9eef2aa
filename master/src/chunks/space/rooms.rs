//! The space of each chunk daemon, and how much of it files can use.

use crate::chunks::manager::ChunkManager;
use crate::chunks::placement::{Health, min_free_space};
use crate::chunks::write_quorum;
use crate::state::{self, Kv};
use dfs_proto::v1::{ChunkState, Heartbeat};
use dfs_proto::{ByteLen, ChunkId, NodeId};
use std::collections::BTreeMap;
use std::io;

/// The space of a daemon that takes new chunks.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    pub node: NodeId,
    pub total: u64,
    pub free: u64,
    /// What its chunks take.
    pub used: u64,
    /// What must be deleted before any byte is free.
    pub deficit: u64,
}

impl Room {
    fn of(node: NodeId, beat: &Heartbeat) -> Self {
        Self {
            node,
            total: beat.total_bytes,
            free: beat.free_bytes,
            used: beat.used_bytes,
            deficit: beat.deficit_bytes,
        }
    }

    pub fn free_after(&self, deleted: u64) -> u64 {
        self.free.saturating_add(deleted.min(self.used)).saturating_sub(self.deficit)
    }
}

pub fn read(manager: &ChunkManager) -> Vec<Room> {
    let daemons = manager.nodes.candidates().into_iter();
    daemons
        .filter(|daemon| daemon.health != Health::Dead && !daemon.draining)
        .filter_map(|daemon| manager.nodes.read_heartbeat(daemon.node, |beat| Room::of(daemon.node, beat)))
        .collect()
}

/// Bytes on each daemon.
#[derive(Clone, Debug, Default)]
pub struct ByDaemon(pub BTreeMap<NodeId, u64>);

impl ByDaemon {
    pub fn on(&self, node: NodeId) -> u64 {
        self.0.get(&node).copied().unwrap_or(0)
    }

    pub fn add_all(&mut self, more: &Self) {
        for (node, bytes) in &more.0 {
            *self.0.entry(*node).or_default() += bytes;
        }
    }

    /// Adds `bytes` of a chunk on the daemons that [`holders`] has found.
    pub fn count(&mut self, chunk: &ChunkState, holders: &[NodeId], bytes: u64) {
        for node in holders {
            *self.0.entry(*node).or_default() += bytes / u64::from(chunk.form().data.max(1));
        }
    }
}

/// The daemons that have a replica or a fragment of a chunk.
pub fn holders(kv: &dyn Kv, chunk: &ChunkState) -> io::Result<Vec<NodeId>> {
    let mut nodes = chunk.nodes.clone();
    for id in chunk.form().fragments(ChunkId(chunk.chunk)) {
        nodes.extend(state::chunk_state(kv, id)?.unwrap_or_default().nodes);
    }
    Ok(nodes.into_iter().map(NodeId).collect())
}

/// The bytes of files with the default policy that fit, if each daemon deletes so much.
pub fn writable_bytes(manager: &ChunkManager, deleted: impl Fn(&Room) -> u64) -> u64 {
    let replicas = manager.leader.replicas.max(1);
    let least = min_free_space(ByteLen(manager.leader.chunk_size)).get();
    let usable = |free: u64| if free < least { 0 } else { free };
    let free = read(manager).iter().map(|room| usable(room.free_after(deleted(room)))).collect();
    fitting_bytes(free, replicas as usize, write_quorum::required(manager, 0, replicas))
}

/// A daemon takes only one replica of a byte, so what a few have beyond the others is of no use.
fn fitting_bytes(mut free: Vec<u64>, replicas: usize, quorum: usize) -> u64 {
    free.sort_unstable_by_key(|bytes| std::cmp::Reverse(*bytes));
    let without_largest = |count: usize| {
        free.iter().skip(count).copied().fold(0, u64::saturating_add) / (replicas - count) as u64
    };

    let with_all_replicas = (0..replicas).map(without_largest).min().unwrap_or(0);
    let with_quorum = free.iter().take(quorum).min().copied().unwrap_or(0);
    with_all_replicas.max(with_quorum).min(without_largest(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_on_too_few_daemons_is_not_free() {
        let fitting = |free: &[u64]| fitting_bytes(free.to_vec(), 3, 2);
        assert_eq!(fitting(&[90, 90, 90, 90]), 120);
        assert_eq!(fitting(&[0, 0, 900]), 0);
        assert_eq!(fitting(&[10, 900, 10]), 10);
        assert_eq!(fitting(&[10, 10, 900, 10, 10]), 20);
        assert_eq!(fitting(&[0, 90, 90]), 60);
        assert_eq!(fitting(&[90]), 30);
        assert_eq!(fitting(&[]), 0);
    }
}
