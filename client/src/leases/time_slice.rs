//! Time slices: a client that had to wait for a lease keeps it for a moment while it uses it, in spite of a
//! recall. Many operations then share one hand-over, with its flush and its round trips. No I/O.
//!
//! One mechanism serves appends, locked updates and directories. Appends that the master orders would need a
//! round trip each. The price is that a call can wait one slice for each competing client.

use std::time::Duration;

/// The limits of a slice.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Limits {
    /// How long a recall waits for the first use.
    pub first_use: Duration,
    /// The length from the first use, if the other client wants to write.
    pub length: Duration,
    /// If it wants to read, the slice lasts as long as the wait for it did, from this up to `length`.
    length_for_reader: Duration,
    /// The slice ends early when the lease is not used for this long.
    idle: Duration,
    /// A recall that arrives after fewer uses does not wait.
    uses_min: u32,
}

const fn limits(first_use: u64, length: u64, length_for_reader: u64, idle: u64) -> Limits {
    Limits {
        first_use: Duration::from_millis(first_use),
        length: Duration::from_millis(length),
        length_for_reader: Duration::from_millis(length_for_reader),
        idle: Duration::from_millis(idle),
        uses_min: 1,
    }
}

pub(super) const FILE: Limits = Limits { uses_min: BUSY, ..LOCKED_FILE };
/// For a file whose lock waiters have yielded. Their recall follows the grant at once.
pub(super) const LOCKED_FILE: Limits = limits(20, 20, 20, 2);
/// A directory costs more to hand over: its next holder lists it and acquires its entries. A client asks for
/// its lease only after a streak of changes.
pub(super) const DIRECTORY: Limits = limits(100, 60, 10, 15);
/// For the read lease of a directory that a program lists while another client changes it.
pub(super) const READER: Limits = limits(0, 60, 60, 10);
/// For the read lease of a file that another client keeps writing.
pub(super) const FOLLOWER: Limits = Limits { uses_min: BUSY, ..limits(20, 40, 40, 2) };
/// For the read leases that a walk over such files has taken together. A use of one counts for all.
pub(super) const WALK: Limits = limits(0, 300, 300, 20);
/// A writer that readers have held up then runs for this many times as long.
pub(crate) const WRITER_SHARE: u32 = 2;
/// A client that waited longer for the lease gets no slice. This bounds the delay that slices add among many
/// writers.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// After fewer uses, the program is more likely waiting for the other client than competing with it.
const BUSY: u32 = 4;
/// About what `ls -l` takes for a file that the kernel has cached.
const CACHED_LOOKUP: Duration = Duration::from_micros(20);
/// About what a synchronous change costs if it waits for no time slice.
const PLAIN_WAIT: Duration = Duration::from_millis(10);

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
    waited: Duration,
    first_use: Duration,
    idle: Duration,
    /// For this long from the first use, readers wait even during a pause.
    turn: Duration,
    last_use: Duration,
    pub uses: u32,
}

impl TimeSlice {
    pub const fn unused(limits: &'static Limits) -> Self {
        Self {
            limits,
            waited: Duration::ZERO,
            idle: limits.idle,
            turn: Duration::ZERO,
            first_use: Duration::ZERO,
            last_use: Duration::ZERO,
            uses: 0,
        }
    }

    pub fn after_waiting(waited: Duration, limits: &'static Limits) -> Option<Self> {
        (waited <= WAIT_MAX).then_some(Self { waited, ..Self::unused(limits) })
    }

    /// The slice of a writer that takes its file back from readers. After a short wait it gets no turn: the
    /// readers had finished, and the programs may be waiting for each other.
    pub fn after_readers(waited: Duration, limits: &'static Limits) -> Self {
        let turn = if waited > FOLLOWER.idle { waited.min(FOLLOWER.length) } else { Duration::ZERO };
        Self { waited, turn: WRITER_SHARE * turn, ..Self::unused(limits) }
    }

    /// A slice that counts as busy from its grant, because the recall usually arrives together with the lease.
    pub const fn busy(now: Duration, limits: &'static Limits) -> Self {
        Self { first_use: now, last_use: now, uses: BUSY, ..Self::unused(limits) }
    }

    /// The slice of a directory's reader. Lookups that the kernel answers look like a pause, so a larger
    /// directory is allowed a longer one.
    pub fn for_reader(now: Duration, entries: u64) -> Self {
        let lookups = CACHED_LOOKUP.saturating_mul(u32::try_from(entries).unwrap_or(u32::MAX));
        Self { idle: lookups.clamp(READER.idle, READER.length), ..Self::busy(now, &READER) }
    }

    pub fn is_for_reader(&self) -> bool {
        [&READER, &FOLLOWER, &WALK].contains(&self.limits)
    }

    pub fn record_use(&mut self, now: Duration) {
        if self.uses == 0 {
            self.first_use = now;
        }
        self.last_use = now;
        self.uses = self.uses.saturating_add(1);
    }

    /// The next pause begins at this time, which may be in the future.
    pub fn pause_from(&mut self, time: Duration) {
        self.last_use = time;
    }

    /// The longest that it can last.
    pub fn length(&self) -> Duration {
        self.limits.length.max(self.turn)
    }

    /// Whether no use can continue it.
    pub fn is_used_up(&self, now: Duration) -> bool {
        self.uses > 0 && now >= self.first_use + self.length()
    }

    /// How long the slice lasts without a further use. None: it is over.
    pub fn left(&self, now: Duration, for_reader: bool) -> Option<Duration> {
        let Limits { length, length_for_reader, .. } = *self.limits;
        let length = if for_reader { self.waited.clamp(length_for_reader, length) } else { length };
        let mut end = (self.first_use + length).min(self.last_use + self.idle);
        if for_reader {
            end = end.max(self.first_use + self.turn);
        }
        (self.uses > 0 && now < end).then(|| end - now)
    }

    /// How many synchronous changes it has saved. After a long wait, each of those would have waited as long.
    pub fn worth(&self) -> u32 {
        let waits = u32::try_from(self.waited.as_millis() / PLAIN_WAIT.as_millis()).unwrap_or(u32::MAX);
        if self.uses >= BUSY { self.uses.saturating_mul(waits.max(1)) } else { self.uses }
    }

    /// Whether a recall that arrives now has to wait.
    pub fn defers_recall(&self, now: Duration, for_reader: bool) -> bool {
        let is_turn = for_reader && self.uses > 0 && now < self.first_use + self.turn;
        is_turn || (self.uses >= self.limits.uses_min && self.left(now, false).is_some())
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
        assert!(!slice.defers_recall(at(100), true), "a single write delays no reader");
        (101..110).for_each(|now| slice.record_use(at(now)));
        assert!(slice.defers_recall(at(110), true) && !slice.defers_recall(at(109) + FILE.idle, true));
        (110..=120).for_each(|now| slice.record_use(at(now)));
        assert_eq!(slice.left(at(120), false), None);
        assert!(TimeSlice::after_waiting(2 * WAIT_MAX, &FILE).is_none());
    }

    #[test]
    fn a_writer_gets_as_much_time_as_a_reader_has_taken() {
        let at = Duration::from_millis;
        for (waited, length, worth) in [(1, 10, 10), (30, 30, 90), (100, 60, 600)] {
            let mut slice = TimeSlice::after_waiting(at(waited), &DIRECTORY).expect("a slice");
            (0..length).for_each(|now| slice.record_use(at(now)));
            assert_eq!(slice.left(at(length - 1), true), Some(at(1)));
            assert_eq!(slice.worth(), worth);
        }
    }

    #[test]
    fn the_reader_of_a_larger_directory_may_pause_longer() {
        let left = |entries| TimeSlice::for_reader(Duration::ZERO, entries).left(Duration::ZERO, false);
        assert_eq!([1, 1000, u64::MAX].map(left), [10, 20, 60].map(Duration::from_millis).map(Some));
    }

    #[test]
    fn a_directory_is_kept_from_its_first_use() {
        let mut slice = TimeSlice::after_waiting(Duration::ZERO, &DIRECTORY).expect("a slice");
        slice.record_use(Duration::ZERO);
        assert!(slice.defers_recall(Duration::ZERO, false));
    }

    #[test]
    fn a_writer_that_readers_held_up_gets_a_turn_that_only_readers_wait_for() {
        let at = Duration::from_millis;
        for (waited, turn) in [(1, None), (10, Some(15)), (1000, Some(75))] {
            let mut slice = TimeSlice::after_readers(at(waited), &FILE);
            slice.record_use(at(100));

            assert_eq!(slice.left(at(105), true), turn.map(at));
            assert_eq!(slice.defers_recall(at(105), true), turn.is_some());
            assert!(!slice.defers_recall(at(105), false));
        }
    }
}
