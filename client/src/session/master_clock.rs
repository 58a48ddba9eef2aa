//! Clock synchronization: the client's estimate of the master's time. No I/O.

use dfs_proto::v1::Timestamp;
use std::time::Duration;

/// Frame delays vary. The estimate is ahead of the master only if it was ahead of every frame for this long.
const LONG: Duration = Duration::from_secs(5);
/// A lead beyond this means that the master's time was set back.
const FAR: Duration = Duration::from_millis(dfs_proto::limits::CLOCK_WARNING_MS);
/// Frames that waited while this process was stopped show such a lead too, but for less than this.
const BACKLOG: Duration = Duration::from_secs(1);

/// Is never behind a time that the master has reported. While it is ahead of the master, it runs at half
/// speed. It runs backwards only if it stays far ahead.
#[derive(Clone, Copy, Debug)]
pub(super) struct MasterClock {
    then: Timestamp,
    /// The boot clock's reading at `then`.
    at: Duration,
    ahead: Duration,
    /// The smallest lead of this estimate over any frame since `since`.
    least: Duration,
    since: Duration,
    /// Since when every frame has been [`FAR`] behind.
    far_since: Option<Duration>,
}

impl MasterClock {
    /// A clock that reads `then` when the boot clock reads `boot`.
    pub const fn at(then: Timestamp, boot: Duration) -> Self {
        Self { then, at: boot, ahead: Duration::ZERO, least: Duration::MAX, since: boot, far_since: None }
    }

    pub fn now(&self, boot: Duration) -> Timestamp {
        let passed = boot.saturating_sub(self.at);
        let passed = passed - self.ahead.min(passed / 2);
        let nanos = self.then.nanos + passed.subsec_nanos();
        Timestamp {
            seconds: self.then.seconds + passed.as_secs().cast_signed() + i64::from(nanos / 1_000_000_000),
            nanos: nanos % 1_000_000_000,
        }
    }

    /// Takes the master's time from a frame that has just arrived; `now` is when the master sent it.
    pub fn observe(&mut self, now: Timestamp, boot: Duration) {
        let ours = self.now(boot);
        let Ok(ahead) = ours.to_system().duration_since(now.to_system()) else {
            *self = Self::at(now, boot);
            return;
        };

        self.far_since = (ahead > FAR).then(|| self.far_since.unwrap_or(boot));
        if let Some(far_since) = self.far_since {
            if boot.saturating_sub(far_since) >= BACKLOG {
                *self = Self::at(now, boot);
            }
            return;
        }

        self.least = self.least.min(ahead);
        if boot.saturating_sub(self.since) >= LONG {
            *self = Self { ahead: self.least, ..Self::at(ours, boot) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn stamp(ms: u64) -> Timestamp {
        Timestamp { seconds: (ms / 1000).cast_signed(), nanos: u32::try_from(ms % 1000).unwrap() * 1_000_000 }
    }

    #[test]
    fn frames_that_are_late_do_not_hold_it_back() {
        let mut time = MasterClock::at(stamp(1000), ms(0));
        for (sent, late) in
            [(10, 0), (20, 30), (100, 45), (200, 0), (4000, 80), (6000, 1), (9000, 40), (12_000, 2)]
        {
            time.observe(stamp(1000 + sent), ms(sent + late));
            let now = time.now(ms(sent + late)).to_system();
            let true_now = stamp(1000 + sent + late).to_system();
            let lag = true_now.duration_since(now).unwrap();
            assert!(lag <= ms(2), "{lag:?} behind at {sent}");
        }
    }

    #[test]
    fn a_clock_that_was_set_back_is_followed_without_running_backwards() {
        let mut time = MasterClock::at(stamp(11_000), ms(0));
        let mut before = time.now(ms(0));
        for at in (0..60_000).step_by(500) {
            time.observe(stamp(1000 + at), ms(at));
            let now = time.now(ms(at));
            assert!(now.key() >= before.key());
            before = now;
        }
        assert!(before.to_system().duration_since(stamp(60_500).to_system()).unwrap() < ms(10));
    }

    #[test]
    fn a_large_step_back_is_followed_but_a_backlog_of_frames_is_not() {
        let mut time = MasterClock::at(stamp(0), ms(0));
        for sent in [1000, 2000, 900_000] {
            time.observe(stamp(sent), ms(900_000));
            assert_eq!(time.now(ms(900_000)), stamp(900_000));
        }

        time.observe(stamp(1000), ms(901_000));
        time.observe(stamp(2000), ms(902_000));
        assert_eq!(time.now(ms(903_000)), stamp(3000));
    }

    #[test]
    fn it_is_never_before_a_time_that_the_master_reported() {
        let mut time = MasterClock::at(stamp(1000), ms(0));
        time.observe(stamp(1700), ms(100));
        assert_eq!(time.now(ms(100)), stamp(1700));
        assert_eq!(time.now(ms(150)), stamp(1750));
    }
}
