//! Short-circuit reads: the client reads sealed chunks on its own machine directly from their files. The
//! chunk daemon's first reply says where the files are.
//!
//! A sealed file is immutable, and the client verifies it as the daemon would. If anything is unusual (a
//! missing or unsealed chunk, a slow disk), the client falls back to a normal read from the daemon.

use super::SHORT;
use super::block_cache::Run;
use dfs_chunkfile::format::chunk_length;
use dfs_chunkfile::hot_chunks::HotChunks;
use dfs_chunkfile::read::covering;
use dfs_chunkfile::{ChunkFile, Entry, Indexes, path_in};
use dfs_env::disk::OpenMode;
use dfs_env::{Disk, DiskFile, Env};
use dfs_proto::error::ErrorCode;
use dfs_proto::{ChunkId, FsResult, v1};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Semaphore;

/// Limit on cached index entries, 24 bytes each.
const ENTRIES_MAX: usize = 1 << 19;
/// Limit on concurrent reads, because a hung disk blocks one thread for each.
const READS_MAX: usize = 32;

/// Where a daemon's files are on this machine.
#[derive(Debug)]
pub(crate) struct Files {
    /// The cluster id, as it appears in the file headers.
    cluster: bytes::Bytes,
    directories: Vec<PathBuf>,
    /// Distinguishes one daemon's files from another's.
    number: u64,
}

/// Whether a daemon's files are on this machine.
#[derive(Clone, Debug)]
pub(crate) enum Locality {
    /// The daemon has not been asked yet.
    Unknown,
    Elsewhere,
    Local(Arc<Files>),
}

/// A chunk, and the number of the daemon's file set that holds it.
type FileId = (ChunkId, u64);

/// Whether a read verifies the payload's checksums.
#[derive(Clone, Copy)]
pub(crate) enum Checksums {
    Verify,
    /// The caller authenticates the bytes before it uses or caches them.
    Skip,
}

/// Bytes that cover `[from, from + len)`. None: the chunk is too short.
fn read_run(
    records: ChunkFile<'_>,
    index: &[Entry],
    from: u64,
    len: usize,
    checksums: Checksums,
) -> FsResult<Option<Run>> {
    let end = from + len as u64;
    if chunk_length(index) < end {
        return Ok(None);
    }
    let entries = covering(index, from, end);
    let piece = match checksums {
        Checksums::Verify => records.units(entries, from, end)?,
        Checksums::Skip => records.unverified_units(entries, from, end)?,
    };
    Ok(Some(Run { start: piece.start, bytes: piece.data }))
}

impl Files {
    fn open_sealed(&self, disk: &dyn Disk, chunk: ChunkId, mode: OpenMode) -> Option<Arc<dyn DiskFile>> {
        // Open the file for each read: an open file keeps its disk space after it is deleted.
        let file = self.directories.iter().find_map(|data| disk.open(&path_in(data, chunk), mode).ok())?;
        // Always check: the directory may now belong to another cluster that has a chunk with the same
        // number.
        let header = ChunkFile { file: &*file, chunk }.file_header().ok()?.ok()?;
        (header.sealed && header.cluster[..] == self.cluster[..]).then_some(file)
    }

    /// As [`ShortCircuit::read`]. Blocks.
    fn read(
        &self,
        disk: &dyn Disk,
        indexes: &Indexes<FileId>,
        chunk: ChunkId,
        from: u64,
        len: usize,
        checksums: Checksums,
    ) -> FsResult<Option<Run>> {
        let Some(file) = self.open_sealed(disk, chunk, OpenMode::Read) else { return Ok(None) };
        let records = ChunkFile { file: &*file, chunk };
        let key = (chunk, self.number);
        if let Some(index) = indexes.get(&key) {
            match read_run(records, &index, from, len, checksums) {
                // A repaired replica may have another index.
                Err(error) if error.code == ErrorCode::ErrorCorrupt => indexes.forget(&key),
                read => return read,
            }
        }

        let Ok(Ok(index)) = records.footer() else { return Ok(None) };
        let index = Arc::new(index);
        indexes.keep(key, Arc::clone(&index));
        read_run(records, &index, from, len, checksums)
    }
}

/// How many reads were served from local chunk files, without a daemon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShortCircuitReads {
    /// All short-circuit reads, from disk or the page cache.
    pub all: u64,
    /// Those served from the page cache on the calling thread.
    pub at_once: u64,
}

/// Reads chunk files from this machine's disks.
pub(crate) struct ShortCircuit {
    env: Env,
    /// Identifies this machine.
    machine: String,
    indexes: Arc<Indexes<FileId>>,
    places: Arc<Semaphore>,
    prefetches: HotChunks<FileId>,
    /// One file is prefetched at a time.
    prefetcher: Arc<Semaphore>,
    reads: AtomicU64,
    /// The reads that did not block.
    reads_at_once: AtomicU64,
    /// How many times daemons have reported where their files are.
    report_count: AtomicU64,
}

impl ShortCircuit {
    pub(crate) fn new(env: Env) -> Self {
        Self {
            machine: env.disk.machine(),
            env,
            indexes: Arc::new(Indexes::new(ENTRIES_MAX)),
            places: Arc::new(Semaphore::new(READS_MAX)),
            prefetches: HotChunks::default(),
            prefetcher: Arc::new(Semaphore::new(1)),
            reads: AtomicU64::new(0),
            reads_at_once: AtomicU64::new(0),
            report_count: AtomicU64::new(0),
        }
    }

    /// Decides from a daemon's report whether its files are on this machine.
    pub(crate) fn find(&self, reported: v1::Files) -> Locality {
        if reported.machine.is_empty() || reported.machine != self.machine {
            return Locality::Elsewhere;
        }
        let path = |bytes: bytes::Bytes| PathBuf::from(OsString::from_vec(bytes.into()));
        Locality::Local(Arc::new(Files {
            cluster: reported.cluster,
            directories: reported.directories.into_iter().map(path).collect(),
            number: self.report_count.fetch_add(1, Ordering::Relaxed),
        }))
    }

    pub(crate) fn reads(&self) -> ShortCircuitReads {
        ShortCircuitReads {
            all: self.reads.load(Ordering::Relaxed),
            at_once: self.reads_at_once.load(Ordering::Relaxed),
        }
    }

    /// Bytes that cover `[from, from + len)` of a chunk. None: read from the daemon instead. The wait for the
    /// disk is unbounded.
    ///
    /// # Errors
    /// ErrorCorrupt: the file is corrupt. ErrorIo: the disk failed.
    pub(crate) async fn read(
        &self,
        files: Arc<Files>,
        chunk: ChunkId,
        from: u64,
        len: usize,
        checksums: Checksums,
    ) -> FsResult<Option<Run>> {
        let Ok(place) = Arc::clone(&self.places).try_acquire_owned() else { return Ok(None) };
        let disk = Arc::clone(&self.env.disk);
        let indexes = Arc::clone(&self.indexes);
        let its = Arc::clone(&files);
        let read = self.env.blocking(move || {
            let read = its.read(&*disk, &indexes, chunk, from, len, checksums);
            // Release the permit only now: the caller may have stopped waiting earlier.
            drop(place);
            Ok(read)
        });
        let Some(run) = read.await?? else { return Ok(None) };

        self.reads.fetch_add(1, Ordering::Relaxed);
        let id = (chunk, files.number);
        if len <= SHORT
            && let Some(index) = self.indexes.get(&id)
            && self.prefetches.waited(id, chunk_length(&index), self.env.clock.boot())
        {
            self.prefetch(files, chunk);
        }
        Ok(Some(run))
    }

    /// A short, non-blocking read of a prefetched file on this thread. None: the data is not in the page
    /// cache, or there is an error, which [`ShortCircuit::read`] will hit again and report.
    pub(crate) fn read_at_once(&self, files: &Files, chunk: ChunkId, from: u64, len: usize) -> Option<Run> {
        let id = (chunk, files.number);
        if len > SHORT || !self.prefetches.has(&id) {
            return None;
        }
        let index = self.indexes.get(&id)?;
        let file = files.open_sealed(&*self.env.disk, chunk, OpenMode::ReadCached)?;
        let run =
            read_run(ChunkFile { file: &*file, chunk }, &index, from, len, Checksums::Verify).ok()??;
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.reads_at_once.fetch_add(1, Ordering::Relaxed);
        Some(run)
    }

    /// Prefetches a chunk file into the page cache. If another prefetch is running, the next read tries
    /// again.
    fn prefetch(&self, files: Arc<Files>, chunk: ChunkId) {
        let Ok(turn) = Arc::clone(&self.prefetcher).try_acquire_owned() else { return };
        self.prefetches.begun((chunk, files.number), self.env.clock.boot());
        let env = self.env.clone();
        let disk = Arc::clone(&self.env.disk);
        let bring = move || {
            let _turn = turn;
            let file = files.open_sealed(&*disk, chunk, OpenMode::Read);
            file.map_or(Ok(()), |file| file.prefetch(0..file.len()?))
        };

        tokio::spawn(async move {
            if let Err(error) = env.blocking(bring).await {
                tracing::warn!(%chunk, %error, "a short-circuit prefetch failed");
            }
        });
    }
}
