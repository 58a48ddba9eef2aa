//! Small-file readahead: predicts whether the data next to a small piece of a chunk will be read soon. No
//! I/O.
//!
//! Files written one after another are adjacent in a chunk and are usually read in that order. One fetch of a
//! whole *region* then replaces one fetch for each file.

use dfs_chunkfile::hot_chunks::SHORT;
use dfs_proto::ChunkId;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::ops::Range;

/// The size of the regions into which chunks are divided.
const REGION: u64 = 256 << 10;
/// Number of regions tracked. It is small, so that random reads rarely hit a tracked region.
const REMEMBERED: NonZeroUsize = NonZeroUsize::new(32).expect("not zero");

/// What was fetched of a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fetched {
    Piece,
    Whole,
}

/// What to fetch for a piece that is not cached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Wide {
    /// The region that contains the piece.
    pub(crate) now: Range<u64>,
    /// The region that will probably be read next.
    pub(crate) next: Option<Range<u64>>,
}

/// The regions with recent fetches.
pub(crate) struct SmallFileReadahead(Mutex<lru::LruCache<(ChunkId, u64), Fetched>>);

impl Default for SmallFileReadahead {
    fn default() -> Self {
        Self(Mutex::new(lru::LruCache::new(REMEMBERED)))
    }
}

impl SmallFileReadahead {
    /// Plans the fetch of `[from, from + len)` in a chunk of `length` bytes. None: fetch only that piece.
    pub(crate) fn wide(&self, chunk: ChunkId, from: u64, len: usize, length: u64) -> Option<Wide> {
        let end = from.checked_add(len as u64).filter(|end| len <= SHORT && *end <= length)?;
        let mut seen = self.0.lock();
        let region = from / REGION;
        let range = |region: u64| region * REGION..((region + 1) * REGION).min(length);
        let before = region.checked_sub(1).and_then(|before| seen.peek(&(chunk, before)).copied());
        let after = seen.peek(&(chunk, region + 1)).copied();
        let known = seen.get(&(chunk, region)).copied();
        if known.is_none() && before != Some(Fetched::Whole) && after != Some(Fetched::Whole) {
            seen.put((chunk, region), Fetched::Piece);
            return None;
        }

        seen.put((chunk, region), Fetched::Whole);
        let is_sequential = before == Some(Fetched::Whole) && after.is_none() && range(region).end < length;
        if is_sequential {
            seen.put((chunk, region + 1), Fetched::Whole);
        }

        let mut now = range(region);
        now.end = now.end.max(end);
        if known == Some(Fetched::Whole) && end == length {
            // The reader follows a writer, and has fetched the rest of the region before.
            now.start = from;
        }
        Some(Wide { now, next: is_sequential.then(|| range(region + 1)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: ChunkId = ChunkId(7);

    #[test]
    fn sequential_small_file_reads_fetch_whole_regions_and_prefetch_the_next() {
        let small_files = SmallFileReadahead::default();
        let length = 3 * REGION + 500;
        assert_eq!(small_files.wide(CHUNK, 1000, 4000, length), None, "one alone is one alone");
        let second = small_files.wide(CHUNK, 9000, 4000, length).unwrap();
        assert_eq!(second, Wide { now: 0..REGION, next: None });
        let over_the_edge = small_files.wide(CHUNK, 2 * REGION - 10, 4000, length).unwrap();
        assert_eq!(
            over_the_edge,
            Wide { now: REGION..2 * REGION + 3990, next: Some(2 * REGION..3 * REGION) }
        );
        let last = small_files.wide(CHUNK, 3 * REGION + 100, 400, length).unwrap();
        assert_eq!(last, Wide { now: 3 * REGION..length, next: None });
    }

    #[test]
    fn a_reader_that_follows_a_writer_fetches_only_the_new_files() {
        let small_files = SmallFileReadahead::default();
        let fetched =
            [0, 100, 200].map(|from| small_files.wide(CHUNK, from, 100, from + 100).map(|wide| wide.now));
        assert_eq!(fetched, [None, Some(0..200), Some(200..300)]);
    }

    #[test]
    fn random_or_large_reads_fetch_only_the_requested_range() {
        let small_files = SmallFileReadahead::default();
        let length = 1 << 30;
        let mut wide = 0;
        let mut at: u64 = 12345;
        for _ in 0..1000 {
            at = at.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let from = (at >> 34) / 4096 * 4096;
            wide += usize::from(small_files.wide(CHUNK, from, 4096, length).is_some());
        }

        assert!(wide < 50, "{wide}");
        for _ in 0..3 {
            assert_eq!(small_files.wide(CHUNK, 0, SHORT + 1, length), None);
            assert_eq!(
                small_files.wide(CHUNK, length - 10, 20, length),
                None,
                "not all of it is known to be there"
            );
        }
    }
}
