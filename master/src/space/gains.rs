//! What a set of trash entries frees on each daemon. Only whole chunks are deleted or compacted, so the
//! entries' bytes are summed by chunk first.

use crate::chunks::space::ledger::recoverable_bytes;
use crate::chunks::space::rooms::{self, ByDaemon};
use crate::state::history::retained::{Piece, Use};
use crate::state::{self, Kv};
use dfs_proto::v1::ChunkState;
use dfs_proto::{ChunkId, NodeId};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;

const CHUNKS_MAX: usize = 1 << 16;

struct Chunk {
    state: ChunkState,
    holders: Vec<NodeId>,
    purged: u64,
}

#[derive(Default)]
pub struct Gains {
    /// The chunks below this id free nothing.
    held_below: u64,
    chunks: BTreeMap<ChunkId, Chunk>,
    pub by_daemon: ByDaemon,
    /// Without replicas.
    pub bytes: u64,
}

impl Gains {
    pub fn new(held_below: u64) -> Self {
        Self { held_below, ..Self::default() }
    }

    /// Counts a piece if the trash alone keeps it on a daemon that matters, and returns whether it does.
    pub fn add(&mut self, kv: &dyn Kv, piece: Piece, matters: impl Fn(NodeId) -> bool) -> io::Result<bool> {
        if piece.kept_for != Use::Trash || piece.chunk.get() < self.held_below {
            return Ok(false);
        }

        let chunk = match self.chunks.entry(piece.chunk) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(vacant) => {
                let state = state::chunk_state(kv, piece.chunk)?.unwrap_or_default();
                let holders = rooms::holders(kv, &state)?;
                if !holders.iter().copied().any(matters) {
                    return Ok(false);
                }
                vacant.insert(Chunk { state, holders, purged: 0 })
            }
        };

        let before = recoverable_bytes(&chunk.state, chunk.purged).min(chunk.purged);
        chunk.purged += piece.bytes;
        let gain = recoverable_bytes(&chunk.state, chunk.purged).min(chunk.purged) - before;
        self.by_daemon.count(&chunk.state, &chunk.holders, gain);
        self.bytes += gain;
        Ok(true)
    }

    /// The daemons on which the counted pieces of a chunk come free.
    pub fn relieved_by(&self, id: ChunkId) -> &[NodeId] {
        let chunk = self.chunks.get(&id).filter(|chunk| recoverable_bytes(&chunk.state, chunk.purged) > 0);
        chunk.map_or(&[], |chunk| &chunk.holders)
    }

    pub fn is_full(&self) -> bool {
        self.chunks.len() >= CHUNKS_MAX
    }

    /// Makes room in a search that has reached its bounds: only the candidates that free space remain.
    pub fn prune<K>(&mut self, candidates: &mut Vec<(K, ChunkId)>) {
        candidates.retain(|(_, chunk)| !self.relieved_by(*chunk).is_empty());
        self.forget_chunks();
    }

    /// Keeps the sums. Later pieces of the same chunks may then count too little, but never too much.
    pub fn forget_chunks(&mut self) {
        self.chunks.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_at_its_bounds_spares_the_entries_that_free_nothing() {
        let chunk = |purged| {
            let state = ChunkState { committed: 3200, live: 3200, ..ChunkState::default() };
            Chunk { state, holders: vec![NodeId(1)], purged }
        };
        let chunks = [(ChunkId(1), chunk(99)), (ChunkId(2), chunk(100))].into();
        let mut candidates = vec![("too little", ChunkId(1)), ("enough", ChunkId(2))];

        Gains { chunks, ..Gains::default() }.prune(&mut candidates);
        assert_eq!(candidates, [("enough", ChunkId(2))]);
    }
}
