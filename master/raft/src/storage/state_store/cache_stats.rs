//! The hit rate of the metadata cache.
//!
//! sled does not report it. But the kernel counts each thread's read calls, and a cache hit makes none. So
//! one lookup in `EVERY` is sampled. A sample costs about 10 µs, a thousandth of a busy master's work.
//!
//! Rows that changed in the last few seconds are served from memory before the cache, and are not counted. A
//! lookup beyond the end of a table counts as a hit.

use std::fs::File;
use std::io::Read;
use std::sync::atomic::{AtomicU64, Ordering};

/// One lookup in this many is sampled. It is a prime, so that sampling covers every phase of a periodic
/// access pattern.
const EVERY: u64 = 251;

/// The sampled state store lookups since the master started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CacheHits {
    pub watched: u64,
    /// The lookups that read no file.
    pub hits: u64,
}

/// Samples the lookups in a store.
#[derive(Debug, Default)]
pub struct Watch {
    asked: AtomicU64,
    watched: AtomicU64,
    hits: AtomicU64,
}

impl Watch {
    /// Runs a lookup. `ask` must do its file reads on this thread, and no unrelated ones.
    pub fn of<T>(&self, ask: impl FnOnce() -> T) -> T {
        let turn = self.asked.fetch_add(1, Ordering::Relaxed).is_multiple_of(EVERY);
        let Some(before) = turn.then(read_calls).flatten() else {
            return ask();
        };
        let answer = ask();
        if let Some(after) = read_calls() {
            self.watched.fetch_add(1, Ordering::Relaxed);
            // Reading `before` took one read call.
            self.hits.fetch_add(u64::from(after <= before + 1), Ordering::Relaxed);
        }
        answer
    }

    pub fn hits(&self) -> CacheHits {
        let hits = self.hits.load(Ordering::Relaxed);
        // Read last, so that there are never more hits than lookups.
        CacheHits { watched: self.watched.load(Ordering::Relaxed), hits }
    }
}

/// The read calls that this thread has made, excluding this one. None if the kernel does not count them.
pub(super) fn read_calls() -> Option<u64> {
    let mut text = [0; 512];
    let length = File::open("/proc/thread-self/io").ok()?.read(&mut text).ok()?;
    let text = std::str::from_utf8(&text[..length]).ok()?;
    text.lines().find_map(|line| line.strip_prefix("syscr: "))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_that_reads_a_file_is_no_hit() {
        let watch = Watch::default();
        let ask = |reads: bool| {
            for _ in 0..EVERY {
                watch.of(|| {
                    if reads { std::fs::read("/proc/self/stat").map_or(0, |text| text.len()) } else { 1 }
                });
            }
        };
        ask(false);
        assert_eq!(watch.hits(), CacheHits { watched: 1, hits: 1 });

        ask(true);
        assert_eq!(watch.hits(), CacheHits { watched: 2, hits: 1 });
        ask(false);
        assert_eq!(watch.hits(), CacheHits { watched: 3, hits: 2 });
    }
}
