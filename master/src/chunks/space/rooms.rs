//! The space of each chunk daemon, and how much of it files can use.

use crate::chunks::manager::ChunkManager;
use crate::chunks::placement::{Health, min_free_space};
use crate::chunks::write_quorum;
use crate::state::{self, Kv};
use dfs_proto::v1::{ChunkState, Heartbeat};
use dfs_proto::{ByteLen, ChunkId, NodeId};
use std::cmp::Reverse;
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
    /// The part of `free` that is not on its emptiest disk.
    pub scattered: u64,
}

impl Room {
    fn of(node: NodeId, beat: &Heartbeat) -> Self {
        let emptiest = beat.dirs.iter().filter(|dir| !dir.failed).map(|dir| dir.free_bytes).max();
        Self {
            node,
            total: beat.total_bytes,
            free: beat.free_bytes,
            used: beat.used_bytes,
            deficit: beat.deficit_bytes,
            scattered: beat.free_bytes.saturating_sub(emptiest.unwrap_or(u64::MAX)),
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

/// The bytes of files with the default policy that can be written, if each daemon deletes so much. The last of
/// them may get only a write quorum of replicas.
pub fn writable_bytes(manager: &ChunkManager, deleted: impl Fn(&Room) -> u64) -> u64 {
    let replicas = manager.leader.replicas.max(1);
    let quorum = write_quorum::required(manager, 0, replicas);
    fitting_with_quorum(usable_bytes(manager, deleted), replicas as usize, quorum)
}

/// The part of [`writable_bytes`] that gets all its replicas.
pub fn replicable_bytes(manager: &ChunkManager, deleted: impl Fn(&Room) -> u64) -> u64 {
    fitting(usable_bytes(manager, deleted), manager.leader.replicas.max(1) as usize)
}

/// What [`replicable_bytes`] would be on empty disks.
pub fn capacity_bytes(manager: &ChunkManager) -> u64 {
    let totals = with_disks(manager).map(|room| room.total).collect();
    fitting(totals, manager.leader.replicas.max(1) as usize)
}

/// Each daemon's free space. A chunk begins only on a disk that has a certain least.
fn usable_bytes(manager: &ChunkManager, deleted: impl Fn(&Room) -> u64) -> Vec<u64> {
    let least = min_free_space(ByteLen(manager.leader.chunk_size)).get();
    let usable = |room: Room| {
        let free = room.free_after(deleted(&room));
        if free.saturating_sub(room.scattered) < least { 0 } else { free }
    };
    with_disks(manager).map(usable).collect()
}

/// A daemon whose disks have all failed counts as a dead one does.
fn with_disks(manager: &ChunkManager) -> impl Iterator<Item = Room> {
    read(manager).into_iter().filter(|room| room.total > 0)
}

fn sum(bytes: &[u64]) -> u64 {
    bytes.iter().copied().fold(0, u64::saturating_add)
}

/// A daemon takes only one replica of a byte, so what a few have beyond the others is of no use. If there are
/// fewer daemons than replicas, each takes one.
pub fn fitting(mut free: Vec<u64>, replicas: usize) -> u64 {
    free.sort_unstable_by_key(|bytes| Reverse(*bytes));
    let copies = replicas.min(free.len());
    let without_largest = |count: usize| sum(&free[count..]) / (copies - count) as u64;
    (0..copies).map(without_largest).fold(sum(&free) / replicas as u64, u64::min)
}

fn fitting_with_quorum(mut free: Vec<u64>, replicas: usize, quorum: usize) -> u64 {
    free.sort_unstable_by_key(|bytes| Reverse(*bytes));
    let with_quorum = free.iter().take(quorum).min().copied().unwrap_or(0);
    with_quorum.min(sum(&free) / replicas as u64).max(fitting(free, replicas))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_on_too_few_daemons_is_not_free() {
        for (free, with_all_replicas, with_quorum) in [
            (&[90, 90, 90, 90][..], 120, 120),
            (&[0, 0, 900], 0, 0),
            (&[10, 900, 10], 10, 10),
            (&[10, 10, 900, 10, 10], 20, 20),
            (&[100, 1000, 1000], 100, 700),
            (&[0, 90, 90], 0, 60),
            (&[90, 90], 60, 60),
            (&[10, 90], 10, 10),
            (&[90], 30, 30),
            (&[], 0, 0),
        ] {
            assert_eq!(fitting(free.to_vec(), 3), with_all_replicas, "{free:?}");
            assert_eq!(fitting_with_quorum(free.to_vec(), 3, 2), with_quorum, "{free:?}");
        }
    }
}
