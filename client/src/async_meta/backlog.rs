//! The backlog limit: as many unanswered operations as the master answers in [`DRAIN_TIME`]. No I/O.
//!
//! Every sync waits for the whole backlog, so this is what one user of a mount can cost the others.

use super::ordered_queue::QueuePosition;
use dfs_proto::limits::BEHIND_MAX;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const DRAIN_TIME: Duration = Duration::from_millis(250);
/// The backlog may also last this many round trips, so that the limit never leaves the master idle.
const ROUND_TRIPS: u32 = 4;
const LIMIT_MIN: usize = 64;
/// One in so many operations is timed.
const SAMPLE_EVERY: u64 = 16;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    limit: Option<usize>,
    /// The wait of the last operation that had none before it.
    round_trip: Duration,
    /// When each timed operation was added, and the length of the backlog then.
    samples: BTreeMap<QueuePosition, (Instant, usize)>,
}

impl Backlog {
    pub fn limit(&self) -> usize {
        self.limit.unwrap_or(BEHIND_MAX)
    }

    pub fn added(&mut self, place: QueuePosition, length: usize) {
        // A short backlog measures the round trip, not the master's rate.
        if length == 1 || (length >= LIMIT_MIN / 2 && place.0.is_multiple_of(SAMPLE_EVERY)) {
            self.samples.insert(place, (Instant::now(), length));
        }
    }

    pub fn ended(&mut self, place: QueuePosition) {
        let Some((added, length)) = self.samples.remove(&place) else { return };
        let waited = added.elapsed();
        if length == 1 {
            self.round_trip = waited;
            return;
        }

        let drain_time = DRAIN_TIME.max(self.round_trip * ROUND_TRIPS);
        let in_time = length as u128 * drain_time.as_micros() / waited.as_micros().max(1);
        let least = if waited > drain_time { LIMIT_MIN } else { self.limit() };
        self.limit = Some(usize::try_from(in_time).unwrap_or(BEHIND_MAX).clamp(least, BEHIND_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::async_meta::tracker::{Barrier, OpTracker};

    /// Submits operations until they have to wait, and answers one in each `interval`. Returns how many.
    async fn burst(tracker: &mut OpTracker, interval: Duration) -> u64 {
        let mut count = 0;
        while tracker.backpressure() == Barrier::Nothing {
            tracker.add(QueuePosition(count), [1], None);
            count += 1;
        }
        for place in 0..count {
            tokio::time::advance(interval).await;
            tracker.ended(QueuePosition(place));
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_round_trip_leaves_the_limit_alone() {
        let mut backlog = Backlog::default();
        backlog.added(QueuePosition(1), 1);
        backlog.added(QueuePosition(64), 64);
        tokio::time::advance(DRAIN_TIME * 2).await;
        backlog.ended(QueuePosition(1));
        backlog.ended(QueuePosition(64));
        assert_eq!(backlog.limit(), BEHIND_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn the_backlog_follows_the_rate_of_the_master() {
        let mut tracker = OpTracker::default();
        let mut lengths = Vec::new();
        for micros in [10, 1000, 100_000, 10, 10] {
            lengths.push(burst(&mut tracker, Duration::from_micros(micros)).await);
        }
        assert_eq!(lengths, [3072, 3072, 250, 64, 3072]);
    }
}
