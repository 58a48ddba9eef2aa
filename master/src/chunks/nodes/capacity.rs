//! The chunk daemons' free space, and the candidates for new replicas.

use super::{Node, Nodes, load};
use crate::chunks::placement::{Candidate, Domain, Health};
use dfs_proto::limits::OPERATION_MS;
use dfs_proto::storage::StorageClass;
use dfs_proto::v1::{self, Heartbeat};
use dfs_proto::{ByteLen, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Space of all daemons that are not dead, in bytes.
#[derive(Clone, Copy, Default, Debug)]
pub struct Space {
    pub total: u64,
    pub free: u64,
    /// Bytes used by chunks.
    pub chunks: u64,
}

/// Whether a daemon was seen so recently that a writer should wait for it.
fn may_return(node: &Node, now: Duration) -> bool {
    now.saturating_sub(node.seen) < Duration::from_millis(OPERATION_MS)
}

impl Nodes {
    /// The daemons for placement to choose from.
    pub fn candidates(&self) -> Vec<Candidate> {
        self.candidates_for(ByteLen(0))
    }

    /// The candidates for a chunk that initially needs `least` bytes.
    pub fn candidates_for(&self, least: ByteLen) -> Vec<Candidate> {
        let now = self.clock.boot();
        let table = self.table();
        let medians = table.medians();
        table.nodes.values().filter_map(|node| node.candidate(now, least, &medians)).collect()
    }

    /// The same among the daemons with working disks of a class, with the space of those disks.
    pub fn candidates_in(&self, class: StorageClass, least: ByteLen) -> Vec<Candidate> {
        let now = self.clock.boot();
        let table = self.table();
        let medians = table.medians();
        let candidate = |node: &Node| {
            let (free, total) = space_in(node.heartbeat.as_ref()?, class, least);
            let has_class = class == StorageClass::NONE || total.get() > 0;
            has_class.then_some(Candidate { free, total, ..node.candidate(now, least, &medians)? })
        };
        table.nodes.values().filter_map(candidate).collect()
    }

    /// The classes that disks have, each with its daemons.
    pub fn classes(&self) -> BTreeMap<StorageClass, BTreeMap<NodeId, Domain>> {
        let mut classes = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (id, node) in &self.table().nodes {
            for dir in node.heartbeat.iter().flat_map(|beat| &beat.dirs).filter(|dir| dir.class != 0) {
                classes.entry(StorageClass(dir.class)).or_default().insert(*id, node.domain());
            }
        }
        classes
    }

    /// Whether all daemons that take chunks have reported less free space than `least`. A recently seen
    /// daemon counts too, because it may return before the writer gives up. With a `quorum` above 1 it
    /// suffices that fewer daemons than that have space.
    pub fn are_full(&self, least: ByteLen, quorum: usize) -> bool {
        let now = self.clock.boot();
        let table = self.table();
        let mut taking =
            table.nodes.values().filter(|node| !node.row.draining && may_return(node, now)).peekable();
        let is_full = |node: &Node| node.heartbeat.as_ref().is_some_and(|beat| free_for(beat, least) < least);
        taking.peek().is_some() && taking.filter(|node| !is_full(node)).count() < quorum
    }

    /// Whether a known daemon may return before a writer gives up.
    pub fn may_return(&self, node: NodeId) -> bool {
        let now = self.clock.boot();
        self.table().nodes.get(&node).is_some_and(|node| may_return(node, now))
    }

    /// Adjusts a daemon's free space, until its next heartbeat, for bytes that it is about to store or
    /// delete. Otherwise all decisions between two heartbeats would choose the same emptiest daemon and
    /// overfill it.
    pub fn expect_bytes(&self, node: NodeId, class: StorageClass, more: i64) {
        let mut table = self.table();
        if let Some(beat) = table.nodes.get_mut(&node).and_then(|node| node.heartbeat.as_mut()) {
            beat.free_bytes = beat.free_bytes.saturating_sub_signed(more).min(beat.total_bytes);

            let own = beat.dirs.iter_mut().filter(|dir| class != StorageClass::NONE && serves(dir, class));
            if let Some(dir) = own.max_by_key(|dir| dir.free_bytes) {
                dir.free_bytes = dir.free_bytes.saturating_sub_signed(more).min(dir.total_bytes);
            }
        }
    }

    /// Space of the daemons that are not dead.
    pub fn space(&self) -> Space {
        let now = self.clock.boot();
        let table = self.table();
        let mut space = Space::default();
        for node in table.nodes.values().filter(|node| node.health(now) != Health::Dead) {
            if let Some(heartbeat) = &node.heartbeat {
                space.total = space.total.saturating_add(heartbeat.total_bytes);
                space.free = space.free.saturating_add(heartbeat.free_bytes);
                space.chunks = space.chunks.saturating_add(heartbeat.used_bytes);
            }
        }
        space
    }
}

impl Node {
    /// None: it has sent no heartbeat yet.
    pub(super) fn candidate(
        &self,
        now: Duration,
        least: ByteLen,
        medians: &load::Medians,
    ) -> Option<Candidate> {
        let heartbeat = self.heartbeat.as_ref()?;
        Some(Candidate {
            node: NodeId(self.row.node),
            domain: self.domain(),
            free: free_for(heartbeat, least),
            total: ByteLen(heartbeat.total_bytes),
            penalty: load::penalty(medians.slowness(self.load())),
            health: self.health(now),
            draining: self.row.draining,
        })
    }
}

/// A daemon's free space for a chunk that initially needs `least` bytes. A chunk lives in one directory, so
/// the result is zero if no single directory has that much.
fn free_for(beat: &Heartbeat, least: ByteLen) -> ByteLen {
    let takes = |dir: &v1::DirState| !dir.failed && dir.free_bytes >= least.get();
    ByteLen(if beat.dirs.is_empty() || beat.dirs.iter().any(takes) { beat.free_bytes } else { 0 })
}

fn serves(dir: &v1::DirState, class: StorageClass) -> bool {
    StorageClass(dir.class) == class && !dir.failed && !dir.draining
}

/// A daemon's free and total space in a class. As in [`free_for`], one directory must have `least` bytes.
pub(crate) fn space_in(beat: &Heartbeat, class: StorageClass, least: ByteLen) -> (ByteLen, ByteLen) {
    if class == StorageClass::NONE {
        return (free_for(beat, least), ByteLen(beat.total_bytes));
    }

    let own = || beat.dirs.iter().filter(|dir| serves(dir, class));
    let total: u64 = own().map(|dir| dir.total_bytes).sum();
    let fits = own().any(|dir| dir.free_bytes >= least.get());
    let free: u64 = if fits { own().map(|dir| dir.free_bytes).sum() } else { 0 };
    (ByteLen(free.min(beat.free_bytes)), ByteLen(total.min(beat.total_bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunks::nodes::tests::{DEAD, Stopped, seconds};
    use dfs_proto::v1::NodeRow;
    use std::sync::Arc;

    #[test]
    fn daemons_are_full_when_all_say_so_that_may_be_there_in_time() {
        let row = |node| NodeRow { node, ..NodeRow::default() };
        let nodes = Nodes::new(Arc::new(Stopped), vec![row(1), row(2)], seconds(100.0), DEAD);
        let change = |node: u64, how: &dyn Fn(&mut Node)| {
            nodes.table().nodes.get_mut(&NodeId(node)).into_iter().for_each(how);
        };
        let beat = |node: u64, free_bytes: u64| {
            let heartbeat = Heartbeat { free_bytes, ..Heartbeat::default() };
            change(node, &|node| node.heartbeat = Some(heartbeat.clone()));
        };
        beat(1, 9);
        assert!(!nodes.are_full(ByteLen(10), 1), "one has said nothing yet");

        beat(2, 9);
        assert!(nodes.are_full(ByteLen(10), 1) && !nodes.are_full(ByteLen(9), 1));
        beat(2, 10);
        change(2, &|node| node.seen = seconds(50.0));
        assert!(!nodes.are_full(ByteLen(10), 1), "it may come back");

        change(2, &|node| node.seen = seconds(40.0));
        assert!(nodes.are_full(ByteLen(10), 1), "it has been away for too long");
        change(2, &|node| node.seen = seconds(100.0));
        nodes.set_draining(NodeId(2), true);
        assert!(nodes.are_full(ByteLen(10), 1), "it takes nothing");

        nodes.set_draining(NodeId(1), true);
        assert!(!nodes.are_full(ByteLen(10), 1), "there is none that could be full");
    }

    #[test]
    fn free_space_split_across_directories_does_not_fit_a_chunk() {
        let row = NodeRow { node: 1, ..NodeRow::default() };
        let nodes = Nodes::new(Arc::new(Stopped), vec![row], seconds(100.0), DEAD);
        let dir = |free_bytes| v1::DirState { free_bytes, ..v1::DirState::default() };
        let heartbeat = Heartbeat { free_bytes: 17, dirs: vec![dir(8), dir(9)], ..Heartbeat::default() };
        nodes.table().nodes.values_mut().for_each(|node| node.heartbeat = Some(heartbeat.clone()));
        let free = |least| nodes.candidates_for(ByteLen(least))[0].free;
        assert_eq!((free(0), free(9), free(10)), (ByteLen(17), ByteLen(17), ByteLen(0)));
        assert!(nodes.are_full(ByteLen(10), 1) && !nodes.are_full(ByteLen(9), 1));
    }
}
