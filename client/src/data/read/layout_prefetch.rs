//! Layout prefetch: predicts whether a program that opens a file will open its neighbours too. No I/O.
//!
//! Files created one after another have consecutive inode numbers and are usually read in that order. The client
//! then asks the master once for the layouts of a whole *block* of inodes, instead of once for each file.

use dfs_proto::InodeNo;
use dfs_proto::limits::INODES_BESIDE;
use std::num::NonZeroUsize;
use std::sync::{Mutex, PoisonError};

/// Number of blocks tracked. It is small, so that random opens rarely hit a tracked block.
const REMEMBERED: NonZeroUsize = NonZeroUsize::new(64).expect("not zero");

/// Which layouts of a block were queried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Asked {
    /// The layout of one file.
    One,
    /// The layouts of all its files.
    All,
}

/// The blocks whose files were opened recently.
pub(crate) struct LayoutPrefetch(Mutex<lru::LruCache<u64, Asked>>);

impl Default for LayoutPrefetch {
    fn default() -> Self {
        Self(Mutex::new(lru::LruCache::new(REMEMBERED)))
    }
}

impl LayoutPrefetch {
    /// Call this before querying a file's layout. True: query the whole block.
    pub(crate) fn goes_on(&self, ino: InodeNo) -> bool {
        let mut asked = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let block = ino.get() / INODES_BESIDE;
        let beside = [block.checked_sub(1), Some(block + 1)];
        let all = |block: &u64| asked.peek(block) == Some(&Asked::All);
        let reads_on = beside.iter().flatten().any(all);
        let (goes_on, now) = match asked.get(&block) {
            // The block was prefetched, but that did not help: the file has changed since, or another client writes it.
            Some(Asked::All) => (false, Asked::All),
            Some(Asked::One) => (true, Asked::All),
            None if reads_on => (true, Asked::All),
            None => (false, Asked::One),
        };
        asked.put(block, now);
        goes_on
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asks(rows: &LayoutPrefetch, inos: &[u64]) -> Vec<bool> {
        inos.iter().map(|ino| rows.goes_on(InodeNo(*ino))).collect()
    }

    #[test]
    fn who_opens_one_file_after_the_other_asks_once_for_a_block() {
        let rows = LayoutPrefetch::default();
        let block = 10 * INODES_BESIDE;
        assert_eq!(asks(&rows, &[block, block + 5]), [false, true], "one alone is one alone");
        assert_eq!(asks(&rows, &[block + 7]), [false], "it was told");
        assert_eq!(asks(&rows, &[block + INODES_BESIDE, block - 1]), [true, true], "on both sides");
        assert_eq!(asks(&rows, &[block + 3 * INODES_BESIDE]), [false], "far from all of them");
    }

    #[test]
    fn who_opens_at_random_is_told_of_what_he_opens() {
        let rows = LayoutPrefetch::default();
        let mut at: u64 = 12345;
        let whole = (0..1000).filter(|_| {
            at = at.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            rows.goes_on(InodeNo((at >> 40) + 1))
        });
        assert!(whole.count() < 20);
    }
}
