//! The metrics of a chunk daemon.

use crate::store::Store;
use crate::store::dirs::Dirs;
use dfs_proto::v1::DirState;
use dfs_telemetry::{Scrape, Source};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub struct Metrics {
    pub node: u64,
    pub store: Store,
    pub attached: Arc<AtomicBool>,
}

impl Source for Metrics {
    fn ready(&self) -> Result<(), &'static str> {
        if self.store.0.dirs.failures().iter().all(Option::is_some) {
            return Err("no data directory is usable");
        }
        self.attached.load(Ordering::Relaxed).then_some(()).ok_or("not attached to a leader")
    }

    fn scrape(&self, scrape: &mut Scrape) {
        let dirs = &self.store.0.dirs;
        let counters = &self.store.0.counters;
        let [reads, writes] = self.store.usage();
        let space = dirs.totals();
        scrape.gauges(
            "chunkd_info",
            "The number of this daemon",
            "node",
            [(format!("{:016x}", self.node), true)],
        );

        scrape.gauge("chunkd_capacity_bytes", "The size of the usable disks", space.total_bytes);
        scrape.gauge("chunkd_used_bytes", "The size of all chunk files", space.used_bytes);
        scrape.gauge("chunkd_free_bytes", "Space for more chunks", space.free_bytes);
        scrape.gauge("chunkd_replicas", "Chunk files", self.store.count());
        scrape.gauge(
            "chunkd_failed_directories",
            "Data directories that are out of use",
            dirs.failures().iter().flatten().count(),
        );
        scrape.counter(
            "chunkd_read_bytes",
            "Data sent to clients and other daemons",
            counters.read_bytes.get(),
        );
        scrape.counter("chunkd_written_bytes", "Data appended for clients", counters.written_bytes.get());

        scrape.counters(
            "chunkd_disk_calls",
            "Completed disk calls",
            "op",
            &[("read", reads.calls), ("write", writes.calls)],
        );

        scrape.times(
            "chunkd_disk_call_seconds",
            "Time spent in disk calls; its rate is the queue length",
            "op",
            &[("read", reads.time), ("write", writes.time)],
        );

        scrape.counter(
            "chunkd_scrub_bytes",
            "Data that the scrubber has verified",
            counters.scrubbed_bytes.get(),
        );
        scrape.counter(
            "chunkd_scrub_errors",
            "Replicas that the scrubber found damaged",
            counters.scrub_errors.get(),
        );
        scrape.counter(
            "chunkd_scrub_passes",
            "Completed passes over all chunks",
            counters.scrub_passes.get(),
        );
        scrape.gauge(
            "chunkd_scrub_pending_chunks",
            "What is left of the current pass",
            counters.scrub_pending.load(Ordering::Relaxed),
        );

        scrape.times(
            "chunkd_erasure_cpu_seconds",
            "Processor time for computing parity and verifying it by a decode",
            "op",
            &[("encode", Duration::from_micros(counters.encode_micros.get()))],
        );

        scrape.counter(
            "chunkd_decoded_bytes",
            "Data reconstructed from fragments, for reads and repair",
            counters.decoded_bytes.get(),
        );
        scrape.counter(
            "chunkd_tier_read_bytes",
            "Data fetched from buckets into the cache",
            counters.tier_bytes.get(),
        );
        scrape.counter(
            "chunkd_tier_read_errors",
            "Fetches from buckets that failed after their retries",
            counters.tier_errors.get(),
        );
        scrape.certificate(&self.store.0.env);
        scrape_directories(scrape, dirs);
    }
}

fn scrape_directories(scrape: &mut Scrape, dirs: &Dirs) {
    let all: Vec<_> = dirs.all().map(|dir| (dirs.report(&dir), dir)).collect();
    let each = |value: fn(&DirState) -> u64| all.iter().map(move |(state, _)| (&state.path, value(state)));
    scrape.gauges(
        "chunkd_directory_capacity_bytes",
        "The size of a disk",
        "dir",
        each(|state| state.total_bytes),
    );
    scrape.gauges(
        "chunkd_directory_used_bytes",
        "The size of the chunk files on a disk",
        "dir",
        each(|state| state.used_bytes),
    );
    scrape.gauges(
        "chunkd_directory_free_bytes",
        "Space for more chunks on a disk",
        "dir",
        each(|state| state.free_bytes),
    );
    scrape.gauges(
        "chunkd_directory_failed",
        "Whether a disk has failed",
        "dir",
        each(|state| state.failed.into()),
    );
    scrape.gauges(
        "chunkd_directory_draining",
        "Whether a disk is draining or drained",
        "dir",
        each(|state| state.draining.into()),
    );

    let errors: Vec<_> = all.iter().map(|(state, _)| (&*state.path, state.errors)).collect();
    scrape.counters(
        "chunkd_directory_errors",
        "The errors of a disk, and its damaged replicas",
        "dir",
        &errors,
    );

    let usage = all.iter().map(|(state, dir)| (&*state.path, dir.reads.usage(), dir.changes.usage()));
    let calls: Vec<_> =
        usage.clone().map(|(path, reads, writes)| (path, reads.calls + writes.calls)).collect();
    let times: Vec<_> = usage.map(|(path, reads, writes)| (path, reads.time + writes.time)).collect();
    scrape.counters("chunkd_directory_calls", "Completed calls to a disk", "dir", &calls);
    scrape.times("chunkd_directory_call_seconds", "Time spent in calls to a disk", "dir", &times);
}
