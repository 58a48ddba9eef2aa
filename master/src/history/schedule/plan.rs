//! Which snapshots a schedule takes and deletes, as pure decisions.
//!
//! Periods follow UTC, and weeks begin on Monday. A snapshot is named after the start of its period, so a new
//! leader sees from the names alone what is due.
//!
//! For each kind of period, the new snapshot comes first and the deletions follow. `run.rs` stops at the
//! first failure, so a snapshot is deleted only after its successor is taken, unless the history allowance
//! has no room for that. A schedule never deletes:
//!
//! * a manual snapshot, or one of a period that the schedule no longer has;
//! * a locked snapshot;
//! * one that is surplus only because the time has jumped;
//! * another user's snapshot, unless root has set the schedule;
//! * a snapshot from outside, if a confined identity has set the schedule;
//! * one that a mass-change alert protects. These two are checked just before each deletion.

use crate::history::{seconds_now_since, seconds_of};
use crate::time::{Reading, TOLERANCE_MS};
use dfs_proto::v1::tree_change::Op;
use dfs_proto::v1::{CreateSnapshot, Period, Schedule, SnapshotRow, Timestamp};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
/// 1970 began three days after a Monday.
const SINCE_MONDAY: u64 = 3 * DAY;
/// The seconds after which a failed change is tried again.
const RETRY: u64 = 60;

/// The last run of a directory's schedule. Times are Unix seconds.
#[derive(Clone, Copy)]
pub struct LastRun {
    schedule: Schedule,
    next_at: u64,
}

impl LastRun {
    pub fn succeeded(schedule: Schedule, now: u64) -> Self {
        Self { schedule, next_at: (now / HOUR + 1) * HOUR }
    }

    pub fn failed(schedule: Schedule, now: u64) -> Self {
        Self { schedule, next_at: now + RETRY }
    }

    /// Whether the directory needs no other run yet.
    pub fn is_current(&self, schedule: Schedule, now: u64) -> bool {
        self.schedule == schedule && (self.next_at.saturating_sub(HOUR)..self.next_at).contains(&now)
    }
}

/// The changes that a schedule requires now, in order.
pub fn changes(schedule: Schedule, mut existing: Vec<SnapshotRow>, time: &Reading) -> Vec<Op> {
    let now = time.now_ms / 1000;
    existing.sort_by_key(|row| Reverse(row.id));
    let periods = [
        (Period::Hourly, "hourly", HOUR, schedule.hourly),
        (Period::Daily, "daily", DAY, schedule.daily),
        (Period::Weekly, "weekly", 7 * DAY, schedule.weekly),
    ];

    let mut ops = Vec::new();
    for (period, prefix, length, keep) in periods.into_iter().filter(|(.., keep)| *keep > 0) {
        let name = free_name(&snapshot_name(prefix, length, now), period, schedule, &existing);
        let is_due = name.is_some();
        if let Some(name) = name {
            let create = CreateSnapshot { name: name.into(), locked_until: None, period: period.into() };
            ops.push(Op::CreateSnapshot(create));
        }

        let surplus = existing
            .iter()
            .filter(|row| row.period() == period)
            .filter(|row| schedule.uid == 0 || row.uid == schedule.uid)
            .skip(keep as usize - usize::from(is_due));
        let expired = surplus.filter(|row| !time.is_locked(row) && has_aged(row, length, keep, time));
        ops.extend(expired.map(|row| Op::DeleteSnapshot(row.name.clone())));
    }
    ops
}

/// The name for a period's snapshot; None if it exists. Another user's manual snapshot does not stand for it.
fn free_name(usual: &str, period: Period, schedule: Schedule, existing: &[SnapshotRow]) -> Option<String> {
    let alike = || existing.iter().filter(|row| row.name.starts_with(usual.as_bytes()));
    let is_own = |row: &SnapshotRow| row.name == usual && row.uid == schedule.uid && row.scope == 0;
    if alike().any(|row| row.period() == period || is_own(row)) {
        return None;
    }

    let taken: BTreeSet<&[u8]> = alike().map(|row| &row.name[..]).collect();
    let numbered = (1..=taken.len()).map(|number| format!("{usual}.{number}"));
    std::iter::once(usual.to_owned()).chain(numbered).find(|name| !taken.contains(name.as_bytes()))
}

/// Whether `keep` periods have begun since a snapshot. One from the future ages from the last rewind. Without
/// a rewind its age is unknown, so only the number of its successors counts.
fn has_aged(row: &SnapshotRow, period_s: u64, keep: u32, time: &Reading) -> bool {
    let is_future = seconds_of(row.created) > (time.now_ms + TOLERANCE_MS) / 1000;
    let start = match time.steps.rewinds.last() {
        Some(rewind) if is_future => Some(Timestamp::from_millis(rewind.to_ms)),
        _ => row.created,
    };

    let created = seconds_of(start);
    let now = seconds_now_since(time, start);
    now < created || period_start(period_s, created) + u64::from(keep) * period_s <= now
}

fn period_start(period_s: u64, now: u64) -> u64 {
    now.saturating_sub((now + SINCE_MONDAY) % period_s)
}

/// How long a schedule keeps the snapshots of a period.
pub fn retention_ms(schedule: Schedule, period: Period) -> u64 {
    1000 * match period {
        Period::None => 0,
        Period::Hourly => HOUR * u64::from(schedule.hourly),
        Period::Daily => DAY * u64::from(schedule.daily),
        Period::Weekly => 7 * DAY * u64::from(schedule.weekly),
    }
}

fn snapshot_name(prefix: &str, period_s: u64, now: u64) -> String {
    let start = period_start(period_s, now);
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(start)).to_string();
    let cut_at = if period_s == HOUR { ':' } else { 'T' };
    format!("{prefix}-{}", time.split(cut_at).next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::TimeRewind;

    const NEW_YEAR_2026: u64 = 1_767_225_600;
    const ONE_HOURLY: Schedule = Schedule { hourly: 1, daily: 0, weekly: 0, uid: 0 };

    /// The changes in a directory with one old hourly snapshot of user 5.
    fn changes_of(schedule: Schedule) -> Vec<Op> {
        let old = SnapshotRow { period: Period::Hourly.into(), uid: 5, ..SnapshotRow::default() };
        changes(schedule, vec![old], &Reading::at_second(NEW_YEAR_2026))
    }

    #[test]
    fn a_schedule_keeps_the_newest_of_each_period_and_spares_locked_and_manual_snapshots() {
        let mut rows = vec![SnapshotRow { name: "manual".into(), ..SnapshotRow::default() }];
        for now in (NEW_YEAR_2026..NEW_YEAR_2026 + 20 * DAY).step_by(1800) {
            let time = Reading::at_second(now);
            for op in changes(Schedule { hourly: 2, daily: 1, weekly: 2, uid: 0 }, rows.clone(), &time) {
                match op {
                    Op::CreateSnapshot(CreateSnapshot { name, period, .. }) => {
                        let for_ever = Timestamp { seconds: i64::MAX, nanos: 0 };
                        let locked_until = (name == "daily-2026-01-03").then_some(for_ever);
                        rows.push(SnapshotRow { id: now, name, period, locked_until, ..Default::default() });
                    }
                    Op::DeleteSnapshot(name) => rows.retain(|row| row.name != name),
                    other => panic!("{other:?}"),
                }
            }
        }

        let names: Vec<_> = rows.iter().map(|row| String::from_utf8_lossy(&row.name)).collect();
        assert_eq!(
            names.join(" "),
            "manual daily-2026-01-03 weekly-2026-01-12 weekly-2026-01-19 daily-2026-01-20 \
             hourly-2026-01-20T22 hourly-2026-01-20T23"
        );
    }

    #[test]
    fn the_successor_comes_first() {
        let ops = changes_of(ONE_HOURLY);
        assert!(matches!(ops[..], [Op::CreateSnapshot(_), Op::DeleteSnapshot(_)]));
    }

    #[test]
    fn a_jump_of_the_time_deletes_nothing_early_and_stops_no_schedule() {
        let created = Some(Timestamp::from_millis(NEW_YEAR_2026 * 1000));
        let old = SnapshotRow { period: Period::Hourly.into(), created, ..SnapshotRow::default() };
        let mut time = Reading::at_second(NEW_YEAR_2026).stepped_to((NEW_YEAR_2026 + DAY) * 1000, false);
        assert!(matches!(changes(ONE_HOURLY, vec![old.clone()], &time)[..], [Op::CreateSnapshot(_)]));

        let mut behind = Reading::at_second(NEW_YEAR_2026 - DAY);
        behind.steps.rewinds.push(TimeRewind { to_ms: behind.now_ms, ..TimeRewind::default() });
        assert!(matches!(changes(ONE_HOURLY, vec![old.clone()], &behind)[..], [Op::CreateSnapshot(_)]));

        time.now_ms += HOUR * 1000;
        assert!(matches!(changes(ONE_HOURLY, vec![old], &time)[..], [_, Op::DeleteSnapshot(_)]));
        assert!(!LastRun::succeeded(ONE_HOURLY, DAY).is_current(ONE_HOURLY, 100));
    }

    #[test]
    fn snapshots_of_other_users_and_of_other_periods_stay() {
        let deletes = |schedule| changes_of(schedule).iter().any(|op| matches!(op, Op::DeleteSnapshot(_)));
        assert!(deletes(Schedule { uid: 5, ..ONE_HOURLY }));
        assert!(!deletes(Schedule { uid: 6, ..ONE_HOURLY }));
        assert!(!deletes(Schedule { hourly: 0, daily: 1, ..ONE_HOURLY }));
    }

    #[test]
    fn a_schedule_runs_on_the_hour_after_a_change_and_soon_after_a_failure() {
        let succeeded = LastRun::succeeded(ONE_HOURLY, 100);
        assert_eq!([HOUR - 1, HOUR].map(|now| succeeded.is_current(ONE_HOURLY, now)), [true, false]);
        assert!(!succeeded.is_current(Schedule { daily: 1, ..ONE_HOURLY }, 100));

        let failed = LastRun::failed(ONE_HOURLY, 100);
        assert_eq!([159, 160].map(|now| failed.is_current(ONE_HOURLY, now)), [true, false]);
    }
}
