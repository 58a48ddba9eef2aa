//! Short reads from the page cache: they need no blocking thread, and a chunk that gets many of them is
//! prefetched whole.

use super::chunk::{Chunk, Phase};
use dfs_chunkfile::Piece;
use dfs_chunkfile::hot_chunks::HotChunks;
use dfs_chunkfile::read::covering;
use dfs_proto::ChunkId;
use std::sync::Arc;
use tokio::sync::Mutex;

/// Decides which chunks to prefetch.
#[derive(Default)]
pub(super) struct Prefetcher {
    chunks: HotChunks<ChunkId>,
    /// One chunk is prefetched at a time.
    turn: Arc<Mutex<()>>,
}

impl Chunk {
    /// As [`Chunk::read`], without blocking. None: that call is needed, and it also reports any error.
    pub(super) fn read_cached(&self, offset: u64, length: usize) -> Option<Piece> {
        let end = offset.checked_add(length as u64).filter(|end| *end > offset)?;
        let state = Some(self.state.lock()).filter(|state| end <= state.length)?;
        let cache = &self.shared.cache;
        let id = (self.id, state.generation);
        let (file, entries) = if state.phase == Phase::Sealed {
            drop(state);
            (cache.file(id)?, covering(&cache.index(id)?, offset, end).to_vec())
        } else {
            let open = (state.file.clone()?, covering(&self.index.lock(), offset, end).to_vec());
            drop(state);
            open
        };
        self.records_of(&*file.nonblocking()?).units(&entries, offset, end).ok()
    }

    /// Counts a short read that may wait for the disk, and starts the prefetch of a chunk that has become
    /// hot.
    pub(super) fn count_miss(self: Arc<Self>) {
        let env = self.shared.env.clone();
        let prefetcher = &self.shared.prefetcher;
        if !prefetcher.chunks.waited(self.id, self.held().length, env.clock.boot()) {
            return;
        }
        let Ok(turn) = Arc::clone(&prefetcher.turn).try_lock_owned() else { return };

        prefetcher.chunks.begun(self.id, env.clock.boot());
        let chunk = self.id;
        let prefetch = move || {
            let _turn = turn;
            let state = self.snapshot();
            self.open(&state).map_err(std::io::Error::other)?.prefetch(0..state.file_bytes)
        };

        tokio::spawn(async move {
            if let Err(error) = env.blocking(prefetch).await {
                tracing::debug!(%chunk, %error, "a hot chunk was not prefetched");
            }
        });
    }
}
