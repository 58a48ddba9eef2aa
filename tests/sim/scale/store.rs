//! A state store whose preloaded chunk rows and replica index are computed on demand, so that millions of
//! chunks take no memory.

use dfs_master::state::keys::{self, tag};
use dfs_master::state::kv::{Each, Over, Skip};
use dfs_master::state::{Kv, WriteSet};
use dfs_proto::v1::{ChunkState, chunk_state::Phase};
use dfs_proto::{ChunkId, NodeId};
use parking_lot::RwLock;
use prost::Message;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

pub const CHUNK_BYTES: u64 = 64 << 20;
pub const SEALED_EPOCH: u32 = 2;

/// Full, sealed chunks with three replicas each. They form rounds, in which each daemon is the first holder
/// of one chunk.
pub struct Preloaded {
    pub daemons: u64,
    /// 0 until the chunks are loaded.
    pub rounds: AtomicU64,
    /// The point reads of chunk rows so far.
    pub lookups: AtomicU64,
}

impl Preloaded {
    pub fn chunks(&self) -> u64 {
        self.daemons * self.rounds.load(Relaxed)
    }

    /// The distances from a chunk's first holder to all three.
    fn offsets(&self, round: u64) -> [u64; 3] {
        let stride = 1 + round % ((self.daemons - 1) / 2);
        [0, stride, 2 * stride]
    }

    /// A daemon's chunks in order, from `first` on.
    pub fn chunks_on(&self, node: u64, first: u64) -> impl Iterator<Item = u64> {
        let count = self.daemons;
        let of_round = move |round| {
            let mut ids =
                self.offsets(round).map(|offset| 1 + round * count + (node - 1 + count - offset) % count);
            ids.sort_unstable();
            ids
        };
        (first.saturating_sub(1) / count..self.rounds.load(Relaxed))
            .flat_map(of_round)
            .filter(move |id| *id >= first)
    }

    fn row(&self, chunk: u64) -> Vec<u8> {
        let nodes =
            self.offsets((chunk - 1) / self.daemons).map(|offset| 1 + (chunk - 1 + offset) % self.daemons);
        let state = ChunkState {
            chunk,
            epoch: SEALED_EPOCH,
            phase: Phase::Sealed.into(),
            committed: CHUNK_BYTES,
            live: CHUNK_BYTES,
            capacity: CHUNK_BYTES,
            nodes: nodes.to_vec(),
            wanted_replicas: 3,
            ..ChunkState::default()
        };
        state.encode_to_vec()
    }

    fn rows(&self, from: &[u8], to: &[u8]) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let start = |table: u8, index| match from.first().cmp(&Some(&table)) {
            std::cmp::Ordering::Less => 1,
            std::cmp::Ordering::Equal => keys::number(from, index).unwrap_or(1).max(1),
            std::cmp::Ordering::Greater => u64::MAX,
        };

        let chunks =
            (start(tag::CHUNK, 0)..=self.chunks()).map(|id| (keys::chunk(ChunkId(id)), self.row(id)));
        let first_node = start(tag::REPLICA, 0);
        let first_chunk = start(tag::REPLICA, 1);
        let replicas = (first_node..=self.daemons).flat_map(move |node| {
            self.chunks_on(node, if node == first_node { first_chunk } else { 1 })
                .map(move |id| (keys::replica(NodeId(node), ChunkId(id)), Vec::new()))
        });

        chunks
            .chain(replicas)
            .skip_while(move |(key, _)| key.as_slice() < from)
            .take_while(move |(key, _)| key.as_slice() < to)
    }
}

impl Kv for Preloaded {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(match key.first() {
            Some(&tag::CHUNK) => {
                self.lookups.fetch_add(1, Relaxed);
                keys::number(key, 0).filter(|id| (1..=self.chunks()).contains(id)).map(|id| self.row(id))
            }
            Some(&tag::REPLICA) => self.rows(key, &keys::successor(key)).next().map(|(_, value)| value),
            _ => None,
        })
    }
    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        let _: ControlFlow<()> = self.rows(from, to).try_for_each(|(key, value)| each(&key, &value));
        Ok(())
    }
    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        Ok(self.rows(from, to).filter(|(key, _)| !skip(key)).last())
    }
    fn apply(&self, _: &WriteSet) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        look(self);
    }
}

/// One master's writes on top of the preloaded rows.
pub struct Overlay {
    pub base: Arc<Preloaded>,
    pub writes: RwLock<WriteSet>,
}

impl Overlay {
    fn read<T>(&self, read: impl FnOnce(Over<'_>) -> T) -> T {
        read(Over { layers: &[&self.writes.read()], base: &*self.base })
    }
}

impl Kv for Overlay {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.read(|rows| rows.get(key))
    }
    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        self.read(|rows| rows.scan(from, to, each))
    }
    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        self.read(|rows| rows.last(from, to, skip))
    }
    fn apply(&self, writes: &WriteSet) -> io::Result<()> {
        let mut rows = self.writes.write();
        for (key, value) in writes {
            if value.is_none() && self.base.get(key)?.is_none() {
                rows.remove(key);
            } else {
                rows.insert(key.clone(), value.clone());
            }
        }
        Ok(())
    }
    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        look(self);
    }
}
