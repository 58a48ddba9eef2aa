//! Elapsed time: the cluster time without the spans that it has skipped. No I/O.

use super::{DAY_MS, TOLERANCE_MS};
use dfs_proto::v1::{BackupHold, SnapshotRow, TimeSkip, TimeSteps, Timestamp};

const SKIPS_MAX: usize = 8;
/// The longest that skips postpone a date. A clock that was years behind must not add years to a lock.
const POSTPONEMENT_MAX_MS: u64 = 30 * DAY_MS;

/// The cluster time at one moment, with the steps that led to it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reading {
    pub now_ms: u64,
    pub steps: TimeSteps,
}

fn millis(time: Option<Timestamp>) -> u64 {
    time.map_or(0, Timestamp::millis)
}

impl Reading {
    pub fn skipped_since(&self, start_ms: u64) -> u64 {
        self.steps.skips.iter().map(|skip| skip.to_ms.saturating_sub(skip.from_ms.max(start_ms))).sum()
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

    /// As [`Self::now_since`], for an end that may have been chosen by another clock than the start.
    fn now_for_date(&self, start_ms: u64, date_ms: u64) -> u64 {
        self.now_since(start_ms).max(self.now_since(date_ms).saturating_sub(POSTPONEMENT_MAX_MS))
    }

    pub fn is_locked(&self, snapshot: &SnapshotRow) -> bool {
        let until_ms = millis(snapshot.locked_until);
        // A creation in the future was stamped before a rewind.
        let created_ms = Some(millis(snapshot.created)).filter(|created_ms| *created_ms < until_ms);
        self.now_for_date(created_ms.unwrap_or(0), until_ms) < until_ms
    }

    /// What the end of a hold is compared with.
    pub fn now_for_hold(&self, hold: &BackupHold) -> Timestamp {
        let taken_ms = millis(hold.taken);
        let was_restamped = self.steps.rewinds.iter().any(|rewind| rewind.to_ms == taken_ms);
        Timestamp::from_millis(if was_restamped {
            self.now_for_date(taken_ms, millis(hold.until))
        } else {
            self.now_since(taken_ms)
        })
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

        // Moving a skip to a later time can only delay an expiry.
        if skips.len() > SKIPS_MAX {
            let oldest = skips.remove(0);
            skips[0].from_ms -= oldest.to_ms - oldest.from_ms;
            skips[0].is_downtime &= oldest.is_downtime;
        }
        self
    }

    /// The downtime that does not count yet.
    pub fn unconfirmed_ms(&self) -> u64 {
        self.steps.skips.iter().filter(|skip| skip.is_downtime).map(|skip| skip.to_ms - skip.from_ms).sum()
    }
}

#[cfg(test)]
impl Reading {
    /// A time without steps.
    pub fn at_second(second: u64) -> Self {
        Self { now_ms: second.saturating_mul(1000), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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
    fn a_step_neither_ends_a_lock_nor_adds_more_than_a_month() {
        let is_locked = |until, days| {
            let snapshot = SnapshotRow { created: day(9), locked_until: day(until), ..Default::default() };
            after_step(days).is_locked(&snapshot)
        };
        assert_eq!([4, 5].map(|days| is_locked(15, days)), [true, false]);
        assert_eq!([34, 35].map(|days| is_locked(1005, days)), [true, false]);
        assert!(!after_step(0).is_locked(&SnapshotRow::default()));
    }

    #[test]
    fn a_hold_that_began_while_the_clock_was_behind_lasts_its_period() {
        let hold = BackupHold { taken: day(9), until: day(99), ..BackupHold::default() };
        assert_eq!(Some(after_step(89).now_for_hold(&hold)), hold.until);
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
