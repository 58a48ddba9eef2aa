//! Finds the chunks of dead daemons through the replica index. A scan of millions of chunks would reach the
//! last one after minutes.

use crate::chunks::manager::ChunkManager;
use crate::chunks::repair;
use crate::leader::store_failed;
use crate::state;
use dfs_proto::{ChunkId, NodeId};
use std::collections::BTreeMap;

/// Chunks examined at once. Each is a random read of the state store.
const PAGE: usize = 128;

/// The end of a daemon's maintenance begins another absence, so its chunks are examined again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Absence {
    in_maintenance: bool,
    node: NodeId,
}

/// For each dead daemon, the last chunk that was examined. None: all were.
#[derive(Default)]
pub(super) struct DeadDaemons(BTreeMap<Absence, Option<ChunkId>>);

impl DeadDaemons {
    /// Queues the next page of one dead daemon's chunks for repair.
    pub fn queue_page(&mut self, manager: &ChunkManager) {
        let windows = manager.nodes.windows();
        let with_cursor = |node| {
            let absence = Absence { in_maintenance: windows.contains_key(&node), node };
            (absence, self.0.get(&absence).copied().unwrap_or(Some(ChunkId(0))))
        };
        self.0 = manager.nodes.dead().into_iter().map(with_cursor).collect();
        let Some((absence, after)) = self.0.iter().find_map(|(absence, after)| Some((*absence, (*after)?)))
        else {
            return;
        };
        let page = state::chunks_on(&*manager.kv(), absence.node, after, PAGE).unwrap_or_else(|error| {
            store_failed("reading a daemon's chunks", &error);
            Vec::new()
        });
        self.0.insert(absence, page.last().copied());
        for chunk in page {
            repair::consider(manager, chunk);
        }
    }
}
