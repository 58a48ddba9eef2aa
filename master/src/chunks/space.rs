//! What allocation and the jobs that free space tell each other while the chunk daemons are full.

use dfs_proto::limits::RECORD_MAX;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long daemons may take to delete a dropped chunk and report the freed space.
const REPORT_DELAY: Duration = Duration::from_secs(3);
/// How long a failed allocation shows that a writer waits. Clients retry more often.
const EXHAUSTED_FOR: Duration = Duration::from_secs(5);
/// The fewest freed bytes that help a writer.
pub const USEFUL_BYTES_MIN: u64 = RECORD_MAX as u64;

/// The unused chunks that only automatic backups keep from being dropped.
#[derive(Clone, Copy, Default)]
pub struct Reclaimable {
    /// With all replicas.
    pub bytes: u64,
    /// When the count began.
    pub as_of: Duration,
}

/// Times are since boot.
pub struct SpacePressure {
    /// Until when freed space is expected to show. A leaf lock.
    relief_until: Mutex<Duration>,
    has_run_out: AtomicBool,
    /// These two are leaf locks too.
    exhausted_until: Mutex<Duration>,
    reclaimable: Mutex<Reclaimable>,
}

impl SpacePressure {
    /// Expects relief at first, because the idle chunks are scanned shortly after an election.
    pub fn new(elected: Duration) -> Self {
        Self {
            relief_until: Mutex::new(elected + REPORT_DELAY),
            has_run_out: AtomicBool::new(false),
            exhausted_until: Mutex::default(),
            reclaimable: Mutex::default(),
        }
    }

    /// Records that space is being freed now.
    pub fn expect_relief(&self, now: Duration) {
        *self.relief_until.lock() = now + REPORT_DELAY;
    }

    /// Whether a client that finds the cluster full should wait. Automatic backups give way on demand.
    pub fn is_relief_imminent(&self, now: Duration) -> bool {
        self.reclaimable().bytes >= USEFUL_BYTES_MIN || now < *self.relief_until.lock()
    }

    pub fn reclaimable(&self) -> Reclaimable {
        *self.reclaimable.lock()
    }

    pub fn set_reclaimable(&self, reclaimable: Reclaimable) {
        *self.reclaimable.lock() = reclaimable;
    }

    /// Whether an allocation has just failed.
    pub fn is_exhausted(&self, now: Duration) -> bool {
        now < *self.exhausted_until.lock()
    }

    /// Records that an allocation has found the daemons full.
    pub fn note_full(&self, now: Duration) {
        *self.exhausted_until.lock() = now + EXHAUSTED_FOR;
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
    fn the_trash_waits_while_automatic_backups_can_give_way() {
        let space = SpacePressure::new(Duration::ZERO);
        space.set_reclaimable(Reclaimable { bytes: USEFUL_BYTES_MIN, as_of: Duration::ZERO });
        space.note_full(REPORT_DELAY);
        assert!(!space.take_demand(REPORT_DELAY));
        assert!(space.is_exhausted(REPORT_DELAY));
    }

    #[test]
    fn a_failed_allocation_demands_space_once_unless_some_is_on_its_way() {
        let space = SpacePressure::new(Duration::ZERO);
        space.note_full(Duration::ZERO);
        assert!(!space.take_demand(Duration::ZERO));
        assert!(!space.take_demand(REPORT_DELAY));

        space.note_full(Duration::ZERO);
        assert!(space.take_demand(REPORT_DELAY));
        assert!(!space.take_demand(REPORT_DELAY));
    }
}
