//! Hot chunk detection: picks the local chunk files that are worth prefetching whole into the page cache. No I/O.
//!
//! A disk delivers one contiguous megabyte in the time of a few short random reads. A chunk that gets one short
//! read for each of its megabytes within a second is therefore prefetched. Later reads then need neither the disk
//! nor a thread that waits for it.

use lru::LruCache;
use std::hash::Hash;
use std::num::NonZeroUsize;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A chunk is hot with a short read for so many of its bytes,
const BYTES_A_READ: u64 = 1 << 20;
/// but so many at least,
const READS_MIN: u64 = 16;
/// in this time. It is short: who reads all over more than any memory holds meets no chunk that often.
const WITHIN: Duration = Duration::from_secs(1);
/// A file is not prefetched again for so long, though the machine may have had no room to keep it.
const AGAIN: Duration = Duration::from_secs(600);
/// Files that are remembered.
const REMEMBERED: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

#[derive(Clone, Copy)]
enum Heat {
    Counted { since: Duration, reads: u64 },
    Prefetched { at: Duration },
}

/// How often files were read lately. All times are of one monotonic clock.
pub(super) struct HotChunks<K: Hash + Eq>(Mutex<LruCache<K, Heat>>);

impl<K: Hash + Eq> HotChunks<K> {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::new(REMEMBERED)))
    }

    fn lock(&self) -> MutexGuard<'_, LruCache<K, Heat>> {
        // Every change is a single step: a poisoned map is whole.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A short read of a chunk of `length` bytes has waited for the disk. Answers whether the file is to be prefetched.
    pub(super) fn waited(&self, file: K, length: u64, now: Duration) -> bool {
        let mut files = self.lock();
        let (since, reads) = match files.get(&file) {
            Some(Heat::Prefetched { at }) if now < *at + AGAIN => return false,
            Some(Heat::Counted { since, reads }) if now < *since + WITHIN => (*since, reads + 1),
            _ => (now, 1),
        };
        files.put(file, Heat::Counted { since, reads });
        reads >= READS_MIN.max(length / BYTES_A_READ)
    }

    /// A file is being prefetched.
    pub(super) fn begun(&self, file: K, now: Duration) {
        self.lock().put(file, Heat::Prefetched { at: now });
    }

    /// Whether a file is likely to be in memory.
    pub(super) fn has(&self, file: &K) -> bool {
        matches!(self.lock().get(file), Some(Heat::Prefetched { .. }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: u64 = 64 << 20;

    /// After how many reads, one every `pause`, a file is to be prefetched.
    fn reads_until_hot(
        prefetches: &HotChunks<u8>,
        length: u64,
        from: Duration,
        pause: Duration,
    ) -> Option<u32> {
        (1..1000).find(|nth| prefetches.waited(0, length, from + pause * *nth))
    }

    #[test]
    fn a_chunk_is_hot_with_a_read_for_each_megabyte_within_a_second() {
        let hot = |length, millis| {
            reads_until_hot(&HotChunks::new(), length, Duration::ZERO, Duration::from_millis(millis))
        };
        assert_eq!((hot(LENGTH, 1), hot(LENGTH, 15), hot(LENGTH, 17)), (Some(64), Some(64), None));
        assert_eq!(hot(100, 1), Some(16));
    }

    #[test]
    fn what_did_not_stay_in_memory_is_not_brought_again_soon() {
        let (prefetches, pause) = (HotChunks::new(), Duration::from_millis(1));
        assert!(!prefetches.has(&0));
        prefetches.begun(0, Duration::ZERO);
        assert!(prefetches.has(&0) && !prefetches.has(&1));
        assert_eq!(reads_until_hot(&prefetches, LENGTH, AGAIN / 2, pause), None);
        assert_eq!(reads_until_hot(&prefetches, LENGTH, AGAIN, pause), Some(64));
        assert!(!prefetches.has(&0));
    }
}
