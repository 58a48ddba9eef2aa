//! The chunk store: appends to, reads, fences, seals and deletes a daemon's chunks by id.

pub mod append;
pub mod cache;
pub mod chunk;
pub mod commands;
pub mod dirs;
pub mod disk_watchdog;
mod duplicates;
pub mod durable;
mod hot_reads;
pub(crate) mod load;
pub mod queue;
pub mod recovery;
pub mod scrub;
pub mod staged_replica;

pub use dfs_chunkfile::format;

use append::NewRecord;
use chunk::{Chunk, Phase};
use commands::CommandOutcome;
use dfs_chunkfile::Piece;
use dfs_env::Env;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::SERVED_LATELY_MS;
use dfs_proto::{ByteLen, ChunkId, Epoch, FsError, FsResult, v1};
use dirs::{DataDir, Dirs, WantedClass, chunk_of, shares};
use disk_watchdog::DiskWatchdog;
use durable::WriteProgress;
use parking_lot::Mutex;
use queue::{ChunkCommand, Job};
use recovery::{Found, Opened};
use staged_replica::{STAGED_SUFFIX, StagedReplica};
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// How many threads look at the files of one directory at a start. Each file costs a few short reads, which a
/// disk does faster when it may choose among them.
const SCANS: u8 = 8;

/// The longest wait of a read for its share of a disk. Its client gives up on this daemon after five seconds.
const READ_TURN_WAIT: Duration = Duration::from_secs(4);

/// How often a request checks whether the scan has found its chunk.
const SCAN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The state that all chunks of a store share.
pub struct StoreContext {
    pub(crate) env: Env,
    /// The cluster's id as file headers carry it.
    cluster: [u8; 16],
    pub(crate) dirs: Dirs,
    pub(crate) counters: load::Counters,
    cache: cache::Cache,
    prefetcher: hot_reads::Prefetcher,
    /// Distinguishes the files of one chunk.
    generations: AtomicU64,
    /// Chunks for the next report to the master, such as those found corrupt.
    unreported: Mutex<BTreeSet<ChunkId>>,
    found: Notify,
    /// A directory with chunks has come or gone.
    reports_outdated: Notify,
    /// The chunks of which a copy is being made, and where.
    drafts: Mutex<HashMap<ChunkId, Arc<DataDir>>>,
    /// Other files of chunks, in directories where they are not used.
    spares: Mutex<HashMap<ChunkId, Vec<Arc<Chunk>>>>,
    /// The start is over: a file that is found from here on is taken in by the queue of its chunk.
    serves: AtomicBool,
    /// When a client was served last.
    served: Mutex<Option<Instant>>,
    /// Every chunk with a file, and those whose first job waits. Locked before anything of a chunk.
    chunks: Mutex<HashMap<ChunkId, Arc<Chunk>>>,
}

/// The chunks of a daemon. Cheap to clone.
#[derive(Clone)]
pub struct Store(pub(crate) Arc<StoreContext>);

/// The cluster's id as file headers carry it.
#[must_use]
pub fn cluster_bytes(cluster_id: &str) -> [u8; 16] {
    let mut bytes = [0; 16];
    let length = cluster_id.len().min(16);
    bytes[..length].copy_from_slice(&cluster_id.as_bytes()[..length]);
    bytes
}

impl Store {
    /// Opens all chunk files of all directories. A directory that cannot be read is out of use, the others go
    /// on. What is on a disk that stands still is found when that goes on.
    pub async fn open(env: Env, dirs: Dirs, cluster_id: &str) -> Self {
        let shared = Arc::new(StoreContext {
            env,
            cluster: cluster_bytes(cluster_id),
            dirs,
            counters: load::Counters::default(),
            cache: cache::Cache::default(),
            prefetcher: hot_reads::Prefetcher::default(),
            generations: AtomicU64::new(0),
            unreported: Mutex::default(),
            found: Notify::new(),
            reports_outdated: Notify::new(),
            drafts: Mutex::default(),
            spares: Mutex::default(),
            serves: AtomicBool::new(false),
            served: Mutex::default(),
            chunks: Mutex::default(),
        });

        let store = Self(shared);
        store.read_dirs().await;
        let spares = store.0.spares.lock().len();
        if spares > 0 {
            tracing::warn!(
                chunks = spares,
                "these chunks are in two data directories; redundant files will be removed"
            );
        }

        store.refresh().await;
        store
    }

    /// Scans all directories. Once one can be served, the start does not wait for stalled disks.
    async fn read_dirs(&self) {
        let good = self.0.dirs.all().filter(|dir| dir.failure().is_none());
        let reads: Vec<_> = good.map(|dir| Arc::clone(&self.0).read_dir(dir)).collect();
        let mut reading = Box::pin(futures::future::join_all(reads));
        while tokio::time::timeout(self.patience(), reading.as_mut()).await.is_err() {
            let late = self.0.dirs.late();
            if late.is_empty() {
                continue;
            }
            for dir in late {
                tracing::error!(
                    dir = %dir.path.display(),
                    "the disk of this data directory has stalled; continuing without it"
                );
            }
            self.0.serves.store(true, Ordering::Relaxed);
            tokio::spawn(reading);
            return;
        }
    }

    /// Refreshes the free space of the file systems. Does not wait for a stalled one, or query it again
    /// before it responds.
    pub async fn refresh(&self) {
        let asked = self.0.dirs.all().filter_map(|dir| {
            let permit = Arc::clone(&dir.space_query).try_acquire_owned().ok()?;
            let shared = Arc::clone(&self.0);
            let env = self.0.env.clone();
            let ask = move || {
                shared.dirs.refresh_space(&dir);
                drop(permit);
                Ok(())
            };
            Some(async move { env.blocking(ask).await })
        });

        let answers = futures::future::join_all(asked);
        match tokio::time::timeout(self.patience(), answers).await {
            Ok(answers) => {
                for error in answers.into_iter().filter_map(Result::err) {
                    tracing::error!(%error, "cannot refresh the free space of a data directory");
                }
            }
            Err(_) => tracing::warn!("a disk did not report its free space in time"),
        }
    }

    /// Closes the files on failed disks, so that those can be unmounted. A later request may open one again.
    pub fn close_failed_disks(&self) {
        // The last locks stay, or a second daemon or `--erase` could take the directories of this one.
        let (failed, sound): (Vec<_>, Vec<_>) = self.0.dirs.all().partition(|dir| dir.has_failed());
        if !sound.is_empty() {
            for dir in failed {
                drop(dir.lock.lock().take());
            }
        }

        let is_due =
            |dir: &Arc<DataDir>| dir.has_failed() && dir.has_open_files.swap(false, Ordering::AcqRel);
        if self.0.dirs.all().filter(is_due).count() > 0 {
            self.close_files_on_failed_disks();
        }
    }

    fn close_files_on_failed_disks(&self) {
        for id in self.0.cache.open_files() {
            if self.dir_of(id.0).is_none_or(|dir| dir.has_failed()) {
                self.0.cache.forget(id);
            }
        }

        let chunks: Vec<_> = self.0.chunks.lock().values().cloned().collect();
        for chunk in chunks {
            if chunk.state.lock().file.is_some() && chunk.dir().is_some_and(|dir| dir.has_failed()) {
                // Without a waiter, the outcome is reported to the leader.
                self.0
                    .submit(chunk.id, Job::Order { order: ChunkCommand::Close, done: oneshot::channel().0 });
            }
        }
    }

    /// How long a disk may make no progress before the requests that wait for it fail.
    #[must_use]
    pub fn patience(&self) -> Duration {
        self.0.dirs.patience
    }

    /// Waits for a request to a chunk's disk, or to `dir`, as long as that disk makes progress.
    async fn await_unless_stalled<T>(
        &self,
        id: ChunkId,
        dir: Option<Arc<DataDir>>,
        pace: fn(&DataDir) -> &DiskWatchdog,
        work: impl Future<Output = FsResult<T>>,
    ) -> FsResult<T> {
        let mut work = pin!(work);
        loop {
            if let Ok(result) = tokio::time::timeout(self.patience(), work.as_mut()).await {
                return result;
            }
            let here = dir.clone().or_else(|| self.dir_of(id));
            // A file that is not there yet may be made in any of them.
            let concerned = |dir: &Arc<DataDir>| here.as_ref().is_none_or(|here| Arc::ptr_eq(here, dir));
            let mut dirs = self.0.dirs.all().filter(concerned);
            if dirs.any(|dir| pace(&dir).stalled_for() >= self.patience()) {
                return Err(self.stalled_error(id, here.as_ref()));
            }
        }
    }

    fn dir_of(&self, id: ChunkId) -> Option<Arc<DataDir>> {
        self.known(id)?.dir()
    }

    /// The error for those who waited for a chunk's disk in vain.
    #[must_use]
    pub fn no_progress(&self, id: ChunkId) -> FsError {
        self.stalled_error(id, self.dir_of(id).as_ref())
    }

    fn stalled_error(&self, id: ChunkId, dir: Option<&Arc<DataDir>>) -> FsError {
        let place = dir.map_or_else(String::new, |dir| format!(" of {}", dir.path.display()));
        let text = format!("chunk {id}: the disk{place} made no progress within {:?}", self.patience());
        // One that hangs for good has failed: the master then has the replica made elsewhere.
        let failed = dir.is_some_and(|dir| dir.hangs());
        FsError::new(if failed { ErrorCode::ErrorIo } else { ErrorCode::ErrorTimedOut }, text)
    }

    /// Reads from a chunk's disk, on one of the few threads that may wait for it.
    async fn reading<T: Send + 'static>(
        &self,
        id: ChunkId,
        read: impl Fn(&Chunk) -> FsResult<T> + Send + 'static,
    ) -> FsResult<T> {
        let chunk = self.existing(id)?;
        let work = async {
            let dir = chunk.dir();
            let slot = match &dir {
                Some(dir) => dir.reads.slot().await,
                None => None,
            };
            let reader = Arc::clone(&chunk);

            let reading = self.0.env.blocking(move || {
                let call = dir.as_ref().map(|dir| dir.reads.begin());
                let result = reader.checked_read(|| read(&reader));
                drop((call, slot));
                Ok(result)
            });
            reading.await.unwrap_or_else(|error| Err(error.into()))
        };
        self.await_unless_stalled(id, None, |dir| &dir.reads, work).await
    }

    fn known(&self, id: ChunkId) -> Option<Arc<Chunk>> {
        self.0.chunks.lock().get(&id).cloned()
    }

    fn existing(&self, id: ChunkId) -> FsResult<Arc<Chunk>> {
        self.known(id).ok_or_else(|| match self.0.dirs.unread() {
            Some(dir) => self.stalled_error(id, Some(&dir)),
            None => {
                let text = format!("chunk {id}: there is no such chunk here");
                FsError::new(ErrorCode::ErrorNoChunk, text)
            }
        })
    }

    /// Waits while a directory scan may still find an unknown chunk, because a missing one would be created
    /// again.
    async fn look_for(&self, id: ChunkId) -> FsResult<()> {
        let end = Instant::now() + self.patience();
        while self.known(id).is_none_or(|chunk| chunk.phase() == Phase::Absent)
            && let Some(dir) = self.0.dirs.unread()
        {
            if Instant::now() >= end {
                return Err(self.stalled_error(id, Some(&dir)));
            }
            tokio::time::sleep(SCAN_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Appends a record after everything asked for this chunk before. The order is that of the calls, not of
    /// the answers. `sync`: answered when everything up to the record's end is on disk.
    pub fn append(
        &self,
        id: ChunkId,
        record: NewRecord,
        sync: bool,
    ) -> impl Future<Output = FsResult<WriteProgress>> + Send + use<> {
        let (done, answer) = oneshot::channel();
        self.0.submit(id, Job::Append { record, sync, done });
        async move { answer.await.unwrap_or_else(|_| Err(unanswered(id))) }
    }

    /// Begins an identity's read on a chunk's disk. None: there is no identity, or no such chunk.
    pub async fn read_turn(&self, id: ChunkId, identity: u64, bytes: u64) -> Option<shares::Turn> {
        let request = shares::Request { identity, bytes, awaited_bytes: bytes };
        self.dir_of(id)?.await_turn(request, READ_TURN_WAIT).await
    }

    /// Whether a chunk's disk works, but slowly.
    #[must_use]
    pub fn is_overloaded(&self, id: ChunkId) -> bool {
        self.dir_of(id).is_some_and(|dir| dir.changes.is_overloaded())
    }

    /// A chunk's progress counter, which advances unless its disk is stalled.
    #[must_use]
    pub fn progress(&self, id: ChunkId) -> u64 {
        self.known(id).map_or(0, |chunk| chunk.progress.load(Ordering::Relaxed))
    }

    /// Carries out an order of the master.
    ///
    /// # Errors
    /// See [`Chunk::fence`], [`Chunk::seal`] and [`Chunk::delete`]; ERROR_TIMED_OUT when the disk stands
    /// still: the order is carried out once that goes on, before those that come later.
    pub async fn order(&self, id: ChunkId, order: ChunkCommand) -> FsResult<CommandOutcome> {
        let dir = order.dir();
        if dir.is_none() {
            self.look_for(id).await?;
        }
        let (done, answer) = oneshot::channel();
        self.0.submit(id, Job::Order { order, done });
        let answer = async { answer.await.unwrap_or_else(|_| Err(unanswered(id))) };
        self.await_unless_stalled(id, dir, |dir| &dir.changes, answer).await
    }

    /// Reads whole units that cover a range.
    ///
    /// # Errors
    /// See [`Chunk::read`].
    pub async fn read(&self, id: ChunkId, offset: u64, length: usize) -> FsResult<Piece> {
        if length <= dfs_chunkfile::hot_chunks::SHORT {
            let chunk = self.existing(id)?;
            if let Some(piece) = chunk.read_cached(offset, length) {
                return Ok(piece);
            }
            chunk.count_miss();
        }
        self.reading(id, move |chunk| chunk.read(offset, length)).await
    }

    /// Records of a chunk for another daemon; see [`Chunk::records`].
    ///
    /// # Errors
    /// See [`Chunk::records`].
    pub async fn records(&self, id: ChunkId, offset: u64, end: u64) -> FsResult<Vec<v1::FetchedRecord>> {
        self.reading(id, move |chunk| chunk.records(offset, end)).await
    }

    /// Begins a replica of a sealed chunk of `length` bytes; [`ChunkCommand::Install`] ends it.
    ///
    /// # Errors
    /// ERROR_BUSY while another one is being made; ERROR_NO_SPACE; what the disk says.
    pub async fn draft(
        &self,
        id: ChunkId,
        epoch: Epoch,
        capacity: ByteLen,
        length: u64,
        class: WantedClass,
    ) -> FsResult<StagedReplica> {
        let shared = Arc::clone(&self.0);
        self.0.env.blocking(move || Ok(shared.draft(id, epoch, capacity, length, class))).await?
    }

    /// Queues a report of this chunk's replica for the master.
    pub fn note(&self, id: ChunkId) {
        self.0.note(id);
    }

    /// Waits for queued replica reports and returns them.
    pub async fn next_reports(&self) -> Vec<v1::ChunkFound> {
        loop {
            let chunks = std::mem::take(&mut *self.0.unreported.lock());
            if !chunks.is_empty() {
                return chunks.into_iter().filter_map(|id| self.found(id)).collect();
            }
            self.0.found.notified().await;
        }
    }

    /// A chunk's replica as a report names it.
    #[must_use]
    pub fn found(&self, id: ChunkId) -> Option<v1::ChunkFound> {
        self.known(id)?.report()
    }

    /// How far a chunk's bytes have come; nothing when it is not here.
    #[must_use]
    pub fn held(&self, id: ChunkId) -> Option<WriteProgress> {
        self.known(id).and_then(|chunk| chunk.report().map(|_| chunk.held()))
    }

    /// Where the files are, for who reads them on this machine. A directory that has failed is not named.
    #[must_use]
    pub fn files(&self) -> v1::Files {
        let good = self.0.dirs.all().filter(|dir| dir.failure().is_none());
        // A relative path is valid only in this process.
        let paths = good.filter_map(|dir| std::path::absolute(&dir.path).ok());
        v1::Files {
            machine: self.0.env.disk.machine(),
            cluster: self.0.cluster.to_vec().into(),
            directories: paths.map(|path| path.into_os_string().into_encoded_bytes().into()).collect(),
        }
    }

    /// What may be written besides, in bytes.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.0.dirs.totals().free_bytes
    }

    /// The data directories that have not failed.
    #[must_use]
    pub fn disk_count(&self) -> usize {
        self.0.dirs.all().filter(|dir| !dir.has_failed()).count()
    }

    /// A client is being served.
    pub fn serves_client(&self) {
        *self.0.served.lock() = Some(Instant::now());
    }

    /// Whether background work should be throttled: clients were served recently, and there is enough free
    /// space.
    #[must_use]
    pub fn should_throttle(&self) -> bool {
        let space = self.0.dirs.totals();
        self.has_clients() && space.free_bytes >= space.total_bytes / 10
    }

    fn has_clients(&self) -> bool {
        self.0.served.lock().is_some_and(|served| served.elapsed() < Duration::from_millis(SERVED_LATELY_MS))
    }

    /// Every chunk that has a file, by number.
    #[must_use]
    pub fn report(&self) -> Vec<v1::ChunkFound> {
        let chunks: Vec<_> = self.0.chunks.lock().values().cloned().collect();
        let mut found: Vec<_> = chunks.iter().filter_map(|chunk| chunk.report()).collect();
        found.sort_by_key(|found| found.chunk);
        found
    }

    /// How many chunks are known.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.chunks.lock().len() as u64
    }

    /// Makes everything durable that was written: a clean stop.
    pub async fn sync_all(&self) {
        let chunks: Vec<_> = self.0.chunks.lock().values().cloned().collect();
        for chunk in chunks {
            let held = chunk.held();
            if held.synced < held.length {
                let syncing = Arc::clone(&chunk);
                let result = self.0.env.blocking(move || Ok(syncing.sync())).await;
                if let Err(error) = result.map_err(FsError::from).and_then(std::convert::identity) {
                    tracing::warn!(chunk = %chunk.id, %error, "sync at shutdown failed");
                }
            }
        }
    }
}

fn unanswered(id: ChunkId) -> FsError {
    FsError::new(ErrorCode::ErrorIo, format!("chunk {id}: the operation was abandoned"))
}

impl StoreContext {
    fn next_generation(&self) -> u64 {
        self.generations.fetch_add(1, Ordering::Relaxed)
    }

    fn note(&self, id: ChunkId) {
        self.unreported.lock().insert(id);
        self.found.notify_one();
    }

    /// Opens every chunk file in a directory.
    async fn read_dir(self: Arc<Self>, dir: Arc<DataDir>) {
        dir.set_unread(true);
        let parts = (0..SCANS).map(|part| {
            let shared = Arc::clone(&self);
            let scanned = Arc::clone(&dir);
            let env = self.env.clone();
            async move { env.blocking(move || shared.scan(&scanned, part)).await }
        });

        let failures: Vec<_> =
            futures::future::join_all(parts).await.into_iter().filter_map(Result::err).collect();
        dir.set_unread(!failures.is_empty());
        for error in failures {
            dir.fail(&FsError::from(error).during("reading the directory"));
        }
        if self.serves.load(Ordering::Relaxed) {
            tracing::info!(dir = %dir.path.display(), "finished scanning this data directory");
        }
    }

    /// Opens every chunk file in one of [`SCANS`] parts of a directory. Blocks.
    fn scan(self: &Arc<Self>, dir: &Arc<DataDir>, part: u8) -> std::io::Result<()> {
        for byte in (part..=255).step_by(usize::from(SCANS)) {
            let folder = dir.path.join("chunks").join(format!("{byte:02x}"));
            let call = dir.reads.begin();
            let paths = durable::outwait_shortage(|| self.env.disk.list(&folder))?;
            drop(call);

            for path in paths {
                let call = dir.reads.begin();
                if path.extension().is_some_and(|extension| extension == STAGED_SUFFIX) {
                    if let Err(error) = durable::forget(&*self.env.disk, &path) {
                        tracing::warn!(path = %path.display(), %error, "cannot remove an abandoned copy");
                    }
                    continue;
                }

                let Some(id) = chunk_of(&path).filter(|id| dir.chunk_path(*id) == path) else {
                    tracing::warn!(path = %path.display(), "not a chunk file; ignored");
                    continue;
                };

                let on_progress = || dir.reads.record_progress();
                let opened = durable::outwait_shortage(|| {
                    recovery::open_with_progress(&*self.env.disk, &path, id, self.cluster, &on_progress)
                });
                drop(call);

                match opened {
                    Ok(Opened::Chunk(found)) => self.add_found(dir, id, found),
                    Ok(Opened::Nothing) => {
                        tracing::info!(chunk = %id, "a chunk file that was never completed has been removed");
                    }
                    Ok(Opened::Foreign(why)) => {
                        tracing::error!(path = %path.display(), why, "this chunk file is unusable; ignored");
                    }
                    Err(error) => {
                        tracing::error!(path = %path.display(), %error, "this chunk file cannot be read");
                    }
                }
            }
        }

        Ok(())
    }

    fn add_found(self: &Arc<Self>, dir: &Arc<DataDir>, id: ChunkId, found: Found) {
        if let Some(remark) = &found.remark {
            tracing::warn!(chunk = %id, dir = %dir.path.display(), "{remark}");
        }

        let new = Arc::new(Chunk::found(id, Arc::clone(self), dir, found));
        let mut chunks = self.chunks.lock();
        if self.serves.load(Ordering::Relaxed) {
            drop(chunks);
            let (done, taken) = oneshot::channel();
            self.submit(id, Job::Order { order: ChunkCommand::TakeIn(new), done });
            // One after the other, as there may be very many. Another disk that holds up this chunk is not
            // waited for: the chunk is known, and its queue takes the file in later.
            let patience = self.dirs.patience;
            let wait = async move { tokio::time::timeout(patience, taken).await };
            drop(tokio::runtime::Handle::current().block_on(wait));
            return;
        }

        match chunks.entry(id) {
            Entry::Vacant(vacant) => {
                vacant.insert(new);
            }
            // Its disk was away while a copy was made on another one, or a file was brought here by hand.
            Entry::Occupied(mut there) => {
                let other = if new.rank() > there.get().rank() { there.insert(new) } else { new };
                there.get().follow_epoch(&other);
                self.spares.lock().entry(id).or_default().push(other);
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
