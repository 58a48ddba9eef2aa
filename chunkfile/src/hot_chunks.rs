//! Hot chunk detection: picks the chunk files that are worth prefetching whole into the page cache. No I/O.
//!
//! A disk delivers one contiguous megabyte in the time of a few short random reads. A chunk that gets one
//! short read for each of its megabytes within two seconds is therefore prefetched. Later reads then need
//! neither the disk nor a thread that waits for it.

use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use std::hash::Hash;
use std::num::NonZeroUsize;
use std::time::Duration;

/// Up to this length the request costs more than its data.
pub const SHORT: usize = 64 << 10;
/// A chunk is hot if it gets one short read for every this many bytes of its length.
const BYTES_A_READ: u64 = 1 << 20;
/// The minimum number of reads that makes a chunk hot.
const READS_MIN: u64 = 16;
/// The period in which reads are counted. It is short, so that random reads over more data than fits in
/// memory make no chunk hot.
const WITHIN: Duration = Duration::from_secs(2);
/// A file is not prefetched again for this long, even if the page cache has evicted it. The pause grows
/// fourfold each time.
const AGAIN: Duration = Duration::from_secs(5);
const AGAIN_MAX: Duration = Duration::from_secs(600);
/// Number of files tracked.
const REMEMBERED: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

#[derive(Default)]
struct Heat {
    /// The reads since this time. After a prefetch it is the end of the pause.
    since: Duration,
    reads: u64,
    /// The pause after the last prefetch; zero before the first.
    pause: Duration,
}

/// Recent read counts of files. All times come from one monotonic clock.
pub struct HotChunks<K: Hash + Eq>(Mutex<LruCache<K, Heat>>);

impl<K: Hash + Eq> Default for HotChunks<K> {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(REMEMBERED)))
    }
}

impl<K: Hash + Eq> HotChunks<K> {
    fn lock(&self) -> MutexGuard<'_, LruCache<K, Heat>> {
        self.0.lock()
    }

    /// Records a short read that waited for the disk, in a chunk of `length` bytes. Returns whether to
    /// prefetch the file.
    pub fn waited(&self, file: K, length: u64, now: Duration) -> bool {
        let mut files = self.lock();
        let heat = files.get_or_insert_mut(file, Heat::default);
        if now < heat.since {
            return false;
        }
        if heat.reads == 0 || now >= heat.since + WITHIN {
            heat.since = now;
            heat.reads = 0;
        }
        heat.reads += 1;
        heat.reads >= READS_MIN.max(length / BYTES_A_READ)
    }

    /// Records that a prefetch has started.
    pub fn begun(&self, file: K, now: Duration) {
        let mut files = self.lock();
        let heat = files.get_or_insert_mut(file, Heat::default);
        let pause = (4 * heat.pause).clamp(AGAIN, AGAIN_MAX);
        *heat = Heat { since: now + pause, reads: 0, pause };
    }

    /// Whether a file is likely to be in memory.
    pub fn has(&self, file: &K) -> bool {
        self.lock().get(file).is_some_and(|heat| !heat.pause.is_zero() && heat.reads < READS_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: u64 = 64 << 20;

    /// The number of reads, one every `pause`, after which a file becomes hot.
    fn reads_until_hot(
        prefetches: &HotChunks<u8>,
        length: u64,
        from: Duration,
        pause: Duration,
    ) -> Option<u32> {
        (1..1000).find(|nth| prefetches.waited(0, length, from + pause * *nth))
    }

    #[test]
    fn a_chunk_is_hot_with_a_read_for_each_megabyte_within_the_period() {
        let hot = |length, millis| {
            reads_until_hot(&HotChunks::default(), length, Duration::ZERO, Duration::from_millis(millis))
        };
        assert_eq!((hot(LENGTH, 1), hot(LENGTH, 30), hot(LENGTH, 34)), (Some(64), Some(64), None));
        assert_eq!(hot(100, 1), Some(16));
    }

    #[test]
    fn what_did_not_stay_in_memory_is_not_brought_again_soon() {
        let prefetches = HotChunks::default();
        let pause = Duration::from_millis(1);
        assert!(!prefetches.has(&0));
        prefetches.begun(0, Duration::ZERO);
        assert!(prefetches.has(&0) && !prefetches.has(&1));
        assert_eq!(reads_until_hot(&prefetches, LENGTH, AGAIN / 2, pause), None);
        assert_eq!(reads_until_hot(&prefetches, LENGTH, AGAIN, pause), Some(64));
        assert!(!prefetches.has(&0));
        prefetches.begun(0, 2 * AGAIN);
        assert_eq!(reads_until_hot(&prefetches, LENGTH, 5 * AGAIN, pause), None);
    }
}
