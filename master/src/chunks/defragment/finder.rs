//! Finds fragmented files that nobody reads, from a sample of the extents of each chunk with many short ones.
//!
//! A new leader reads the recent chunks and the old ones side by side, so an election loses no file and
//! delays no new one. Commits pay nothing for it.

use super::FragmentedFiles;
use crate::chunks::manager::ChunkManager;
use crate::state;
use dfs_proto::limits::{DEFRAGMENT_MEAN, DEFRAGMENT_PIECES};
use dfs_proto::v1::ChunkState;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::{ByteOffset, ChunkId, InodeNo};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// The pause between two searches, and the new chunks that one reads.
const REST: Duration = Duration::from_secs(3);
const PAGE: usize = 1024;
/// The new slices of a chunk that are worth a sample, and the extents in one.
const SLICES_MIN: u64 = 256;
const SAMPLE: usize = 512;
/// The pause after a sample: clients go first.
const PAUSE: Duration = Duration::from_millis(2);

/// A chunk's length and its count of slices at its last sample.
#[derive(Clone, Copy, Default)]
struct Sampled {
    committed: u64,
    joined: u64,
}

/// The chunks up to `old`, and those above `boundary` up to `recent`, have been read.
struct Cursors {
    old: u64,
    boundary: u64,
    recent: u64,
}

impl Cursors {
    fn new(next_chunk: u64) -> Self {
        let boundary = next_chunk.saturating_sub(PAGE as u64);
        Self { old: 0, boundary, recent: boundary }
    }

    /// The next chunks. `read_after` returns a page of them.
    fn advance(&mut self, read_after: impl Fn(u64) -> io::Result<Vec<u64>>) -> io::Result<Vec<u64>> {
        let mut old = if self.old < self.boundary { read_after(self.old)? } else { Vec::new() };
        let recent = read_after(self.recent)?;
        old.retain(|chunk| *chunk <= self.boundary);

        self.old = old.last().copied().unwrap_or(self.boundary);
        self.recent = recent.last().copied().unwrap_or(self.recent);
        Ok([old, recent].concat())
    }
}

#[derive(Default)]
pub(super) struct Finder {
    /// None before the first search.
    cursors: Option<Cursors>,
    /// The chunks that were read and may still grow.
    unsealed: BTreeMap<ChunkId, Sampled>,
    rest_until: Duration,
}

impl Finder {
    pub async fn search(&mut self, manager: &ChunkManager, files: &FragmentedFiles) -> io::Result<()> {
        if manager.now() < self.rest_until {
            return Ok(());
        }

        let kv = manager.kv();
        let next_chunk = state::cluster_row(&*kv)?.map_or(0, |cluster| cluster.next_chunk);
        let cursors = self.cursors.get_or_insert_with(|| Cursors::new(next_chunk));
        let read_after =
            |after| Ok(state::chunks(&*kv, ChunkId(after), PAGE)?.iter().map(|chunk| chunk.chunk).collect());
        for chunk in cursors.advance(read_after)? {
            self.unsealed.insert(ChunkId(chunk), Sampled::default());
        }

        for (id, mut sampled) in std::mem::take(&mut self.unsealed) {
            tokio::task::coop::consume_budget().await;
            let Some(chunk) = state::chunk_state(&*kv, id)? else { continue };
            let slices = chunk.joined.saturating_sub(sampled.joined);
            if slices >= SLICES_MIN {
                let are_short = chunk.committed.saturating_sub(sampled.committed) / slices <= DEFRAGMENT_MEAN;
                if are_short && chunk.form.is_none() {
                    sample(manager, files, &chunk, ByteOffset(sampled.committed))?;
                    tokio::time::sleep(PAUSE).await;
                }
                sampled = Sampled { committed: chunk.committed, joined: chunk.joined };
            }
            if chunk.phase() != Phase::Sealed {
                self.unsealed.insert(id, sampled);
            }
        }

        self.rest_until = manager.now() + REST;
        Ok(())
    }
}

fn sample(
    manager: &ChunkManager,
    files: &FragmentedFiles,
    chunk: &ChunkState,
    from: ByteOffset,
) -> io::Result<()> {
    let kv = manager.kv();
    let mut counts = BTreeMap::<InodeNo, usize>::new();
    for (_, extent) in state::extents(&*kv, ChunkId(chunk.chunk), from, SAMPLE)? {
        if extent.has_first && extent.length <= DEFRAGMENT_MEAN {
            *counts.entry(InodeNo(extent.first_ino)).or_default() += 1;
        }
    }

    let now = manager.now();
    for (ino, _) in counts.into_iter().filter(|(_, count)| *count >= DEFRAGMENT_PIECES) {
        if let Some(attr) = state::attr(&*kv, ino)? {
            files.queue().note_written(ino, attr.version, now);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_leader_reads_the_newest_chunks_first_and_every_chunk_once() {
        let all = || (1..10_000).step_by(2);
        let read_after = |after| Ok(all().filter(|chunk| *chunk > after).take(PAGE).collect());
        let mut cursors = Cursors::new(10_000);

        let mut read = cursors.advance(read_after).unwrap();
        assert!(read.contains(&9_999));
        for _ in 0..10 {
            read.extend(cursors.advance(read_after).unwrap());
        }
        read.sort_unstable();
        assert!(read.into_iter().eq(all()));
    }
}
