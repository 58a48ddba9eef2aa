//! Hung disk detection: tracks the calls in flight on a disk and the time since one last completed.
//!
//! A slow disk is tolerated. A hung disk must delay only the requests that need it, and those can use other
//! replicas. So only a few threads may block on one disk, and requests that wait for them fail when the disk
//! makes no progress.
//!
//! When a hung disk responds again, the leader checks each of its chunks with a seal command, and those that
//! are complete and durable count again.
//!
//! A start does not wait for a hung disk if another has been scanned. The daemon then delays its first report
//! for up to a minute, and neither refuses nor recreates a chunk that may be on that disk.

use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// How many threads may wait for one disk in calls of one kind. The runtime has 512 for all disks.
const CALLS_AT_ONCE: usize = 64;

/// A disk without progress for this long counts as failed until it responds, and its chunks are
/// re-replicated. Linux resets a disk after 30 s without a response, and retries.
pub const HUNG: Duration = Duration::from_secs(60);

/// A disk counts as overloaded for a while after a call that took this long. A longer call was a hang.
const SLOW_CALL: Range<Duration> = Duration::from_millis(250)..Duration::from_secs(3);
const OVERLOADED_FOR: Duration = Duration::from_secs(10);

/// Tracks the progress of one kind of call on one disk.
pub struct DiskWatchdog {
    slots: Arc<Semaphore>,
    calls: Mutex<Calls>,
}

#[derive(Default)]
struct Calls {
    under_way: u32,
    /// When one of them ended last, or when the first one began.
    since: Option<Instant>,
    usage: Usage,
    /// Up to when `usage` is summed.
    summed: Option<Instant>,
    overloaded_until: Option<Instant>,
}

/// The calls that have ended, and the time that all calls have taken, those in flight included.
#[derive(Clone, Copy, Default)]
pub struct Usage {
    pub calls: u64,
    pub time: Duration,
}

impl Calls {
    fn sum_up(&mut self) -> Instant {
        let now = Instant::now();
        let passed = now - self.summed.replace(now).unwrap_or(now);
        self.usage.time += passed * self.under_way;
        now
    }
}

/// A disk call in flight.
pub struct Call<'a> {
    disk: &'a DiskWatchdog,
    began: Instant,
}

impl Default for DiskWatchdog {
    fn default() -> Self {
        Self { slots: Arc::new(Semaphore::new(CALLS_AT_ONCE)), calls: Mutex::default() }
    }
}

impl DiskWatchdog {
    /// A place among the threads that may wait for this disk. The thread itself keeps it: who waits for it
    /// may give up before.
    pub async fn slot(&self) -> Option<OwnedSemaphorePermit> {
        slot(&self.slots).await
    }

    /// A call begins; it ends when the answer is dropped.
    pub fn begin(&self) -> Call<'_> {
        let mut calls = self.calls.lock();
        let now = calls.sum_up();
        if calls.under_way == 0 {
            calls.since = Some(now);
        }
        calls.under_way += 1;
        Call { disk: self, began: now }
    }

    /// Records progress of a call that is still running.
    pub fn record_progress(&self) {
        self.calls.lock().since = Some(Instant::now());
    }

    /// The totals since the start.
    pub fn usage(&self) -> Usage {
        let mut calls = self.calls.lock();
        calls.sum_up();
        calls.usage
    }

    /// Nothing is under way.
    pub fn is_idle(&self) -> bool {
        self.calls.lock().under_way == 0
    }

    /// Whether calls have ended lately, but slowly.
    pub fn is_overloaded(&self) -> bool {
        self.calls.lock().overloaded_until.is_some_and(|until| Instant::now() < until)
    }

    /// For how long nothing has ended although something is under way.
    pub fn stalled_for(&self) -> Duration {
        let calls = self.calls.lock();
        let since = calls.since.filter(|_| calls.under_way > 0);
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let mut calls = self.disk.calls.lock();
        let now = calls.sum_up();
        if SLOW_CALL.contains(&(now - self.began)) {
            calls.overloaded_until = Some(now + OVERLOADED_FOR);
        }

        calls.since = Some(now);
        calls.under_way -= 1;
        calls.usage.calls += 1;
    }
}

/// One of the places that a semaphore gives, which is never closed.
pub async fn slot(slots: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
    Arc::clone(slots).acquire_owned().await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_calls_show_an_overload_and_a_hang_does_not() {
        for (millis, is_overloaded) in [(10, false), (1000, true), (5000, false)] {
            let disk = DiskWatchdog::default();
            let call = disk.begin();
            tokio::time::advance(Duration::from_millis(millis)).await;
            drop(call);
            assert_eq!(disk.is_overloaded(), is_overloaded, "{millis} ms");

            tokio::time::advance(OVERLOADED_FOR).await;
            assert!(!disk.is_overloaded());
        }
    }

    #[test]
    fn a_disk_is_stalled_only_while_calls_are_pending_without_progress() {
        let pace = DiskWatchdog::default();
        let long = Duration::from_millis(20);
        assert!(pace.is_idle() && pace.stalled_for().is_zero());
        let hanging = pace.begin();
        let quick = pace.begin();
        std::thread::sleep(long);
        assert!(pace.stalled_for() >= long);
        drop(quick);
        assert!(!pace.is_idle());
        drop(hanging);
        std::thread::sleep(long);
        assert!(pace.is_idle() && pace.stalled_for().is_zero());
    }
}
