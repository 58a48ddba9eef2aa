//! Chunk location cache: each chunk's replicas and the access token for reading it.

mod range_tokens;

use crate::master::Master;
use dfs_env::Env;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::{GET_CHUNKS_MAX, TOKEN_TTL_MS};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{ChunkAccess, Cred, GetChunks, query};
use dfs_proto::{ChunkId, FsError, FsResult, InodeNo};
use parking_lot::{Mutex, MutexGuard};
use range_tokens::RangeTokens;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A use of a chunk: a slice of an inode at a file offset. A session that has the inode open for reading may
/// read the chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkRef {
    pub(crate) chunk: ChunkId,
    pub(crate) ino: InodeNo,
    pub(crate) offset: u64,
}

/// Capacity of the cache, in chunks.
const CHUNKS: usize = 65_536;
/// A token is used for only half its lifetime, so that a read ends before the token expires.
const TOKEN_USE: Duration = Duration::from_millis(TOKEN_TTL_MS / 2);
/// A fragment's former holder decodes the data, so no failed read shows that the fragment has moved.
const LOCATOR_USE: Duration = Duration::from_secs(60);

type Known = lru::LruCache<ChunkId, (Arc<ChunkAccess>, Duration)>;

/// The locations and tokens of recently used chunks.
pub(crate) struct ChunkLocations {
    env: Env,
    master: Arc<dyn Master>,
    known: Mutex<Known>,
    /// For the chunks whose entry has no token. Locked after `known`.
    ranges: Mutex<RangeTokens>,
    /// The disks of each daemon seen so far. Locked after `known`.
    disks: Mutex<BTreeMap<u64, u64>>,
    disk_count: AtomicU64,
}

impl ChunkLocations {
    pub(crate) fn new(env: Env, master: Arc<dyn Master>) -> Self {
        let most = std::num::NonZeroUsize::MIN.saturating_add(CHUNKS - 1);
        let known = Mutex::new(lru::LruCache::new(most));
        Self { env, master, known, ranges: Mutex::default(), disks: Mutex::default(), disk_count: 0.into() }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock()
    }

    fn ranges(&self) -> MutexGuard<'_, RangeTokens> {
        self.ranges.lock()
    }

    /// Caches the chunk locations that came with another response from the master.
    pub(crate) fn learn(&self, chunks: &[ChunkAccess]) {
        let now = self.env.clock.boot();
        let mut known = self.lock();
        for access in chunks.iter().filter(|access| !access.token.is_empty() || !access.ranges.is_empty()) {
            let chunk = ChunkId(access.chunk);
            let mut access = access.clone();
            if !access.ranges.is_empty() {
                self.ranges().learn(chunk, &std::mem::take(&mut access.ranges), now);
            }
            self.count_disks(&access);
            known.put(chunk, (Arc::new(access), now));
        }
    }

    fn count_disks(&self, access: &ChunkAccess) {
        let mut disks = self.disks.lock();
        for replica in &access.replicas {
            let before = disks.insert(replica.node, replica.disk_count()).unwrap_or(0);
            self.disk_count.store(self.disk_count() + replica.disk_count() - before, Ordering::Relaxed);
        }
    }

    /// The disks of all daemons that this client has had locations on.
    pub(crate) fn disk_count(&self) -> u64 {
        self.disk_count.load(Ordering::Relaxed)
    }

    pub(crate) fn forget(&self, chunk: ChunkId) {
        self.lock().pop(&chunk);
    }

    /// The chunk's committed length (final, once it is sealed), if it is cached and all of the chunk may be
    /// read.
    pub(crate) fn length(&self, chunk: ChunkId) -> Option<u64> {
        self.cached(chunk).filter(|access| !access.token.is_empty()).map(|access| access.length)
    }

    /// The chunk's location, if it is cached.
    pub(crate) fn cached(&self, chunk: ChunkId) -> Option<Arc<ChunkAccess>> {
        let now = self.env.clock.boot();
        let mut known = self.lock();
        let (access, since) = known.get(&chunk)?;
        let lifetime = if access.form.is_some() { LOCATOR_USE } else { TOKEN_USE };
        (now.saturating_sub(*since) < lifetime && !access.replicas.is_empty()).then(|| Arc::clone(access))
    }

    /// The chunk's location, with a token for `len` bytes at `from`. `fresh`: bypass the cache, because its
    /// entry did not work.
    ///
    /// # Errors
    /// ErrorNoChunk when the chunk is gone or no longer at this file offset; session errors.
    pub(crate) async fn get(
        &self,
        place: ChunkRef,
        from: u64,
        len: usize,
        fresh: bool,
    ) -> FsResult<Arc<ChunkAccess>> {
        let chunk = place.chunk;
        let with_token = |access: Arc<ChunkAccess>| {
            if !access.token.is_empty() {
                return Some(access);
            }
            let since = self.env.clock.boot().saturating_sub(TOKEN_USE);
            let token = self.ranges().covering(chunk, &(from..from + len as u64), since)?;
            Some(Arc::new(ChunkAccess { token, ..Arc::unwrap_or_clone(access) }))
        };
        if !fresh && let Some(access) = self.cached(chunk).and_then(with_token) {
            return Ok(access);
        }

        let mut chunks = self.fetch_locations(place.ino, &[place]).await?;
        match chunks.pop().map(Arc::new).and_then(with_token) {
            Some(access) if access.chunk == chunk.get() => Ok(access),
            _ => {
                // Other cached layouts may still name the chunk (compaction). Each read would first try all
                // replicas in vain.
                self.lock().pop(&chunk);
                Err(FsError::new(ErrorCode::ErrorNoChunk, format!("chunk {chunk} is gone")))
            }
        }
    }

    /// Fetches the locations of these chunks in batches. A chunk that the master does not know fails when it
    /// is read.
    ///
    /// # Errors
    /// Session errors.
    pub(crate) async fn prepare(&self, ino: InodeNo, places: impl Iterator<Item = ChunkRef>) -> FsResult<()> {
        let mut unknown: Vec<ChunkRef> = places.filter(|place| self.cached(place.chunk).is_none()).collect();
        unknown.sort_unstable_by_key(|place| place.chunk);
        unknown.dedup_by_key(|place| place.chunk);
        for places in unknown.chunks(GET_CHUNKS_MAX) {
            self.fetch_locations(ino, places).await?;
        }
        Ok(())
    }

    async fn fetch_locations(&self, ino: InodeNo, places: &[ChunkRef]) -> FsResult<Vec<ChunkAccess>> {
        let query = query::Op::GetChunks(GetChunks {
            chunks: places.iter().map(|place| place.chunk.get()).collect(),
            ino: ino.get(),
            offsets: places.iter().map(|place| place.offset).collect(),
        });

        match self.master.query(&Cred::default(), query).await? {
            Body::Chunks(answer) => {
                self.learn(&answer.chunks);
                Ok(answer.chunks)
            }
            other => {
                let text = format!("unexpected response from the master: {other:?}");
                Err(FsError::new(ErrorCode::ErrorIo, text))
            }
        }
    }
}
