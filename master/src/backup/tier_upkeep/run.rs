//! The tier upkeep job: carries out the steps of `plan.rs` for each tier.

use super::cleanup::Cleanup;
use super::plan::{self, Now};
use crate::backup::export::Export;
use crate::backup::in_bucket::{BackupName, BackupStore};
use crate::chunks::manager::ChunkManager;
use crate::chunks::tiers::claims::plan::Wait;
use crate::chunks::tiers::claims::{Claimant, DeletionGate};
use crate::chunks::tiers::upkeep_state::UpkeepStates;
use crate::chunks::tiers::{bucket, change_one, sweep};
use crate::encryption::WrappingKey;
use crate::leader::job::{PeriodicJob, Progress, Total, record_error};
use crate::leader::{LeaderError, LeaderResult};
use crate::state::forms::tiers;
use crate::time::backup_dates;
use dfs_proto::FsError;
use dfs_proto::v1::{ErrorCode, TierRow};
use std::sync::Arc;
use std::time::Duration;

/// The pause after a pass over one tier, whether it succeeded or failed.
const REST: Duration = Duration::from_secs(5);

const STORED: Total = Total("stored_backups");

/// The job that backs the metadata up to each tier, and deletes the objects that nothing needs.
pub struct TierUpkeep {
    pub manager: Arc<ChunkManager>,
    pub states: Arc<UpkeepStates>,
}

impl PeriodicJob for TierUpkeep {
    const NAME: &'static str = "tier-upkeep";
    const ACTIVITY: &'static str = "the upkeep of the tiers";
    const TICK: Duration = Duration::from_secs(1);

    fn progress(&self) -> Progress {
        Progress::default().total(STORED).total(sweep::DELETED)
    }

    async fn pass(&mut self) -> LeaderResult {
        let row = tiers::read(&*self.manager.kv())?;
        for id in 1..=row.last_tier {
            match row.get(id) {
                Some(tier) => self.maintain_if_due(tier).await?,
                None => {
                    let claimant = self.states.claimant(id);
                    let mut gate = DeletionGate::new(&self.manager, &claimant);
                    sweep::delete_dropped_objects(&self.manager, id, None, &mut gate).await?;
                }
            }
        }
        Ok(())
    }
}

impl TierUpkeep {
    fn now(&self) -> Now {
        let leader = &self.manager.leader;
        Now {
            unix_ms: leader.master.env.clock.system_ms(),
            since_boot: leader.now(),
            elected: leader.elected,
        }
    }

    /// A tier's failure ends here, so that it does not delay the other tiers.
    async fn maintain_if_due(&self, tier: &TierRow) -> LeaderResult {
        let is_usable = tier.owner != 0 && self.manager.tiers.is_reachable(tier.id);
        let is_resting = self.manager.now() < self.states.with(tier.id, |state| state.next_pass_at);
        if !is_usable || is_resting {
            return Ok(());
        }

        let error = match self.maintain(tier).await {
            Ok(()) => String::new(),
            Err(LeaderError::Failed(error)) => {
                tracing::warn!(tier = tier.name, %error, "the upkeep of a tier failed and will be retried");
                record_error(format_args!("tier {}", tier.name), &error.message);
                error.message
            }
            Err(other) => return Err(other),
        };
        self.states.with(tier.id, |state| {
            state.error = error;
            state.next_pass_at = self.manager.now() + REST;
        });
        Ok(())
    }

    async fn maintain(&self, tier: &TierRow) -> LeaderResult {
        let Self { manager, states } = self;
        let bucket = bucket(manager, tier)?;
        let store = BackupStore::new(bucket.clone(), &manager.leader.master.key);
        let claimant = states.claimant(tier.id);
        if claimant.with(|watch| watch.id().is_none()) {
            claimant.poll(manager).await?;
        }
        let cleanup =
            Cleanup { manager, states, claimant: &claimant, bucket: &bucket, store: &store, tier: tier.id };

        // A stale copy must not publish the newest backup.
        if states.with(tier.id, |state| state.swept_version == 0) {
            cleanup.look_for_foreign_backups().await?;
        }

        // A full bucket fails the backup, and must still be swept.
        let backup_failure = match self.back_up_if_due(&claimant, &store).await {
            Ok(()) => None,
            Err(failure @ LeaderError::Failed(_)) => Some(failure.during("backing up the metadata")),
            Err(other) => return Err(other),
        };

        let wait = cleanup.run(self.now()).await?;
        self.report_wait(tier, wait);
        backup_failure.map_or(Ok(()), Err)
    }

    fn report_wait(&self, tier: &TierRow, wait: Option<Wait>) {
        let previous = self.states.with(tier.id, |state| std::mem::replace(&mut state.wait, wait.clone()));
        let Some(wait) = wait else { return };

        record_error(format_args!("tier {} defers deletions", tier.name), &wait);
        if previous.is_none() {
            tracing::warn!(tier = tier.name, cause = %wait, "deletions from a tier are deferred");
        }
    }

    async fn back_up_if_due(&self, claimant: &Claimant, store: &BackupStore) -> LeaderResult {
        let Self { manager, states } = self;
        let master = &manager.leader.master;
        let tier = &claimant.row(manager)?;
        if let Some(leader) = claimant.with(|watch| watch.likely_original()) {
            // In the first seconds of a term, the daemons are still attaching.
            if tier.awaits_adoption || !claimant.with(|watch| watch.has_answers()) {
                return Ok(());
            }
            let cause =
                format!("these masters lack most of their chunk daemons, and seem to be a copy of {leader}");
            return Err(FsError::new(ErrorCode::ErrorConflict, cause).into());
        }

        let began = self.now();
        let dated = backup_dates::dated(tier);
        let Some(kind) = states.with(tier.id, |state| plan::take_due_backup(&dated, state, began)) else {
            return Ok(());
        };

        claimant.owner_for_upload(manager).await?;
        let (backup, date_ms) = change_one(manager, tier.id, |tier, last_backup| {
            let backup = plan::begin_backup(tier, last_backup, kind, began.unix_ms);
            let date_ms = backup_dates::record(tier, &backup, began.unix_ms);
            (backup, date_ms)
        })
        .await?;
        states.with(tier.id, |state| state.is_backed_up = true);

        // The bound is read after the export has begun, so it covers every chunk in it.
        let export = Export::begin(master, Some(WrappingKey::of_cluster(&master.key))).await;
        let chunk_bound = master.cluster()?.next_chunk;
        let export = export.map_err(|status| FsError::new(ErrorCode::ErrorIo, status.message()))?;
        let name = BackupName { backup, history: manager.leader.history.clone() };
        if let Some(date_ms) = date_ms {
            store.put_date(&name, date_ms).await?;
        }
        store.upload(&name, export).await?;

        change_one(manager, tier.id, |tier, _| plan::complete_backup(tier, &backup, chunk_bound)).await?;
        states.with(tier.id, |state| plan::restart_timers(state, kind, began.since_boot, manager.now()));
        STORED.add(1);
        tracing::info!(tier = tier.name, backup = backup.id, "a backup was stored in a tier");
        Ok(())
    }
}
