//! The rate limit on failed authentications. It never refuses a valid key that is in use, because many users
//! may share an address.

use lru::LruCache;
use parking_lot::Mutex;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

/// A token bucket: this many failures at once, and then one in each interval.
const BURST: u32 = 20;
const INTERVAL: Duration = Duration::from_secs(1);
const ADDRESSES_MAX: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");

/// For each address, the time at which its bucket is full again.
pub struct Throttle(Mutex<LruCache<IpAddr, Instant>>);

impl Throttle {
    pub fn new() -> Self {
        Self(Mutex::new(LruCache::new(ADDRESSES_MAX)))
    }

    pub fn is_exhausted(&self, address: IpAddr) -> bool {
        self.0.lock().peek(&address).is_some_and(|full| *full > Instant::now() + INTERVAL * (BURST - 1))
    }

    pub fn record_failure(&self, address: IpAddr) {
        let mut buckets = self.0.lock();
        let now = Instant::now();
        let full = buckets.get_or_insert_mut(address, || now);
        *full = now.max(*full) + INTERVAL;
    }
}
