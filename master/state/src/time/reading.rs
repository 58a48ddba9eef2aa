//! Elapsed time: the cluster time without the spans that it has skipped. No I/O.

use super::TOLERANCE_MS;
use dfs_proto::v1::{BackupHold, SnapshotRow, TimeSkip, TimeSteps, Timestamp};

const SKIPS_MAX: usize = 16;

/// The cluster time at one moment, with the steps that led to it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reading {
    pub now_ms: u64,
    pub steps: TimeSteps,
}

fn millis(time: Option<Timestamp>) -> u64 {
    time.map_or(0, Timestamp::millis)
}

/// When a snapshot's lock ends: its date, postponed by what was skipped while it lasted. 0: it has none.
pub fn lock_end_ms(steps: &TimeSteps, snapshot: &SnapshotRow) -> u64 {
    let until_ms = millis(snapshot.locked_until);
    let start_ms = lock_start_ms(steps, snapshot);

    steps.skips.iter().fold(until_ms, |end_ms, skip| {
        let skipped_ms = if skip.from_ms < end_ms { length_after(skip, start_ms) } else { 0 };
        end_ms.saturating_add(skipped_ms)
    })
}

fn lock_start_ms(steps: &TimeSteps, snapshot: &SnapshotRow) -> u64 {
    let stamp_ms = millis(snapshot.locked_since.or(snapshot.created));
    if stamp_ms < millis(snapshot.locked_until) {
        return stamp_ms;
    }

    // A start after the end was stamped in the future.
    let rewind = steps.rewinds.iter().find(|rewind| (rewind.to_ms..=rewind.from_ms).contains(&stamp_ms));
    rewind.map_or(0, |rewind| rewind.to_ms)
}

/// The start with which a lock keeps its postponed end when its date moves to `until_ms`. The end itself is
/// not stored, because its skips may yet be removed. None: the new date is not before that end.
pub fn start_of_extended_lock(steps: &TimeSteps, snapshot: &SnapshotRow, until_ms: u64) -> Option<u64> {
    if until_ms >= lock_end_ms(steps, snapshot) {
        return None;
    }

    let start_ms = lock_start_ms(steps, snapshot);
    let mut extension_ms = until_ms.saturating_sub(millis(snapshot.locked_until));
    for skip in &steps.skips {
        let skipped_ms = length_after(skip, start_ms);
        if extension_ms < skipped_ms {
            return Some(skip.to_ms - skipped_ms + extension_ms);
        }
        extension_ms -= skipped_ms;
    }
    None
}

fn length_after(skip: &TimeSkip, start_ms: u64) -> u64 {
    skip.to_ms.saturating_sub(skip.from_ms.max(start_ms))
}

/// Moves one skip up to the next, which can only delay an expiry. The stamps on both sides of it lose some of
/// their age, so it takes the skip for which that share is the smallest.
fn merge_two(skips: &mut Vec<TimeSkip>) {
    let gap_before = |at: usize| u128::from(skips[at].from_ms.saturating_sub(skips[at - 1].to_ms));
    let lost_share = |at: &usize| {
        let age_ms: u128 = (at + 2..skips.len()).map(gap_before).sum();
        (gap_before(*at) + gap_before(at + 1)) * 1000 / (age_ms + 1)
    };
    let Some(at) = (1..skips.len() - 1).min_by_key(lost_share) else { return };

    let moved = skips.remove(at);
    skips[at].from_ms -= moved.to_ms - moved.from_ms;
    skips[at].is_downtime &= moved.is_downtime;
}

impl Reading {
    pub fn skipped_since(&self, start_ms: u64) -> u64 {
        self.steps.skips.iter().map(|skip| length_after(skip, start_ms)).sum()
    }

    /// A start plus the time that has elapsed since: what the end of a period is compared with.
    pub fn now_since(&self, start_ms: u64) -> u64 {
        self.now_ms.saturating_sub(self.skipped_since(start_ms))
    }

    /// Moves a start forward, so that its distance from now is the elapsed time.
    pub fn without_skips(&self, start: Timestamp) -> Timestamp {
        match self.skipped_since(start.millis()) {
            0 => start,
            skipped_ms => Timestamp::from_millis(start.millis() + skipped_ms),
        }
    }

    /// The time since which this period has elapsed.
    pub fn before(&self, period_ms: u64) -> u64 {
        self.steps.skips.iter().rfold(self.now_ms.saturating_sub(period_ms), |start_ms, skip| {
            let skipped_ms = if start_ms < skip.to_ms { skip.to_ms - skip.from_ms } else { 0 };
            start_ms.saturating_sub(skipped_ms)
        })
    }

    pub fn is_locked(&self, snapshot: &SnapshotRow) -> bool {
        self.now_ms < lock_end_ms(&self.steps, snapshot)
    }

    /// What the end of a hold is compared with.
    pub fn now_for_hold(&self, hold: &BackupHold) -> Timestamp {
        Timestamp::from_millis(self.now_since(millis(hold.taken)))
    }

    /// The reading after a step. `is_downtime`: the span may have passed while no leader logged it.
    pub fn stepped_to(mut self, to_ms: u64, is_downtime: bool) -> Self {
        let from_ms = std::mem::replace(&mut self.now_ms, to_ms);
        let TimeSteps { skips, rewinds, .. } = &mut self.steps;
        skips.retain_mut(|skip| {
            skip.to_ms = skip.to_ms.min(from_ms).min(to_ms);
            skip.from_ms < skip.to_ms
        });

        if from_ms < to_ms {
            // A clock that was wrongly set back may be corrected while the cluster is off.
            let span = from_ms..to_ms + TOLERANCE_MS;
            let undoes_rewind = rewinds.iter().any(|rewind| span.contains(&rewind.from_ms));
            skips.push(TimeSkip { from_ms, to_ms, is_downtime: is_downtime && !undoes_rewind });
        }

        if skips.len() > SKIPS_MAX {
            merge_two(skips);
        }
        self
    }

    /// The downtime that does not count yet.
    pub fn unconfirmed_ms(&self) -> u64 {
        self.steps.skips.iter().filter(|skip| skip.is_downtime).map(|skip| skip.to_ms - skip.from_ms).sum()
    }
}

impl Reading {
    /// A time without steps.
    #[must_use]
    pub fn at_second(second: u64) -> Self {
        Self { now_ms: second.saturating_mul(1000), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::DAY_MS;
    use dfs_proto::v1::TimeRewind;
    use proptest::prelude::*;

    fn day(number: u64) -> Option<Timestamp> {
        Some(Timestamp::from_millis(number * DAY_MS))
    }

    /// The time after a step from day 10 to day 1000.
    fn after_step(days: u64) -> Reading {
        let stepped = Reading::at_second(10 * 86_400).stepped_to(1000 * DAY_MS, false);
        Reading { now_ms: (1000 + days) * DAY_MS, ..stepped }
    }

    #[test]
    fn a_lock_lasts_its_period_across_a_step() {
        let is_locked = |until, days| {
            let snapshot = SnapshotRow { created: day(9), locked_until: day(until), ..Default::default() };
            after_step(days).is_locked(&snapshot)
        };
        assert_eq!([4, 5].map(|days| is_locked(15, days)), [true, false]);
        assert_eq!([364, 365].map(|days| is_locked(375, days)), [true, false]);
        assert!(!is_locked(10, 0));
        assert!(!after_step(0).is_locked(&SnapshotRow::default()));
    }

    #[test]
    fn an_extension_within_the_postponement_keeps_the_end() {
        let steps = after_step(2).stepped_to(1100 * DAY_MS, true).steps;
        let old = SnapshotRow { created: day(9), locked_until: day(15), ..Default::default() };
        for until in [15, 16, 1005, 1102] {
            let locked_since =
                start_of_extended_lock(&steps, &old, until * DAY_MS).map(Timestamp::from_millis);
            let new = SnapshotRow { locked_since, locked_until: day(until), ..old.clone() };
            assert_eq!(lock_end_ms(&steps, &new), 1103 * DAY_MS, "{until}");
        }
        assert_eq!(start_of_extended_lock(&steps, &old, 1103 * DAY_MS), None);
    }

    #[test]
    fn skips_before_a_rewind_do_not_postpone_a_lock_of_the_future() {
        let mut steps = after_step(0).steps;
        steps.rewinds.push(TimeRewind { from_ms: 1061 * DAY_MS, to_ms: 1001 * DAY_MS, next_record: 0 });
        let snapshot = SnapshotRow { created: day(1060), locked_until: day(1007), ..Default::default() };
        assert_eq!(lock_end_ms(&steps, &snapshot), 1007 * DAY_MS);
    }

    #[test]
    fn a_hold_that_began_while_the_clock_was_behind_lasts_its_period() {
        let hold = BackupHold { taken: day(9), until: day(99), ..BackupHold::default() };
        assert_eq!(Some(after_step(89).now_for_hold(&hold)), hold.until);
    }

    #[test]
    fn stamps_still_age_on_a_machine_that_is_off_every_night() {
        let mut reading = Reading::default();
        for today in 1..=3650 {
            reading.now_ms += DAY_MS / 2;
            reading = reading.stepped_to(today * DAY_MS, true);
        }

        for days in [2, 7, 30, 365, 3000] {
            let stamp_ms = reading.now_ms - days * DAY_MS;
            let running_ms = days * DAY_MS / 2;
            let age_ms = reading.now_since(stamp_ms) - stamp_ms;
            assert!((running_ms / 3..=running_ms).contains(&age_ms), "{days} days: {age_ms}");
        }
    }

    #[test]
    fn the_return_from_a_wrong_rewind_is_no_downtime() {
        let mut reading = Reading::at_second(1);
        assert_eq!(reading.clone().stepped_to(DAY_MS, true).unconfirmed_ms(), DAY_MS - 1000);

        reading.steps.rewinds.push(TimeRewind { from_ms: DAY_MS, ..TimeRewind::default() });
        assert_eq!(reading.stepped_to(DAY_MS, true).unconfirmed_ms(), 0);
    }

    proptest! {
        #[test]
        fn no_steps_age_a_stamp(events in prop::collection::vec((0..100_u64, -500..1000_i64), 1..40)) {
            let mut reading = Reading::at_second(100);
            let mut real_ms = 0;
            let mut stamps = Vec::new();
            for (passed_ms, step_ms) in events {
                stamps.push((reading.now_ms, real_ms));
                real_ms += passed_ms;
                reading.now_ms += passed_ms;
                let to_ms = reading.now_ms.saturating_add_signed(step_ms);
                reading = reading.stepped_to(to_ms, false);

                prop_assert!(reading.steps.skips.len() <= SKIPS_MAX);
                for &(stamp_ms, stamped_at_ms) in &stamps {
                    let age_ms = real_ms - stamped_at_ms;
                    prop_assert!(reading.now_since(stamp_ms) <= stamp_ms + age_ms);
                    prop_assert!(reading.before(age_ms + 1) <= stamp_ms);
                }
            }
        }
    }
}
