//! The inventory of a backup file: the chunks that its files need, and the chunk daemons that it knows.

use super::file;
use crate::encryption::WrappingKey;
use crate::state::keys::tag;
use crate::storage::checkpoint::RowIter;
use bytes::Bytes;
use dfs_proto::v1::{ChunkState, ClusterRow, Form, NodeRow};
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

/// A chunk with live bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Needed {
    pub chunk: u64,
    /// Its committed bytes.
    pub length: u64,
    /// The daemons that had its replicas.
    pub nodes: Vec<u64>,
}

/// What a backup refers to.
#[derive(Debug, Default)]
pub struct Inventory {
    pub chunks: Vec<Needed>,
    /// The erasure-coded chunks. `chunks` has their fragments.
    pub coded: BTreeMap<u64, Form>,
    /// The chunks that have a copy in a tier. They need no chunk daemon.
    pub tiered: Vec<ChunkState>,
    pub daemons: Vec<NodeRow>,
    /// It differs between cluster histories.
    pub hash_key: Bytes,
}

impl Inventory {
    /// Reads a backup file. Blocks.
    ///
    /// # Errors
    /// When it cannot be read or is damaged.
    pub fn read(path: &Path, keys: &[WrappingKey]) -> io::Result<Self> {
        let mut inventory = Self::default();
        for row in RowIter::from(file::open(path, keys)?) {
            let (key, value) = row?;
            match key.first().copied() {
                Some(tag::CLUSTER) => inventory.hash_key = ClusterRow::decode(&*value)?.hash_key,
                Some(tag::CHUNK) => inventory.add(ChunkState::decode(&*value)?),
                Some(tag::NODE) => inventory.daemons.push(NodeRow::decode(&*value)?),
                _ => {}
            }
        }

        Ok(inventory)
    }

    fn add(&mut self, state: ChunkState) {
        match state.form.filter(|_| state.live > 0) {
            Some(form) if form.tier == 0 => self.coded.extend([(state.chunk, form)]),
            Some(_) => self.tiered.push(state),
            None if state.live > 0 || self.coded.contains_key(&state.fragment_of) => {
                self.chunks.push(Needed { chunk: state.chunk, length: state.committed, nodes: state.nodes });
            }
            None => {}
        }
    }
}
