//! Time slices: a client that had to wait for a write lease keeps it for a moment while it uses it, in spite of a recall. Many
//! operations then share one hand-over, with its flush and its round trips. No I/O.

use std::time::Duration;

/// The length of a slice, from the first use of the lease.
pub(super) const LENGTH: Duration = Duration::from_millis(20);
/// A slice ends early when the lease is not used for this long.
const IDLE: Duration = Duration::from_millis(2);
/// A client that waited longer for the lease gets no slice. This bounds the delay that slices add among many writers.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// After fewer uses, the program is more likely waiting for the other client than competing with it.
const BUSY: u32 = 4;

/// The use of one write lease. Times are since boot.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TimeSlice {
    first_use: Duration,
    last_use: Duration,
    pub uses: u32,
}

impl TimeSlice {
    pub fn after_waiting(waited: Duration) -> Option<Self> {
        (waited <= WAIT_MAX).then(Self::default)
    }

    pub fn record_use(&mut self, now: Duration) {
        if self.uses == 0 {
            self.first_use = now;
        }
        (self.last_use, self.uses) = (now, self.uses.saturating_add(1));
    }

    /// How long the slice lasts without a further use. None: it is over.
    pub fn left(&self, now: Duration) -> Option<Duration> {
        let end = (self.first_use + LENGTH).min(self.last_use + IDLE);
        (self.uses > 0 && now < end).then(|| end - now)
    }

    /// Whether a recall that arrives now has to wait.
    pub fn defers_recall(&self, now: Duration) -> bool {
        self.uses >= BUSY && self.left(now).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_ends_when_the_lease_is_idle_and_at_the_latest_after_its_length() {
        let (mut slice, at) = (TimeSlice::default(), Duration::from_millis);
        slice.record_use(at(100));
        assert!(!slice.defers_recall(at(100)), "a single write delays no reader");
        (101..110).for_each(|now| slice.record_use(at(now)));
        assert!(slice.defers_recall(at(110)) && !slice.defers_recall(at(109) + IDLE));
        (110..=120).for_each(|now| slice.record_use(at(now)));
        assert_eq!(slice.left(at(120)), None);
        assert!(TimeSlice::after_waiting(2 * WAIT_MAX).is_none());
    }
}
