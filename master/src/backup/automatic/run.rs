//! The job that takes automatic backups. Another makes them give way: writes cannot wait for an upload to end.

use super::plan::{self, Reason, Situation};
use super::status;
use super::sweep::Sweeper;
use super::upload::Upload;
use crate::backup::chunk_holds;
use crate::backup::state::Backups;
use crate::leader::job::{JobSet, PeriodicJob, Progress, Total};
use crate::leader::{LeaderResult, NotLeading};
use crate::state::automatic_backups;
use dfs_proto::v1::backup_step::Op;
use dfs_proto::v1::{AutomaticBackupStatus, BackupCopy, BackupKey, BackupStep, system};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;

/// How long a new leader waits for the daemons to attach.
pub const SETTLE: Duration = Duration::from_secs(3);

const STORED: Total = Total("stored_backups");

/// What the jobs and `dfs backup now` share.
#[derive(Default)]
pub struct AutomaticBackups {
    /// Held during a sweep or an upload. It is taken before any other lock.
    worker: Mutex<Worker>,
    /// The id of the backup that must be replaced for lack of space.
    to_replace: AtomicU64,
}

#[derive(Default)]
struct Worker {
    sweeper: Sweeper,
    revocations: status::Revocations,
    failed_daemons: BTreeSet<u64>,
}

pub fn spawn_job(backups: &Arc<Backups>, jobs: &mut JobSet) {
    let elected = backups.leader.elected;
    jobs.spawn(Schedule {
        backups: Arc::clone(backups),
        failures: 0,
        rest_until: elected,
        revocations_wait_until: elected,
    });
}

/// Takes a backup, after any that is in progress.
pub async fn take_now(backups: &Backups) -> LeaderResult<AutomaticBackupStatus> {
    let mut worker = backups.automatic.worker.lock().await;
    worker.failed_daemons.clear();
    worker.tidy(backups).await?;
    let taken = worker.take(backups, None).await?;
    worker.tidy(backups).await?;
    Ok(taken)
}

/// Has the job take a new backup in place of this one.
pub fn request_replacement(backups: &Backups, id: u64) {
    backups.automatic.to_replace.store(id, Ordering::Relaxed);
}

pub async fn forget(backups: &Backups, id: u64) -> LeaderResult {
    propose(backups, Op::Forget(id)).await
}

async fn propose(backups: &Backups, op: Op) -> LeaderResult {
    backups.leader.master.system(system::Op::BackupStep(BackupStep { op: Some(op) })).await.map(drop)
}

impl Worker {
    fn situation(&mut self, backups: &Backups) -> LeaderResult<Situation> {
        let mut situation = status::situation(&backups.chunks)?;
        situation.revocations = self.revocations.count(&*backups.leader.kv())?;
        for daemon in &mut situation.daemons {
            daemon.has_failed = self.failed_daemons.contains(&daemon.node);
        }
        Ok(situation)
    }

    /// Sweeps the daemons, and ends the backups and holds that are no longer wanted.
    async fn tidy(&mut self, backups: &Backups) -> LeaderResult {
        let situation = self.situation(backups)?;
        for corrected in self.sweeper.pass(&backups.leader, &situation).await {
            propose(backups, Op::Update(corrected)).await?;
        }

        let situation = self.situation(backups)?;
        let mut unwanted = situation.surplus(backups.leader.master.settings.backups_kept);
        // Only a daemon can show that an incomplete backup was in fact stored.
        if situation.daemons.iter().any(|daemon| daemon.is_up) {
            unwanted.extend(situation.row.incomplete().map(|backup| backup.id));
        }
        for id in unwanted {
            forget(backups, id).await?;
        }

        let expired =
            situation.expired_holds(|since_ms| backups.leader.master.clock.reading().now_since(since_ms));
        for id in expired {
            chunk_holds::release(backups, id, "the hold has expired").await?;
        }
        Ok(())
    }

    async fn take(
        &mut self,
        backups: &Backups,
        reason: Option<Reason>,
    ) -> LeaderResult<AutomaticBackupStatus> {
        let leader = &backups.leader;
        let situation = self.situation(backups)?;
        let mut targets = Vec::new();
        for daemon in situation.targets() {
            // It counts as failed until it has its copy.
            self.failed_daemons.insert(daemon.node);
            targets.push(BackupCopy { node: daemon.node, address: daemon.address.clone() });
        }
        let upload = Upload::connect(&leader.master, targets).await?;

        let key = BackupKey { term: leader.number, id: self.sweeper.highest_id + 1 };
        propose(backups, Op::Begin(key)).await?;
        let begun = automatic_backups::read(&*leader.kv())?.backups.pop();
        let is_own = begun.as_ref().is_some_and(|last| last.term == key.term && !last.is_complete());
        let mut backup = begun.filter(|_| is_own).ok_or_else(NotLeading::default)?;

        backup.history.clone_from(&leader.history);
        backup.revocations = situation.revocations;
        backup.is_for_revocation = reason == Some(Reason::Revocation);
        upload.run(backups, &mut backup).await?;
        propose(backups, Op::Update(backup.clone())).await?;

        self.failed_daemons.retain(|node| backup.copies.iter().all(|copy| copy.node != *node));
        let copies = backup.copies.len();
        tracing::info!(backup = backup.id, bytes = backup.bytes, copies, "an automatic backup was stored");
        Ok(status::describe(&situation, &backup))
    }
}

/// The job that takes the backups and deletes old ones.
struct Schedule {
    backups: Arc<Backups>,
    /// Consecutive failed attempts.
    failures: u32,
    /// These two are in time since boot.
    rest_until: Duration,
    revocations_wait_until: Duration,
}

impl PeriodicJob for Schedule {
    const NAME: &'static str = "backup-schedule";
    const ACTIVITY: &'static str = "the automatic backup";
    const TICK: Duration = Duration::from_secs(1);

    fn progress(&self) -> Progress {
        let figures = &self.backups.figures;
        Progress::default()
            .total(STORED)
            .reading("exported_bytes", figures, |figures| figures.exported_bytes.load(Ordering::Relaxed))
            .reading("verified_bytes", figures, |figures| figures.verified_bytes.load(Ordering::Relaxed))
            .reading("verified_chunks", figures, |figures| figures.verified_chunks.load(Ordering::Relaxed))
    }

    async fn pass(&mut self) -> LeaderResult {
        let backups = &*self.backups;
        let leader = &backups.leader;
        if leader.now() < leader.elected + SETTLE {
            return Ok(());
        }

        let mut worker = backups.automatic.worker.lock().await;
        let to_replace = backups.automatic.to_replace.load(Ordering::Relaxed);
        let situation = worker.situation(backups)?;
        if situation.row.backups.is_empty() && situation.due(to_replace).is_none() {
            return Ok(());
        }
        worker.tidy(backups).await?;

        let situation = worker.situation(backups)?;
        let Some(reason) = situation.due(to_replace) else { return Ok(()) };
        let writes_wait = backups.chunks.waiting_writes.are_waiting(leader.now());
        let is_urgent = reason == Reason::Space && writes_wait && self.failures == 0;
        let is_resting = leader.now() < self.rest_until && !is_urgent;
        let is_too_soon = reason == Reason::Revocation && leader.now() < self.revocations_wait_until;
        if is_resting || is_too_soon || situation.targets().is_empty() {
            return Ok(());
        }
        if reason == Reason::Schedule && self.failures == 0 {
            worker.failed_daemons.clear();
        }

        tracing::debug!(?reason, "an automatic backup is due");
        let began = leader.now();
        let result = worker.take(backups, Some(reason)).await;
        let row = automatic_backups::read(&*leader.kv())?;
        let has_given_way = row.incomplete().is_some_and(|one| !one.is_held());
        let bytes = row.newest().map_or(0, |newest| newest.bytes);
        self.failures = if result.is_ok() || has_given_way { 0 } else { self.failures + 1 };
        self.rest_until = leader.now() + plan::rest(leader.now().saturating_sub(began), self.failures, bytes);
        if reason == Reason::Revocation && result.is_ok() {
            self.revocations_wait_until = began + plan::REVOCATION_REST;
        }
        result.map(|_| STORED.add(1))
    }
}
