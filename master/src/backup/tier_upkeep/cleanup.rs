//! The deletions of one pass over a tier: steps 4 and 5 of `plan.rs`, and what other clusters have left.

use super::plan::{self, Now};
use crate::backup::in_bucket::BackupStore;
use crate::chunks::manager::ChunkManager;
use crate::chunks::tiers::claims::plan::Wait;
use crate::chunks::tiers::claims::{Claimant, DeletionGate};
use crate::chunks::tiers::sweep;
use crate::chunks::tiers::upkeep_state::UpkeepStates;
use crate::leader::LeaderResult;
use crate::state::forms::tiers;
use dfs_bucket::Bucket;
use dfs_bucket::chunk_objects::directory;
use dfs_proto::FsResult;
use dfs_proto::v1::TierBackup;

pub struct Cleanup<'a> {
    pub manager: &'a ChunkManager,
    pub states: &'a UpkeepStates,
    pub claimant: &'a Claimant,
    pub bucket: &'a Bucket,
    pub store: &'a BackupStore,
    pub tier: u32,
}

impl Cleanup<'_> {
    /// Returns why some unused objects have stayed.
    pub async fn run(&self, now: Now) -> LeaderResult<Option<Wait>> {
        // Each sweep has its own gate, so that it is repeated only for the owners that it has left.
        let [mut backups, mut dropped, mut uploads, mut leftover] =
            std::array::from_fn(|_| DeletionGate::new(self.manager, self.claimant));

        self.delete_expired_backups(&mut backups).await?;
        sweep::delete_dropped_objects(self.manager, self.tier, Some(self.bucket), &mut dropped).await?;
        self.delete_abandoned_uploads(now, &mut uploads)
            .await
            .inspect_err(|_| self.states.note_abandoned(self.tier, now.since_boot))?;
        self.delete_leftover(&mut leftover).await?;

        let gates = [dropped, backups, uploads, leftover];
        Ok(gates.into_iter().flat_map(|gate| gate.waits.into_values()).find(|wait| *wait != Wait::Answers))
    }

    /// Notices a copy of this cluster that has no claim, and disowns the tier if this may be the copy.
    pub async fn look_for_foreign_backups(&self) -> LeaderResult {
        let mut found = self.complete_backups().await?;
        let row = tiers::read(&*self.manager.kv())?;
        let Some(tier) = row.get(self.tier) else { return Ok(()) };

        // Several tiers may have the same bucket and prefix.
        for other in row.tiers.iter().filter(|other| other.id != tier.id) {
            found
                .retain(|backup| backup.owner != other.owner && !other.former_owners.contains(&backup.owner));
        }

        let shares_earlier_owner = self.claimant.with(|watch| watch.observe_backups(&found));
        let shares_current_owner = found.iter().any(|found| plan::is_of_a_copy(tier, row.last_backup, found));
        if shares_earlier_owner || shares_current_owner {
            self.claimant.disown(self.manager).await?;
        }
        Ok(())
    }

    async fn complete_backups(&self) -> FsResult<Vec<TierBackup>> {
        let all = self.store.complete().await?.into_iter();
        Ok(all
            .filter(|found| found.history == self.manager.leader.history)
            .map(|found| found.backup)
            .collect())
    }

    fn keeps_newer(&self) -> FsResult<bool> {
        Ok(!self.manager.leader.master.cluster()?.newer.is_empty())
    }

    async fn delete_expired_backups(&self, gate: &mut DeletionGate<'_>) -> LeaderResult {
        let version = tiers::read(&*self.manager.kv())?.version;
        let row_has_changed = self.states.with(self.tier, |state| state.swept_version != version);
        let deferred = self.states.with(self.tier, |state| state.deferred_backups.clone());
        if !row_has_changed && !deferred.into_iter().any(|owner| gate.permits(owner)) {
            return Ok(());
        }

        self.look_for_foreign_backups().await?;
        let row = tiers::read(&*self.manager.kv())?;
        let Some(tier) = row.get(self.tier) else { return Ok(()) };
        let keeps_newer = self.keeps_newer()?;
        self.store
            .sweep(|found| {
                plan::is_expired(tier, row.last_backup, keeps_newer, found) && gate.permits(found.owner)
            })
            .await?;

        self.states.with(self.tier, |state| {
            state.swept_version = row.version;
            state.deferred_backups = gate.waits.keys().copied().collect();
        });
        Ok(())
    }

    async fn delete_abandoned_uploads(&self, now: Now, gate: &mut DeletionGate<'_>) -> LeaderResult {
        let is_due = self.states.with(self.tier, |state| plan::take_due_listing(state, now));
        let deferred = self.states.with(self.tier, |state| state.deferred_uploads.clone());
        if !is_due && !deferred.into_iter().any(|owner| gate.permits(owner)) {
            return Ok(());
        }

        let tier = self.claimant.row(self.manager)?;
        let mut unused = sweep::delete_abandoned_objects(self.manager, &tier, self.bucket, gate).await?;
        self.states.with(self.tier, |state| state.deferred_uploads = gate.waits.keys().copied().collect());

        let backups = self.complete_backups().await?;
        let deferred_backups = self.states.with(self.tier, |state| state.deferred_backups.clone());
        unused.retain(|owner| {
            let has_backup =
                deferred_backups.contains(owner) || backups.iter().any(|backup| backup.owner == *owner);
            !has_backup && !self.claimant.with(|watch| watch.identifies_a_claim(*owner))
        });
        sweep::forget_owners(self.manager, &tier, &unused).await
    }

    async fn have_objects(&self, owners: &[u64]) -> FsResult<bool> {
        for owner in owners {
            let chunks = directory(&self.manager.leader.history, *owner);
            if self.bucket.list(&chunks, &mut String::new()).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(self.complete_backups().await?.iter().any(|backup| owners.contains(&backup.owner)))
    }

    /// The claim goes last: it is the only record of whose the objects were.
    async fn delete_leftover(&self, gate: &mut DeletionGate<'_>) -> LeaderResult {
        let keeps_newer = self.keeps_newer()?;
        let next = || self.claimant.with(|watch| watch.next_leftover(keeps_newer));
        let Some(leftover) = next() else { return Ok(()) };
        if !leftover.may_delete_objects && self.have_objects(&leftover.owners).await? {
            self.claimant.with(|watch| watch.keep_leftover(leftover.claim));
            return Ok(());
        }
        if !leftover.owners.iter().all(|owner| gate.permits(*owner)) {
            return Ok(());
        }

        if leftover.may_delete_objects {
            self.store
                .sweep(|found| leftover.owners.contains(&found.owner) && gate.permits(found.owner))
                .await?;
            for owner in &leftover.owners {
                sweep::delete_leftover_objects(self.manager, self.tier, self.bucket, *owner, gate).await?;
            }
        }

        if gate.waits.is_empty() && next().as_ref() == Some(&leftover) {
            self.claimant.store(self.manager)?.delete(self.tier, leftover.claim).await?;
        }
        Ok(())
    }
}
