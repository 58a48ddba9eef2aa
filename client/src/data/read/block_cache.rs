//! Block cache: chunk data in memory. Chunk data is immutable, so entries never need invalidation.
//!
//! Its size is fixed, unless its owner calls [`BlockCache::resize`], as a mount does.

use bytes::{Bytes, BytesMut};
use dfs_proto::ChunkId;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

/// Number of lock shards. Consecutive chunks map to different shards.
const SHARDS: usize = 8;
/// Memory overhead of one entry.
const ENTRY: u64 = 128;
/// Runs up to this length are copied. Otherwise they would pin the network buffer that they are part of.
const COPY_MAX: usize = 64 << 10;
/// Less room than this is not worth waking the owner for.
const GROWTH_MIN: u64 = 1 << 20;

/// Verified bytes of a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// Where they begin in the chunk.
    pub start: u64,
    pub bytes: Bytes,
}

impl Run {
    /// The part that covers `[from, from + len)`, if all of it is here.
    #[must_use]
    pub fn part(&self, from: u64, len: usize) -> Option<Bytes> {
        let skip = usize::try_from(from.checked_sub(self.start)?).ok()?;
        let end = skip.checked_add(len)?;
        (end <= self.bytes.len()).then(|| self.bytes.slice(skip..end))
    }
}

/// The size of a cache, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// What it may hold now.
    pub capacity: u64,
    /// What it will be allowed to hold if it keeps filling.
    pub reach: u64,
}

impl Size {
    /// A size that does not follow the free memory.
    #[must_use]
    pub const fn fixed(bytes: u64) -> Self {
        Self { capacity: bytes, reach: bytes }
    }
}

struct Runs {
    lru: lru::LruCache<(ChunkId, u64), Bytes>,
    /// The keys in sorted order, to find the run that may cover an offset.
    keys: BTreeSet<(ChunkId, u64)>,
}

impl Runs {
    /// The last run that begins in a megabyte or after it, and not beyond `from`.
    fn key_before(&self, chunk: ChunkId, megabyte: u64, from: u64) -> Option<(ChunkId, u64)> {
        self.keys.range((chunk, megabyte << 20)..=(chunk, from)).next_back().copied()
    }

    /// Removes a run if its end offset meets a condition. Returns the memory that this frees.
    fn remove_if(&mut self, key: (ChunkId, u64), by_end: impl FnOnce(u64) -> bool) -> u64 {
        let Some(len) = self.lru.peek(&key).map(|run| run.len() as u64) else { return 0 };
        if !by_end(key.1 + len) {
            return 0;
        }

        self.lru.pop(&key);
        self.keys.remove(&key);
        len + ENTRY
    }
}

struct Shard {
    runs: Mutex<Runs>,
    /// It changes only while `runs` is locked.
    used: AtomicU64,
}

/// Runs of chunk data. When they exceed the capacity, the fullest shard loses its least recently used one.
pub struct BlockCache {
    shards: [Shard; SHARDS],
    capacity: AtomicU64,
    reach: AtomicU64,
    is_resized: AtomicBool,
    /// The use at which [`BlockCache::wait_for_growth`] returns.
    growth_mark: AtomicU64,
    growth_lock: Mutex<()>,
    has_grown: Condvar,
}

impl BlockCache {
    /// An empty cache of a fixed size.
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        let runs = || Runs { lru: lru::LruCache::unbounded(), keys: BTreeSet::new() };
        Self {
            shards: std::array::from_fn(|_| Shard { runs: Mutex::new(runs()), used: AtomicU64::new(0) }),
            capacity: AtomicU64::new(bytes),
            reach: AtomicU64::new(bytes),
            is_resized: AtomicBool::new(false),
            growth_mark: AtomicU64::new(u64::MAX),
            growth_lock: Mutex::new(()),
            has_grown: Condvar::new(),
        }
    }

    /// Whether a run of this length fits in the cache.
    #[must_use]
    pub fn keeps(&self, len: u64) -> bool {
        len + ENTRY <= self.capacity.load(Relaxed) / SHARDS as u64
    }

    /// The bytes that it holds.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.shards.iter().map(|shard| shard.used.load(Relaxed)).sum()
    }

    pub(super) fn size(&self) -> Size {
        Size { capacity: self.capacity.load(Relaxed), reach: self.reach.load(Relaxed) }
    }

    /// Whether it stands in for the kernel's page cache, and so also keeps what is cheap to read again.
    pub(super) fn replaces_page_cache(&self) -> bool {
        self.is_resized.load(Relaxed)
    }

    /// Evicts what exceeds the new capacity.
    pub fn resize(&self, size: Size) {
        self.is_resized.store(true, Relaxed);
        self.capacity.store(size.capacity, Relaxed);
        self.reach.store(size.reach, Relaxed);
        self.trim();

        let room = size.capacity.saturating_sub(self.used());
        let may_grow = size.reach > size.capacity && room >= GROWTH_MIN;
        self.growth_mark.store(if may_grow { size.capacity - room / 2 } else { u64::MAX }, Relaxed);
    }

    /// Blocks until half of the room that the last [`BlockCache::resize`] left is filled, or for `limit`. The
    /// owner can then raise the capacity before anything is evicted.
    pub fn wait_for_growth(&self, limit: Duration) {
        let mut waiting = self.growth_lock.lock();
        if self.used() < self.growth_mark.load(Relaxed) {
            self.has_grown.wait_for(&mut waiting, limit);
        }
        self.growth_mark.store(u64::MAX, Relaxed);
    }

    fn trim(&self) {
        while self.used() > self.capacity.load(Relaxed) {
            let fullest = self.shards.iter().max_by_key(|shard| shard.used.load(Relaxed)).expect("a shard");
            let mut runs = fullest.runs.lock();
            if let Some((key, old)) = runs.lru.pop_lru() {
                runs.keys.remove(&key);
                fullest.used.fetch_sub(old.len() as u64 + ENTRY, Relaxed);
            }
        }
    }

    /// Runs are sharded by the megabyte in which they start, so that one large chunk can use the whole cache.
    fn shard(&self, chunk: ChunkId, megabyte: u64) -> &Shard {
        let at = chunk.get().wrapping_mul(31).wrapping_add(megabyte) % SHARDS as u64;
        &self.shards[usize::try_from(at).expect("below SHARDS")]
    }

    /// The bytes `[from, from + len)` of a chunk, if all are here.
    #[must_use]
    pub fn get(&self, chunk: ChunkId, from: u64, len: usize) -> Option<Bytes> {
        let first = self.get_start(chunk, from, len)?;
        if first.len() == len {
            return Some(first);
        }

        // Written data is cached as it was sent, which is not always in the blocks in which it is read.
        let mut found = first.len();
        let mut pieces = vec![first];
        while found < len {
            let next = self.get_start(chunk, from + found as u64, len - found)?;
            found += next.len();
            pieces.push(next);
        }

        let mut joined = BytesMut::with_capacity(len);
        pieces.iter().for_each(|piece| joined.extend_from_slice(piece));
        Some(joined.freeze())
    }

    /// As many of the first of these bytes as one run has.
    fn get_start(&self, chunk: ChunkId, from: u64, len: usize) -> Option<Bytes> {
        let megabyte = from >> 20;
        // A run is barely longer than a megabyte, so it starts in this megabyte or the previous one.
        let own = self.get_in(chunk, megabyte, from, len);
        if megabyte == 0 || own.as_ref().map(Bytes::len) == Some(len) {
            return own;
        }
        own.into_iter().chain(self.get_in(chunk, megabyte - 1, from, len)).max_by_key(Bytes::len)
    }

    fn get_in(&self, chunk: ChunkId, megabyte: u64, from: u64, len: usize) -> Option<Bytes> {
        let mut runs = self.shard(chunk, megabyte).runs.lock();
        let key = runs.key_before(chunk, megabyte, from)?;
        let bytes = runs.lru.get(&key)?;

        let skip = usize::try_from(from - key.1).ok()?;
        (skip < bytes.len()).then(|| bytes.slice(skip..bytes.len().min(skip.saturating_add(len))))
    }

    /// Drops the run that has the byte at `from`, if it begins in the same or the previous megabyte.
    pub(super) fn evict(&self, chunk: ChunkId, from: u64) {
        for megabyte in (from >> 20).saturating_sub(1)..=from >> 20 {
            let shard = self.shard(chunk, megabyte);
            let mut runs = shard.runs.lock();
            if let Some(key) = runs.key_before(chunk, megabyte, from) {
                shard.used.fetch_sub(runs.remove_if(key, |end| end > from), Relaxed);
            }
        }
    }

    /// Caches a run.
    pub fn put(&self, chunk: ChunkId, run: &Run) {
        if run.bytes.is_empty() || !self.keeps(run.bytes.len() as u64) {
            return;
        }

        let bytes =
            if run.bytes.len() <= COPY_MAX { Bytes::copy_from_slice(&run.bytes) } else { run.bytes.clone() };
        self.insert(chunk, run.start, bytes);
        self.trim();

        if self.used() >= self.growth_mark.load(Relaxed) {
            // Without the lock, the owner could miss this between its check and its wait.
            let _waiting = self.growth_lock.lock();
            self.has_grown.notify_one();
        }
    }

    fn insert(&self, chunk: ChunkId, start: u64, bytes: Bytes) {
        let shard = self.shard(chunk, start >> 20);
        let mut runs = shard.runs.lock();
        let key = (chunk, start);
        let end = start + bytes.len() as u64;

        // A shorter run at the same offset would hide the rest of the longer one.
        if runs.lru.peek(&key).is_some_and(|old| old.len() >= bytes.len()) {
            return;
        }

        // So would a run that lies entirely within the new one.
        let within: Vec<(ChunkId, u64)> = runs.keys.range(key..(chunk, end)).copied().collect();
        for inner in within {
            shard.used.fetch_sub(runs.remove_if(inner, |inner_end| inner_end <= end), Relaxed);
        }

        shard.used.fetch_add(bytes.len() as u64 + ENTRY, Relaxed);
        runs.lru.put(key, bytes);
        runs.keys.insert(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(start: u64, len: usize) -> Run {
        Run { start, bytes: (0..len).map(|at| (start as usize + at) as u8).collect::<Vec<u8>>().into() }
    }

    #[test]
    fn a_run_answers_for_every_part_of_itself_and_for_nothing_else() {
        let blocks = BlockCache::new(1 << 20);
        blocks.put(ChunkId(1), &run(100, 50));
        assert_eq!(blocks.get(ChunkId(1), 110, 5).unwrap(), [110, 111, 112, 113, 114][..]);
        assert_eq!(blocks.get(ChunkId(1), 99, 5), None);
        assert_eq!(blocks.get(ChunkId(1), 146, 5), None);
        assert_eq!(blocks.get(ChunkId(2), 110, 5), None);
        blocks.put(ChunkId(1), &run(100, 10));
        assert!(blocks.get(ChunkId(1), 140, 5).is_some(), "the longer run stays");
    }

    #[test]
    fn a_long_run_takes_the_place_of_short_ones_within_it() {
        let blocks = BlockCache::new(8 << 20);
        for at in [0, 300, 500, 990] {
            blocks.put(ChunkId(1), &run(at, 50));
        }
        blocks.put(ChunkId(1), &run(0, 1000));
        assert_eq!(blocks.get(ChunkId(1), 540, 300).unwrap().len(), 300);
        assert!(blocks.get(ChunkId(1), 1000, 40).is_some(), "what goes on beyond its end stays");
        let runs = blocks.shard(ChunkId(1), 0).runs.lock();
        assert_eq!((runs.lru.len(), runs.keys.len(), blocks.used()), (2, 2, 1050 + 2 * ENTRY));
    }

    #[test]
    fn memory_is_bounded_and_what_was_used_last_stays() {
        let blocks = BlockCache::new(8 * 1000);
        for nth in 0..100 {
            blocks.put(ChunkId(8), &run(nth * 100, 100));
            assert!(blocks.get(ChunkId(8), 0, 10).is_some(), "used all the time");
        }
        let runs = blocks.shard(ChunkId(8), 0).runs.lock();
        assert!(blocks.used() <= 8 * 1000 && runs.keys.len() == runs.lru.len());
    }

    #[test]
    fn adjacent_runs_answer_together_unless_there_is_a_gap() {
        let blocks = BlockCache::new(1 << 20);
        let start = (1 << 20) - 100;
        for at in [start, start + 100, start + 190, start + 291] {
            blocks.put(ChunkId(1), &run(at, 100));
        }
        assert_eq!(blocks.get(ChunkId(1), start + 50, 240), Some(run(start + 50, 240).bytes));
        assert_eq!(blocks.get(ChunkId(1), start + 50, 250), None);
    }

    #[test]
    fn the_owner_hears_of_growth_and_can_take_the_memory_back() {
        let blocks = BlockCache::new(0);
        blocks.resize(Size { capacity: 2 << 20, reach: 8 << 20 });
        let began = std::time::Instant::now();
        std::thread::scope(|scope| {
            scope.spawn(|| blocks.wait_for_growth(Duration::from_secs(60)));
            (0..16).for_each(|chunk| blocks.put(ChunkId(chunk), &run(0, 100_000)));
        });
        assert!(began.elapsed() < Duration::from_secs(60));
        assert_eq!(blocks.used(), 16 * (100_000 + ENTRY));

        blocks.resize(Size::fixed(1 << 20));
        assert_eq!(blocks.used(), 10 * (100_000 + ENTRY));
        assert!(blocks.get(ChunkId(15), 0, 1).is_some(), "the newest stay");
    }
}
