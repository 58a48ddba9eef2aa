//! The upkeep of tiers: takes the scheduled backups, expires old ones, and then deletes the objects that
//! nothing needs.
//!
//! A backup is listed in the tiers' row before its export begins, and from then on retains the objects that
//! it may refer to. It retains no local chunk: data that has moved to a tier must leave the disks.

use super::export::Export;
use super::in_bucket::{BackupName, BackupStore};
use super::state::Backups;
use crate::chunks::tiers::{bucket, change_one, sweep};
use crate::encryption::WrappingKey;
use crate::leader::job::{PeriodicJob, Progress, Total, record_error};
use crate::leader::{LeaderError, LeaderResult};
use crate::state::forms::tiers;
use dfs_proto::FsError;
use dfs_proto::v1::{ErrorCode, TierBackup, TierRow};
use std::sync::Arc;
use std::time::Duration;

/// The pause after a pass over one tier, whether it succeeded or failed.
const REST: Duration = Duration::from_secs(5);
/// How often a bucket is listed without a known cause, and how long after an election a former leader's
/// uploads may go on.
const LIST_EVERY: Duration = Duration::from_secs(6 * 3600);
const SETTLED_AFTER: Duration = Duration::from_secs(30);
/// The least pause before an interim backup, and the same as a multiple of the time that the last backup
/// took.
const INTERIM_PAUSE: Duration = Duration::from_secs(10);
const INTERIM_FACTOR: u32 = 10;

const STORED: Total = Total("stored_backups");

pub struct TierUpkeep(pub Arc<Backups>);

impl PeriodicJob for TierUpkeep {
    const NAME: &'static str = "tier-upkeep";
    const ACTIVITY: &'static str = "the upkeep of the tiers";
    const TICK: Duration = Duration::from_secs(1);

    fn progress(&self) -> Progress {
        Progress::default().total(STORED)
    }

    async fn pass(&mut self) -> LeaderResult {
        pass(&self.0).await
    }
}

async fn pass(backups: &Backups) -> LeaderResult {
    let manager = &*backups.chunks;
    let row = tiers::read(&*backups.leader.kv())?;
    for id in 1..=row.last_tier {
        let Some(tier) = row.get(id) else {
            sweep::dropped(manager, id, None).await?;
            continue;
        };

        if tier.owner == 0
            || !manager.tiers.is_reachable(id)
            || manager.now() < manager.tiers.with(id, |state| state.retry_at)
        {
            continue;
        }

        let error = match keep_up(backups, tier).await {
            Err(LeaderError::Failed(error)) => {
                tracing::warn!(tier = tier.name, %error, "the upkeep of a tier failed and will be retried");
                record_error(format_args!("tier {}", tier.name), &error.message);
                error.message
            }
            other => other.map(|()| String::new())?,
        };
        manager.tiers.with(id, |state| (state.upkeep_error, state.retry_at) = (error, manager.now() + REST));
    }

    Ok(())
}

async fn keep_up(backups: &Backups, tier: &TierRow) -> LeaderResult {
    let manager = &*backups.chunks;
    let bucket = bucket(manager, tier)?;
    let store = BackupStore::new(bucket.clone(), &backups.leader.master.cluster_id);

    // A stale copy must not publish the newest backup.
    if manager.tiers.with(tier.id, |state| state.swept_version == 0)
        && yields_to_a_copy(backups, tier, &store).await?
    {
        return Ok(());
    }

    // A full bucket fails the backup, and must still be swept.
    let backed_up = match back_up_if_due(backups, tier, &store).await {
        Err(LeaderError::Failed(error)) => Err(error.during("backing up the metadata")),
        other => Ok(other?),
    };
    let row = tiers::read(&*manager.kv())?;
    let Some(tier) = row.get(tier.id) else { return Ok(()) };

    if manager.tiers.with(tier.id, |state| state.swept_version) != row.version {
        if yields_to_a_copy(backups, tier, &store).await? {
            return Ok(());
        }
        store.sweep(|backup| is_expired(tier, row.last_backup, backup)).await?;
        manager.tiers.with(tier.id, |state| state.swept_version = row.version);
    }

    sweep::dropped(manager, tier.id, Some(&bucket)).await?;
    let now = manager.now();
    let settled = backups.leader.elected + SETTLED_AFTER;
    if now >= settled.max(manager.tiers.with(tier.id, |state| state.list_at)) {
        manager.tiers.with(tier.id, |state| state.list_at = now + LIST_EVERY);
        sweep::abandoned(manager, tier, &bucket)
            .await
            .inspect_err(|_| manager.tiers.note_abandoned(tier.id, now))?;
    }
    Ok(backed_up?)
}

/// Disowns the tier's objects if a copy of this cluster uses them too.
async fn yields_to_a_copy(backups: &Backups, tier: &TierRow, store: &BackupStore) -> LeaderResult<bool> {
    let found = store.complete().await?;
    let row = tiers::read(&*backups.leader.kv())?;
    if !found.iter().any(|found| is_of_a_copy(tier, row.last_backup, &found.backup)) {
        return Ok(false);
    }
    change_one(&backups.chunks, tier.id, |tier, _| tier.disown()).await?;
    tracing::error!(
        tier = tier.name,
        "a copy of this cluster uses the tier; this cluster waits for `dfs tier adopt`"
    );
    Ok(true)
}

/// Whether a backup has this cluster's owner, although this cluster has not taken it: the masters'
/// directories were copied.
fn is_of_a_copy(tier: &TierRow, last_backup: u64, backup: &TierBackup) -> bool {
    let clashes = |own: &TierBackup| own.id == backup.id && own.taken_ms != backup.taken_ms;
    backup.owner == tier.owner && (backup.id > last_backup || tier.backups.iter().any(clashes))
}

/// Whether a backup in the bucket has left the row. That is final, because ids are not reused. A former
/// owner's backups that are newer than the restored one were never in the row; they go once they are older
/// than all that are.
fn is_expired(tier: &TierRow, last_backup: u64, backup: &TierBackup) -> bool {
    if backup.owner == tier.owner {
        return backup.id <= last_backup && tier.backups.iter().all(|kept| kept.id != backup.id);
    }
    tier.owners().any(|owner| owner == backup.owner)
        && tier.backups.first().is_some_and(|oldest| backup.taken_ms < oldest.taken_ms)
}

async fn back_up_if_due(backups: &Backups, tier: &TierRow, store: &BackupStore) -> LeaderResult {
    let manager = &*backups.chunks;
    let master = &backups.leader.master;
    let settings = tier.settings();
    let now_ms = master.env.clock.system_ms();
    let newest = tier.backups.iter().rfind(|backup| backup.chunk_bound.is_some() && !backup.is_interim);

    // If the clock was set back, the age comes from this leader's own timer.
    let since_ms = || {
        manager
            .now()
            .saturating_sub(
                manager.tiers.with(tier.id, |state| state.backed_up_at).max(backups.leader.elected),
            )
            .as_millis() as u64
    };

    let is_old = |backup: &TierBackup| {
        now_ms.saturating_sub(backup.taken_ms).max(since_ms()) / 1000 >= settings.backup_every_s
    };

    // A restored copy must not displace the original's backups as the newest.
    if tier.awaits_adoption {
        return Ok(());
    }

    let began = manager.now();
    let is_scheduled = settings.backup_every_s > 0;
    let unfinished = tier.backups.last().filter(|last| last.chunk_bound.is_none());
    let is_interim = !(manager.tiers.with(tier.id, |state| std::mem::take(&mut state.wants_backup))
        || unfinished.is_some_and(|last| !last.is_interim)
        || (is_scheduled && newest.is_none_or(is_old)));

    // Earlier backups refer to the local chunks of newly uploaded data, and these are about to be deleted.
    let is_outdated =
        is_scheduled && manager.tiers.with(tier.id, |state| !state.is_backed_up && state.interim_at <= began);
    if is_interim && !is_outdated && unfinished.is_none() {
        return Ok(());
    }

    let backup = change_one(manager, tier.id, |tier, last_backup| {
        *last_backup += 1;
        let taken_ms = now_ms.max(tier.backups.last().map_or(0, |last| last.taken_ms + 1));
        let backup =
            TierBackup { id: *last_backup, taken_ms, owner: tier.owner, chunk_bound: None, is_interim };
        tier.backups.retain(|earlier| earlier.chunk_bound.is_some());
        tier.backups.push(backup);
        backup
    })
    .await?;

    manager.tiers.with(tier.id, |state| state.is_backed_up = true);
    let export = Export::begin(master, Some(WrappingKey::of_cluster(&master.key))).await;
    let chunk_bound = Some(master.cluster()?.next_chunk);
    store
        .upload(
            &BackupName { backup, history: backups.leader.history.clone() },
            export.map_err(|status| FsError::new(ErrorCode::ErrorIo, status.message()))?,
        )
        .await?;

    change_one(manager, tier.id, |tier, _| {
        tier.backups.iter_mut().filter(|own| **own == backup).for_each(|own| own.chunk_bound = chunk_bound);
        tier.backups.retain(|other| !other.is_interim || other.id == backup.id);
        let kept = tier.settings().backups_kept.max(1) as usize + usize::from(is_interim);
        tier.backups.drain(..tier.backups.len().saturating_sub(kept));
    })
    .await?;

    let now = manager.now();
    manager.tiers.with(tier.id, |state| {
        state.interim_at = now + INTERIM_PAUSE.max(now.saturating_sub(began) * INTERIM_FACTOR);
        if !is_interim {
            state.backed_up_at = now;
        }
    });

    tracing::info!(tier = tier.name, backup = backup.id, "a backup was stored in a tier");
    STORED.add(1);
    Ok(())
}
