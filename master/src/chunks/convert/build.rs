//! The orders that build a converted chunk and read all of it back.

use super::error::ConvertError;
use crate::chunks::manager::ChunkManager;
use crate::chunks::nodes::OrderError;
use crate::chunks::rewrite::{self, ChunkSpec, RewrittenChunk};
use crate::chunks::{reencrypt, repair, replicas, stripe};
use dfs_env::defect::{self, Defect};
use dfs_proto::token::Rights;
use dfs_proto::v1::order::Op;
use dfs_proto::v1::{EncodeOrder, FragmentTarget, GatherOrder, OrderDone, UploadOrder, VerifyOrder};
use dfs_proto::{ByteLen, ChunkId, Epoch, NodeId};
use futures::future::join_all;
use std::time::Duration;

/// Succeeds when every replica, fragment and object is durable and verified. `limit`: bytes a second.
pub async fn build(
    manager: &ChunkManager,
    new_chunk: &RewrittenChunk<'_>,
    spec: &ChunkSpec<'_>,
    limit: u64,
    yields: bool,
) -> Result<(), ConvertError> {
    let form = new_chunk.description.form.unwrap_or_default();
    let mut gather =
        GatherOrder { is_conversion: !yields, ..rewrite::gather_order(manager, new_chunk, spec, limit) };
    if form.tier != 0 || spec.sources[0].form().tier_only {
        gather.wait_ms += 2000 * spec.length / dfs_bucket::BYTES_PER_SECOND_MIN;
    }

    // A daemon that has the first source reads it locally. The choice is random, so that a retry can avoid a
    // faulty one.
    let (servers, _) = stripe::route(manager, &spec.sources[0]);
    let cut_off = manager.tiers.readability().failing_daemons(form.tier);
    let worker = servers.into_iter().min_by_key(|node| {
        (cut_off.contains(node), manager.nodes.health(*node), manager.leader.master.env.random())
    });
    let worker = worker.ok_or(ConvertError::NoSource)?;
    let wait = Duration::from_millis(gather.wait_ms);
    let order = |op: Op| async move {
        repair::order_within(manager, worker, &op, wait).await.map_err(blame(manager, worker))
    };

    if form.tier != 0 {
        order(Op::Upload(UploadOrder {
            contents: Some(gather.clone()),
            tier: form.tier,
            owner: new_chunk.description.owner,
        }))
        .await?;
    }

    if form.is_coded() {
        let target = |(node, id): (NodeId, ChunkId)| FragmentTarget {
            node: node.get(),
            address: manager.nodes.address(node).unwrap_or_default(),
            token: reencrypt::token(manager, id, Rights::APPEND),
        };
        let targets = new_chunk.files().map(target).collect();
        let encoded =
            order(Op::Encode(EncodeOrder { contents: Some(gather), form: Some(form), targets })).await?;
        if read_back(manager, new_chunk, form.fragment_len(spec.length)).await? != encoded.fragments {
            return Err(ConvertError::FragmentsDiffer);
        }
    } else if form.has_replicas() {
        rewrite::build_replicas(new_chunk, gather).await.map_err(ConvertError::Replica)?;
        read_back(manager, new_chunk, spec.length).await?;
    }

    Ok(())
}

/// Seals each file, which syncs it, and has its daemon read it from the disk. Returns their checksums.
async fn read_back(
    manager: &ChunkManager,
    new_chunk: &RewrittenChunk<'_>,
    length: u64,
) -> Result<Vec<u32>, ConvertError> {
    let files: Vec<_> = new_chunk.files().collect();
    let results =
        join_all(files.clone().into_iter().map(|(node, id)| verify(manager, node, id, length))).await;
    files
        .into_iter()
        .zip(results)
        .map(|((node, _), done)| done.map(|done| done.checksum).map_err(blame(manager, node)))
        .collect()
}

async fn verify(
    manager: &ChunkManager,
    node: NodeId,
    id: ChunkId,
    length: u64,
) -> Result<OrderDone, OrderError> {
    let sealed = replicas::close_replica(manager, id, Epoch::FIRST.next(), ByteLen(length), node).await?;
    if defect::has(Defect::FragmentsUnverified) {
        return Ok(sealed);
    }

    let verified = repair::order_within(
        manager,
        node,
        &Op::Verify(VerifyOrder { chunk: id.get(), ..VerifyOrder::default() }),
        repair::transfer_timeout(length, 0),
    )
    .await?;

    // A daemon that restarted and found the footer damaged skips the file as unsealed.
    if verified.sealed && verified.length == length {
        Ok(verified)
    } else {
        Err(OrderError::Refused(dfs_proto::v1::ErrorCode::ErrorCorrupt.into()))
    }
}

fn blame(manager: &ChunkManager, node: NodeId) -> impl FnOnce(OrderError) -> ConvertError {
    move |source| ConvertError::Order { address: manager.nodes.address(node).unwrap_or_default(), source }
}
