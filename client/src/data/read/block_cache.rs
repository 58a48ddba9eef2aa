//! Block cache: chunk data in memory. Chunk data is immutable, so entries never need invalidation.
//!
//! Its size is fixed, unless its owner calls [`BlockCache::resize`], as a mount does.
//!
//! A run that the replacement policy (`data/replacement.rs`) refuses is still needed for a moment, by
//! readahead and by the next reads. It waits like any other for its first read, and is then evicted first.

use crate::data::replacement::{Replacement, UseTime};
use bytes::{Bytes, BytesMut};
use dfs_proto::ChunkId;
use lru::LruCache;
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
/// Refused runs may take this part of a shard, because their readers may not have finished.
const TRANSIENT_DIVISOR: u64 = 16;
/// The most evicted runs that one shard remembers.
const REMEMBERED_MAX: usize = 1 << 15;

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

/// A chunk, and the start of a run in it.
type Key = (ChunkId, u64);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Read,
    Readahead,
}

struct Cached {
    bytes: Bytes,
    last_use: UseTime,
    is_refused: bool,
}

fn memory_of(bytes: &Bytes) -> u64 {
    bytes.len() as u64 + ENTRY
}

struct Runs {
    lru: LruCache<Key, Cached>,
    /// The refused runs that have been read, and their memory.
    transient: LruCache<Key, Cached>,
    transient_memory: u64,
    /// The keys of both in sorted order, to find the run that may cover an offset.
    keys: BTreeSet<Key>,
    replacement: Replacement<Key>,
}

impl Runs {
    fn new() -> Self {
        Self {
            lru: LruCache::unbounded(),
            transient: LruCache::unbounded(),
            transient_memory: 0,
            keys: BTreeSet::new(),
            replacement: Replacement::new(REMEMBERED_MAX),
        }
    }

    /// The last run that begins in a megabyte or after it, and not beyond `from`.
    fn key_before(&self, chunk: ChunkId, megabyte: u64, from: u64) -> Option<Key> {
        self.keys.range((chunk, megabyte << 20)..=(chunk, from)).next_back().copied()
    }

    fn len_of(&self, key: Key) -> Option<usize> {
        self.lru.peek(&key).or_else(|| self.transient.peek(&key)).map(|run| run.bytes.len())
    }

    /// Records a use of a run.
    fn touch(&mut self, key: Key, usage: Use) -> Option<Bytes> {
        let now = self.replacement.tick();
        let run = self.lru.get_mut(&key).or_else(|| self.transient.get_mut(&key))?;
        run.last_use = now;
        let bytes = run.bytes.clone();

        if run.is_refused
            && usage == Use::Read
            && let Some(run) = self.lru.pop(&key)
        {
            self.transient_memory += memory_of(&bytes);
            self.transient.put(key, run);
        }
        Some(bytes)
    }

    /// `displaces`: the cache has no room for it.
    fn insert(&mut self, key: Key, bytes: Bytes, displaces: bool) {
        let is_refused = match self.lru.peek_lru() {
            Some((_, oldest)) if displaces => !self.replacement.admits(&key, oldest.last_use),
            _ => false,
        };
        self.lru.put(key, Cached { bytes, last_use: self.replacement.tick(), is_refused });
        self.keys.insert(key);
    }

    fn remove(&mut self, key: Key) -> Option<Cached> {
        self.keys.remove(&key);
        if let Some(run) = self.transient.pop(&key) {
            self.transient_memory -= memory_of(&run.bytes);
            return Some(run);
        }
        self.lru.pop(&key)
    }

    /// Removes a run if its end offset meets a condition. Returns the memory that this frees.
    fn remove_if(&mut self, key: Key, by_end: impl FnOnce(u64) -> bool) -> u64 {
        if !self.len_of(key).is_some_and(|len| by_end(key.1 + len as u64)) {
            return 0;
        }
        self.remove(key).map_or(0, |run| memory_of(&run.bytes))
    }

    /// Evicts one run from a shard that uses so much memory. Returns the memory that this frees.
    fn evict(&mut self, used: u64) -> u64 {
        let has_too_many = self.transient.len() > 1 && self.transient_memory > used / TRANSIENT_DIVISOR;
        let oldest = if has_too_many { None } else { self.lru.peek_lru() };
        let candidates = oldest.into_iter().chain(self.transient.peek_lru());
        let Some((&key, _)) = candidates.min_by_key(|(_, run)| run.last_use) else { return 0 };

        let entries = self.keys.len();
        let Some(run) = self.remove(key) else { return 0 };
        self.replacement.evicted(key, run.last_use, entries);
        memory_of(&run.bytes)
    }
}

struct Shard {
    runs: Mutex<Runs>,
    /// It changes only while `runs` is locked.
    used: AtomicU64,
}

/// Runs of chunk data. When they exceed the capacity, the fullest shard loses one.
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
        let shard = |_| Shard { runs: Mutex::new(Runs::new()), used: AtomicU64::new(0) };
        Self {
            shards: std::array::from_fn(shard),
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
            fullest.used.fetch_sub(runs.evict(fullest.used.load(Relaxed)), Relaxed);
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
        let first = self.get_start(chunk, from, len, Use::Read)?;
        if first.len() == len {
            return Some(first);
        }

        // Written data is cached as it was sent, which is not always in the blocks in which it is read.
        let mut found = first.len();
        let mut pieces = vec![first];
        while found < len {
            let next = self.get_start(chunk, from + found as u64, len - found, Use::Read)?;
            found += next.len();
            pieces.push(next);
        }

        let mut joined = BytesMut::with_capacity(len);
        pieces.iter().for_each(|piece| joined.extend_from_slice(piece));
        Some(joined.freeze())
    }

    /// Whether [`BlockCache::get`] would hit. It will be called soon, so this counts as a use.
    pub(super) fn has(&self, chunk: ChunkId, from: u64, len: usize) -> bool {
        let mut found = 0;
        while found < len {
            let Some(next) = self.get_start(chunk, from + found as u64, len - found, Use::Readahead) else {
                return false;
            };
            found += next.len();
        }
        true
    }

    /// A program has read the run that has this byte.
    pub(super) fn mark_read(&self, chunk: ChunkId, at: u64) {
        self.get_start(chunk, at, 1, Use::Read);
    }

    /// As many of the first of these bytes as one run has.
    fn get_start(&self, chunk: ChunkId, from: u64, len: usize, usage: Use) -> Option<Bytes> {
        let megabyte = from >> 20;
        // A run is barely longer than a megabyte, so it starts in this megabyte or the previous one.
        let own = self.get_in(chunk, megabyte, from, len, usage);
        if megabyte == 0 || own.as_ref().map(Bytes::len) == Some(len) {
            return own;
        }
        own.into_iter().chain(self.get_in(chunk, megabyte - 1, from, len, usage)).max_by_key(Bytes::len)
    }

    fn get_in(&self, chunk: ChunkId, megabyte: u64, from: u64, len: usize, usage: Use) -> Option<Bytes> {
        let mut runs = self.shard(chunk, megabyte).runs.lock();
        let key = runs.key_before(chunk, megabyte, from)?;
        let skip = usize::try_from(from - key.1).ok()?;
        if skip >= runs.len_of(key)? {
            return None;
        }

        let bytes = runs.touch(key, usage)?;
        Some(bytes.slice(skip..bytes.len().min(skip.saturating_add(len))))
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

        // A run within a longer one would hide the rest of that.
        let before = runs.keys.range((chunk, 0)..=key).next_back().copied();
        if before.is_some_and(|old| runs.len_of(old).is_some_and(|len| old.1 + len as u64 >= end)) {
            return;
        }

        // So would a run that lies entirely within the new one.
        let within: Vec<Key> = runs.keys.range(key..(chunk, end)).copied().collect();
        for inner in within {
            shard.used.fetch_sub(runs.remove_if(inner, |inner_end| inner_end <= end), Relaxed);
        }

        shard.used.fetch_add(memory_of(&bytes), Relaxed);
        runs.insert(key, bytes, self.used() > self.capacity.load(Relaxed));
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
        blocks.put(ChunkId(1), &run(120, 10));
        assert!(blocks.get(ChunkId(1), 140, 5).is_some(), "a run within it hides nothing");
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

    /// Reads blocks with a readahead of 16, and returns how many were fetched.
    fn pass(blocks: &BlockCache, chunk: u64, count: u64) -> u64 {
        const LEN: usize = 1000;
        let mut fetched = 0;
        for block in 0..count + 16 {
            if block < count && !blocks.has(ChunkId(chunk), block << 20, LEN) {
                blocks.put(ChunkId(chunk), &run(block << 20, LEN));
                fetched += 1;
            }
            if let Some(read) = block.checked_sub(16) {
                assert!(
                    blocks.get(ChunkId(chunk), read << 20, LEN).is_some(),
                    "readahead stays until its use"
                );
            }
        }
        fetched
    }

    #[test]
    fn a_loop_keeps_most_of_what_fits_until_the_working_set_changes() {
        let blocks = BlockCache::new(500 * (1000 + ENTRY));
        let fetched = [(); 6].map(|()| pass(&blocks, 1, 600));
        assert!(fetched[1..].iter().all(|fetched| *fetched <= 170), "{fetched:?}");

        assert_eq!([(); 2].map(|()| pass(&blocks, 2, 450)), [450, 0]);
        let fetched = [(); 4].map(|()| pass(&blocks, 1, 400));
        assert_eq!(fetched[3], 0, "{fetched:?}");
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
