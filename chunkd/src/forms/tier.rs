//! Reads from one tier, through a bounded block cache.
//!
//! A read waits only briefly, so that its client can tell this daemon from a hung one. If the data is still
//! on its way, it fails with `ErrorBusy`: the client then asks again, and asks no other daemon, which would
//! download the same blocks over the same link.

use super::download_queue::{BlockId, Download, DownloadQueue};
use super::joined;
use super::tier_health::{self, TierHealth};
use crate::store::Store;
use bytes::Bytes;
use dfs_bucket::chunk_objects::{BLOCK, ChunkObjects};
use dfs_bucket::{Bucket, Progress};
use dfs_env::Env;
use dfs_proto::v1::{ErrorCode, Locator, TierAccess, TierReport};
use dfs_proto::{FsError, FsResult};
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A sequential read of at least a quarter of a block also downloads this many following blocks, if the link
/// has room.
const READAHEAD: u64 = 3;
/// How long a read waits while data arrives. It is below the delay before a client's hedged read.
const BUSY_AFTER: Duration = Duration::from_secs(2);
/// How long it waits while none does. It is below the client's time-out.
const SILENT_AFTER: Duration = Duration::from_secs(4);
const POLL: Duration = Duration::from_millis(250);
/// Data counts as moving for this long after its latest byte.
const MOVING: Duration = Duration::from_secs(5);
const RETAINED_MAX: NonZeroUsize = NonZeroUsize::MIN.saturating_add(127);

struct Blocks {
    cached: LruCache<BlockId, Bytes>,
    /// The blocks of reads that still wait for another one. A small cache would evict them meanwhile.
    retained: LruCache<BlockId, Bytes>,
    queue: DownloadQueue,
}

/// Where a read gets one of its blocks.
enum Source {
    Cache(Bytes),
    Download(Arc<Download>),
}

impl Source {
    async fn wait(&self) -> FsResult<Bytes> {
        match self {
            Self::Cache(block) => Ok(block.clone()),
            Self::Download(download) => download.result.wait().await.clone(),
        }
    }

    fn if_complete(&self) -> Option<Bytes> {
        match self {
            Self::Cache(block) => Some(block.clone()),
            Self::Download(download) => download.result.get()?.clone().ok(),
        }
    }
}

pub struct Tier {
    pub(super) access: TierAccess,
    pub bucket: FsResult<Bucket>,
    store: Store,
    /// Of uploads and downloads together, and of the downloads for reads.
    transferred: Progress,
    downloaded: Progress,
    /// Neither lock is taken while the other is held.
    blocks: Mutex<Blocks>,
    health: Arc<Mutex<TierHealth>>,
}

impl Tier {
    pub(super) fn open(env: &Env, store: Store, access: TierAccess) -> Self {
        let settings = access.settings.clone().unwrap_or_default();
        let keys = access.keys.clone().unwrap_or_default();
        let connection = access.connection.clone().unwrap_or_default();
        let bucket = Bucket::open(env, &settings.location(), &keys, &connection);

        let health = Arc::default();
        let marker = dfs_bucket::marker(&access.history);
        tokio::spawn(tier_health::watch(Arc::downgrade(&health), bucket.clone(), marker));

        let capacity = NonZeroUsize::new((settings.cache_bytes / BLOCK) as usize);
        let blocks = Mutex::new(Blocks {
            cached: LruCache::new(capacity.unwrap_or(NonZeroUsize::MIN)),
            retained: LruCache::new(RETAINED_MAX),
            queue: DownloadQueue::default(),
        });
        let transferred = Progress::default();
        let bucket = bucket.map(|bucket| bucket.reporting_to(&transferred));
        Self { access, bucket, store, transferred, downloaded: Progress::default(), blocks, health }
    }

    pub fn objects(&self, owner: u64, chunk: u64, length: u64) -> ChunkObjects {
        ChunkObjects { history: self.access.history.clone(), owner, chunk, length }
    }

    pub(super) fn take_report(&self) -> TierReport {
        let mut health = self.health.lock();
        TierReport {
            tier: self.access.id,
            error: health.error.clone(),
            failed_blocks: health.take_failed_blocks(),
            is_transferring: self.transferred.has_advanced_within(MOVING),
        }
    }

    /// The error for a read that finds no place to wait.
    pub fn overloaded(&self) -> FsError {
        let is_moving = self.downloaded.has_advanced_within(MOVING);
        let code = if is_moving { ErrorCode::ErrorBusy } else { ErrorCode::ErrorUnavailable };
        FsError::new(code, "too many reads wait for the bucket")
    }

    /// A range of a chunk, cut off at the chunk's end. `ErrorBusy`: it is on its way, so repeat the read.
    /// `ErrorTimedOut`: the bucket is silent, but the download goes on.
    pub(super) async fn read(self: &Arc<Self>, locator: &Locator, range: Range<u64>) -> FsResult<Bytes> {
        let range = range.start..range.end.min(locator.length);
        if range.is_empty() {
            return Ok(Bytes::new());
        }

        let objects = self.objects(locator.owner, locator.chunk, locator.length);
        let sources = self.request(&objects, &range);
        self.start_downloads();
        let sources = sources.ok_or_else(|| self.overloaded())?;

        let began = Instant::now();
        let mut parts = Vec::new();
        for (id @ (_, offset), source) in &sources {
            let block = self.wait(*id, source, began).await.inspect_err(|_| self.retain(&sources))?;
            let start = range.start.saturating_sub(*offset) as usize;
            parts.push(block.slice(start..(range.end - offset).min(BLOCK) as usize));
        }
        Ok(joined(parts))
    }

    /// Queues the missing blocks of a read, and its readahead. None: the queue is full.
    fn request(&self, objects: &ChunkObjects, range: &Range<u64>) -> Option<Vec<(BlockId, Source)>> {
        let mut blocks = self.blocks.lock();
        let Blocks { cached, retained, queue } = &mut *blocks;

        let first = range.start - range.start % BLOCK;
        let mut sources = Vec::new();
        for offset in (first..range.end).step_by(BLOCK as usize) {
            let id = (objects.chunk, offset);
            let source = match cached.get(&id).or_else(|| retained.get(&id)) {
                Some(block) => Source::Cache(block.clone()),
                None => Source::Download(queue.want(objects, offset)?),
            };
            sources.push((id, source));
        }

        let previous = first.checked_sub(BLOCK).map(|offset| (objects.chunk, offset));
        let is_sequential = previous.is_some_and(|id| cached.contains(&id) || queue.contains(id));
        if is_sequential && range.end - range.start >= BLOCK / 4 {
            let ahead = range.end.next_multiple_of(BLOCK)..objects.length.min(range.end + READAHEAD * BLOCK);
            for offset in ahead.step_by(BLOCK as usize) {
                if queue.has_room() && !cached.contains(&(objects.chunk, offset)) {
                    queue.want(objects, offset);
                }
            }
        }
        Some(sources)
    }

    async fn wait(&self, id: BlockId, source: &Source, began: Instant) -> FsResult<Bytes> {
        while began.elapsed() < SILENT_AFTER {
            if let Ok(result) = timeout(POLL, source.wait()).await {
                return result;
            }

            let is_on_its_way =
                self.downloaded.has_advanced_within(MOVING) && !self.blocks.lock().queue.is_stalled(id);
            if is_on_its_way && began.elapsed() >= BUSY_AFTER {
                return Err(FsError::new(ErrorCode::ErrorBusy, "the data is still being downloaded"));
            }
        }
        Err(FsError { code: ErrorCode::ErrorTimedOut, ..dfs_bucket::no_response(SILENT_AFTER) })
    }

    fn retain(&self, sources: &[(BlockId, Source)]) {
        for (id, source) in sources {
            if let Some(block) = source.if_complete() {
                self.blocks.lock().retained.put(*id, block);
            }
        }
    }

    /// Downloads outlive their readers, and fill the cache for the repeated read.
    fn start_downloads(self: &Arc<Self>) {
        let mut blocks = self.blocks.lock();
        while let Some(download) = blocks.queue.start_next() {
            let tier = Arc::clone(self);
            tokio::spawn(async move {
                tier.finish(&download, tier.download(&download).await);
                tier.start_downloads();
            });
        }

        if blocks.queue.is_empty() {
            blocks.retained.clear();
        }
    }

    async fn download(&self, download: &Download) -> FsResult<Bytes> {
        let bucket = self.bucket.clone()?.reporting_to(&self.downloaded).reporting_to(&download.progress);
        download.objects.read(&bucket, download.offset).await
    }

    fn finish(&self, download: &Download, result: FsResult<Bytes>) {
        self.health.lock().record_download(&download.objects, download.offset, result.as_ref().err());

        let mut blocks = self.blocks.lock();
        blocks.queue.finish(download, result.is_ok());
        if let Ok(block) = &result {
            self.store.0.counters.tier_bytes.add(block.len() as u64);
            blocks.cached.put(download.id(), block.clone());
        } else {
            self.store.0.counters.tier_errors.add(1);
        }

        let _only_result = download.result.set(result.map_err(as_read_error));
    }
}

fn as_read_error(error: FsError) -> FsError {
    let code = match error.code {
        ErrorCode::ErrorNotFound => ErrorCode::ErrorNoChunk,
        ErrorCode::ErrorCorrupt => ErrorCode::ErrorCorrupt,
        _ => ErrorCode::ErrorUnavailable,
    };
    FsError { code, ..error }
}
