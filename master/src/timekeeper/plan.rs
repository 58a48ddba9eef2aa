//! When the cluster time steps, and when downtime begins to count, as pure decisions.
//!
//! A step forward is logged as a *skip*, which adds nothing to the age of what was stamped before it. That
//! protects against a clock that jumps ahead, and against the correction of one that was behind.
//!
//! A step at an election may be real downtime, so its skip is removed once a majority of at least two
//! machines has kept the new time. It stays in a tie, and on a single machine, where only running time
//! counts.
//!
//! A lock can last longer by the error of a clock that no other machine contradicted: if it was set while
//! that clock was ahead, or if the clock was behind for a while.

use crate::time::vote::{Server, Support, Verdict, count_machines};
use crate::time::{SNAP_MS, TOLERANCE_MS};
use dfs_proto::v1::TimeSkip;
use std::time::Duration;

/// How long another time must last before it is followed.
const STEP_AFTER: Duration = Duration::from_secs(10);
/// How long a majority, or a single machine, must keep the time to confirm it.
const CONFIRM_AFTER: Duration = Duration::from_secs(20);
const CONFIRM_ALONE_AFTER: Duration = Duration::from_secs(86_400);
/// The most running time that a restart loses where no majority can confirm it.
const CHECKPOINT_EVERY_MS: u64 = 600_000;
/// Reports of other clocks are delayed, so they differ by this much without a cause.
const JITTER_MS: u64 = 5_000;

#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// The time is right.
    Keep,
    /// It has been right for long enough to count the downtime.
    Confirm,
    /// The clocks are ahead by so many milliseconds, but not for long enough yet.
    Wait(i64),
    Step,
}

/// For how long the verdicts have been the same.
#[derive(Default)]
pub struct Streak {
    offset_ms: i64,
    support: Option<Support>,
    /// Time since boot.
    since: Duration,
}

impl Streak {
    pub fn next(&mut self, verdict: Verdict, now_ms: u64, boot: Duration) -> Action {
        let distance_ms = verdict.time_ms.abs_diff(now_ms);
        let is_right = distance_ms <= if verdict.is_own { SNAP_MS } else { JITTER_MS };
        let offset_ms = if is_right { 0 } else { verdict.time_ms.cast_signed() - now_ms.cast_signed() };

        let continues = self.support == Some(verdict.support)
            && is_right == (self.offset_ms == 0)
            && offset_ms.abs_diff(self.offset_ms) <= TOLERANCE_MS;
        if !continues {
            *self = Self { offset_ms, support: Some(verdict.support), since: boot };
        }
        let lasted = boot.saturating_sub(self.since);

        if is_right {
            return match verdict.support {
                Support::Majority if lasted >= CONFIRM_AFTER => Action::Confirm,
                Support::OneMachine if lasted >= CONFIRM_ALONE_AFTER => Action::Confirm,
                _ => Action::Keep,
            };
        }

        if lasted >= STEP_AFTER { Action::Step } else { Action::Wait(offset_ms) }
    }
}

/// One machine confirms downtime only if there is no other: its wrong clock may be what keeps them away.
pub fn may_confirm(support: Support, servers: &[Server]) -> bool {
    support == Support::Majority || count_machines(servers) <= 1
}

/// Whether a confirmation removes a skip. One clock cannot tell downtime from its own error, however long it
/// keeps the time. It ends only the skip from 1970, which stands for those that a level below 7 has lost.
pub fn is_confirmed(skip: &TimeSkip, support: Support) -> bool {
    skip.is_downtime && (support == Support::Majority || skip.from_ms == 0)
}

/// Whether an idle leader logs the time. After a restart, unlogged time looks like downtime.
pub fn is_checkpoint_due(support: Support, unlogged_ms: u64) -> bool {
    support != Support::Majority && unlogged_ms >= CHECKPOINT_EVERY_MS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::DAY_MS;

    /// The first second at which the action is taken, while the clocks show `time_ms(second)` on day 1.
    fn first(action: &Action, support: Support, time_ms: fn(u64) -> u64) -> Option<u64> {
        let mut streak = Streak::default();
        (0..100_000).find(|second| {
            let verdict = Verdict { time_ms: time_ms(*second), support, is_own: true };
            streak.next(verdict, DAY_MS, Duration::from_secs(*second)) == *action
        })
    }

    #[test]
    fn only_a_time_that_lasts_is_followed() {
        assert_eq!(first(&Action::Step, Support::OneMachine, |_| 0), Some(10));
        assert_eq!(first(&Action::Step, Support::Majority, |_| 2 * DAY_MS), Some(10));
        assert_eq!(first(&Action::Step, Support::Majority, |second| second / 9 % 3 * DAY_MS), None);
    }

    #[test]
    fn a_machine_confirms_nothing_while_the_others_are_silent() {
        let servers = [Server::master("a:1"), Server::daemon("a:2", "a"), Server::daemon("b:2", "b")];
        assert!(may_confirm(Support::OneMachine, &servers[..2]));
        assert!(!may_confirm(Support::OneMachine, &servers));
        assert!(may_confirm(Support::Majority, &servers));
    }

    #[test]
    fn one_clock_never_confirms_its_downtime_and_logs_its_running_time() {
        let supports = [Support::Majority, Support::OneMachine];
        let confirmed = |from_ms, is_downtime| {
            supports.map(|support| is_confirmed(&TimeSkip { from_ms, to_ms: DAY_MS, is_downtime }, support))
        };
        assert_eq!(confirmed(1, true), [true, false]);
        assert_eq!(confirmed(0, true), [true, true]);
        assert_eq!(confirmed(1, false), [false, false]);

        assert_eq!(supports.map(|support| is_checkpoint_due(support, DAY_MS)), [false, true]);
        assert!(!is_checkpoint_due(Support::OneMachine, 1000));
    }

    #[test]
    fn downtime_counts_soon_with_a_majority_and_never_in_a_dispute() {
        let confirmed = |support| first(&Action::Confirm, support, |_| DAY_MS);
        assert_eq!(
            [Support::Majority, Support::OneMachine, Support::Disputed].map(confirmed),
            [Some(20), Some(86_400), None]
        );
    }
}
