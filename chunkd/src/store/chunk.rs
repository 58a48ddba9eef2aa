//! Chunk replica: its in-memory state and the operations on its file.
//!
//! ```text
//!            append, fence                     seal
//!   Absent ───────────────► Open ───────────────────────────► Sealed
//!                            ▲                                  ▲
//!              start: clean  │   start: gap   ┌─────────┐ seal  │
//!                            └── (a file) ───►│ Damaged │ ──────┘
//!                                             └─────────┘   any but Absent ── delete ──► Absent
//!                                                                any ── a copy is installed ──► Sealed
//! ```
//!
//! The chunk's queue (`queue.rs`) serializes mutations, so the state that they read stays valid while they do
//! I/O without its lock. Reads and syncs run concurrently with them.
//!
//! Crash ordering: a record is acknowledged as durable only after an fdatasync of the file *and* of its
//! directory. A seal that truncates first writes its epoch to the file header and syncs, then truncates and
//! syncs. Every seal then writes the Seal record, footer and header and syncs again.

use super::StoreContext;
use super::dirs::DataDir;
use super::durable::{self, WriteProgress, failed};
use super::format::{Entry, chunk_length};
use super::queue::Jobs;
use super::recovery::{self, Condition, Found};
use dfs_chunkfile::read::covering;
use dfs_chunkfile::{ChunkFile, Piece};
use dfs_env::DiskFile;
use dfs_env::disk::OpenMode;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::STORED_READ_MAX;
use dfs_proto::{ByteLen, ChunkId, Epoch, FsError, FsResult, v1};
use parking_lot::Mutex;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The lifecycle state of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Absent,
    Open,
    Damaged { proven: bool },
    Sealed,
}

/// The local replica of one chunk.
pub struct Chunk {
    pub id: ChunkId,
    pub(super) shared: Arc<StoreContext>,
    /// Held for moments, never across I/O. Changed by the queue's runner, `synced` and `broken` by syncs too.
    pub(super) state: Mutex<ChunkState>,
    /// Every data record while the chunk is not sealed; empty afterwards. Locked after `state`.
    pub(super) index: Mutex<Vec<Entry>>,
    /// Held from an fdatasync until its result is recorded: the kernel reports an error only to the first
    /// caller.
    pub(super) syncing: Mutex<()>,
    /// Held from the unlink or replacement of the chunk's file until `state` reflects it. Readers only wait
    /// for it: they never hold it across I/O.
    pub(super) unlinking: Mutex<()>,
    /// Lock order: the store's map, `jobs`, `syncs`, `syncing`, `unlinking`, `state`, `index`.
    pub(super) jobs: Mutex<Jobs>,
    pub(super) syncs: Mutex<durable::GroupSync>,
    /// Counts completed work, so that waiters can distinguish a slow disk from a stalled one.
    pub progress: AtomicU64,
}

#[derive(Clone)]
pub(super) struct ChunkState {
    pub(super) phase: Phase,
    pub(super) place: Option<(Arc<DataDir>, PathBuf)>,
    /// Kept open from the first append to the seal, so that an error of a write-back is reported to our
    /// fdatasync.
    pub(super) file: Option<Arc<dyn DiskFile>>,
    pub(super) epoch: Epoch,
    pub(super) capacity: ByteLen,
    pub(super) length: u64,
    pub(super) synced: u64,
    /// The file's name is on disk.
    pub(super) name_synced: bool,
    /// Where the next record is written in the file.
    pub(super) position: u64,
    pub(super) file_bytes: u64,
    /// Where long appends lie in the file that no fdatasync has covered: the system need not keep them in
    /// memory after it.
    pub(super) streamed: Range<u64>,
    pub(super) digest: u32,
    /// Distinguishes a file from one recreated under the same name.
    pub(super) generation: u64,
    /// Why the record at `length` was refused, if it lacked space. Those that follow it get the same error.
    pub(super) no_space: Option<FsError>,
    /// No more appends: a write or an fdatasync failed.
    pub(super) broken: Option<FsError>,
    /// No more syncs either: an fdatasync failed, nobody knows what is on disk.
    pub(super) sync_failed: bool,
    /// Damage was found in it since the start.
    pub(super) corruption_found: bool,
}

impl Chunk {
    /// A chunk without a file.
    pub(super) fn absent(id: ChunkId, shared: Arc<StoreContext>) -> Self {
        let state = ChunkState {
            phase: Phase::Absent,
            place: None,
            file: None,
            epoch: Epoch(0),
            capacity: ByteLen(0),
            length: 0,
            synced: 0,
            name_synced: false,
            position: 0,
            file_bytes: 0,
            streamed: 0..0,
            digest: 0,
            generation: shared.next_generation(),
            no_space: None,
            broken: None,
            sync_failed: false,
            corruption_found: false,
        };

        Self {
            id,
            shared,
            state: Mutex::new(state),
            index: Mutex::default(),
            jobs: Mutex::default(),
            syncs: Mutex::default(),
            syncing: Mutex::default(),
            unlinking: Mutex::default(),
            progress: AtomicU64::new(0),
        }
    }

    /// A chunk whose file a start found.
    pub(super) fn found(id: ChunkId, shared: Arc<StoreContext>, dir: &Arc<DataDir>, found: Found) -> Self {
        dir.account(found.file_bytes, 0);
        let chunk = Self::absent(id, shared);
        {
            let mut state = chunk.state.lock();
            state.place = Some((Arc::clone(dir), dir.chunk_path(id)));
            state.epoch = found.epoch;
            state.capacity = found.capacity;
            state.length = found.length;
            state.position = found.position;
            state.file_bytes = found.file_bytes;
            state.digest = found.digest;
            *chunk.index.lock() = found.index;
            state.phase = match found.condition {
                Condition::Open => Phase::Open,
                Condition::Damaged { proven } => Phase::Damaged { proven },
                Condition::Sealed => Phase::Sealed,
            };

            if state.phase == Phase::Sealed {
                state.synced = found.length;
            }
        }

        chunk
    }

    /// Where the chunk is in its life.
    #[must_use]
    pub fn phase(&self) -> Phase {
        self.state.lock().phase
    }

    /// Where its file is.
    pub(super) fn dir(&self) -> Option<Arc<DataDir>> {
        self.state.lock().place.as_ref().map(|(dir, _)| Arc::clone(dir))
    }

    /// How far the chunk's bytes have come.
    #[must_use]
    pub fn held(&self) -> WriteProgress {
        let state = self.state.lock();
        WriteProgress { length: state.length, synced: state.synced }
    }

    /// The chunk as a report to the master names it; nothing when there is no file.
    #[must_use]
    pub fn report(&self) -> Option<v1::ChunkFound> {
        let state = self.state.lock();
        let dir = state.place.as_ref().map(|(dir, _)| dir);
        let hangs = dir.is_some_and(|dir| dir.hangs());
        let damaged = state.phase == Phase::Damaged { proven: true }
            || state.sync_failed
            || state.corruption_found
            || dir.is_some_and(|dir| dir.has_failed());

        (state.phase != Phase::Absent).then(|| v1::ChunkFound {
            chunk: self.id.get(),
            epoch: state.epoch.get(),
            length: state.length,
            sealed: state.phase == Phase::Sealed,
            damaged: damaged || hangs,
            away: hangs && !damaged,
            class: dir.map_or(0, |dir| dir.class().0),
        })
    }

    pub(super) fn error(&self, code: ErrorCode, text: impl std::fmt::Display) -> FsError {
        FsError::new(code, format!("chunk {}: {text}", self.id))
    }

    pub(super) fn snapshot(&self) -> ChunkState {
        self.state.lock().clone()
    }

    /// The chunk's file, for reads and writes.
    pub(super) fn open(&self, state: &ChunkState) -> FsResult<Arc<dyn DiskFile>> {
        if let Some(file) = &state.file {
            return Ok(Arc::clone(file));
        }

        let (_, path) = state
            .place
            .as_ref()
            .ok_or_else(|| self.error(ErrorCode::ErrorNoChunk, "there is no such chunk here"))?;
        let sealed = state.phase == Phase::Sealed;
        if sealed && let Some(file) = self.shared.cache.file((self.id, state.generation)) {
            return Ok(file);
        }

        let mode = if sealed { OpenMode::Read } else { OpenMode::Write };
        let file = self.open_path(state, path, mode)?.map_err(|error| match error.kind() {
            // Damage, which is reported and made good: others have the bytes.
            std::io::ErrorKind::NotFound if sealed => self.unreadable(0, &error),
            _ => failed("opening", path, error),
        })?;

        if sealed {
            self.shared.cache.keep_file((self.id, state.generation), Arc::clone(&file));
            // A deletion may have cleared the cache just before. A cached descriptor would keep the file's
            // space allocated.
            if !self.is_current(state) {
                self.shared.cache.forget((self.id, state.generation));
            }
        } else {
            let mut now = self.state.lock();
            // A copy may have been installed meanwhile.
            if now.generation == state.generation && now.phase != Phase::Sealed {
                now.file = Some(Arc::clone(&file));
            }
        }

        self.note_open_file();
        Ok(file)
    }

    pub(super) fn note_open_file(&self) {
        if let Some(dir) = self.dir() {
            dir.has_open_files.store(true, Ordering::Release);
        }
    }

    /// Opens the file that `state` describes. The inner result is the disk's, and is about that very file.
    ///
    /// # Errors
    /// ERROR_NO_CHUNK when the file was deleted or replaced since `state` was taken: a missing or different
    /// file is then no damage.
    pub(super) fn open_path(
        &self,
        state: &ChunkState,
        path: &Path,
        mode: OpenMode,
    ) -> FsResult<std::io::Result<Arc<dyn DiskFile>>> {
        let opened = self.shared.env.disk.open(path, mode);
        // If the open saw the effect of an unlink or a rename, the state shows it once this lock is free.
        drop(self.unlinking.lock());
        if !self.is_current(state) {
            return Err(self.error(ErrorCode::ErrorNoChunk, "it was deleted or replaced meanwhile"));
        }
        Ok(opened)
    }

    fn is_current(&self, state: &ChunkState) -> bool {
        self.state.lock().generation == state.generation
    }

    /// Refuses, with its cause, what follows a sync that failed.
    pub(super) fn check_synced(&self, state: &ChunkState) -> FsResult<()> {
        if !state.sync_failed {
            return Ok(());
        }
        Err(state.broken.clone().unwrap_or_else(|| self.error(ErrorCode::ErrorIo, "a sync failed")))
    }

    /// Makes everything written so far durable. Blocks.
    ///
    /// # Errors
    /// When the disk fails now, or failed an earlier sync of this chunk.
    pub fn sync(&self) -> FsResult<WriteProgress> {
        let _sync_guard = self.syncing.lock();
        let state = self.snapshot();
        self.check_synced(&state)?;

        let Some((dir, path)) = &state.place else {
            return Err(self.error(ErrorCode::ErrorNoChunk, "there is no such chunk here"));
        };

        let _call = dir.changes.begin();
        let file = self.open(&state)?;
        match durable::sync_file(&*self.shared.env.disk, &*file, path, state.name_synced) {
            Ok(()) => {
                durable::stream_through_cache(&*file, path, &state.streamed);
                let mut now = self.state.lock();
                if now.generation != state.generation {
                    return Err(self.error(ErrorCode::ErrorNoChunk, "it was deleted meanwhile"));
                }
                now.streamed.start = now.streamed.start.max(state.streamed.end);
                // What was written while the sync ran may not be in it.
                now.synced = now.synced.max(state.length.min(now.length));
                now.name_synced = true;
                Ok(WriteProgress { length: now.length, synced: now.synced })
            }
            Err(error) => Err(self.sync_failed(dir, "syncing", path, error)),
        }
    }

    /// Records that nobody knows what is on the disk, unless the sync could not even begin.
    pub(super) fn sync_failed(
        &self,
        dir: &DataDir,
        action: &str,
        path: &Path,
        error: std::io::Error,
    ) -> FsError {
        let may_be_repeated = durable::lacks_descriptors(&error);
        let error = failed(action, path, error);
        dir.fail(&error);

        if !may_be_repeated {
            let mut now = self.state.lock();
            now.broken = Some(error.clone());
            now.sync_failed = true;
        }
        error
    }

    /// The chunk's file as its records are read.
    pub(super) fn records_of<'f>(&self, file: &'f dyn DiskFile) -> ChunkFile<'f> {
        ChunkFile { file, chunk: self.id }
    }

    /// Reads the chunk, and notes damage that is found. A failed read is repeated if the chunk was deleted,
    /// replaced by a copy or cut by a seal meanwhile.
    pub(super) fn checked_read<T>(&self, read: impl Fn() -> FsResult<T>) -> FsResult<T> {
        loop {
            let (generation, length) = {
                let state = self.state.lock();
                (state.generation, state.length)
            };
            let result = read();
            let Err(error) = &result else { return result };

            let mut state = self.state.lock();
            if state.generation != generation || state.length < length {
                continue;
            }
            if error.code != ErrorCode::ErrorCorrupt {
                return result;
            }

            if !std::mem::replace(&mut state.corruption_found, true) {
                state.place.iter().for_each(|(dir, _)| dir.errors.add(1));
                drop(state);
                self.shared.note(self.id);
            }
            return result;
        }
    }

    pub(super) fn corrupt(&self, offset: u64, cause: impl std::fmt::Display) -> FsError {
        dfs_chunkfile::read::corrupt(self.id, offset, cause)
    }

    pub(super) fn unreadable(&self, offset: u64, error: &std::io::Error) -> FsError {
        let failure = dfs_chunkfile::read::unreadable(self.id, offset, error);
        if super::durable::is_shortage(error) {
            FsError { code: ErrorCode::ErrorUnavailable, ..failure }
        } else {
            failure
        }
    }

    /// Reads whole units that cover `length` bytes at `offset`. Blocks.
    ///
    /// # Errors
    /// ERROR_INVALID for an empty or too long range, ERROR_NO_CHUNK, ERROR_RANGE beyond the length,
    /// ERROR_CORRUPT when a header or the footer is damaged; what the disk says.
    pub fn read(&self, offset: u64, length: usize) -> FsResult<Piece> {
        let end = offset.checked_add(length as u64).filter(|_| (1..=STORED_READ_MAX).contains(&length));
        let Some(end) = end else {
            let text = format!("a read of {length} bytes at {offset}");
            return Err(FsError::new(ErrorCode::ErrorInvalid, text));
        };
        let (file, entries) = self.locate(offset, end)?;
        self.records_of(&*file).units(&entries, offset, end)
    }

    /// What a read needs: the file and the records that hold bytes of `[offset, end)`.
    ///
    /// # Errors
    /// ERROR_NO_CHUNK, ERROR_RANGE beyond the length, ERROR_CORRUPT in a damaged part; what the disk says.
    pub(super) fn locate(&self, offset: u64, end: u64) -> FsResult<(Arc<dyn DiskFile>, Vec<Entry>)> {
        // One look at both: a seal that cuts the chunk changes both.
        let (state, entries) = {
            let state = self.state.lock();
            let entries = covering(&self.index.lock(), offset, end).to_vec();
            (state.clone(), entries)
        };
        if state.phase == Phase::Absent {
            return Err(self.error(ErrorCode::ErrorNoChunk, "there is no such chunk here"));
        }

        if end > state.length {
            if matches!(state.phase, Phase::Damaged { .. }) {
                return Err(self.corrupt(state.length, "startup recovery found no valid record there"));
            }
            let text = format_args!("bytes {offset} to {end} are beyond the length {}", state.length);
            return Err(self.error(ErrorCode::ErrorRange, text));
        }

        let file = self.open(&state)?;
        if state.phase != Phase::Sealed {
            return Ok((file, entries));
        }

        let part = |index: &[Entry]| covering(index, offset, end).to_vec();
        if let Some(index) = self.shared.cache.index((self.id, state.generation)) {
            return Ok((file, part(&index)));
        }

        let index = Arc::new(self.read_index(&*file, state.length)?);
        self.shared.cache.keep_index((self.id, state.generation), Arc::clone(&index));
        Ok((file, part(&index)))
    }

    /// The index of a sealed chunk: from its footer, or from the records' headers when the footer is damaged.
    fn read_index(&self, file: &dyn DiskFile, length: u64) -> FsResult<Vec<Entry>> {
        let io = |error| self.unreadable(0, &error);
        let cause = match self.records_of(file).footer().map_err(io)? {
            Ok(index) if chunk_length(&index) == length => return Ok(index),
            Ok(_) => "it is for another length".to_owned(),
            Err(error) => error.to_string(),
        };
        tracing::error!(
            chunk = %self.id,
            cause,
            "the footer is damaged; rebuilding the index from the records"
        );
        recovery::rebuild_index(file, self.id, length).map_err(io)?.ok_or_else(|| {
            self.error(ErrorCode::ErrorCorrupt, format_args!("footer and records are damaged: {cause}"))
        })
    }
}
