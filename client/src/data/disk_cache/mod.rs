//! Disk cache: committed chunk bytes, as the daemons store them, in a local directory that outlives the
//! process.
//!
//! ```text
//! get ─▶ index.rs ─▶ read_pool.rs ─▶ store.rs ──▶ directory.rs
//! offer ─▶ queue ──▶ worker.rs ────▶ writer.rs ─┘
//! ```
//!
//! A *record* is the result of one fetch. Records are appended to *segments*, which are evicted whole. Only
//! the cache's own threads touch the disk, and every wait for them is bounded. Each call takes the
//! [`ChunkAccess`] that the masters gave for its range, so the cache grants nothing by itself.
//!
//! The key has the chunk's nonce, so an id that a rolled-back master issues again is another key. Two
//! rollbacks can still repeat a key: to a copy from before level 7, and of a writing client's memory together
//! with its servers. The store is our own, because reads ask for arbitrary ranges, and `foyer` finds only
//! exact keys and loads whole entries. It bypasses `env/`, whose simulated disk has no owners or modes, so
//! the simulator does not cover it.

mod config;
mod directory;
mod error;
mod format;
mod index;
mod metrics;
mod read_pool;
mod store;
#[cfg(test)]
mod tests;
mod worker;
mod writer;

pub use config::{DiskCacheConfig, DiskCacheConfigError};
pub(crate) use error::CacheError;
pub(crate) use format::scope;
pub(crate) use worker::Cluster;

use bytes::Bytes;
use dfs_chunkfile::hot_chunks::SHORT;
use dfs_proto::v1::ChunkAccess;
use format::{Key, RECORD_MAX};
use metrics::{Metrics, count};
use read_pool::ReadPool;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use store::Store;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};
use worker::{Job, State, Worker, Write};

/// How long a program's read waits for the disk, and how long warming does.
const READ_WAIT: Duration = Duration::from_secs(1);
const WARM_WAIT: Duration = Duration::from_secs(10);
/// For this long after the start, reads wait for the cache to open.
const OPEN_WAIT: Duration = Duration::from_secs(3);
const CLOSE_WAIT: Duration = Duration::from_secs(2);
/// The memory of queued writes, and what each counts beside its data.
const QUEUE_BYTES: usize = 32 << 20;
const WRITE_OVERHEAD: usize = 256;

pub(crate) struct DiskCache {
    config: DiskCacheConfig,
    cluster: Arc<dyn Cluster>,
    metrics: Arc<Metrics>,
    state: watch::Receiver<State>,
    started: Instant,
    reads: ReadPool,
    jobs: mpsc::Sender<Job>,
    queue_memory: Arc<Semaphore>,
    /// A read has waited in vain for room in the queue. None waits again until the queue has been empty.
    is_queue_stalled: AtomicBool,
}

const fn key(access: &ChunkAccess, offset: u64) -> Key {
    Key { chunk: access.chunk, nonce: access.nonce, offset }
}

impl DiskCache {
    /// Opens the cache in the background.
    ///
    /// # Errors
    /// No thread can be started.
    pub(crate) fn start(
        config: DiskCacheConfig,
        scope: u64,
        cluster: Arc<dyn Cluster>,
    ) -> std::io::Result<Self> {
        let (job_sender, jobs) = mpsc::channel();
        let (state, state_receiver) = watch::channel(Err(CacheError::Opening.into()));
        let worker = Worker { config, scope, cluster, metrics: Arc::default(), jobs, state };
        let cache = Self {
            config: worker.config.clone(),
            cluster: Arc::clone(&worker.cluster),
            metrics: Arc::clone(&worker.metrics),
            state: state_receiver,
            started: Instant::now(),
            reads: ReadPool::new()?,
            jobs: job_sender,
            queue_memory: Arc::new(Semaphore::new(QUEUE_BYTES)),
            is_queue_stalled: AtomicBool::new(false),
        };

        std::thread::Builder::new().name("cache-write".to_owned()).spawn(|| worker.run())?;
        Ok(cache)
    }

    /// Writes what is queued, and leaves the directory to the next process.
    pub(crate) async fn close(&self) {
        if self.jobs.send(Job::Close).is_ok() {
            // This ends when the worker does.
            let _in_time = timeout(CLOSE_WAIT, self.state.clone().wait_for(|_| false)).await.is_ok();
        }
    }

    fn current_state(&self) -> State {
        self.state.borrow().clone()
    }

    async fn opened_by(&self, deadline: Instant) -> State {
        let is_settled =
            |state: &State| !state.as_ref().is_err_and(|error| matches!(**error, CacheError::Opening));
        let state = self.current_state();
        if is_settled(&state) || Instant::now() >= deadline {
            return state;
        }

        let _in_time = timeout_at(deadline, self.state.clone().wait_for(is_settled)).await.is_ok();
        self.current_state()
    }

    /// The store, if a program's read should use it.
    async fn readable(&self) -> Option<Arc<Store>> {
        self.opened_by(self.started + OPEN_WAIT).await.ok().filter(|_| !self.reads.is_stalled())
    }

    /// Waits until the cache is open, also if its directory has just been removed.
    pub(crate) async fn wait_until_open(&self) -> Result<(), Arc<CacheError>> {
        let deadline = Instant::now() + WARM_WAIT;
        let store = self.opened_by(deadline).await?;
        let checked = Arc::clone(&store);
        if self.reads.run(WARM_WAIT, move || checked.directory.is_removed()).await? {
            let is_replaced = |state: &State| !state.as_ref().is_ok_and(|now| Arc::ptr_eq(now, &store));
            let _in_time = timeout_at(deadline, self.state.clone().wait_for(is_replaced)).await.is_ok();
        }
        self.opened_by(deadline).await.map(drop)
    }

    /// The cached stretch around an offset, as far as it is `within` a range.
    pub(crate) async fn stretch(&self, access: &ChunkAccess, offset: u64, within: &Range<u64>) -> Range<u64> {
        let store = self.readable().await;
        store.map_or(offset..offset, |store| store.index.lock().stretch(key(access, offset), within))
    }

    /// Whether the index lists all of a range.
    pub(crate) fn lists(&self, access: &ChunkAccess, range: &Range<u64>) -> bool {
        self.current_state()
            .is_ok_and(|store| store.index.lock().stretch(key(access, range.start), range) == *range)
    }

    /// Exactly these bytes, verified. None: fetch them.
    pub(crate) async fn get(&self, access: &ChunkAccess, range: Range<u64>) -> Option<Bytes> {
        let bytes = self.read(self.readable().await?, access, range, READ_WAIT).await.ok()??;
        count(&self.metrics.hit_bytes, bytes.len());
        Some(bytes)
    }

    /// Whether the disk has a sound copy of a range.
    pub(crate) async fn verify(
        &self,
        access: &ChunkAccess,
        range: Range<u64>,
    ) -> Result<bool, Arc<CacheError>> {
        self.check_admitted(access)?;
        Ok(self.read(self.current_state()?, access, range, WARM_WAIT).await?.is_some())
    }

    async fn read(
        &self,
        store: Arc<Store>,
        access: &ChunkAccess,
        range: Range<u64>,
        patience: Duration,
    ) -> Result<Option<Bytes>, CacheError> {
        let Some(pieces) = store.index.lock().pieces(key(access, range.start), range.end) else {
            return Ok(None);
        };

        let read = self.reads.run(patience, move || store.read(&pieces)).await;
        match read.inspect_err(|error| self.metrics.report(error))? {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) => {
                // An eviction may overtake a read.
                if !matches!(&error, CacheError::Io(error) if error.kind() == std::io::ErrorKind::NotFound) {
                    self.metrics.report(&error);
                }
                self.forget(access, range);
                Ok(None)
            }
        }
    }

    /// Drops a range from the index, so that its next fetch stores it again.
    pub(crate) fn forget(&self, access: &ChunkAccess, range: Range<u64>) {
        if let Ok(store) = self.current_state() {
            store.index.lock().forget(key(access, range.start), range.end);
        }
    }

    fn check_admitted(&self, access: &ChunkAccess) -> Result<(), CacheError> {
        if access.key.is_none() && self.cluster.encrypts() { Err(CacheError::Plaintext) } else { Ok(()) }
    }

    /// Queues verified data that a program has read. It waits for a disk that is slower than the network,
    /// or one pass over a data set would not cache it.
    pub(crate) async fn offer(&self, access: &ChunkAccess, offset: u64, data: &Bytes) {
        count(&self.metrics.missed_bytes, data.len());
        if self.queue_memory.available_permits() == QUEUE_BYTES {
            self.is_queue_stalled.store(false, Ordering::Relaxed);
        }
        if self.is_queue_stalled.load(Ordering::Relaxed) || self.current_state().is_err() {
            return;
        }

        if timeout(READ_WAIT, self.enqueue(access, offset, data, None)).await.is_err() {
            self.is_queue_stalled.store(true, Ordering::Relaxed);
            self.metrics.report(&CacheError::Slow);
        }
    }

    /// Returns when verified data is in the cache.
    pub(crate) async fn put(
        &self,
        access: &ChunkAccess,
        offset: u64,
        data: &Bytes,
    ) -> Result<(), CacheError> {
        count(&self.metrics.missed_bytes, data.len());
        let (done, result) = oneshot::channel();
        let written = async {
            self.enqueue(access, offset, data, Some(done)).await?;
            result.await.unwrap_or(Err(CacheError::Closed))
        };
        timeout(WARM_WAIT, written).await.unwrap_or(Err(CacheError::Slow))
    }

    async fn enqueue(
        &self,
        access: &ChunkAccess,
        offset: u64,
        data: &Bytes,
        done: Option<oneshot::Sender<Result<(), CacheError>>>,
    ) -> Result<(), CacheError> {
        self.check_admitted(access)?;
        // A daemon sends whole checksum units, which may reach beyond the last commit.
        let len = access.length.saturating_sub(offset).min(data.len().min(RECORD_MAX) as u64) as usize;
        let memory = Arc::clone(&self.queue_memory).acquire_many_owned((len + WRITE_OVERHEAD) as u32).await;

        let write = Write {
            key: key(access, offset),
            // A copy does not pin the network buffer.
            data: if len <= SHORT { Bytes::copy_from_slice(&data[..len]) } else { data.slice(..len) },
            is_encrypted: access.key.is_some(),
            done,
            _memory: memory.map_err(|_| CacheError::Closed)?,
        };
        self.jobs.send(Job::Write(write)).map_err(|_| CacheError::Closed)
    }

    pub(crate) const fn size(&self) -> u64 {
        self.config.size
    }

    /// Rises whenever cached data may have been lost.
    pub(crate) fn losses(&self) -> u64 {
        self.metrics.losses()
    }

    pub(crate) fn scrape(&self, scrape: &mut dfs_telemetry::Scrape) {
        let used = self.current_state().ok().map(|store| store.index.lock().used());
        let is_up = used.is_some() && !self.reads.is_stalled();
        let queued = (QUEUE_BYTES - self.queue_memory.available_permits()) as u64;

        scrape.gauge("mount_disk_cache_up", "1 if reads use the disk cache", u64::from(is_up));
        scrape.gauge("mount_disk_cache_used_bytes", "The space that the disk cache takes", used.unwrap_or(0));
        scrape.gauge("mount_disk_cache_size_bytes", "The most that the disk cache may take", self.size());
        scrape.gauge("mount_disk_cache_queued_bytes", "Memory of data that waits for the cache disk", queued);
        self.metrics.scrape(scrape);
    }
}
