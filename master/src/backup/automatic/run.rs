//! The jobs of automatic backups. Space has its own, because writes cannot wait for an upload to end.

use super::give_way::{Demand, Step, Wait};
use super::plan::{self, Reason, Situation};
use super::pressure;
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
const SETTLE: Duration = Duration::from_secs(3);
/// While nobody waits, searches of the trash are so many times their duration apart.
const SEARCH_REST: u32 = 20;

const STORED: Total = Total("stored_backups");
const RELEASED: Total = Total("released_holds");

/// What the two jobs and `dfs backup now` share.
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

pub fn spawn_jobs(backups: &Arc<Backups>, jobs: &mut JobSet) {
    let elected = backups.leader.elected;
    jobs.spawn(Schedule {
        backups: Arc::clone(backups),
        failures: 0,
        rest_until: elected,
        revocations_wait_until: elected,
    });
    jobs.spawn(SpaceKeeper {
        backups: Arc::clone(backups),
        released_at: elected,
        rest_until: elected,
        exhausted_since: None,
        waiting_since: None,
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
            propose(backups, Op::Forget(id)).await?;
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
        let writes_wait = backups.chunks.space.is_exhausted(leader.now());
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

/// The job that makes automatic backups give way. Times are since boot.
struct SpaceKeeper {
    backups: Arc<Backups>,
    released_at: Duration,
    rest_until: Duration,
    /// Since when allocations have failed.
    exhausted_since: Option<Duration>,
    /// Since when writes have waited for a new backup.
    waiting_since: Option<Duration>,
}

impl PeriodicJob for SpaceKeeper {
    const NAME: &'static str = "backup-space";
    const ACTIVITY: &'static str = "freeing the space of automatic backups";
    const TICK: Duration = Duration::from_secs(1);

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("held_bytes", &self.backups, |backups| backups.chunks.space.reclaimable().bytes)
            .total(RELEASED)
    }

    async fn pass(&mut self) -> LeaderResult {
        let backups = &*self.backups;
        let chunks = &backups.chunks;
        let now = chunks.now();
        let held = chunks.space.reclaimable();
        let is_outdated = held.as_of <= self.released_at;
        if is_outdated || now < backups.leader.elected + SETTLE {
            return Ok(());
        }

        let is_exhausted = chunks.space.is_exhausted(now);
        let exhausted_since = self.exhausted_since.unwrap_or(now);
        self.exhausted_since = is_exhausted.then_some(exhausted_since);
        let waiting_since = self.waiting_since.take().unwrap_or(now);
        let wait = Wait {
            total: now.saturating_sub(exhausted_since),
            for_export: now.saturating_sub(waiting_since),
            is_freeing: chunks.space.was_freeing_when_full(),
        };

        let newest = automatic_backups::read(&*chunks.kv())?.newest().map_or(0, |backup| backup.id);
        let trash_waits = chunks.space.take_trash_waits();
        let demand = if is_exhausted {
            Demand::Writes(wait)
        } else if trash_waits {
            Demand::Reserve
        } else if now >= self.rest_until {
            Demand::Nobody
        } else {
            return Ok(());
        };

        let step = pressure::next_step(chunks, demand).await?;
        self.rest_until = now + chunks.now().saturating_sub(now) * SEARCH_REST;
        if is_exhausted && matches!(step, Step::Replace | Step::Release(_)) {
            self.waiting_since = Some(waiting_since);
        }

        match step {
            Step::Keep | Step::PurgeUnheldTrash | Step::PurgeOldestTrash => return Ok(()),
            Step::Replace => {
                backups.automatic.to_replace.store(newest, Ordering::Relaxed);
                return Ok(());
            }
            Step::Forget(ids) => {
                tracing::warn!(?ids, "the chunk daemons are nearly full; deleting older automatic backups");
                for id in ids {
                    propose(backups, Op::Forget(id)).await?;
                    RELEASED.add(1);
                }
            }
            Step::Release(id) => {
                tracing::warn!(id, "the chunk daemons are full; an automatic backup loses its hold");
                let existed = chunk_holds::release(backups, id, "the chunk daemons are full").await?;
                RELEASED.add(existed.into());
            }
        }

        self.released_at = chunks.now();
        chunks.space.expect_relief(self.released_at);
        Ok(())
    }
}
