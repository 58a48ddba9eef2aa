//! The tiers that the leader has announced, and reads from them through a bounded block cache. Keys stay in
//! memory.

use super::joined;
use crate::store::Store;
use bytes::Bytes;
use dfs_bucket::Bucket;
use dfs_bucket::chunk_objects::{BLOCK, ChunkObjects};
use dfs_env::Env;
use dfs_proto::v1::{ErrorCode, Locator, TierAccess, TierAccessList};
use dfs_proto::{FsError, FsResult};
use futures::future::{BoxFuture, FutureExt, Shared, ready};
use lru::LruCache;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;

/// The most blocks that are being fetched from one tier.
const FETCHES_MAX: usize = 128;
/// A read of at least a quarter of a block also fetches this many following blocks.
const READAHEAD: u64 = 3;

/// A chunk and an offset.
type BlockId = (u64, u64);
type Fetch = Shared<BoxFuture<'static, FsResult<Bytes>>>;

struct Blocks {
    cached: LruCache<BlockId, Bytes>,
    fetching: BTreeMap<BlockId, Fetch>,
}

pub struct Tier {
    access: TierAccess,
    pub bucket: FsResult<Bucket>,
    /// A leaf lock.
    blocks: Mutex<Blocks>,
}

impl Tier {
    fn open(env: &Env, access: TierAccess) -> Self {
        let settings = access.settings.clone().unwrap_or_default();
        let bucket = Bucket::open(
            env,
            &settings.location(),
            &access.keys.clone().unwrap_or_default(),
            &access.connection.clone().unwrap_or_default(),
        );
        let cached = LruCache::new(
            NonZeroUsize::new((settings.cache_bytes / BLOCK) as usize).unwrap_or(NonZeroUsize::MIN),
        );
        Self { access, bucket, blocks: Mutex::new(Blocks { cached, fetching: BTreeMap::new() }) }
    }

    pub fn objects(&self, owner: u64, chunk: u64, length: u64) -> ChunkObjects {
        ChunkObjects { history: self.access.history.clone(), owner, chunk, length }
    }
}

pub struct Tiers {
    env: Env,
    store: Store,
    /// A leaf lock.
    all: Mutex<Vec<Arc<Tier>>>,
}

impl Tiers {
    pub fn new(env: Env, store: Store) -> Self {
        Self { env, store, all: Mutex::default() }
    }

    /// Takes the list from a frame of the leader, if it has one. Unchanged tiers keep their caches.
    pub fn update(&self, list: Option<TierAccessList>) {
        let Some(TierAccessList { tiers }) = list else { return };
        let open = |access: TierAccess| {
            self.get(access.id)
                .ok()
                .filter(|known| known.access == access)
                .unwrap_or_else(|| Arc::new(Tier::open(&self.env, access)))
        };
        let all = tiers.into_iter().map(open).collect();
        *self.all.lock() = all;
    }

    pub fn get(&self, id: u32) -> FsResult<Arc<Tier>> {
        let tier = self.all.lock().iter().find(|tier| tier.access.id == id).cloned();
        tier.ok_or_else(|| {
            FsError::new(
                ErrorCode::ErrorUnavailable,
                "this chunk daemon has not received the tier's settings from the leader",
            )
        })
    }

    /// A range of a chunk, cut off at the chunk's end.
    pub async fn read(&self, locator: &Locator, range: Range<u64>) -> FsResult<Bytes> {
        let tier = self.get(locator.form().tier)?;
        let end = range.end.min(locator.length);
        if range.start >= end {
            return Ok(Bytes::new());
        }

        let objects = tier.objects(locator.owner, locator.chunk, locator.length);
        let ahead = if end - range.start >= BLOCK / 4 { READAHEAD * BLOCK } else { 0 };
        let blocks =
            (range.start - range.start % BLOCK..locator.length.min(end + ahead)).step_by(BLOCK as usize);
        let fetches: Vec<_> = blocks
            .map(|offset| (offset, self.fetch(&tier, &objects, offset)))
            .filter(|(offset, _)| *offset < end)
            .collect();

        let mut parts = Vec::new();
        for (offset, fetch) in fetches {
            let block = fetch?.await?;
            let wanted = range.start.saturating_sub(offset) as usize..(end - offset).min(BLOCK) as usize;
            parts.push(block.slice(wanted));
        }
        Ok(joined(parts))
    }

    /// Starts or joins the fetch of a block. It outlives its readers, so a slow bucket still fills the cache
    /// for their retries.
    fn fetch(&self, tier: &Arc<Tier>, objects: &ChunkObjects, offset: u64) -> FsResult<Fetch> {
        let id = (objects.chunk, offset);
        let mut blocks = tier.blocks.lock();
        if let Some(block) = blocks.cached.get(&id) {
            return Ok(ready(Ok(block.clone())).boxed().shared());
        }
        if let Some(fetch) = blocks.fetching.get(&id) {
            return Ok(fetch.clone());
        }
        if blocks.fetching.len() >= FETCHES_MAX {
            return Err(FsError::new(ErrorCode::ErrorUnavailable, "too many requests wait for the bucket"));
        }

        let bucket = tier.bucket.clone()?;
        let tier = Arc::clone(tier);
        let objects = objects.clone();
        let store = self.store.clone();
        let fetch = async move {
            let block = objects.read(&bucket, offset).await;
            let mut blocks = tier.blocks.lock();
            blocks.fetching.remove(&id);

            let block = block.map_err(|error| {
                store.0.counters.tier_errors.add(1);
                let code = match error.code {
                    ErrorCode::ErrorNotFound => ErrorCode::ErrorNoChunk,
                    ErrorCode::ErrorCorrupt => ErrorCode::ErrorCorrupt,
                    _ => ErrorCode::ErrorUnavailable,
                };
                FsError { code, ..error }
            })?;
            store.0.counters.tier_bytes.add(block.len() as u64);
            blocks.cached.put(id, block.clone());
            Ok(block)
        };

        let fetch = fetch.boxed().shared();
        blocks.fetching.insert(id, fetch.clone());
        tokio::spawn(fetch.clone());
        Ok(fetch)
    }
}
