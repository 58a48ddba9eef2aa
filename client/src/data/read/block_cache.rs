//! Block cache: chunk data in memory. Chunk data is immutable, so entries never need invalidation.

use bytes::Bytes;
use dfs_proto::ChunkId;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// Number of lock shards. Consecutive chunks map to different shards.
const SHARDS: usize = 8;
/// Memory overhead of one entry.
const ENTRY: u64 = 128;
/// Runs up to this length are copied. Otherwise they would pin the network buffer that they are part of.
const COPY_MAX: usize = 64 << 10;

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

struct Shard {
    runs: lru::LruCache<(ChunkId, u64), Bytes>,
    /// The keys in sorted order, to find the run that may cover an offset.
    keys: BTreeSet<(ChunkId, u64)>,
    used: u64,
}

impl Shard {
    /// The last run that begins in a megabyte or after it, and not beyond `from`.
    fn key_before(&self, chunk: ChunkId, megabyte: u64, from: u64) -> Option<(ChunkId, u64)> {
        self.keys.range((chunk, megabyte << 20)..=(chunk, from)).next_back().copied()
    }

    /// Removes a run if its end offset meets a condition.
    fn remove_if(&mut self, key: (ChunkId, u64), by_end: impl FnOnce(u64) -> bool) {
        if let Some(len) = self.runs.peek(&key).map(|run| run.len() as u64).filter(|len| by_end(key.1 + len))
        {
            self.used -= len + ENTRY;
            self.runs.pop(&key);
            self.keys.remove(&key);
        }
    }
}

/// Runs of chunk data, with LRU eviction.
pub struct BlockCache {
    shards: Vec<Mutex<Shard>>,
    /// Bytes that one shard may hold.
    each: u64,
}

impl BlockCache {
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        let shard = || Mutex::new(Shard { runs: lru::LruCache::unbounded(), keys: BTreeSet::new(), used: 0 });
        Self { shards: std::iter::repeat_with(shard).take(SHARDS).collect(), each: bytes / SHARDS as u64 }
    }

    /// Whether a run of this length fits in the cache.
    #[must_use]
    pub fn keeps(&self, len: u64) -> bool {
        len + ENTRY <= self.each
    }

    /// Runs are sharded by the megabyte in which they start, so that one large chunk can use the whole cache.
    fn shard(&self, chunk: ChunkId, megabyte: u64) -> &Mutex<Shard> {
        let at = chunk.get().wrapping_mul(31).wrapping_add(megabyte) % SHARDS as u64;
        &self.shards[usize::try_from(at).expect("below SHARDS")]
    }

    /// The bytes `[from, from + len)` of a chunk, if one run has them all.
    #[must_use]
    pub fn get(&self, chunk: ChunkId, from: u64, len: usize) -> Option<Bytes> {
        let megabyte = from >> 20;
        // A run is barely longer than a megabyte, so it starts in this megabyte or the previous one.
        self.get_in(chunk, megabyte, from, len)
            .or_else(|| self.get_in(chunk, megabyte.checked_sub(1)?, from, len))
    }

    fn get_in(&self, chunk: ChunkId, megabyte: u64, from: u64, len: usize) -> Option<Bytes> {
        let mut shard = self.shard(chunk, megabyte).lock();
        let key = shard.key_before(chunk, megabyte, from)?;
        let bytes = shard.runs.get(&key)?.clone();
        Run { start: key.1, bytes }.part(from, len)
    }

    /// Drops the run that has the byte at `from`, if it begins in the same or the previous megabyte.
    pub(super) fn evict(&self, chunk: ChunkId, from: u64) {
        for megabyte in (from >> 20).saturating_sub(1)..=from >> 20 {
            let mut shard = self.shard(chunk, megabyte).lock();
            if let Some(key) = shard.key_before(chunk, megabyte, from) {
                shard.remove_if(key, |end| end > from);
            }
        }
    }

    /// How many bytes it can hold.
    pub(super) fn capacity(&self) -> u64 {
        self.each * SHARDS as u64
    }

    /// Caches a run.
    pub fn put(&self, chunk: ChunkId, run: &Run) {
        if run.bytes.is_empty() || !self.keeps(run.bytes.len() as u64) {
            return;
        }

        let bytes =
            if run.bytes.len() <= COPY_MAX { Bytes::copy_from_slice(&run.bytes) } else { run.bytes.clone() };
        let mut shard = self.shard(chunk, run.start >> 20).lock();
        let key = (chunk, run.start);
        let end = run.start + bytes.len() as u64;

        // A shorter run at the same offset would hide the rest of the longer one.
        if shard.runs.peek(&key).is_some_and(|old| old.len() >= bytes.len()) {
            return;
        }

        // So would a run that lies entirely within the new one.
        let within: Vec<(ChunkId, u64)> = shard.keys.range(key..(chunk, end)).copied().collect();
        for inner in within {
            shard.remove_if(inner, |inner_end| inner_end <= end);
        }
        shard.used += bytes.len() as u64 + ENTRY;

        if let Some((_, old)) = shard.runs.push(key, bytes) {
            shard.used -= old.len() as u64 + ENTRY;
        }
        shard.keys.insert(key);

        while shard.used > self.each
            && let Some((key, old)) = shard.runs.pop_lru()
        {
            shard.used -= old.len() as u64 + ENTRY;
            shard.keys.remove(&key);
        }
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
        let shard = blocks.shard(ChunkId(1), 0).lock();
        assert_eq!((shard.runs.len(), shard.keys.len(), shard.used), (2, 2, 1050 + 2 * ENTRY));
    }

    #[test]
    fn memory_is_bounded_and_what_was_used_last_stays() {
        let blocks = BlockCache::new(8 * 1000);
        for nth in 0..100 {
            blocks.put(ChunkId(8), &run(nth * 100, 100));
            assert!(blocks.get(ChunkId(8), 0, 10).is_some(), "used all the time");
        }
        let shard = blocks.shard(ChunkId(8), 0).lock();
        assert!(shard.used <= 1000 && shard.keys.len() == shard.runs.len());
    }
}
