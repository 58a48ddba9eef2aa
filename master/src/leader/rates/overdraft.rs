//! Decides when the servers enforce one rate of an identity. Times are since boot.
//!
//! Clients obey limits themselves, where a program can wait without holding up another client. The servers see
//! bursts even then, such as the flush of a write buffer, so they delay requests only after a lasting excess.

use dfs_proto::NodeId;
use dfs_proto::access::rates::Schedule;
use dfs_proto::limits::{HEARTBEAT_MS, RECALL_MS, SESSION_WINDOW};
use std::collections::BTreeMap;
use std::time::Duration;

/// The use that counts as obedient, as a multiple of the rate. A client also sends requests of its own.
const BYTES_FACTOR: f64 = 1.25;
const OPS_FACTOR: f64 = 3.0;
/// The excess that is tolerated: so many seconds of the rate, and a fixed amount.
const TOLERATED_S: f64 = 10.0;
const TOLERATED_BYTES: f64 = (64 << 20) as f64;
const TOLERATED_OPS: f64 = SESSION_WINDOW as f64;
/// The enforcement ends when no request was delayed for this long.
const RELEASE_AFTER: Duration = Duration::from_secs(10);
/// A daemon shares the rate for this long after it has served the identity.
const ACTIVE_FOR: Duration = Duration::from_millis(3 * HEARTBEAT_MS);
/// A delayed response may carry a lease that another client waits for.
const DELAY_MAX: Duration = Duration::from_millis(RECALL_MS / 2);
const OPS_BURST: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Overdraft {
    excess: f64,
    counted_at: Duration,
    enforced_until: Duration,
    daemons: BTreeMap<NodeId, Duration>,
    schedule: Schedule,
}

impl Overdraft {
    fn is_enforced(&self, now: Duration) -> bool {
        now < self.enforced_until
    }

    fn add(&mut self, amount: f64, obedient_rate: f64, tolerated: f64, now: Duration) {
        let passed = now.saturating_sub(self.counted_at);
        self.counted_at = now;
        self.excess = (self.excess - obedient_rate * passed.as_secs_f64()).max(0.0) + amount;

        if self.excess > tolerated {
            self.excess = 0.0;
            self.enforced_until = now + RELEASE_AFTER;
        }
    }

    /// Returns how long the response must be delayed.
    pub fn count_operation(&mut self, rate: u64, now: Duration) -> Duration {
        self.add(1.0, OPS_FACTOR * rate as f64, TOLERATED_S * rate as f64 + TOLERATED_OPS, now);
        if !self.is_enforced(now) {
            return Duration::ZERO;
        }

        self.schedule.limit_to(now + DELAY_MAX);
        let delay = self.schedule.take(1, rate, OPS_BURST, now);
        if !delay.is_zero() {
            self.enforced_until = now + RELEASE_AFTER;
        }
        delay
    }

    pub fn count_bytes(&mut self, node: NodeId, bytes: u64, was_delayed: bool, rate: u64, now: Duration) {
        self.add(bytes as f64, BYTES_FACTOR * rate as f64, TOLERATED_S * rate as f64 + TOLERATED_BYTES, now);
        if bytes == 0 {
            return;
        }

        self.daemons.retain(|_, at| now < *at + ACTIVE_FOR);
        self.daemons.insert(node, now);
        if was_delayed && self.is_enforced(now) {
            self.enforced_until = now + RELEASE_AFTER;
        }
    }

    /// The rate that each chunk daemon enforces; 0: none.
    pub fn part_of_daemon(&self, rate: u64, now: Duration) -> u64 {
        if self.is_enforced(now) { rate.div_ceil(self.daemons.len().max(1) as u64) } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Four daemons each serve so much in each of these seconds. Returns their part of 4 MiB/s after that.
    fn serve(overdraft: &mut Overdraft, seconds: std::ops::Range<u64>, bytes: u64, was_delayed: bool) -> u64 {
        for now in seconds.clone().map(Duration::from_secs) {
            (0..4).for_each(|node| overdraft.count_bytes(NodeId(node), bytes, was_delayed, 4 * MIB, now));
        }
        overdraft.part_of_daemon(4 * MIB, Duration::from_secs(seconds.end))
    }

    #[test]
    fn a_burst_is_tolerated_and_a_lasting_excess_is_not() {
        let mut overdraft = Overdraft::default();
        assert_eq!(serve(&mut overdraft, 0..1, 16 * MIB, false), 0);
        assert_eq!(serve(&mut overdraft, 1..1000, MIB, false), 0);
        assert_eq!(serve(&mut overdraft, 1000..1040, 2 * MIB, false), MIB);
        assert_eq!(serve(&mut overdraft, 1040..2000, MIB, true), MIB, "while it asks for more");
        assert_eq!(serve(&mut overdraft, 2000..2011, MIB, false), 0);
    }

    #[test]
    fn a_client_that_ignores_the_limit_gets_its_responses_at_that_rate() {
        let mut overdraft = Overdraft::default();
        let mut now = Duration::from_secs(100);
        let mut run = |count| {
            let began = now;
            (0..count)
                .for_each(|_| now += overdraft.count_operation(100, now).max(Duration::from_micros(10)));
            (now - began).as_secs_f64().round()
        };
        assert_eq!(run(5000), 0.0);
        run(1000);
        assert_eq!(run(10_000), 100.0);
    }
}
