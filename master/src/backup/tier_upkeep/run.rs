//! The tier upkeep job: carries out the steps of `plan.rs` for each tier.

use super::plan::{self, Now};
use crate::backup::export::Export;
use crate::backup::in_bucket::{BackupName, BackupStore};
use crate::chunks::manager::ChunkManager;
use crate::chunks::tiers::upkeep_state::UpkeepStates;
use crate::chunks::tiers::{bucket, change_one, sweep};
use crate::encryption::WrappingKey;
use crate::leader::job::{PeriodicJob, Progress, Total, record_error};
use crate::leader::{LeaderError, LeaderResult};
use crate::state::forms::tiers;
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
                None => sweep::delete_dropped_objects(&self.manager, id, None).await?,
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
        let store = BackupStore::new(bucket.clone(), &manager.leader.master.cluster_id);

        // A stale copy must not publish the newest backup.
        let is_unchecked = states.with(tier.id, |state| state.swept_version == 0);
        if is_unchecked && self.disown_if_copied(tier, &store).await? {
            return Ok(());
        }

        // A full bucket fails the backup, and must still be swept.
        let backup_failure = match self.back_up_if_due(tier, &store).await {
            Ok(()) => None,
            Err(failure @ LeaderError::Failed(_)) => Some(failure.during("backing up the metadata")),
            Err(other) => return Err(other),
        };

        let row = tiers::read(&*manager.kv())?;
        let Some(tier) = row.get(tier.id) else { return Ok(()) };
        let row_has_changed = states.with(tier.id, |state| state.swept_version != row.version);
        if row_has_changed {
            if self.disown_if_copied(tier, &store).await? {
                return Ok(());
            }
            store.sweep(|found| plan::is_expired(tier, row.last_backup, found)).await?;
            states.with(tier.id, |state| state.swept_version = row.version);
        }

        sweep::delete_dropped_objects(manager, tier.id, Some(&bucket)).await?;

        let now = self.now();
        if states.with(tier.id, |state| plan::take_due_listing(state, now)) {
            sweep::delete_abandoned_objects(manager, tier, &bucket)
                .await
                .inspect_err(|_| states.note_abandoned(tier.id, now.since_boot))?;
        }
        backup_failure.map_or(Ok(()), Err)
    }

    /// Disowns the tier's objects if a copy of this cluster uses them too. Returns whether it did.
    async fn disown_if_copied(&self, tier: &TierRow, store: &BackupStore) -> LeaderResult<bool> {
        let found = store.complete().await?;
        let row = tiers::read(&*self.manager.kv())?;
        if !found.iter().any(|found| plan::is_of_a_copy(tier, row.last_backup, &found.backup)) {
            return Ok(false);
        }

        change_one(&self.manager, tier.id, |tier, _| tier.disown()).await?;
        let cause = "a copy of this cluster uses the tier; this cluster waits for `dfs tier adopt`";
        tracing::error!(tier = tier.name, "{cause}");
        record_error(format_args!("tier {}", tier.name), cause);
        Ok(true)
    }

    async fn back_up_if_due(&self, tier: &TierRow, store: &BackupStore) -> LeaderResult {
        let Self { manager, states } = self;
        let master = &manager.leader.master;
        let began = self.now();
        let Some(kind) = states.with(tier.id, |state| plan::take_due_backup(tier, state, began)) else {
            return Ok(());
        };

        let backup = change_one(manager, tier.id, |tier, last_backup| {
            plan::begin_backup(tier, last_backup, kind, began.unix_ms)
        })
        .await?;
        states.with(tier.id, |state| state.is_backed_up = true);

        // The bound is read after the export has begun, so it covers every chunk in it.
        let export = Export::begin(master, Some(WrappingKey::of_cluster(&master.key))).await;
        let chunk_bound = master.cluster()?.next_chunk;
        let export = export.map_err(|status| FsError::new(ErrorCode::ErrorIo, status.message()))?;
        store.upload(&BackupName { backup, history: manager.leader.history.clone() }, export).await?;

        change_one(manager, tier.id, |tier, _| plan::complete_backup(tier, &backup, chunk_bound)).await?;
        states.with(tier.id, |state| plan::restart_timers(state, kind, began.since_boot, manager.now()));
        STORED.add(1);
        tracing::info!(tier = tier.name, backup = backup.id, "a backup was stored in a tier");
        Ok(())
    }
}
