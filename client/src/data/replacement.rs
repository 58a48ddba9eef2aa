//! The replacement policy of the block cache and the disk cache. No I/O.
//!
//! Evicting the least recently used entry fails on a loop over more data than fits: each entry goes just
//! before its next use. So a cache remembers when its evicted entries were last used. One that returns
//! displaces the least recently used entry only if it has been idle for much less time. (LIRS compares the
//! same two distances.)
//!
//! | workload | effect |
//! |---|---|
//! | Data that the cache does not remember | It is admitted, as with LRU |
//! | A loop | What was evicted in the first pass has always been idle for longest. The rest stays |
//! | A return to an evicted working set | It is refused until the cached data has been idle for long enough |

use lru::LruCache;
use std::hash::Hash;

/// A cache remembers enough for a loop over this many times its size.
pub(crate) const REACH: u64 = 2;
/// How much longer the cached entry must have been idle. Readahead and shuffling reorder a loop's uses.
const MARGIN: u64 = 2;
/// Even a cache of few entries remembers this many. Each takes about 80 bytes.
const REMEMBERED_MIN: usize = 64;

/// The moment of a use, in uses of the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UseTime(u64);

/// A cache's clock, and the last uses of entries that it does not hold.
pub(crate) struct Replacement<K: Hash + Eq> {
    now: u64,
    absent: LruCache<K, UseTime>,
    remembered_max: usize,
}

impl<K: Hash + Eq> Replacement<K> {
    pub(crate) fn new(remembered_max: usize) -> Self {
        Self { now: 0, absent: LruCache::unbounded(), remembered_max }
    }

    /// Counts a use.
    pub(crate) const fn tick(&mut self) -> UseTime {
        self.now += 1;
        UseTime(self.now)
    }

    /// Records an eviction from a cache that had so many entries.
    pub(crate) fn evicted(&mut self, key: K, last_use: UseTime, entries: usize) {
        self.absent.put(key, last_use);

        let most = (entries * REACH as usize).max(REMEMBERED_MIN).min(self.remembered_max);
        while self.absent.len() > most {
            self.absent.pop_lru();
        }
    }

    /// Whether an entry that is being used should displace the least recently used one.
    pub(crate) fn admits(&mut self, key: &K, oldest_use: UseTime) -> bool {
        let Some((key, last_use)) = self.absent.pop_entry(key) else { return true };
        if (self.now - last_use.0) * MARGIN < self.now - oldest_use.0 {
            return true;
        }

        let now = self.tick();
        self.absent.put(key, now);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: usize = 100;

    struct Cache {
        entries: LruCache<u64, UseTime>,
        replacement: Replacement<u64>,
    }

    impl Cache {
        fn new() -> Self {
            Self { entries: LruCache::unbounded(), replacement: Replacement::new(usize::MAX) }
        }

        fn hits(&mut self, key: u64) -> bool {
            if let Some(last_use) = self.entries.get_mut(&key) {
                *last_use = self.replacement.tick();
                return true;
            }

            if self.entries.len() == SIZE {
                let (_, oldest_use) = self.entries.peek_lru().unwrap();
                if !self.replacement.admits(&key, *oldest_use) {
                    return false;
                }
                let (victim, last_use) = self.entries.pop_lru().unwrap();
                self.replacement.evicted(victim, last_use, SIZE);
            }
            self.entries.put(key, self.replacement.tick());
            false
        }

        fn pass(&mut self, keys: impl IntoIterator<Item = u64>) -> usize {
            keys.into_iter().filter(|key| self.hits(*key)).count()
        }
    }

    #[test]
    fn a_loop_hits_all_that_fits_from_its_second_pass() {
        for len in [101, 120, 200] {
            let mut cache = Cache::new();
            assert_eq!([(); 4].map(|()| cache.pass(0..len)), [0, SIZE, SIZE, SIZE]);
        }
    }

    #[test]
    fn a_shuffled_loop_hits_most_of_what_fits() {
        let mut cache = Cache::new();
        let mut keys: Vec<u64> = (0..120).collect();
        for epoch in 0..8_u8 {
            keys.sort_by_key(|key| {
                dfs_proto::checksum::crc32c(format!("{}", key * 7919 + u64::from(epoch)).as_bytes())
            });
            let hits = cache.pass(keys.iter().copied());
            assert!(epoch == 0 || hits >= 75, "{hits} in epoch {epoch}");
        }
    }

    #[test]
    fn a_new_working_set_displaces_the_old_one_at_once_and_a_former_one_in_its_second_pass() {
        let mut cache = Cache::new();
        for _ in 0..3 {
            cache.pass(0..120);
        }

        assert_eq!([(); 2].map(|()| cache.pass(1000..1100)), [0, 100]);
        assert_eq!([(); 3].map(|()| cache.pass(0..80)), [0, 0, 80]);
    }

    #[test]
    fn a_scan_does_not_grow_the_memory() {
        let mut cache = Cache::new();
        cache.pass(0..10_000);
        assert_eq!(cache.replacement.absent.len(), 2 * SIZE);
    }
}
