//! Pacing: limits a chunk's unsynced data to what its replicas store in about a second. No I/O.
//!
//! A daemon acknowledges from its page cache, so only syncs show how fast its disk is. A file's records are
//! committed in order, so a backlog on one slow disk or link would hold up all others.

use dfs_proto::limits::RECORD_MAX;
use std::time::Duration;

/// The time that data may wait in queues, beyond the shortest sync.
const QUEUE_TIME: Duration = Duration::from_millis(500);
/// The least time that a sync may take. With less in flight, a chunk whose one link stalls for a moment leaves
/// its other two idle.
const SYNC_TIME_MIN: Duration = Duration::from_millis(900);
const BUDGET_MIN: u64 = 2 * MEASURED_MIN;
const BUDGET_MAX: u64 = 256 << 20;
/// The budget of a client's first chunks.
const UNMEASURED_BUDGET: u64 = 2 * RECORD_MAX as u64;
/// The most that a new chunk inherits.
const FIRST_BUDGET_MAX: u64 = 16 << 20;
/// The most by which one sync multiplies the budget.
const GROWTH: u64 = 4;
/// A budget is synced in this many parts, so that some are always in flight.
const SYNCS_PER_BUDGET: u64 = 4;
/// A backlog is sent in this many records for each budget. On a slow path, long records would leave links idle
/// while they are forwarded, and show progress too rarely.
const RECORDS_PER_BUDGET: u64 = 8;
const RECORD_MIN: u64 = 128 << 10;
/// A sync of fewer bytes shows only latency.
const MEASURED_MIN: u64 = 256 << 10;
/// A slow sync counts against a chunk for this many times its duration, up to a limit. On full links most are
/// chance, and a chunk that rests leaves its replicas' links idle.
const REMEMBERED_FACTOR: u32 = 2;
const REMEMBERED_MAX: Duration = Duration::from_secs(10);

/// A sync that is being timed.
#[derive(Clone, Copy, Debug)]
struct Probe {
    began: Duration,
    end: u64,
    bytes: u64,
}

/// The speed of one chunk.
#[derive(Debug)]
pub struct Pace {
    /// The bytes that may be sent and not synced.
    pub budget: u64,
    /// In bytes per second. None: not measured yet.
    pub rate: Option<u64>,
    probe: Option<Probe>,
    shortest_sync: Duration,
    is_slow_until: Duration,
}

impl Pace {
    /// `last_budget`: of the chunk that was measured last. The new one may have a much slower replica.
    #[must_use]
    pub fn new(last_budget: Option<u64>, has_backlog: bool) -> Self {
        let unmeasured = if has_backlog { BUDGET_MIN } else { UNMEASURED_BUDGET };
        Self {
            budget: last_budget
                .map_or(unmeasured, |last| (last / GROWTH).clamp(BUDGET_MIN, FIRST_BUDGET_MAX)),
            rate: None,
            probe: None,
            shortest_sync: Duration::MAX,
            is_slow_until: Duration::ZERO,
        }
    }

    /// Whether this many bytes, for which no sync was requested yet, need one.
    #[must_use]
    pub fn wants_sync(&self, bytes: u64) -> bool {
        bytes >= self.budget / SYNCS_PER_BUDGET
    }

    /// The longest record of a backlog, or once the rate is known.
    #[must_use]
    pub fn record_limit(&self) -> u64 {
        1 << (self.budget / RECORDS_PER_BUDGET).max(RECORD_MIN).ilog2()
    }

    /// A sync of the chunk's `unsynced` last bytes, up to `end`, was requested.
    pub fn sync_began(&mut self, end: u64, unsynced: u64, now: Duration) {
        self.probe.get_or_insert(Probe { began: now, end, bytes: unsynced });
    }

    /// The chunk is synced up to `end`. Returns whether that has measured its speed.
    pub fn synced(&mut self, end: u64, now: Duration) -> bool {
        let Some(probe) = self.probe.take_if(|probe| probe.end <= end) else { return false };
        let took = now.saturating_sub(probe.began).max(Duration::from_micros(1));
        self.shortest_sync = self.shortest_sync.min(took);
        if probe.bytes < MEASURED_MIN {
            return false;
        }

        // Where every sync is slow whatever its size, a smaller budget would only lower the rate.
        let allowed = SYNC_TIME_MIN.max(self.shortest_sync + QUEUE_TIME);
        let bytes_in = |time: Duration| {
            u64::try_from(u128::from(probe.bytes) * time.as_micros() / took.as_micros()).unwrap_or(u64::MAX)
        };
        self.budget = if took > allowed {
            bytes_in(allowed).clamp(BUDGET_MIN, self.budget)
        } else {
            bytes_in(allowed).clamp(self.budget, (self.budget * GROWTH).min(BUDGET_MAX))
        };

        self.rate = Some(bytes_in(Duration::from_secs(1)));
        let remembered = REMEMBERED_MAX.min(took * REMEMBERED_FACTOR);
        self.is_slow_until = if took > QUEUE_TIME { now + remembered } else { Duration::ZERO };
        true
    }

    /// Whether a recent sync has shown that the chunk is slower than `rate`.
    #[must_use]
    pub fn is_slower_than(&self, rate: u64, now: Duration) -> bool {
        self.is_slow(now) && self.rate.is_some_and(|own| own < rate)
    }

    /// Whether a recent sync has waited in long queues.
    #[must_use]
    pub fn is_slow(&self, now: Duration) -> bool {
        now < self.is_slow_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The pace after rounds in which the whole budget is synced.
    fn settled(latency_ms: u64, mib_per_second: u64) -> Pace {
        let mut pace = Pace::new(None, false);
        let mut now = Duration::ZERO;
        let mut end = 0;
        for _ in 0..20 {
            let bytes = pace.budget;
            end += bytes;
            pace.sync_began(end, bytes, now);
            now += Duration::from_millis(latency_ms + 1000 * bytes / (mib_per_second * MIB));
            assert!(pace.synced(end, now));
        }
        pace
    }

    #[test]
    fn the_budget_follows_the_rate() {
        assert!((2 * MIB..5 * MIB).contains(&settled(1, 4).budget));
        assert!((80 * MIB..100 * MIB).contains(&settled(10, 100).budget));
        assert_eq!(settled(1, 2000).budget, BUDGET_MAX);
    }

    #[test]
    fn slow_syncs_of_a_fast_disk_do_not_shrink_the_budget() {
        assert!(settled(1200, 100).budget > 32 * MIB);
    }

    #[test]
    fn a_small_sync_measures_nothing() {
        let mut pace = Pace::new(Some(32 * MIB), false);
        pace.sync_began(4096, 4096, Duration::ZERO);
        assert!(!pace.synced(4096, Duration::from_secs(1)));
        assert_eq!((pace.budget, pace.rate), (8 * MIB, None));
    }

    #[test]
    fn a_slow_chunk_is_tried_again() {
        let mut pace = Pace::new(None, false);
        let now = Duration::from_secs(2);
        pace.sync_began(MIB, MIB, Duration::ZERO);
        pace.synced(MIB, now);
        assert!(pace.is_slower_than(MIB, now) && !pace.is_slower_than(MIB / 4, now));
        assert!(!pace.is_slower_than(MIB, now + Duration::from_secs(4)));
    }
}
