//! The check of erasure-coded and tiered chunks. It follows that of their local files, whose faults are
//! recorded by then.

use super::lost_files::{Loss, Lost};
use super::{AT_ONCE, Replies, read_chunks, report};
use crate::chunks::manager::ChunkManager;
use crate::chunks::stripe::Stripe;
use crate::chunks::tiers::health;
use crate::chunks::tiers::scrub::{self, Blocks};
use crate::chunks::{host_loss, reencrypt, replicas};
use crate::leader::LeaderResult;
use crate::state;
use dfs_proto::v1::{ChunkState, ErrorCode, FsckReply};
use dfs_proto::{ChunkId, FsError, FsResult};
use futures::StreamExt;

pub async fn check(
    manager: &ChunkManager,
    deep: bool,
    replies: &Replies,
    reply: &mut FsckReply,
    lost: &mut Lost,
) -> LeaderResult {
    let mut after = ChunkId(0);
    let mut dependence = host_loss::Dependence::default();
    while manager.uses_forms() {
        let mut page = read_chunks(manager, after).await?;
        let Some(last) = page.last() else { break };
        after = ChunkId(last.chunk);
        page.retain(|chunk| chunk.form.is_some() && chunk.live > 0);
        for stripe in page.iter().filter_map(|chunk| Stripe::of(manager, chunk)) {
            dependence.note(&manager.nodes, &stripe);
        }

        let mut checks = futures::stream::iter(page)
            .map(|chunk| check_chunk(manager, chunk, deep))
            .buffer_unordered(AT_ONCE);
        while let Some((problem, loss)) = checks.next().await {
            report(replies, reply, problem.as_slice()).await?;
            lost.chunks.extend(loss);
        }
        lost.limit(manager).await?;
    }

    // The leader has read the objects, but clients read them through the daemons.
    let row = state::forms::tiers::read(&*manager.kv())?;
    for tier in &row.tiers {
        let has_data = state::forms::tiers::next_live(&*manager.kv(), tier.id, 0)?.is_some();
        if let Some(failure) = health::daemon_failure(manager, tier.id).filter(|_| has_data) {
            report(replies, reply, &[format!("tier {}: {}", tier.name, failure.text)]).await?;
        }
    }

    report(replies, reply, &dependence.warnings()).await
}

/// Returns a problem, and an entry for [`Lost`].
async fn check_chunk(
    manager: &ChunkManager,
    chunk: ChunkState,
    deep: bool,
) -> (Option<String>, Option<(ChunkId, Loss)>) {
    let id = ChunkId(chunk.chunk);
    let objects = check_objects(manager, &chunk, deep).await;
    // Its data may have moved meanwhile.
    let current = || {
        replicas::read(manager, id)
            .filter(|chunk| chunk.live > 0)
            .and_then(|chunk| Stripe::of(manager, &chunk))
    };
    let Some(stripe) = current() else { return (None, None) };

    let is_local = stripe.is_readable_from(|holder| manager.nodes.is_attached(holder.node));
    let is_damaged = objects.as_ref().is_err_and(dfs_bucket::is_damage);

    let mut problem = objects.as_ref().err().map(|error| {
        format!(
            "chunk {id}: its objects {}: {}",
            if is_damaged { "are missing or damaged" } else { "were not checked" },
            error.message
        )
    });

    if !is_local && objects != Ok(true) {
        let objects_are_unchecked = objects.is_err() && !is_damaged;
        let may_return = objects_are_unchecked || !stripe.is_lost(&manager.nodes);
        return (problem, Some((id, if may_return { Loss::Unchecked } else { Loss::Certain })));
    }

    if is_damaged {
        scrub::upload_again(manager, id);
    }

    let server = stripe.servers(manager).into_iter().find(|node| manager.nodes.is_attached(*node));
    let needs_authentication = deep && !chunk.form().has_replicas();
    if let Some(node) = server.filter(|_| needs_authentication)
        && !reencrypt::is_authentic(manager, id, node).await
        && current().is_some()
    {
        problem = Some(format!("chunk {id}: its data could not be authenticated"));
    }
    (problem, None)
}

/// Checks that each object has its full length, or with `deep` every block. False: the chunk is in no tier.
async fn check_objects(manager: &ChunkManager, chunk: &ChunkState, deep: bool) -> FsResult<bool> {
    let row = state::forms::tiers::read(&*manager.kv())?;
    let Some(tier) = row.get(chunk.form().tier) else { return Ok(false) };
    if !manager.tiers.is_reachable(tier.id) {
        return Err(FsError::new(ErrorCode::ErrorUnavailable, format!("tier {} is unreachable", tier.name)));
    }

    scrub::check(manager, tier, chunk, if deep { Blocks::All } else { Blocks::None }).await?;
    Ok(true)
}
