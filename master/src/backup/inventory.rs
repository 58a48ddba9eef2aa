//! The inventory of a backup file: the chunks that its files need, and the chunk daemons that it knows.

use super::file;
use crate::encryption::WrappingKey;
use crate::state::keys::tag;
use crate::storage::checkpoint::RowIter;
use dfs_proto::v1::Form;
use dfs_proto::v1::{ChunkState, NodeRow};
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
    /// How many chunks have a copy in a tier. They need no chunk daemon.
    pub tiered: usize,
    pub daemons: Vec<NodeRow>,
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
                Some(tag::CHUNK) => {
                    let ChunkState { chunk, committed, nodes, live, form, fragment_of, .. } =
                        ChunkState::decode(&*value)?;
                    if let Some(form) = form.filter(|_| live > 0) {
                        inventory.tiered += usize::from(form.tier != 0);
                        inventory.coded.extend((form.tier == 0).then_some((chunk, form)));
                    } else if live > 0 || inventory.coded.contains_key(&fragment_of) {
                        inventory.chunks.push(Needed { chunk, length: committed, nodes });
                    }
                }
                Some(tag::NODE) => inventory.daemons.push(NodeRow::decode(&*value)?),
                _ => {}
            }
        }

        Ok(inventory)
    }
}
