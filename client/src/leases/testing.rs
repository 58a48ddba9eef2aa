//! Test support: a lease table on a clock that the test advances.

use super::*;
use std::time::SystemTime;

/// When the answers and leases in tests were read.
pub const SEEN: Seen = Seen { stream: 1, clock: 1 };

pub struct TestClock(AtomicU64);

impl TestClock {
    pub fn pass(&self, time: Duration) {
        self.0.fetch_add(millis(time), Ordering::SeqCst);
    }
}

impl Clock for TestClock {
    fn system(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.boot()
    }

    fn boot(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::SeqCst))
    }
}

/// An empty lease table whose leases are valid for the next 18 seconds.
pub fn leases() -> (Arc<Leases>, Arc<TestClock>) {
    let clock = Arc::new(TestClock(AtomicU64::new(1_000_000)));
    let leases = Leases::new(Arc::clone(&clock) as Arc<dyn Clock>, 1_000_000);
    leases.confirmed(clock.boot(), Duration::from_secs(20));
    (Arc::new(leases), clock)
}
