//! Data directories: free space accounting and failed disks.

mod membership;
pub mod moves;
mod placement;
pub mod shares;

pub use placement::WantedClass;

use super::disk_watchdog::{DiskWatchdog, HUNG};
use super::durable;
use dfs_env::disk::Space;
use dfs_env::{Env, LogRateLimit};
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::SYNCS_AT_ONCE;
use dfs_proto::storage::StorageClass;
use dfs_proto::{ChunkId, FsError, FsResult, v1};
use dfs_telemetry::Counter;
use parking_lot::Mutex;
use shares::Shares;
use std::any::Any;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// How long a disk may make no progress before the requests that wait for it fail (a setting). Shorter than
/// the timeouts of clients and forwarding daemons, so that they learn which disk is at fault.
pub const PATIENCE_MS: u64 = 1_500;

/// The most of its capacity that a daemon keeps for compaction, and the most by which a rescue exceeds it.
const HEADROOM_MAX: u64 = 256 << 20;
/// A disk is busy for this long after a file on it has grown.
const BUSY_FOR: Duration = Duration::from_secs(1);
/// Many more chunks than a leader builds at once.
const HEADROOM_CHUNKS: usize = 256;

/// How far a daemon may be filled. Compaction needs space before it frees any.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    Usual,
    /// The whole capacity, and a quarter of the reserve.
    Headroom,
    /// Also beyond the capacity, and most of the reserve: the headroom may be taken, or smaller than a chunk.
    Rescue,
}

impl Limit {
    fn usable(self, capacity: u64) -> u64 {
        match self {
            // One MiB in 32.
            Self::Usual => capacity - (capacity / (32 << 20) * (1 << 20)).min(HEADROOM_MAX),
            Self::Headroom => capacity,
            Self::Rescue => capacity.saturating_add(capacity.min(HEADROOM_MAX)),
        }
    }

    fn kept_free(self, reserve: u64) -> u64 {
        match self {
            Self::Usual => reserve,
            Self::Headroom => reserve - reserve / 4,
            Self::Rescue => reserve / 16,
        }
    }
}

/// One data directory.
pub struct DataDir {
    pub path: PathBuf,
    /// Bytes of all chunk files here.
    used_bytes: AtomicU64,
    estimate: Mutex<SpaceEstimate>,
    /// A start has not seen all of its files yet.
    unread: AtomicBool,
    /// Its chunks are being moved to the other directories.
    draining: AtomicBool,
    class: AtomicU64,
    /// It was removed or replaced, so its path may lead to another disk. It also counts as failed.
    detached: AtomicBool,
    /// The disk's errors and the damaged replicas that were found on it.
    pub errors: Counter,
    /// Apart, as reads may be answered from memory while nothing can be written.
    pub reads: DiskWatchdog,
    pub changes: DiskWatchdog,
    shares: Arc<Shares>,
    /// Bounds the fdatasyncs that run at once.
    pub syncs: Arc<Semaphore>,
    /// Held while the file system is queried for free space.
    pub space_query: Arc<Semaphore>,
    /// Keeps other processes out. A failed directory has none, so that its disk can be unmounted.
    pub lock: Mutex<Option<Box<dyn Any + Send + Sync>>>,
    /// Files here may have been left open since they were last closed.
    pub has_open_files: AtomicBool,
}

#[derive(Clone, Default)]
struct SpaceEstimate {
    total_bytes: u64,
    free_bytes: u64,
    /// Why this directory is not used any more.
    failed: Option<String>,
    busy_until: Option<Instant>,
    /// The number of its latest chunk among the daemon's.
    last_placement: u64,
}

/// All data directories of a daemon, with their capacity and reserve.
pub struct Dirs {
    env: Env,
    /// A leaf lock.
    all: Mutex<Vec<Arc<DataDir>>>,
    /// Bytes all chunk files may take together.
    capacity_bytes: Option<u64>,
    /// Bytes of each file system that are left to others.
    reserve_bytes: u64,
    /// The latest chunks that may exceed the usual limit. A leaf lock.
    headroom_chunks: Mutex<VecDeque<ChunkId>>,
    /// Counts the placed chunks. Held while one is placed.
    placements: Mutex<u64>,
    /// How long a disk may make no progress before the requests that wait for it fail.
    pub patience: Duration,
}

/// Space of all directories together, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Totals {
    pub total_bytes: u64,
    pub used_bytes: u64,
    pub free_bytes: u64,
}

impl DataDir {
    #[must_use]
    pub fn new(path: PathBuf, failed: Option<String>) -> Arc<Self> {
        let estimate = Mutex::new(SpaceEstimate { failed, ..SpaceEstimate::default() });
        Arc::new(Self {
            path,
            used_bytes: AtomicU64::new(0),
            estimate,
            unread: AtomicBool::new(false),
            draining: AtomicBool::new(false),
            class: AtomicU64::new(0),
            detached: AtomicBool::new(false),
            errors: Counter::default(),
            reads: DiskWatchdog::default(),
            changes: DiskWatchdog::default(),
            shares: Arc::default(),
            syncs: Arc::new(Semaphore::new(SYNCS_AT_ONCE)),
            space_query: Arc::new(Semaphore::new(1)),
            lock: Mutex::default(),
            has_open_files: AtomicBool::new(true),
        })
    }

    /// Where a chunk's file stands in this directory.
    #[must_use]
    pub fn chunk_path(&self, chunk: ChunkId) -> PathBuf {
        dfs_chunkfile::path_in(&self.path, chunk)
    }

    /// Its disk answered with an error, or not at all when the daemon started.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.estimate.lock().failed.is_some()
    }

    /// Why this directory is out of use, if it is. One whose disk hangs is used again when that goes on.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        let failed = self.estimate.lock().failed.clone();
        failed.or_else(|| self.hangs().then(|| format!("its disk has made no progress for {HUNG:?}")))
    }

    /// What is in it is not all known yet.
    #[must_use]
    pub fn is_unread(&self) -> bool {
        self.unread.load(Ordering::Relaxed)
    }

    /// A start begins to look at its files, or has seen all of them.
    pub fn set_unread(&self, unread: bool) {
        self.unread.store(unread, Ordering::Relaxed);
    }

    /// Whether it works, and all its files are known.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.failure().is_none() && !self.is_unread()
    }

    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    pub fn set_draining(&self, draining: bool) {
        self.draining.store(draining, Ordering::Relaxed);
    }

    #[must_use]
    pub fn class(&self) -> StorageClass {
        StorageClass(self.class.load(Ordering::Relaxed))
    }

    pub fn set_class(&self, class: StorageClass) {
        self.class.store(class.0, Ordering::Relaxed);
    }

    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.detached.load(Ordering::Relaxed)
    }

    /// The space of its file system.
    #[must_use]
    pub fn space(&self) -> Space {
        let estimate = self.estimate.lock();
        Space { total_bytes: estimate.total_bytes, free_bytes: estimate.free_bytes }
    }

    /// Nothing that is asked of its disk can be waited for.
    #[must_use]
    pub fn hangs(&self) -> bool {
        self.stalled_for() >= HUNG
    }

    /// For how long its disk has made no progress.
    #[must_use]
    pub fn stalled_for(&self) -> Duration {
        self.changes.stalled_for().max(self.reads.stalled_for())
    }

    /// Excludes the directory from new chunks after a disk error. A lack of space, descriptors or memory
    /// does not count: only that request fails.
    pub fn fail(&self, error: &FsError) {
        if matches!(error.code, ErrorCode::ErrorNoSpace | ErrorCode::ErrorQuota) {
            tracing::warn!(dir = %self.path.display(), %error, "the disk of this data directory is full");
            return;
        }
        if error.code == ErrorCode::ErrorUnavailable {
            static SHORT: LogRateLimit = LogRateLimit::new();
            if let Some(unsaid) = SHORT.now() {
                tracing::warn!(%error, unsaid, "out of descriptors or memory: raise this daemon's limit");
            }
            return;
        }

        self.errors.add(1);
        let mut estimate = self.estimate.lock();
        if estimate.failed.is_none() {
            tracing::error!(
                dir = %self.path.display(),
                %error,
                "this data directory has failed and takes no new chunks"
            );
            estimate.failed = Some(error.message.clone());
        }
    }

    /// Waits for an identity's share of this disk. None: the request has no identity.
    pub async fn await_turn(&self, request: shares::Request, patience: Duration) -> Option<shares::Turn> {
        if request.identity == 0 {
            return None;
        }
        Some(self.shares.await_turn(request, patience).await)
    }

    /// A file grew or shrank.
    pub fn account(&self, grown: u64, shrunk: u64) {
        self.used_bytes.fetch_add(grown, Ordering::Relaxed);
        self.used_bytes.fetch_sub(shrunk, Ordering::Relaxed);
        let mut estimate = self.estimate.lock();
        estimate.free_bytes = estimate.free_bytes.saturating_sub(grown).saturating_add(shrunk);
        if grown > 0 && !self.is_unread() {
            estimate.busy_until = Some(Instant::now() + BUSY_FOR);
        }
    }

    /// The size of its chunk files.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }
}

/// The chunk that a file belongs to by its name.
#[must_use]
pub fn chunk_of(path: &Path) -> Option<ChunkId> {
    let name = path.file_name()?.to_str()?.strip_suffix(".chunk")?;
    if name.len() != 16 {
        return None;
    }
    u64::from_str_radix(name, 16).ok().map(ChunkId)
}

impl Dirs {
    #[must_use]
    pub fn new(env: Env, all: Vec<Arc<DataDir>>, capacity_bytes: Option<u64>, reserve_bytes: u64) -> Self {
        let patience = Duration::from_millis(PATIENCE_MS);
        Self {
            env,
            all: Mutex::new(all),
            capacity_bytes,
            reserve_bytes,
            headroom_chunks: Mutex::default(),
            placements: Mutex::default(),
            patience,
        }
    }

    /// The directories, failed ones included.
    #[must_use]
    pub fn all(&self) -> std::vec::IntoIter<Arc<DataDir>> {
        self.all.lock().clone().into_iter()
    }

    #[must_use]
    pub fn find(&self, path: &Path) -> Option<Arc<DataDir>> {
        self.all().find(|dir| dir.path == path)
    }

    /// The directories that take new files. Draining ones do only if no other can.
    fn open(&self) -> Vec<Arc<DataDir>> {
        let (draining, others): (Vec<_>, Vec<_>) =
            self.all().filter(|dir| dir.is_usable()).partition(|dir| dir.is_draining());
        if others.is_empty() { draining } else { others }
    }

    /// The directories that chunks may move to.
    #[must_use]
    pub fn in_use(&self) -> Vec<Arc<DataDir>> {
        self.all().filter(|dir| dir.is_usable() && !dir.is_draining()).collect()
    }

    /// What chunks may still take in a directory.
    #[must_use]
    pub fn room(&self, dir: &DataDir) -> u64 {
        dir.space().free_bytes.saturating_sub(self.reserve_bytes)
    }

    /// With another patience.
    #[must_use]
    pub fn with_patience(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Queries a file system's free space. One without a free inode has none. Blocks.
    pub fn refresh_space(&self, dir: &DataDir) {
        let disk = &self.env.disk;
        match disk.space(&dir.path).and_then(|space| Ok((space, disk.has_free_inodes(&dir.path)?))) {
            Ok((space, has_inodes)) => {
                let mut estimate = dir.estimate.lock();
                estimate.total_bytes = space.total_bytes;
                estimate.free_bytes = if has_inodes { space.free_bytes } else { 0 };
            }
            Err(error) => dir.fail(&durable::failed("querying the space of", &dir.path, error)),
        }
    }

    /// Of each directory why it is out of use, if it is.
    #[must_use]
    pub fn failures(&self) -> Vec<Option<String>> {
        let unread =
            |dir: &DataDir| dir.is_unread().then(|| "its files have not been scanned yet".to_owned());
        self.all().map(|dir| dir.failure().or_else(|| unread(&dir))).collect()
    }

    /// A directory that may hold chunks which are not known yet. One that has failed or hangs is not waited
    /// for.
    #[must_use]
    pub fn unread(&self) -> Option<Arc<DataDir>> {
        self.all().find(|dir| dir.is_unread() && dir.failure().is_none())
    }

    /// The directories that a start does not wait for: their disks stand still, and what is in the others is
    /// known.
    #[must_use]
    pub fn late(&self) -> Vec<Arc<DataDir>> {
        let good = self.all().filter(|dir| !dir.has_failed());
        let (unread, known): (Vec<_>, Vec<_>) = good.partition(|dir| dir.is_unread());
        let moves = |dir: &Arc<DataDir>| dir.stalled_for() < self.patience;
        if known.is_empty() || unread.iter().any(moves) { Vec::new() } else { unread }
    }

    /// Whether `bytes` more may be written in a directory.
    ///
    /// # Errors
    /// ERROR_NO_SPACE.
    pub fn admit(&self, dir: &DataDir, bytes: u64) -> FsResult<()> {
        self.admit_within(dir, bytes, Limit::Usual)
    }

    /// As [`Self::admit`], for a chunk that may be allowed to use the headroom.
    ///
    /// # Errors
    /// ERROR_NO_SPACE.
    pub fn admit_for(&self, chunk: ChunkId, dir: &DataDir, bytes: u64) -> FsResult<()> {
        self.admit(dir, bytes).or_else(|full| {
            let is_allowed = self.headroom_chunks.lock().contains(&chunk);
            if is_allowed { self.admit_within(dir, bytes, Limit::Rescue) } else { Err(full) }
        })
    }

    /// Lets a chunk that will replace larger ones use the headroom.
    pub fn allow_headroom(&self, chunk: ChunkId) {
        let mut chunks = self.headroom_chunks.lock();
        chunks.push_front(chunk);
        chunks.truncate(HEADROOM_CHUNKS);
    }

    fn admit_within(&self, dir: &DataDir, bytes: u64, limit: Limit) -> FsResult<()> {
        if let Some(capacity) = self.capacity_bytes
            && self.used_bytes() + bytes > limit.usable(capacity)
        {
            let text = format!("the daemon's capacity of {capacity} bytes is used up");
            return Err(FsError::new(ErrorCode::ErrorNoSpace, text));
        }
        if dir.estimate.lock().free_bytes < limit.kept_free(self.reserve_bytes).saturating_add(bytes) {
            let text = format!("{} has less than its reserve free", dir.path.display());
            return Err(FsError::new(ErrorCode::ErrorNoSpace, text));
        }
        Ok(())
    }

    fn used_bytes(&self) -> u64 {
        self.all().map(|dir| dir.used_bytes()).sum()
    }

    /// Space of all directories in use.
    #[must_use]
    pub fn totals(&self) -> Totals {
        self.totals_within(Limit::Usual)
    }

    #[must_use]
    pub fn totals_within(&self, limit: Limit) -> Totals {
        let mut totals = Totals { used_bytes: self.used_bytes(), ..Totals::default() };
        let open = self.open();
        for space in open.iter().map(|dir| dir.space()) {
            totals.total_bytes += space.total_bytes;
            totals.free_bytes += space.free_bytes.saturating_sub(limit.kept_free(self.reserve_bytes));
        }

        if open.iter().any(|dir| !dir.is_draining()) {
            totals.free_bytes = totals.free_bytes.saturating_sub(self.draining_bytes());
        }
        if let Some(capacity) = self.capacity_bytes {
            totals.total_bytes = totals.total_bytes.min(capacity);
            totals.free_bytes =
                totals.free_bytes.min(limit.usable(capacity).saturating_sub(totals.used_bytes));
        }
        totals
    }

    /// What drains have yet to move.
    #[must_use]
    pub fn draining_bytes(&self) -> u64 {
        self.all().filter(|dir| dir.is_draining() && dir.is_usable()).map(|dir| dir.used_bytes()).sum()
    }

    /// What must be deleted before any byte is free.
    #[must_use]
    pub fn deficit_bytes(&self) -> u64 {
        let most_free = self.open().iter().map(|dir| dir.space().free_bytes).max().unwrap_or(u64::MAX);
        let capacity = self.capacity_bytes.map_or(u64::MAX, |capacity| Limit::Usual.usable(capacity));
        self.reserve_bytes.saturating_sub(most_free).max(self.used_bytes().saturating_sub(capacity))
    }

    /// A directory's state, for the master.
    #[must_use]
    pub fn report(&self, dir: &DataDir) -> v1::DirState {
        let takes_chunks = !dir.is_draining() || self.open().iter().all(|open| open.is_draining());
        let failure = dir.failure();
        // The space below a failed disk may be that of another file system.
        let works = failure.is_none();
        v1::DirState {
            path: dir.path.display().to_string(),
            total_bytes: if works { dir.space().total_bytes } else { 0 },
            used_bytes: dir.used_bytes(),
            free_bytes: if works && takes_chunks { self.room(dir) } else { 0 },
            errors: dir.errors.get(),
            draining: dir.is_draining(),
            class: dir.class().0,
            failed: !works,
            problem: failure.unwrap_or_default(),
            ..v1::DirState::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub fn dirs(capacity: Option<u64>) -> Dirs {
        let all = vec![DataDir::new("/a".into(), None), DataDir::new("/b".into(), None)];
        for (dir, free) in all.iter().zip([1000, 2000]) {
            *dir.estimate.lock() =
                SpaceEstimate { total_bytes: 5000, free_bytes: free, ..SpaceEstimate::default() };
        }
        Dirs::new(Env::real(), all, capacity, 100)
    }

    pub fn nth(dirs: &Dirs, index: usize) -> Arc<DataDir> {
        dirs.all().nth(index).expect("a directory")
    }

    #[tokio::test]
    async fn a_draining_disk_takes_chunks_only_if_no_other_can_and_its_data_needs_space() {
        let dirs = dirs(None);
        nth(&dirs, 1).account(300, 0);
        nth(&dirs, 1).set_draining(true);
        assert_eq!(dirs.place(0).expect("free space").path, Path::new("/a"));
        assert_eq!(dirs.totals(), Totals { total_bytes: 5000, used_bytes: 300, free_bytes: 600 });

        nth(&dirs, 0).fail(&ErrorCode::ErrorIo.into());
        assert_eq!(dirs.place(0).expect("free space").path, Path::new("/b"));
        assert_eq!(dirs.totals().free_bytes, 1600);
    }

    #[test]
    fn reserve_and_capacity_are_kept() {
        let dirs = dirs(Some(1200));
        assert_eq!(dirs.admit(&nth(&dirs, 0), 900), Ok(()));
        assert_eq!(dirs.admit(&nth(&dirs, 0), 901).expect_err("reserve").code, ErrorCode::ErrorNoSpace);
        nth(&dirs, 1).account(800, 0);
        assert_eq!(dirs.admit(&nth(&dirs, 0), 401).expect_err("capacity").code, ErrorCode::ErrorNoSpace);
        assert_eq!(dirs.totals(), Totals { total_bytes: 1200, used_bytes: 800, free_bytes: 400 });
    }

    #[test]
    fn only_an_allowed_chunk_uses_the_headroom() {
        for (capacity, most) in [(None, 994), (Some(400), 800)] {
            let dirs = dirs(capacity);
            let fits = |chunk, bytes| dirs.admit_for(ChunkId(chunk), &nth(&dirs, 0), bytes).is_ok();
            dirs.allow_headroom(ChunkId(7));
            assert_eq!([fits(7, most), fits(7, most + 1), fits(8, most)], [true, false, false]);
        }
        assert_eq!(Limit::Usual.usable(100 << 20), 97 << 20);
        assert_eq!(Limit::Usual.usable(1 << 40), (1 << 40) - HEADROOM_MAX);
    }

    #[test]
    fn a_chunk_and_its_path_name_each_other() {
        let dir = DataDir::new("/d".into(), None);
        let path = dir.chunk_path(ChunkId(0x1234));
        assert_eq!(path, Path::new("/d/chunks/34/0000000000001234.chunk"));
        assert_eq!(chunk_of(&path), Some(ChunkId(0x1234)));
        assert_eq!(chunk_of(Path::new("/d/chunks/34/1234.chunk")), None);
    }
}
