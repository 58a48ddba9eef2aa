//! The leader's jobs for snapshots, trash and usage counters. All their progress is in the replicated state.

mod adoption;
mod allowances;
pub mod mirror_status;
mod schedule;
mod trash_expiry;
mod trash_index;
mod upkeep;
mod version_upkeep;

use crate::leader::LeaderResult;
use crate::leader::job::JobSet;
use crate::namespace::orphans;
use crate::namespace::state::Namespace;
use crate::space::survey::Surveyor;
use crate::time::Reading;
use dfs_proto::v1::{self, system, system_answer, tree_step};
use std::sync::Arc;
use std::time::Duration;

pub use schedule::change_tree;

/// The longest pause between two steps of a job.
const REST_MAX: Duration = Duration::from_millis(100);

pub fn spawn_jobs(namespace: &Arc<Namespace>, jobs: &mut JobSet) {
    jobs.spawn(upkeep::Upkeep(Arc::clone(namespace)));
    jobs.spawn(version_upkeep::VersionUpkeep(Arc::clone(namespace)));
    jobs.spawn(trash_expiry::TrashExpiry::new(Arc::clone(namespace)));
    jobs.spawn(allowances::Allowances::new(Arc::clone(namespace)));
    jobs.spawn(Surveyor::new(Arc::clone(&namespace.chunks)));
    jobs.spawn(schedule::Scheduler::new(Arc::clone(namespace)));
    jobs.spawn(trash_index::TrashIndexer(Arc::clone(namespace)));
    jobs.spawn(adoption::Adoption(Arc::clone(namespace)));
}

/// Proposes one step, and then leaves as much time to other commands.
pub(crate) async fn propose_step(namespace: &Namespace, op: tree_step::Op) -> LeaderResult {
    let began = namespace.now();
    let answer = namespace.leader.master.system(system::Op::TreeStep(v1::TreeStep { op: Some(op) })).await?;
    if let system_answer::Body::Tree(report) = answer {
        orphans::purged(namespace, &report);
    }
    tokio::time::sleep(namespace.now().saturating_sub(began).min(REST_MAX)).await;
    Ok(())
}

fn seconds_of(time: Option<v1::Timestamp>) -> u64 {
    time.map_or(0, |time| time.seconds.max(0).cast_unsigned())
}

/// [`Reading::now_since`] in seconds.
fn seconds_now_since(time: &Reading, start: Option<v1::Timestamp>) -> u64 {
    time.now_since(start.map_or(0, v1::Timestamp::millis)) / 1000
}
