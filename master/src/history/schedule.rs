//! The job that takes scheduled snapshots, and deletes those beyond their retention. Periods follow UTC, and
//! weeks begin on Monday.

use super::{seconds_of, unix_seconds};
use crate::leader::job::{PeriodicJob, Progress, Total, record_error};
use crate::leader::{LeaderError, LeaderResult};
use crate::namespace::state::Namespace;
use crate::namespace::write_barrier::Barrier;
use crate::state::kv::Tx;
use crate::state::snapshots;
use crate::state::{Applied, usage};
use dfs_proto::InodeNo;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::tree_change::Op;
use dfs_proto::v1::{self, Answer, Cred, Period, Schedule, SnapshotRow, command};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

const PAGE: usize = 256;
const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
/// 1970 began three days after a Monday.
const SINCE_MONDAY: u64 = 3 * DAY;
/// The seconds after which a failed snapshot is tried again.
const RETRY: u64 = 60;

const TAKEN: Total = Total("taken_snapshots");
const DELETED: Total = Total("deleted_snapshots");

/// The job that takes scheduled snapshots, and deletes those beyond their retention.
pub struct Scheduler {
    namespace: Arc<Namespace>,
    due: Due,
}

impl Scheduler {
    pub fn new(namespace: Arc<Namespace>) -> Self {
        Self { namespace, due: Due::default() }
    }
}

/// For each directory: the schedule that was last carried out, and when it is due again.
type Due = BTreeMap<InodeNo, (Schedule, u64)>;

impl PeriodicJob for Scheduler {
    const NAME: &'static str = "snapshot-schedules";
    const ACTIVITY: &'static str = "taking scheduled snapshots";
    const TICK: Duration = Duration::from_secs(2);

    fn progress(&self) -> Progress {
        Progress::default().total(TAKEN).total(DELETED)
    }

    async fn pass(&mut self) -> LeaderResult {
        pass(&self.namespace, &mut self.due).await
    }
}

async fn pass(namespace: &Arc<Namespace>, due: &mut Due) -> LeaderResult {
    let kv = namespace.kv();
    let before = std::mem::take(due);
    let mut after = InodeNo(0);
    loop {
        let page = usage::policies(&Tx::new(&*kv), after, PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        after = *last;

        for (dir, row) in page {
            let (Some(schedule), now) = (row.schedule, unix_seconds(namespace)) else { continue };
            let mut next =
                before.get(&dir).filter(|(done, _)| *done == schedule).map_or(0, |(_, next)| *next);
            if next <= now {
                next = (now / HOUR + 1) * HOUR;
                for op in plan(schedule, snapshots::of_directory(&*kv, dir)?, now) {
                    if matches!(op, Op::DeleteSnapshot(_))
                        && namespace.leader.master.cluster().is_ok_and(|cluster| cluster.pauses_expiry())
                    {
                        continue;
                    }
                    let total = if matches!(op, Op::DeleteSnapshot(_)) { DELETED } else { TAKEN };
                    if let Err(error) = change_snapshots(namespace, dir, op).await {
                        let error = error.into_failure()?;
                        tracing::warn!(%dir, %error, "a snapshot schedule failed and will be retried");
                        record_error(format_args!("the schedule of directory inode {dir}"), &error);
                        next = now + RETRY;
                        break;
                    }
                    total.add(1);
                }
            }

            due.insert(dir, (schedule, next));
        }

        tokio::task::yield_now().await;
    }
}

/// The changes that a schedule requires now. A snapshot is deleted only after its successor is taken.
fn plan(schedule: Schedule, mut existing: Vec<SnapshotRow>, now: u64) -> Vec<Op> {
    existing.sort_by_key(|row| std::cmp::Reverse(row.id));
    let periods = [
        (Period::Hourly, "hourly", HOUR, schedule.hourly),
        (Period::Daily, "daily", DAY, schedule.daily),
        (Period::Weekly, "weekly", 7 * DAY, schedule.weekly),
    ];

    let mut ops = Vec::new();
    for (period, prefix, length, keep) in periods.into_iter().filter(|(.., keep)| *keep > 0) {
        let own = || {
            existing
                .iter()
                .filter(|row| row.period() == period && (schedule.uid == 0 || row.uid == schedule.uid))
        };

        let start = now.saturating_sub((now + SINCE_MONDAY) % length);
        let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(start)).to_string();
        let name = format!(
            "{prefix}-{}",
            time.split(if length == HOUR { ':' } else { 'T' }).next().unwrap_or_default()
        );
        let is_due = existing.iter().all(|row| row.name != name);
        if is_due {
            ops.push(Op::CreateSnapshot(v1::CreateSnapshot {
                name: name.into(),
                locked_until: None,
                period: period.into(),
            }));
        }

        let surplus =
            own().skip(keep as usize - usize::from(is_due)).filter(|row| seconds_of(row.locked_until) < now);
        ops.extend(surplus.map(|row| Op::DeleteSnapshot(row.name.clone())));
    }

    ops
}

/// Takes or deletes a snapshot on behalf of the cluster.
pub async fn change_snapshots(namespace: &Arc<Namespace>, dir: InodeNo, op: Op) -> LeaderResult {
    let _barrier = Barrier::raise(namespace, dir, &op).await?;

    let body = Some(command::Body::Mutation(v1::Mutation { op: Some(op.on(dir)) }));
    let actor = namespace.leader.master.settings.audit.enabled.then(v1::Actor::default);
    let command = v1::Command { cred: Some(Cred::default()), body, actor, ..v1::Command::default() };
    match namespace.leader.master.propose_in_turn(Box::new(command), ()).await? {
        Applied::Answer(Answer { body: Some(Body::Failure(failure)) }) => {
            Err(LeaderError::Failed(failure.into()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_keeps_the_newest_of_each_period_and_spares_locked_and_manual_snapshots() {
        let new_year_2026 = 1_767_225_600;
        let mut rows = vec![SnapshotRow { name: "manual".into(), ..SnapshotRow::default() }];
        for now in (new_year_2026..new_year_2026 + 20 * DAY).step_by(1800) {
            for op in plan(Schedule { hourly: 2, daily: 1, weekly: 2, uid: 0 }, rows.clone(), now) {
                match op {
                    Op::CreateSnapshot(v1::CreateSnapshot { name, period, .. }) => {
                        let locked_until = (name == "daily-2026-01-03")
                            .then_some(v1::Timestamp { seconds: i64::MAX, nanos: 0 });
                        rows.push(SnapshotRow {
                            id: now,
                            name,
                            period,
                            locked_until,
                            ..SnapshotRow::default()
                        });
                    }
                    Op::DeleteSnapshot(name) => rows.retain(|row| row.name != name),
                    other => panic!("{other:?}"),
                }
            }
        }

        let names: Vec<_> = rows.iter().map(|row| String::from_utf8_lossy(&row.name)).collect();
        assert_eq!(
            names.join(" "),
            "manual daily-2026-01-03 weekly-2026-01-12 weekly-2026-01-19 daily-2026-01-20 hourly-2026-01-20T22 hourly-2026-01-20T23"
        );
    }
}
