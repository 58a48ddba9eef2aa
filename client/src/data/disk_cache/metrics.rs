//! The disk cache's counters.

use super::error::CacheError;
use dfs_env::LogRateLimit;
use dfs_telemetry::Scrape;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Default)]
pub(super) struct Metrics {
    pub(super) hit_bytes: AtomicU64,
    pub(super) missed_bytes: AtomicU64,
    pub(super) written_bytes: AtomicU64,
    pub(super) evictions: AtomicU64,
    errors: AtomicU64,
}

pub(super) fn count(counter: &AtomicU64, amount: usize) {
    counter.fetch_add(amount as u64, Relaxed);
}

impl Metrics {
    pub(super) fn report(&self, error: &CacheError) {
        static FAILED: LogRateLimit = LogRateLimit::new();
        count(&self.errors, 1);
        if let Some(suppressed) = FAILED.now() {
            tracing::warn!(%error, suppressed, "the disk cache failed, so reads go to the cluster");
        }
    }

    /// Rises whenever cached data may have been lost.
    pub(super) fn losses(&self) -> u64 {
        self.evictions.load(Relaxed) + self.errors.load(Relaxed)
    }

    pub(super) fn scrape(&self, scrape: &mut Scrape) {
        scrape.counters(
            "mount_disk_cache_read_bytes",
            "Data that came from the disk cache, or was fetched from the cluster instead",
            "result",
            &[("hit", self.hit_bytes.load(Relaxed)), ("miss", self.missed_bytes.load(Relaxed))],
        );
        scrape.counter(
            "mount_disk_cache_written_bytes",
            "Data that was added to the disk cache",
            self.written_bytes.load(Relaxed),
        );
        scrape.counter(
            "mount_disk_cache_evictions",
            "Segments that were removed from the disk cache",
            self.evictions.load(Relaxed),
        );
        scrape.counter(
            "mount_disk_cache_errors",
            "Reads and writes of the disk cache that failed, timed out or found damage",
            self.errors.load(Relaxed),
        );
    }
}
