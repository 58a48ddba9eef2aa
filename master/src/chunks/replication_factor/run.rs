//! The replication change job: checks files with a pending replication change and proposes new factors for
//! their chunks.
//!
//! Pending changes are in the replicated state, so a new leader continues where the last one stopped.

use super::sweep::Sweep;
use crate::chunks::convert;
use crate::chunks::manager::ChunkManager;
use crate::chunks::repair;
use crate::leader::job::{BackgroundJob, Progress, Total, record_error};
use crate::leader::{LeaderError, LeaderResult, store_failed};
use crate::state;
use crate::state::replication_plan::{PendingChange, PlanOutcome, ReplicationPlanner, Todo};
use dfs_proto::limits::REVIEW_FILES;
use dfs_proto::v1::{self, Wish, system};
use dfs_proto::{ChunkId, InodeNo};
use std::sync::Arc;
use std::time::Duration;

/// How often the job checks for pending changes, and its longest backoff while none can make progress.
const TICK: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(16);

const UPDATED: Total = Total("updated_files");

/// The job that applies pending replication changes to chunks.
pub struct ReplicationUpdater(pub Arc<ChunkManager>);

impl BackgroundJob for ReplicationUpdater {
    fn name(&self) -> &'static str {
        "replication-changes"
    }

    fn progress(&self) -> Progress {
        Progress::default().total(UPDATED)
    }

    async fn run(self) {
        let Self(manager) = self;
        let mut pause = TICK;
        // Proposals of an earlier leader, or of this master with an unknown outcome, are applied before any
        // new one. So once a new one has been applied, only this job lowers a chunk's factor.
        let mut settled = false;
        let mut sweep = Sweep::default();

        loop {
            match pass(&manager, &mut settled, &mut sweep).await {
                Ok(Pass { done: 0, left }) if left > 0 => pause = (pause * 2).min(BACKOFF_MAX),
                Ok(_) => pause = TICK,
                Err(LeaderError::NotLeading(_)) => return,
                Err(LeaderError::Store(error)) => {
                    store_failed("reading pending replication changes", &error);
                    pause = (pause * 2).min(BACKOFF_MAX);
                }
                Err(LeaderError::Failed(error)) => {
                    tracing::warn!(%error, "pending replication changes will be retried");
                    record_error("applying replication changes", &error);
                    pause = (pause * 2).min(BACKOFF_MAX);
                }
            }

            tokio::time::sleep(pause).await;
        }
    }
}

/// How many pending files a pass finished, and how many remain.
#[derive(Default)]
struct Pass {
    done: usize,
    left: usize,
}

async fn pass(manager: &ChunkManager, settled: &mut bool, sweep: &mut Sweep) -> LeaderResult<Pass> {
    let todo = sweep.step(manager).await?;
    execute(manager, todo).await?;

    let mut pass = Pass::default();
    let mut after = InodeNo(0);
    loop {
        let page = state::pending_replication_changes(&*manager.kv(), after, REVIEW_FILES)?;
        let Some((last, _)) = page.last() else { return Ok(pass) };
        after = *last;
        if !*settled {
            set_factors(manager, Vec::new()).await?;
            *settled = true;
        }

        if manager.uses_forms() {
            for (ino, _) in &page {
                convert::reexamine_file(manager, *ino).await?;
            }
        }

        let first = update_files(manager, &page).await?;
        // The new factors have been applied by now, so most of these files are done.
        let second = update_files(manager, &first.updated).await?;
        let done = first.done.into_iter().chain(second.done);
        let files: Vec<_> = done.map(|(ino, version)| v1::ReviewedFile { ino: ino.get(), version }).collect();
        pass.left += page.len() - files.len();
        pass.done += files.len();

        if !files.is_empty() {
            let count = files.len();
            propose(manager, system::Op::Reviewed(v1::Reviewed { files })).await?;
            UPDATED.add(count);
        }
    }
}

/// Checks files and updates their chunks.
async fn update_files(manager: &ChunkManager, files: &[PendingChange]) -> LeaderResult<PlanOutcome> {
    let kv = manager.kv();
    let mut planner = ReplicationPlanner::of(files);
    while let Some(todo) = planner.next(&*kv).await? {
        execute(manager, todo).await?;
    }
    Ok(planner.end())
}

async fn execute(manager: &ChunkManager, todo: Todo) -> LeaderResult {
    for chunk in todo.seals {
        manager.tasks.seal(chunk, false);
    }
    if todo.wishes.is_empty() { Ok(()) } else { set_factors(manager, todo.wishes).await }
}

/// Sets the replication factors of chunks and notifies repair. Chunks that the command leaves unchanged are
/// found again.
async fn set_factors(manager: &ChunkManager, wishes: Vec<Wish>) -> LeaderResult {
    let chunks: Vec<_> = wishes.iter().map(|wish| ChunkId(wish.chunk)).collect();
    propose(manager, system::Op::SetWishes(v1::SetWishes { wishes })).await?;
    for chunk in chunks {
        repair::consider(manager, chunk);
    }
    Ok(())
}

async fn propose(manager: &ChunkManager, op: system::Op) -> LeaderResult {
    manager.leader.master.system(op).await.map(drop)
}
