//! Disk load: the store's totals, and their moving averages for the heartbeat.

use super::Store;
use super::dirs::DataDir;
use super::disk_watchdog::{DiskWatchdog, Usage};
use dfs_proto::v1::DiskLoad;
use dfs_telemetry::Counter;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::time::Instant;

const HALF_LIFE: Duration = Duration::from_secs(10);
/// A latency is reported once it is the mean of this many recent calls.
const CALLS_MIN: f64 = 8.0;

/// What a store has done since the start.
#[derive(Default)]
pub struct Counters {
    pub read_bytes: Counter,
    pub written_bytes: Counter,
    pub scrubbed_bytes: Counter,
    pub decoded_bytes: Counter,
    pub encode_micros: Counter,
    pub tier_bytes: Counter,
    pub tier_errors: Counter,
    pub scrub_errors: Counter,
    pub scrub_passes: Counter,
    /// The chunks that the current pass has yet to verify.
    pub scrub_pending: AtomicUsize,
}

impl Store {
    /// The reads and the writes of all disks.
    pub(crate) fn usage(&self) -> [Usage; 2] {
        let sum = |of: fn(&DataDir) -> &DiskWatchdog| {
            let add =
                |sum: Usage, one: Usage| Usage { calls: sum.calls + one.calls, time: sum.time + one.time };
            self.0.dirs.all().map(|dir| of(&dir).usage()).fold(Usage::default(), add)
        };
        [sum(|dir| &dir.reads), sum(|dir| &dir.changes)]
    }
}

/// The averages of one direction.
#[derive(Default)]
struct Average {
    last: (Usage, u64),
    calls: f64,
    time: Duration,
    bytes_per_second: u64,
}

impl Average {
    fn since(last: (Usage, u64)) -> Self {
        Self { last, ..Self::default() }
    }

    fn advance(&mut self, (usage, bytes): (Usage, u64), passed: Duration) {
        let (before, bytes_before) = std::mem::replace(&mut self.last, (usage, bytes));
        self.calls = self.calls * kept_after(passed) + usage.calls.saturating_sub(before.calls) as f64;
        self.time = self.time.mul_f64(kept_after(passed)) + usage.time.saturating_sub(before.time);
        self.bytes_per_second = (bytes - bytes_before).saturating_mul(1_000_000) / micros(passed).max(1);
    }

    fn latency(&self) -> Option<u64> {
        (self.calls >= CALLS_MIN).then(|| micros(self.time.div_f64(self.calls)))
    }
}

fn kept_after(passed: Duration) -> f64 {
    (-passed.div_duration_f64(HALF_LIFE)).exp2()
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn totals(store: &Store) -> [(Usage, u64); 2] {
    let [reads, writes] = store.usage();
    let counters = &store.0.counters;
    [(reads, counters.read_bytes.get()), (writes, counters.written_bytes.get())]
}

/// Measures the load from its creation on, so that the scan at the start does not count.
pub struct LoadMeter {
    read_at: Instant,
    /// The time that the averages cover, weighted as they are.
    window: Duration,
    averages: [Average; 2],
    /// Those of each directory.
    of_dirs: Vec<(Arc<DataDir>, [Average; 2])>,
}

impl LoadMeter {
    pub fn new(store: &Store) -> Self {
        let averages = totals(store).map(Average::since);
        Self { read_at: Instant::now(), window: Duration::from_secs(1), averages, of_dirs: Vec::new() }
    }

    /// The recent latency of a directory's reads and writes, in microseconds.
    pub fn latencies(&self, dir: &Arc<DataDir>) -> [Option<u64>; 2] {
        let found = self.of_dirs.iter().find(|(other, _)| Arc::ptr_eq(other, dir));
        found.map_or([None; 2], |(_, averages)| averages.each_ref().map(Average::latency))
    }

    fn advance_dirs(&mut self, store: &Store, passed: Duration) {
        self.of_dirs.retain(|(dir, _)| !dir.is_detached());
        for dir in store.0.dirs.all() {
            let totals = [(dir.reads.usage(), 0), (dir.changes.usage(), 0)];
            let Some((_, averages)) = self.of_dirs.iter_mut().find(|(other, _)| Arc::ptr_eq(other, &dir))
            else {
                self.of_dirs.push((dir, totals.map(Average::since)));
                continue;
            };

            for (average, totals) in averages.iter_mut().zip(totals) {
                average.advance(totals, passed);
            }
        }
    }

    pub fn read(&mut self, store: &Store) -> DiskLoad {
        let passed = std::mem::replace(&mut self.read_at, Instant::now()).elapsed();
        self.window = self.window.mul_f64(kept_after(passed)) + passed;
        for (average, totals) in self.averages.iter_mut().zip(totals(store)) {
            average.advance(totals, passed);
        }

        self.advance_dirs(store, passed);

        let [reads, writes] = &self.averages;
        let disks = store.0.dirs.all().len() as u64;
        DiskLoad {
            read_micros: reads.latency(),
            write_micros: writes.latency(),
            queue_thousandths: micros(reads.time + writes.time).saturating_mul(1000)
                / (micros(self.window) * disks).max(1),
            read_bytes_per_second: reads.bytes_per_second,
            written_bytes_per_second: writes.bytes_per_second,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_follows_the_recent_calls_and_expires() {
        let mut average = Average::default();
        let mut after = |calls, ms, half_lives| {
            average.advance((Usage { calls, time: Duration::from_millis(ms) }, 0), HALF_LIFE * half_lives);
            average.latency()
        };
        assert_eq!(after(7, 70, 0), None);
        assert_eq!(after(20, 200, 0), Some(10_000));
        assert_eq!(after(30, 220, 1), Some(6000));
        assert_eq!(after(30, 220, 2), None);
    }
}
