//! Background scrubber: continuously reads and verifies every chunk at a limited rate, to find
//! corruption before a client does.
//!
//! It records corruption as a read does. The next report names the replica, and the leader re-replicates it.

use super::Store;
use super::chunk::{Chunk, ChunkState, Phase};
use super::commands::CommandOutcome;
use super::recovery;
use dfs_env::DiskFile;
use dfs_env::disk::OpenMode;
use dfs_proto::error::ErrorCode;
use dfs_proto::{ChunkId, FsResult};
use futures::future::join_all;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two rounds, and after a chunk at least.
const SCRUB_PAUSE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(10);
/// The bytes a second for each disk, unless `scrub_bandwidth` is set.
const DISK_RATE: u64 = 8 << 20;
/// Beside clients, a disk rests this many times as long as each read took.
const REST_FACTOR: u32 = 19;

impl Chunk {
    /// Reads a sealed chunk from the disk, past what the machine has in memory, and verifies every byte of
    /// it: headers, payloads, footer. A chunk that is not sealed is skipped. Blocks.
    ///
    /// # Errors
    /// ERROR_NO_CHUNK when it was deleted; ERROR_CORRUPT with the first damage; what the disk says.
    pub fn verify(&self) -> FsResult<CommandOutcome> {
        self.verify_in_steps(&|| ())
    }

    /// As [`Chunk::verify`], and calls `after_read` after every few MiB.
    fn verify_in_steps(&self, after_read: &dyn Fn()) -> FsResult<CommandOutcome> {
        let state = self.snapshot();
        if state.phase == Phase::Absent {
            return Err(self.error(ErrorCode::ErrorNoChunk, "there is no such chunk here"));
        }

        let sealed = state.phase == Phase::Sealed;
        let settled =
            CommandOutcome { epoch: state.epoch, length: state.length, digest: state.digest, sealed };
        let Some((_, path)) = state.place.as_ref().filter(|_| state.phase == Phase::Sealed) else {
            return Ok(settled);
        };

        let io = |error| self.unreadable(0, &error);
        let file = self.open_path(&state, path, OpenMode::Read)?.map_err(io)?;
        file.forget_cached(0..state.file_bytes).map_err(io)?;

        match recovery::verify(&*file, self.id, after_read) {
            Ok(found) if found == (state.length, state.digest) => Ok(settled),
            Ok(_) => Err(self.corrupt(state.length, "it is not the file that was sealed")),
            Err(recovery::VerifyError::Unreadable(error)) => Err(io(error)),
            Err(cause) => Err(self.error(ErrorCode::ErrorCorrupt, cause)),
        }
    }

    /// Checks that the file has the first `committed` bytes of a chunk that may be open, and with `deep`
    /// verifies them. Appends continue meanwhile, beyond those bytes. Blocks.
    ///
    /// # Errors
    /// ERROR_NO_CHUNK; ERROR_RANGE when fewer bytes are here; ERROR_CORRUPT; what the disk says.
    fn verify_committed(
        &self,
        committed: u64,
        deep: bool,
        after_read: &dyn Fn(),
    ) -> FsResult<CommandOutcome> {
        // One look at both: a seal changes both.
        let (state, last) = {
            let state = self.state.lock();
            let last = self.index.lock().iter().find(|entry| entry.end() >= committed).copied();
            (state.clone(), last)
        };

        if state.phase == Phase::Sealed && deep {
            return self.verify_in_steps(after_read);
        }
        if state.corruption_found {
            return Err(self.error(ErrorCode::ErrorCorrupt, "damage was found in it"));
        }
        if state.length < committed {
            let text = format_args!("only {} of {committed} bytes are here", state.length);
            return Err(self.error(ErrorCode::ErrorRange, text));
        }

        let end = last.map_or(state.position, |last| last.end_position());
        let file = self.open_by_name(&state, end)?;
        if deep && let Some(last) = last {
            let io = |error| self.unreadable(0, &error);
            file.forget_cached(0..end).map_err(io)?;
            recovery::verify_up_to(&*file, self.id, &last, after_read).map_err(|cause| match cause {
                recovery::VerifyError::Unreadable(error) => io(error),
                cause => self.error(ErrorCode::ErrorCorrupt, cause),
            })?;
        }
        Ok(self.settled())
    }

    /// Opens the file by its name, because a descriptor that is kept outlives the file's deletion. Blocks.
    ///
    /// # Errors
    /// ERROR_CORRUPT when it is gone or has fewer than `least` bytes; ERROR_NO_CHUNK; what the disk says.
    pub(super) fn open_by_name(&self, state: &ChunkState, least: u64) -> FsResult<Arc<dyn DiskFile>> {
        let Some((_, path)) = &state.place else {
            return Err(self.error(ErrorCode::ErrorNoChunk, "there is no such chunk here"));
        };

        let io = |error| self.unreadable(0, &error);
        let file = self.open_path(state, path, OpenMode::Read)?.map_err(io)?;
        if file.len().map_err(io)? < least {
            return Err(self.error(ErrorCode::ErrorCorrupt, "its file is too short"));
        }
        Ok(file)
    }
}

impl Store {
    /// Verifies one chunk; see [`Chunk::verify`].
    ///
    /// # Errors
    /// See [`Chunk::verify`].
    pub async fn verify(&self, id: ChunkId) -> FsResult<CommandOutcome> {
        let chunk = self.existing(id)?;
        self.0.env.blocking(move || Ok(chunk.checked_read(|| chunk.verify()))).await?
    }

    /// Checks the first `committed` bytes of a chunk that may be open: that they are there, or with `deep` each.
    ///
    /// # Errors
    /// ERROR_NO_CHUNK; ERROR_RANGE when fewer bytes are here; ERROR_CORRUPT; what the disk says.
    pub async fn verify_committed(
        &self,
        id: ChunkId,
        committed: u64,
        deep: bool,
    ) -> FsResult<CommandOutcome> {
        let chunk = self.existing(id)?;
        if chunk.report().is_some_and(|found| found.away) {
            return Err(chunk.error(ErrorCode::ErrorIo, "its disk hangs"));
        }
        self.0
            .env
            .blocking(move || Ok(chunk.checked_read(|| chunk.verify_committed(committed, deep, &|| ()))))
            .await?
    }

    /// Verifies all that a chunk has, whether or not it is sealed. A writer may keep one open for days.
    async fn scrub_chunk(&self, id: ChunkId, yields: bool) -> FsResult<CommandOutcome> {
        let chunk = self.existing(id)?;
        let store = self.clone();
        // Nothing is sent. A rest ends when this call is cancelled, so that the daemon can stop.
        let (_running, cancelled) = std::sync::mpsc::channel::<()>();

        let verify = move || {
            let resumed = Cell::new(Instant::now());
            let rest = || {
                if yields && store.0.env.threads && store.has_clients() {
                    let _either =
                        cancelled.recv_timeout((resumed.get().elapsed() * REST_FACTOR).min(SCRUB_PAUSE));
                }
                resumed.set(Instant::now());
            };
            chunk.checked_read(|| match chunk.phase() {
                Phase::Absent | Phase::Sealed => chunk.verify_in_steps(&rest),
                Phase::Open | Phase::Damaged { .. } => {
                    chunk.verify_committed(chunk.held().length, true, &rest)
                }
            })
        };
        self.0.env.blocking(move || Ok(verify())).await?
    }

    /// Verifies all chunks over and over, on all disks at once. `bytes_per_second` is shared among the disks;
    /// 0: no scrubbing. None: each disk has the default rate, and yields to clients.
    pub async fn scrub(&self, bytes_per_second: Option<u64>) {
        if bytes_per_second == Some(0) {
            return;
        }

        // A daemon that is restarted often must not verify the same chunks every time.
        let mut after = self.0.env.random();
        let counters = &self.0.counters;
        loop {
            let disks = self.chunks_by_disk();
            let chunks = disks.values().map(Vec::len).sum();
            if chunks > 0 {
                let rate = bytes_per_second.map(|total| (total / disks.len() as u64).max(1));
                counters.scrub_pending.store(chunks, Ordering::Relaxed);
                join_all(disks.values().map(|chunks| self.scrub_disk(chunks, after, rate))).await;

                counters.scrub_passes.add(1);
                tracing::info!(chunks, "every chunk has been verified");
                after = 0;
            }
            tokio::time::sleep(SCRUB_PAUSE).await;
        }
    }

    /// The chunks that have data, in order, for each data directory that has any.
    fn chunks_by_disk(&self) -> BTreeMap<Option<PathBuf>, Vec<u64>> {
        let mut disks = BTreeMap::<_, Vec<u64>>::new();
        for found in self.report().iter().filter(|one| one.sealed || one.length > 0) {
            let place = self.known(ChunkId(found.chunk)).and_then(|chunk| chunk.snapshot().place);
            disks.entry(place.map(|(dir, _)| dir.path.clone())).or_default().push(found.chunk);
        }
        disks
    }

    /// Verifies these chunks once, beginning behind `after`.
    async fn scrub_disk(&self, chunks: &[u64], after: u64, bytes_per_second: Option<u64>) {
        let counters = &self.0.counters;
        let first = chunks.partition_point(|chunk| *chunk <= after % (chunks[chunks.len() - 1] + 1));
        for chunk in chunks[first..].iter().chain(&chunks[..first]) {
            let began = Instant::now();
            let verified = self.scrub_chunk(ChunkId(*chunk), bytes_per_second.is_none()).await;
            counters.scrub_pending.fetch_sub(1, Ordering::Relaxed);
            let bytes = match verified {
                Ok(settled) => settled.length,
                // Deleted since the round began.
                Err(error) if error.code == ErrorCode::ErrorNoChunk => continue,
                Err(error) => {
                    tracing::error!(%error, "scrub");
                    counters.scrub_errors.add(1);
                    0
                }
            };

            counters.scrubbed_bytes.add(bytes);
            let allowed =
                Duration::from_secs_f64(bytes as f64 / bytes_per_second.unwrap_or(DISK_RATE) as f64);
            tokio::time::sleep(PAUSE + allowed.saturating_sub(began.elapsed())).await;
        }
    }
}
