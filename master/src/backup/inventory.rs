//! The inventory of a backup file: the chunks that its files need, a page at a time.

use super::source::Source;
use crate::state::keys::tag;
use crate::storage::checkpoint::CheckpointReader;
use dfs_env::Env;
use dfs_proto::v1::{ChunkState, Form};
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::io;

/// The chunks of a page, and a few more to keep a coded chunk with its fragments.
const PAGE: usize = if cfg!(test) { 2 } else { 4096 };

/// A chunk with live bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Needed {
    pub chunk: u64,
    /// Its committed bytes.
    pub length: u64,
    /// The daemons that had its replicas.
    pub nodes: Vec<u64>,
}

/// One page of what a backup refers to.
#[derive(Debug, Default)]
pub struct Inventory {
    pub chunks: Vec<Needed>,
    /// The erasure-coded chunks. `chunks` has their fragments.
    pub coded: BTreeMap<u64, Form>,
    /// The chunks that have a copy in a tier. They need no chunk daemon.
    pub tiered: Vec<ChunkState>,
}

/// Reads the pages of a backup.
pub struct Pages {
    /// None after the last chunk.
    reader: Option<CheckpointReader>,
    /// The rest of the latest block.
    unread: VecDeque<ChunkState>,
}

impl Pages {
    pub async fn open(env: &Env, source: Source) -> io::Result<Self> {
        let reader = env.blocking(move || source.open("chunks")).await?;
        Ok(Self { reader: Some(reader), unread: VecDeque::new() })
    }

    /// The next page, and the reader of those after it.
    pub async fn read(mut self, env: &Env) -> io::Result<Option<(Inventory, Self)>> {
        env.blocking(move || {
            let page = self.read_page()?;
            Ok((page.rows() > 0).then_some((page, self)))
        })
        .await
    }

    fn read_page(&mut self) -> io::Result<Inventory> {
        let mut page = Inventory::default();
        while let Some(state) = self.read_chunk()? {
            // Fragments have the ids that follow their chunk's.
            if page.rows() >= PAGE && state.fragment_of == 0 {
                self.unread.push_front(state);
                break;
            }
            page.add(state);
        }
        Ok(page)
    }

    fn read_chunk(&mut self) -> io::Result<Option<ChunkState>> {
        while self.unread.is_empty()
            && let Some(mut reader) = self.reader.take()
        {
            let mut table = 0;
            let has_block = reader.each_row(&mut |key, value| {
                table = key.first().copied().unwrap_or(0);
                if table == tag::CHUNK {
                    self.unread.push_back(ChunkState::decode(value)?);
                }
                Ok(())
            })?;
            self.reader = (has_block && table <= tag::CHUNK).then_some(reader);
        }
        Ok(self.unread.pop_front())
    }
}

impl Inventory {
    fn rows(&self) -> usize {
        self.chunks.len() + self.coded.len() + self.tiered.len()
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::checkpoint::{CheckpointWriter, Draft};
    use crate::storage::raft_meta::{StoredMembership, applied_row};

    #[test]
    fn pages_span_blocks_and_keep_a_chunk_with_its_fragments() {
        let header = applied_row(None, &StoredMembership::default());
        let mut writer = CheckpointWriter::new(Draft::Memory(Vec::new()), &header).unwrap();
        writer.block(&[(vec![tag::INODE], vec![0xff])]).unwrap();
        for id in 1..=9_u8 {
            let mut state = ChunkState { chunk: id.into(), ..ChunkState::default() };
            state.form = (id == 2).then(|| Form { data: 2, parity: 1, ..Form::default() });
            match id {
                3..=5 => state.fragment_of = 2,
                7 => {}
                _ => state.live = 1,
            }
            writer.block(&[(vec![tag::CHUNK, id], state.encode_to_vec())]).unwrap();
        }

        let file = io::Cursor::new(writer.finish().unwrap().take());
        let reader = CheckpointReader::new(Box::new(file)).unwrap();
        let mut pages = Pages { reader: Some(reader), unread: VecDeque::new() };
        for expected in [vec![1_u64, 3, 4, 5], vec![6, 8], vec![9], vec![]] {
            let page = pages.read_page().unwrap();
            assert_eq!(page.chunks.iter().map(|needed| needed.chunk).collect::<Vec<_>>(), expected);
        }
    }
}
