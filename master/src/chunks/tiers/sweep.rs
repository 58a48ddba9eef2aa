//! The deletion of chunks' objects, in the order that `plan.rs` explains.

use super::{plan, propose};
use crate::chunks::manager::ChunkManager;
use crate::leader::LeaderResult;
use crate::leader::job::Total;
use crate::state::forms::tiers;
use dfs_bucket::Bucket;
use dfs_bucket::chunk_objects::directory;
use dfs_proto::FsResult;
use dfs_proto::v1::{ForgetObjects, TierRow, tier_step};
use futures::future::try_join_all;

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
) -> LeaderResult {
    let mut after = 0;
    loop {
        let page = tiers::dropped(&*manager.kv(), tier, after, PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        after = *last;

        let chunks = if let Some(bucket) = bucket {
            let row = tiers::read(&*manager.kv())?;
            let deletion = plan::select_dropped(&page, &row, tier, &manager.leader.history);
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

/// Lists this cluster's objects, and deletes those of abandoned uploads.
pub async fn delete_abandoned_objects(
    manager: &ChunkManager,
    tier: &TierRow,
    bucket: &Bucket,
) -> LeaderResult {
    let is_abandoned = |chunk| tiers::is_abandoned(&*manager.kv(), tier.id, chunk);
    for owner in plan::owners_to_list(tier, &manager.leader.master.cluster()?) {
        let directory = directory(&manager.leader.history, owner);
        let mut after = String::new();
        while let Some(page) = bucket.list(&directory, &mut after).await? {
            delete(bucket, &plan::select_abandoned(&directory, &page, is_abandoned)?).await?;
        }
    }
    Ok(())
}
