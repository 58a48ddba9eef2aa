//! What allocation and the jobs that free space tell each other while the chunk daemons are full.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long daemons may take to delete a dropped chunk and report the freed space.
const REPORT_DELAY: Duration = Duration::from_secs(3);

/// Times are since boot.
pub struct SpacePressure {
    /// Until when freed space is expected to show. A leaf lock.
    relief_until: Mutex<Duration>,
    has_run_out: AtomicBool,
}

impl SpacePressure {
    /// Expects relief at first, because the idle chunks are scanned shortly after an election.
    pub fn new(elected: Duration) -> Self {
        Self { relief_until: Mutex::new(elected + REPORT_DELAY), has_run_out: AtomicBool::new(false) }
    }

    /// Records that space is being freed now.
    pub fn expect_relief(&self, now: Duration) {
        *self.relief_until.lock() = now + REPORT_DELAY;
    }

    /// Whether a client that finds the cluster full should wait.
    pub fn is_relief_imminent(&self, now: Duration) -> bool {
        now < *self.relief_until.lock()
    }

    /// Records that an allocation has found the daemons full.
    pub fn note_full(&self) {
        self.has_run_out.store(true, Ordering::Relaxed);
    }

    /// Whether the trash must give way: an allocation has failed since the last call, and no relief is near.
    pub fn take_demand(&self, now: Duration) -> bool {
        self.has_run_out.swap(false, Ordering::Relaxed) && !self.is_relief_imminent(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_allocation_demands_space_once_unless_some_is_on_its_way() {
        let space = SpacePressure::new(Duration::ZERO);
        space.note_full();
        assert!(!space.take_demand(Duration::ZERO));
        assert!(!space.take_demand(REPORT_DELAY));

        space.note_full();
        assert!(space.take_demand(REPORT_DELAY));
        assert!(!space.take_demand(REPORT_DELAY));
    }
}
