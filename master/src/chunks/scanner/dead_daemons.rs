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

/// For each dead daemon, the last chunk that was examined. None: all were.
#[derive(Default)]
pub(super) struct DeadDaemons(BTreeMap<NodeId, Option<ChunkId>>);

impl DeadDaemons {
    /// Queues the next page of one dead daemon's chunks for repair.
    pub fn queue_page(&mut self, manager: &ChunkManager) {
        let with_cursor = |node| (node, self.0.get(&node).copied().unwrap_or(Some(ChunkId(0))));
        self.0 = manager.nodes.dead().into_iter().map(with_cursor).collect();
        let Some((node, after)) = self.0.iter().find_map(|(node, after)| Some((*node, (*after)?))) else {
            return;
        };
        let page = state::chunks_on(&*manager.kv(), node, after, PAGE).unwrap_or_else(|error| {
            store_failed("reading a daemon's chunks", &error);
            Vec::new()
        });
        self.0.insert(node, page.last().copied());
        for chunk in page {
            repair::consider(manager, chunk);
        }
    }
}
