//! The deletion of chunks' objects. Every decision follows committed state that no later command reverses.

use super::propose;
use crate::chunks::manager::ChunkManager;
use crate::leader::LeaderResult;
use crate::state::forms::tiers;
use dfs_bucket::Bucket;
use dfs_bucket::chunk_objects::{ChunkObjects, chunk_of, directory};
use dfs_proto::FsResult;
use dfs_proto::v1::{ForgetObjects, TierRow, tier_step};
use futures::future::try_join_all;

const PAGE: usize = 256;
const DELETES_AT_ONCE: usize = 16;

async fn delete(bucket: &Bucket, names: &[String]) -> FsResult<()> {
    for some in names.chunks(DELETES_AT_ONCE) {
        try_join_all(some.iter().map(|name| bucket.delete(name))).await?;
    }
    Ok(())
}

/// Deletes the objects of dropped chunks that no backup in a bucket needs, and then their rows. A removed
/// tier has no `bucket`: its objects stay with its backups, and only the rows go.
pub async fn dropped(manager: &ChunkManager, id: u32, bucket: Option<&Bucket>) -> LeaderResult {
    let mut after = 0;
    loop {
        let mut page = tiers::dropped(&*manager.kv(), id, after, PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        after = *last;

        if let Some(bucket) = bucket {
            let all = tiers::read(&*manager.kv())?;
            let mut names = Vec::new();
            let owners: Vec<u64> = all.get(id).into_iter().flat_map(TierRow::owners).collect();
            page.retain(|(chunk, row)| owners.contains(&row.owner) && !tiers::is_held(&all, *chunk, row));

            for (chunk, row) in &page {
                let objects = ChunkObjects {
                    history: manager.leader.history.clone(),
                    owner: row.owner,
                    chunk: *chunk,
                    length: row.length,
                };

                names.extend(
                    objects
                        .blocks()
                        .filter(|offset| objects.ends_object(*offset))
                        .map(|offset| objects.name(offset)),
                );
            }

            delete(bucket, &names).await?;
        }

        let chunks: Vec<u64> = page.into_iter().map(|(chunk, _)| chunk).collect();
        if !chunks.is_empty() {
            propose(manager, tier_step::Op::Forget(ForgetObjects { tier: id, chunks })).await?;
        }
        tokio::task::yield_now().await;
    }
}

/// Lists this cluster's objects, and deletes those of abandoned uploads.
pub async fn abandoned(manager: &ChunkManager, tier: &TierRow, bucket: &Bucket) -> LeaderResult {
    // An upload that was under way in the restored backup may be part of a newer one.
    let keeps_newer = !manager.leader.master.cluster()?.newer.is_empty();
    for owner in Vec::from_iter(tier.owners().filter(|owner| *owner == tier.owner || !keeps_newer)) {
        let directory = directory(&manager.leader.history, owner);
        let mut after = String::new();
        while let Some(page) = bucket.list(&directory, &mut after).await? {
            let mut names = Vec::new();
            for name in page {
                if let Some(chunk) = chunk_of(&name)
                    && tiers::is_abandoned(&*manager.kv(), tier.id, chunk)?
                {
                    names.push(format!("{directory}/{name}"));
                }
            }
            delete(bucket, &names).await?;
        }
    }

    Ok(())
}
