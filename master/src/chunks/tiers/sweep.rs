//! The deletion of chunks' objects, in the order that `plan.rs` explains.

use super::claims::DeletionGate;
use super::{change_one, plan, propose};
use crate::chunks::manager::ChunkManager;
use crate::leader::LeaderResult;
use crate::leader::job::Total;
use crate::state::forms::tiers;
use dfs_bucket::Bucket;
use dfs_bucket::chunk_objects::directory;
use dfs_proto::v1::{ForgetObjects, TierRow, tier_step};
use dfs_proto::{ChunkId, FsResult};
use futures::future::try_join_all;
use std::io;

const PAGE: usize = 256;
const DELETES_AT_ONCE: usize = 16;

pub const DELETED: Total = Total("deleted_objects");

async fn delete(bucket: &Bucket, names: &[String]) -> FsResult<()> {
    for batch in names.chunks(DELETES_AT_ONCE) {
        try_join_all(batch.iter().map(|name| bucket.delete(name))).await?;
        DELETED.add(batch.len());
    }
    Ok(())
}

/// Deletes the objects of dropped chunks that no backup in a bucket needs, and then their rows. A removed
/// tier has no `bucket`: its objects stay with its backups, and only the rows go.
pub async fn delete_dropped_objects(
    manager: &ChunkManager,
    tier: u32,
    bucket: Option<&Bucket>,
    gate: &mut DeletionGate<'_>,
) -> LeaderResult {
    let mut after = 0;
    loop {
        let page = tiers::dropped(&*manager.kv(), tier, after, PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        after = *last;

        let chunks = if let Some(bucket) = bucket {
            let row = tiers::read(&*manager.kv())?;
            let deletion =
                plan::select_dropped(&page, &row, tier, &manager.leader.history, |owner| gate.permits(owner));
            delete(bucket, &deletion.objects).await?;
            deletion.chunks
        } else {
            page.into_iter().map(|(chunk, _)| chunk).collect()
        };

        if !chunks.is_empty() {
            propose(manager, tier_step::Op::Forget(ForgetObjects { tier, chunks })).await?;
        }
        tokio::task::yield_now().await;
    }
}

/// Lists this cluster's objects, and deletes those of abandoned uploads. Returns the owners that had none at
/// all.
pub async fn delete_abandoned_objects(
    manager: &ChunkManager,
    tier: &TierRow,
    bucket: &Bucket,
    gate: &mut DeletionGate<'_>,
) -> LeaderResult<Vec<u64>> {
    let is_abandoned = |chunk| tiers::is_abandoned(&*manager.kv(), tier.id, chunk);
    let mut empty = Vec::new();
    for owner in plan::owners_to_list(tier, &manager.leader.master.cluster()?) {
        if delete_listed(manager, bucket, owner, gate, is_abandoned).await? == 0 {
            empty.push(owner);
        }
    }
    Ok(empty)
}

/// Deletes what a cluster that is gone has uploaded under an owner of its own.
pub async fn delete_leftover_objects(
    manager: &ChunkManager,
    tier: u32,
    bucket: &Bucket,
    owner: u64,
    gate: &mut DeletionGate<'_>,
) -> LeaderResult {
    let is_foreign = |chunk| tiers::owner_of(&*manager.kv(), tier, chunk).map(|own| own != Some(owner));
    delete_listed(manager, bucket, owner, gate, is_foreign).await.map(drop)
}

/// Returns how many objects it has listed.
async fn delete_listed(
    manager: &ChunkManager,
    bucket: &Bucket,
    owner: u64,
    gate: &mut DeletionGate<'_>,
    is_unused: impl Fn(ChunkId) -> io::Result<bool> + Copy,
) -> LeaderResult<usize> {
    let directory = directory(&manager.leader.history, owner);
    let mut after = String::new();
    let mut listed = 0;
    while let Some(page) = bucket.list(&directory, &mut after).await? {
        listed += page.len();
        let unused = plan::select_abandoned(&directory, &page, is_unused)?;
        if !unused.is_empty() && !gate.permits(owner) {
            break;
        }
        delete(bucket, &unused).await?;
    }
    Ok(listed)
}

/// Takes the spent ones among `unused` out of the tier's former owners.
pub async fn forget_owners(manager: &ChunkManager, tier: &TierRow, unused: &[u64]) -> LeaderResult {
    let spent = plan::spent_owners(tier, |owner| unused.contains(&owner));
    if spent.is_empty() {
        return Ok(());
    }
    change_one(manager, tier.id, |tier, _| tier.former_owners.retain(|owner| !spent.contains(owner))).await
}
