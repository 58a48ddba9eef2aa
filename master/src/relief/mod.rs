//! The job that decides what gives way when space is short: automatic backups, the trash, and the orphans of
//! dormant sessions. `plan.rs` has the order. Nothing else gives up data for space.

mod backups;
mod plan;
mod shortage;
mod trash;

use crate::backup::state::Backups;
use crate::chunks::compact::EXPEDITE;
use crate::chunks::manager::ChunkManager;
use crate::chunks::space::prospects::prospects;
use crate::chunks::space::waiting::Failure;
use crate::leader::LeaderResult;
use crate::leader::job::{BACKOFF, JobSet, JobStatus, PeriodicJob, Progress, report_for_retry};
use crate::namespace::state::Namespace;
use backups::BackupRelief;
use plan::{Demand, Space};
use std::sync::Arc;
use std::time::Duration;
use trash::TrashRelief;

/// Times are since boot.
struct SpaceRelief {
    chunks: Arc<ChunkManager>,
    trash: TrashRelief,
    backups: BackupRelief,
    /// `dfs jobs` shows the steps for backups in a row of their own.
    backup_status: Arc<JobStatus>,
    /// A step that has failed pauses, and the others go on.
    trash_retry_at: Duration,
    backups_retry_at: Duration,
    /// Since when allocations have failed.
    full_since: Option<Duration>,
}

pub fn spawn_job(namespace: &Arc<Namespace>, backups: &Arc<Backups>, jobs: &mut JobSet) {
    let backups = BackupRelief::new(Arc::clone(backups));
    let backup_status = jobs.add_status("backup-space", backups.progress());
    jobs.spawn(SpaceRelief {
        chunks: Arc::clone(&namespace.chunks),
        trash: TrashRelief::new(Arc::clone(namespace)),
        backups,
        backup_status,
        trash_retry_at: Duration::ZERO,
        backups_retry_at: Duration::ZERO,
        full_since: None,
    });
}

impl PeriodicJob for SpaceRelief {
    const NAME: &'static str = "trash-space";
    const ACTIVITY: &'static str = "purging the trash for space";
    const TICK: Duration = Duration::from_secs(1);

    fn progress(&self) -> Progress {
        TrashRelief::progress()
    }

    async fn pass(&mut self) -> LeaderResult {
        let now = self.chunks.now();
        let since = self.full_since.unwrap_or(now);
        self.full_since = self.chunks.waiting_writes.are_waiting(now).then_some(since);

        let trash_waits = self.relieve_trash().await?;
        self.relieve_backups(trash_waits).await?;
        free_orphans_if_due(&self.chunks);
        Ok(())
    }
}

impl SpaceRelief {
    /// Returns whether the trash waits for the backups to give way.
    async fn relieve_trash(&mut self) -> LeaderResult<bool> {
        if self.chunks.now() < self.trash_retry_at {
            return Ok(false);
        }

        self.trash.pass().await.or_else(|error| {
            self.trash_retry_at = self.chunks.now() + BACKOFF;
            report_for_retry(Self::ACTIVITY, error)?;
            Ok(false)
        })
    }

    async fn relieve_backups(&mut self, trash_waits: bool) -> LeaderResult {
        if self.chunks.now() < self.backups_retry_at {
            return Ok(());
        }

        let status = Arc::clone(&self.backup_status);
        let pass = async {
            let Err(error) = self.backups.pass(self.full_since, trash_waits).await else { return Ok(()) };
            self.backups_retry_at = self.chunks.now() + BACKOFF;
            report_for_retry("freeing the space of automatic backups", error)
        };
        Ok(status.scope(pass).await?)
    }
}

/// A write that has not failed since space was last being freed may have got its space.
fn free_orphans_if_due(chunks: &ChunkManager) {
    let now = chunks.now();
    let is_due = |&(quorum, failure): &(usize, Failure)| {
        chunks.nodes.are_full(failure.needs, quorum) && prospects(chunks, quorum, failure.at).are_exhausted()
    };
    if !chunks.waiting_writes.quorums(now).iter().any(is_due) || !chunks.sessions.has_held_orphans() {
        return;
    }

    // First, so that no allocation finds neither orphans nor freed space.
    chunks.space.note_freeing(now);
    let files = chunks.sessions.yield_orphans();
    tracing::warn!(files, "the chunk daemons are full; freeing removed files of dormant sessions");
    chunks.rewrites.expedite(now + EXPEDITE);
}

/// Without the trash, which takes a search.
fn read_space(chunks: &ChunkManager, demand: Demand) -> Space {
    let disks = chunks.nodes.space();
    let held = chunks.space.reclaimable();
    Space {
        total_bytes: disks.total,
        free_bytes: disks.free,
        held_bytes: held.bytes,
        export_bytes: held.export_bytes,
        unheld_trash_bytes: 0,
        demand,
    }
}
