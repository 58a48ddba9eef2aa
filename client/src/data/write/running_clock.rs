//! Running-time clock for the write path's time-outs. It stops while this process does not run, for example
//! during a suspend, so that the pause is not blamed on a server. No I/O.

use std::time::Duration;

/// The most that one reading advances the clock while there is work. The clock is then read many times a
/// second, so a longer gap is a pause.
const MOST: Duration = Duration::from_secs(1);

/// The boot clock, minus the time during which the process did not run.
#[derive(Debug)]
pub(super) struct RunningClock {
    /// The last reading of the boot clock.
    looked_at: Duration,
    /// For how long the process did not run.
    away: Duration,
}

impl RunningClock {
    pub const fn at(boot: Duration) -> Self {
        Self { looked_at: boot, away: Duration::ZERO }
    }

    /// The running time when the boot clock shows `boot`. `busy`: whether there was work since the last
    /// reading.
    pub fn now(&mut self, boot: Duration, busy: impl FnOnce() -> bool) -> Duration {
        let passed = boot.saturating_sub(self.looked_at);
        self.looked_at = boot;
        if passed > MOST && busy() {
            self.away += passed - MOST;
        }
        boot.saturating_sub(self.away)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_stands_still_while_the_process_is_paused() {
        let at = Duration::from_secs;
        let mut awake = RunningClock::at(at(100));
        assert_eq!(awake.now(at(200), || false), at(200), "there was nothing to do");
        assert_eq!(awake.now(at(201), || true), at(201));
        assert_eq!(awake.now(at(3801), || true), at(202), "the machine slept for an hour");
        assert_eq!(awake.now(at(3802), || true), at(203));
        assert_eq!(awake.now(at(3902), || false), at(303));
    }
}
