//! The schedule job: finds the directories that have a schedule, and proposes their changes.

use super::plan::{self, LastRun};
use crate::leader::job::{PeriodicJob, Progress, Total, record_error};
use crate::leader::{LeaderError, LeaderResult};
use crate::namespace::state::Namespace;
use crate::namespace::write_barrier::Barrier;
use crate::state::access::author::Author;
use crate::state::audit::protection::Protected;
use crate::state::kv::Tx;
use crate::state::snapshots;
use crate::state::{Applied, usage};
use dfs_proto::InodeNo;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::tree_change::Op;
use dfs_proto::v1::{self, Answer, Cred, Schedule, command};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const PAGE: usize = 256;
/// After a full page, the job pauses so many times as long as reading it took. Every directory with a quota
/// is on the list.
const REST_FACTOR: u32 = 10;

const TAKEN: Total = Total("taken_snapshots");
const DELETED: Total = Total("deleted_snapshots");

/// The job that takes scheduled snapshots, and deletes those beyond their retention.
pub struct Scheduler {
    namespace: Arc<Namespace>,
    last_runs: BTreeMap<InodeNo, LastRun>,
}

impl Scheduler {
    pub fn new(namespace: Arc<Namespace>) -> Self {
        Self { namespace, last_runs: BTreeMap::new() }
    }
}

impl PeriodicJob for Scheduler {
    const NAME: &'static str = "snapshot-schedules";
    const ACTIVITY: &'static str = "taking scheduled snapshots";
    const TICK: Duration = Duration::from_secs(2);

    fn progress(&self) -> Progress {
        Progress::default().total(TAKEN).total(DELETED)
    }

    async fn pass(&mut self) -> LeaderResult {
        let kv = self.namespace.kv();
        let previous = std::mem::take(&mut self.last_runs);
        let mut after = InodeNo(0);
        loop {
            let began = self.namespace.now();
            let page = usage::policies(&Tx::new(&*kv), after, PAGE)?;
            let rest = (page.len() == PAGE).then(|| self.namespace.now().saturating_sub(began) * REST_FACTOR);
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = *last;

            for (dir, row) in page {
                let Some(schedule) = row.schedule else { continue };
                let now = self.namespace.leader.master.env.clock.system_ms() / 1000;
                let run = match previous.get(&dir) {
                    Some(run) if run.is_current(schedule, now) => *run,
                    _ => run_schedule(&self.namespace, dir, schedule, row.schedule_scope, now).await?,
                };
                self.last_runs.insert(dir, run);
            }

            match rest {
                Some(rest) => tokio::time::sleep(rest).await,
                None => tokio::task::yield_now().await,
            }
        }
    }
}

/// `scope`: the directory that the schedule's author is confined to, or 0.
async fn run_schedule(
    namespace: &Arc<Namespace>,
    dir: InodeNo,
    schedule: Schedule,
    scope: u64,
    now: u64,
) -> LeaderResult<LastRun> {
    let existing = snapshots::of_directory(&*namespace.kv(), dir)?;
    let time = namespace.leader.master.clock.reading();

    let mut run = LastRun::succeeded(schedule, now);
    for op in plan::changes(schedule, existing.clone(), &time) {
        if let Op::DeleteSnapshot(name) = &op
            && let Some(snapshot) = existing.iter().find(|row| row.name == *name)
            && must_stay(namespace, snapshot, schedule, scope)?
        {
            continue;
        }

        let total = if matches!(op, Op::DeleteSnapshot(_)) { DELETED } else { TAKEN };
        if let Err(error) = change_tree(namespace, dir, op).await {
            let error = error.into_failure()?;
            tracing::warn!(%dir, %error, "a snapshot schedule failed and will be retried");
            record_error(format_args!("the schedule of directory inode {dir}"), &error);
            run = LastRun::failed(schedule, now);
            // Only the deletions can make room in a history allowance.
            if error.code == v1::ErrorCode::ErrorQuota {
                continue;
            }
            break;
        }
        total.add(1);
    }
    Ok(run)
}

fn must_stay(
    namespace: &Namespace,
    snapshot: &v1::SnapshotRow,
    schedule: Schedule,
    scope: u64,
) -> LeaderResult<bool> {
    let master = &namespace.leader.master;
    let kv = namespace.kv();
    let tx = Tx::new(&*kv);
    let protected = Protected::load(&tx, &master.cluster()?)?.at(master.clock.reading());

    let is_protected =
        protected.keeps_scheduled(&tx, snapshot, plan::retention_ms(schedule, snapshot.period()))?;
    Ok(is_protected || Author::of(snapshot).outranks(&tx, scope)?)
}

/// Takes or deletes a snapshot, or changes a setting, on behalf of the cluster.
pub async fn change_tree(namespace: &Arc<Namespace>, dir: InodeNo, op: Op) -> LeaderResult {
    let _barrier =
        if Barrier::is_needed(&op) { Some(Barrier::raise(namespace, dir, &op).await?) } else { None };

    let body = Some(command::Body::Mutation(v1::Mutation { op: Some(op.on(dir)) }));
    let actor = namespace.leader.master.settings.audit.enabled.then(v1::Actor::default);
    let command = v1::Command { cred: Some(Cred::default()), body, actor, ..v1::Command::default() };
    match namespace.leader.master.propose_in_turn(None, Box::new(command), ()).await? {
        Applied::Answer(Answer { body: Some(Body::Failure(failure)) }) => {
            Err(LeaderError::Failed(failure.into()))
        }
        _ => Ok(()),
    }
}
