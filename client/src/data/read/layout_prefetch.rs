//! Layout prefetch: predicts whether a program that opens a file will open its neighbours too. No I/O.
//!
//! Files created one after another have consecutive inode numbers and are usually read in that order. The
//! client then asks the master once for the layouts of a whole *block* of inodes, instead of once for each
//! file.

use dfs_proto::InodeNo;
use dfs_proto::limits::INODES_BESIDE;
use parking_lot::Mutex;
use std::num::NonZeroUsize;

/// Number of blocks tracked. It is small, so that random opens rarely hit a tracked block.
const REMEMBERED: NonZeroUsize = NonZeroUsize::new(64).expect("not zero");

/// A block is prefetched again after this many of its files had to be queried.
const MISSES_MIN: u32 = 4;

/// Which layouts of a block were queried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BlockState {
    /// The layout of one file.
    One,
    /// The layouts of all its files, and since the first time so many single ones.
    All(u32),
}

/// The blocks whose files were opened recently.
pub(crate) struct LayoutPrefetch(Mutex<lru::LruCache<u64, BlockState>>);

impl Default for LayoutPrefetch {
    fn default() -> Self {
        Self(Mutex::new(lru::LruCache::new(REMEMBERED)))
    }
}

impl LayoutPrefetch {
    /// Call this before querying a file's layout. True: query the whole block.
    pub(crate) fn is_sequential(&self, ino: InodeNo) -> bool {
        let mut blocks = self.0.lock();
        let block = ino.get() / INODES_BESIDE;
        let adjacent = [block.checked_sub(1), Some(block + 1)];
        let all = |block: &u64| matches!(blocks.peek(block), Some(BlockState::All(_)));
        let reads_on = adjacent.iter().flatten().any(all);

        let (is_sequential, now) = match blocks.get(&block) {
            // The prefetch did not help: the files have changed since, or another client writes them. Only
            // in the first case does another help, so the intervals grow.
            Some(BlockState::All(misses)) => {
                let misses = misses.saturating_add(1);
                (misses >= MISSES_MIN && misses.is_power_of_two(), BlockState::All(misses))
            }
            Some(BlockState::One) => (true, BlockState::All(0)),
            None if reads_on => (true, BlockState::All(0)),
            None => (false, BlockState::One),
        };
        blocks.put(block, now);
        is_sequential
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefetches(layout_prefetch: &LayoutPrefetch, inos: &[u64]) -> Vec<bool> {
        inos.iter().map(|ino| layout_prefetch.is_sequential(InodeNo(*ino))).collect()
    }

    #[test]
    fn sequential_opens_prefetch_once_for_each_block() {
        let layout_prefetch = LayoutPrefetch::default();
        let block = 10 * INODES_BESIDE;
        assert_eq!(
            prefetches(&layout_prefetch, &[block, block + 5]),
            [false, true],
            "one alone is one alone"
        );
        assert_eq!(prefetches(&layout_prefetch, &[block + 7]), [false], "it was told");
        assert_eq!(
            prefetches(&layout_prefetch, &[block + INODES_BESIDE, block - 1]),
            [true, true],
            "on both sides"
        );
        assert_eq!(
            prefetches(&layout_prefetch, &[block + 3 * INODES_BESIDE]),
            [false],
            "far from all of them"
        );
    }

    #[test]
    fn random_opens_fetch_only_their_own_layouts() {
        let layout_prefetch = LayoutPrefetch::default();
        let mut at: u64 = 12345;
        let whole = (0..1000).filter(|_| {
            at = at.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            layout_prefetch.is_sequential(InodeNo((at >> 40) + 1))
        });
        assert!(whole.count() < 20);
    }
}
