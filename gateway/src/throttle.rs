//! The rate limit on failed authentications. It never refuses a valid key, because many users may share an
//! address.

use lru::LruCache;
use parking_lot::Mutex;
use std::hash::Hash;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

/// A token bucket: this many failures at once, and then one in each interval.
const BURST: u32 = 20;
const INTERVAL: Duration = Duration::from_secs(1);
const KEYS_MAX: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");

pub struct Throttle<K = IpAddr> {
    /// For each key, the time at which its bucket is full again.
    full_at: Mutex<LruCache<K, Instant>>,
    burst: u32,
    interval: Duration,
}

impl Throttle {
    pub fn new() -> Self {
        Self::with_rate(BURST, INTERVAL)
    }
}

impl<K: Copy + Eq + Hash> Throttle<K> {
    pub fn with_rate(burst: u32, interval: Duration) -> Self {
        Self { full_at: Mutex::new(LruCache::new(KEYS_MAX)), burst, interval }
    }

    pub fn is_exhausted(&self, key: K, now: Instant) -> bool {
        self.full_at
            .lock()
            .peek(&key)
            .is_some_and(|full_at| *full_at > now + self.interval * (self.burst - 1))
    }

    pub fn record_failure(&self, key: K, now: Instant) {
        let mut buckets = self.full_at.lock();
        let full_at = buckets.get_or_insert_mut(key, || now);
        *full_at = now.max(*full_at) + self.interval;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_gets_a_burst_and_then_one_attempt_in_each_interval() {
        let throttle = Throttle::new();
        let start = Instant::now();
        let count_attempts = |host: u8, intervals: u32| {
            let address = IpAddr::from([127, 0, 0, host]);
            let now = start + INTERVAL * intervals;
            let mut attempts = 0;
            while attempts <= BURST && !throttle.is_exhausted(address, now) {
                throttle.record_failure(address, now);
                attempts += 1;
            }
            attempts
        };

        assert_eq!(count_attempts(1, 0), BURST);
        assert_eq!(count_attempts(2, 0), BURST);
        assert_eq!(count_attempts(1, 1), 1);
        assert_eq!(count_attempts(1, 1000), BURST);
    }
}
