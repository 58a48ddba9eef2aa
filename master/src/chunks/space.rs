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
    /// The part that only a backup in progress holds.
    pub export_bytes: u64,
    /// When the count began.
    pub as_of: Duration,
}

/// Times are since boot.
pub struct SpacePressure {
    /// Until when freed space is expected to show. A leaf lock.
    relief_until: Mutex<Duration>,
    has_run_out: AtomicBool,
    trash_waits: AtomicBool,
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
            trash_waits: AtomicBool::new(false),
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

    /// Records what an unfinished count has found so far.
    pub fn raise_reclaimable(&self, bytes: u64) {
        let mut reclaimable = self.reclaimable.lock();
        reclaimable.bytes = reclaimable.bytes.max(bytes);
    }

    /// Whether freed space was still to show when the last allocation failed.
    pub fn was_freeing_when_full(&self) -> bool {
        let failed_at = self.exhausted_until.lock().saturating_sub(EXHAUSTED_FOR);
        failed_at < *self.relief_until.lock()
    }

    /// Records that the trash must free space, but automatic backups go first.
    pub fn note_trash_waits(&self) {
        self.trash_waits.store(true, Ordering::Relaxed);
    }

    /// Whether that has happened since the last call.
    pub fn take_trash_waits(&self) -> bool {
        self.trash_waits.swap(false, Ordering::Relaxed)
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

    /// Whether an allocation has failed since the last call, and no space is being freed.
    pub fn take_demand(&self, now: Duration) -> bool {
        self.has_run_out.swap(false, Ordering::Relaxed) && now >= *self.relief_until.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_space_makes_writers_wait_but_is_not_being_freed() {
        let space = SpacePressure::new(Duration::ZERO);
        space.raise_reclaimable(USEFUL_BYTES_MIN);
        space.note_full(REPORT_DELAY);
        assert!(space.is_relief_imminent(REPORT_DELAY));
        assert!(!space.was_freeing_when_full());
        assert!(space.take_demand(REPORT_DELAY));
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
