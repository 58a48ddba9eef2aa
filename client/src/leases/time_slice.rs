//! Time slices: a client that had to wait for a write lease keeps it for a moment while it uses it, in spite
//! of a recall. Many operations then share one hand-over, with its flush and its round trips. No I/O.

use std::time::Duration;

/// The limits of a slice.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Limits {
    /// How long a recall waits for the first use.
    pub first_use: Duration,
    /// The length from the first use, if the other client wants to write.
    pub length: Duration,
    /// The same if it wants to read.
    length_for_reader: Duration,
    /// The slice ends early when the lease is not used for this long.
    idle: Duration,
}

const fn limits(first_use: u64, length: u64, length_for_reader: u64, idle: u64) -> Limits {
    Limits {
        first_use: Duration::from_millis(first_use),
        length: Duration::from_millis(length),
        length_for_reader: Duration::from_millis(length_for_reader),
        idle: Duration::from_millis(idle),
    }
}

pub(super) const FILE: Limits = limits(20, 20, 20, 2);
/// A directory costs more to hand over: its next holder lists it and acquires its entries.
pub(super) const DIRECTORY: Limits = limits(100, 60, 10, 15);
/// For the read lease of a directory that a program lists while another client changes it.
pub(super) const READER: Limits = limits(0, 100, 100, 10);
/// A client that waited longer for the lease gets no slice. This bounds the delay that slices add among many
/// writers.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// After fewer uses, the program is more likely waiting for the other client than competing with it.
const BUSY: u32 = 4;

impl Limits {
    /// How often a deferred recall looks at the slice. A reader can end it at any time.
    pub fn poll_interval(&self) -> Duration {
        if *self == READER { Duration::from_millis(1) } else { self.idle }
    }
}

/// The use of one lease. Times are since boot.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeSlice {
    pub limits: &'static Limits,
    first_use: Duration,
    last_use: Duration,
    pub uses: u32,
}

impl TimeSlice {
    pub fn after_waiting(waited: Duration, limits: &'static Limits) -> Option<Self> {
        (waited <= WAIT_MAX).then_some(Self {
            limits,
            first_use: Duration::ZERO,
            last_use: Duration::ZERO,
            uses: 0,
        })
    }

    /// A reader's slice. It counts as busy, because the recall usually arrives together with the lease.
    pub const fn for_reader(now: Duration) -> Self {
        Self { limits: &READER, first_use: now, last_use: now, uses: BUSY }
    }

    pub fn is_for_reader(&self) -> bool {
        *self.limits == READER
    }

    pub fn record_use(&mut self, now: Duration) {
        if self.uses == 0 {
            self.first_use = now;
        }
        self.last_use = now;
        self.uses = self.uses.saturating_add(1);
    }

    /// How long the slice lasts without a further use. None: it is over.
    pub fn left(&self, now: Duration, for_reader: bool) -> Option<Duration> {
        let length = if for_reader { self.limits.length_for_reader } else { self.limits.length };
        let end = (self.first_use + length).min(self.last_use + self.limits.idle);
        (self.uses > 0 && now < end).then(|| end - now)
    }

    /// Whether a recall that arrives now has to wait.
    pub fn defers_recall(&self, now: Duration) -> bool {
        self.uses >= BUSY && self.left(now, false).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_ends_when_the_lease_is_idle_and_at_the_latest_after_its_length() {
        let mut slice = TimeSlice::after_waiting(WAIT_MAX, &FILE).expect("a slice");
        let at = Duration::from_millis;
        slice.record_use(at(100));
        assert!(!slice.defers_recall(at(100)), "a single write delays no reader");
        (101..110).for_each(|now| slice.record_use(at(now)));
        assert!(slice.defers_recall(at(110)) && !slice.defers_recall(at(109) + FILE.idle));
        (110..=120).for_each(|now| slice.record_use(at(now)));
        assert_eq!(slice.left(at(120), false), None);
        assert!(TimeSlice::after_waiting(2 * WAIT_MAX, &FILE).is_none());
    }
}
