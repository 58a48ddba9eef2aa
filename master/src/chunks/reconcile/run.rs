//! The tasks that check and delete one replica.

use super::plan;
use crate::chunks::manager::ChunkManager;
use crate::chunks::nodes::{self, OrderError};
use crate::chunks::repair;
use crate::chunks::repair::plan::Replicas;
use crate::chunks::replicas::{
    self, ORDER_WAIT, check_replica, close_replica, read, record_fault, record_replica_error,
};
use crate::chunks::task_queue::{After, Task};
use crate::leader::job::Total;
use crate::leader::{NotLeading, store_failed};
use crate::state;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, order, system};
use dfs_proto::{ByteLen, ChunkId, Epoch, NodeId};
use std::time::Duration;
use tokio::time::Instant;

/// How long a job waits for a chunk that is being repaired before it goes to the end of the queue.
const CLAIM_WAIT: Duration = Duration::from_secs(2);

pub(crate) const DELETED: Total = Total("deleted_replicas");

/// Closes a replica of a sealed chunk, and lists it again if it was dropped and is needed. A replica that
/// cannot be closed is missing or corrupt.
pub(crate) async fn reconcile_replica(
    manager: &ChunkManager,
    node: NodeId,
    id: ChunkId,
) -> Result<After, NotLeading> {
    // A detached daemon sends a chunk report when it returns.
    if !manager.nodes.is_attached(node) {
        return Ok(After::Done);
    }

    let again = After::Another(Task::Reconcile { node, chunk: id });
    let Some(claim) = manager.repairs.claimed(id, Instant::now() + CLAIM_WAIT).await else {
        return Ok(again);
    };
    // The drop of a chunk deletes only its listed replicas.
    let Some(chunk) = read(manager, id) else { return Ok(After::Another(Task::Delete { node, chunk: id })) };

    let listed = chunk.nodes.contains(&node.get());
    match chunk.phase() {
        // Closing it at the length in this state would cut off bytes that are kept for a newer backup.
        Phase::Sealed if chunk.live == 0 && replicas::is_kept(manager, id) => return Ok(After::Done),
        Phase::Sealed if listed && chunk.committed == 0 => {
            // Nothing depends on the response, and a hung daemon must not block the jobs for the other
            // replicas.
            drop(claim);
            discard(manager, node, &chunk).await;
            return Ok(After::Done);
        }
        Phase::Sealed => {}
        // Only sealed chunks are repaired, and the writer may keep this one open and idle for days.
        Phase::Open if listed && chunk.committed > 0 => {
            return Ok(seal_if_lacking(manager, node, &chunk).await);
        }
        Phase::Open | Phase::Fenced => return Ok(After::Done),
    }

    if !listed && is_whole(manager, &chunk) {
        return Ok(After::Another(Task::Delete { node, chunk: id }));
    }

    let length = ByteLen(chunk.committed);
    match close_replica(manager, id, Epoch(chunk.epoch), length, node).await {
        Ok(_) if listed => manager.repairs.mark_present(id, node),
        Ok(_) => {
            let add = v1::AddReplica { chunk: id.get(), node: node.get() };
            manager.repairs.clear_fault(id, node);
            let _listing = manager.repairs.listing.read().await;
            if let Err(error) = manager.leader.master.system(system::Op::AddReplica(add)).await {
                let error = error.into_failure()?;
                tracing::info!(
                    chunk = %id,
                    node = nodes::hex(node),
                    %error,
                    "a replica was found but not counted"
                );
                record_replica_error("counting the replica of", id, node, &error);
                if read(manager, id).is_none() {
                    return Ok(After::Another(Task::Delete { node, chunk: id }));
                }
            }
        }
        Err(OrderError::Refused(error)) if error.code == v1::ErrorCode::ErrorUnavailable => {
            record_replica_error("closing", id, node, &error);
            return Ok(again);
        }
        Err(OrderError::Refused(error)) if listed => record_fault(manager, id, node, &error),
        Err(OrderError::Refused(error)) => {
            tracing::info!(chunk = %id, node = nodes::hex(node), %error, "cannot close an uncounted replica");
            return Ok(After::Another(Task::Delete { node, chunk: id }));
        }
        // Retry: the daemon does not report a missing replica again.
        Err(error @ (OrderError::Away | OrderError::TimedOut | OrderError::Slow(_))) => {
            tracing::info!(chunk = %id, node = nodes::hex(node), %error, "not closed");
            record_replica_error("closing", id, node, &error);
            return Ok(again);
        }
    }

    repair::consider(manager, id);
    Ok(After::Done)
}

/// Orders a daemon to truncate its replica of an empty sealed chunk. There is no retry: leftovers go when the
/// chunk is dropped.
async fn discard(manager: &ChunkManager, node: NodeId, chunk: &v1::ChunkState) {
    let id = ChunkId(chunk.chunk);
    match close_replica(manager, id, Epoch(chunk.epoch), ByteLen(0), node).await {
        Ok(_) => manager.repairs.mark_present(id, node),
        Err(error) => {
            tracing::debug!(chunk = %id, node = nodes::hex(node), %error, "nothing was cut off");
        }
    }
}

/// Has an open chunk sealed if a daemon lacks committed bytes of it. Asks the daemon again, because its
/// report may predate the last commits.
async fn seal_if_lacking(manager: &ChunkManager, node: NodeId, chunk: &v1::ChunkState) -> After {
    let id = ChunkId(chunk.chunk);
    let again = After::Another(Task::Reconcile { node, chunk: id });
    // Fence at the current epoch, so that the writer can continue.
    let op = order::Op::Fence(v1::FenceOrder { chunk: chunk.chunk, epoch: chunk.epoch });
    match manager.nodes.order(manager.leader.number, node, &op, Instant::now() + ORDER_WAIT).await {
        Ok(done) if done.length >= chunk.committed => {
            // A disk that hung is back. Its fault would keep the chunk open if the other holders are away.
            manager.repairs.mark_present(id, node);
            After::Done
        }
        // The daemon sends a chunk report when it returns.
        Err(OrderError::Away) => After::Done,
        Err(error @ (OrderError::TimedOut | OrderError::Slow(_))) => {
            record_replica_error("checking", id, node, error);
            again
        }
        // Refused: its disk fails, or the chunk was fenced meanwhile.
        Ok(_) | Err(OrderError::Refused(_)) => After::Another(Task::Seal(id)),
    }
}

fn is_whole(manager: &ChunkManager, chunk: &v1::ChunkState) -> bool {
    let holders = manager.nodes.holders(chunk);
    let faults = manager.repairs.faults(ChunkId(chunk.chunk));
    Replicas::new(chunk, &holders, &faults).is_whole()
}

/// Orders a daemon to delete an unlisted replica. The decision uses the applied state, under the chunk's
/// claim. The replicas of a detached daemon are checked when it returns.
pub(crate) async fn delete(manager: &ChunkManager, node: NodeId, id: ChunkId) -> After {
    let again = After::Another(Task::Delete { node, chunk: id });
    let Some(_claim) = manager.repairs.claimed(id, Instant::now() + CLAIM_WAIT).await else { return again };
    if !manager.nodes.is_attached(node) || !is_garbage(manager, node, id) || replicas::is_kept(manager, id) {
        return After::Done;
    }

    // A restored state may list daemons whose replicas moved to this one long ago.
    if !others_confirm_replicas(manager, node, id).await {
        return After::Another(Task::Reconcile { node, chunk: id });
    }

    let op = order::Op::Delete(v1::DeleteOrder { chunk: id.get() });
    match manager.nodes.order(manager.leader.number, node, &op, Instant::now() + ORDER_WAIT).await {
        Ok(_) => {
            DELETED.add(1);
            After::Done
        }
        Err(OrderError::Away) => After::Done,
        Err(OrderError::Refused(error)) => {
            tracing::warn!(chunk = %id, node = nodes::hex(node), %error, "not deleted");
            record_replica_error("deleting", id, node, &error);
            After::Done
        }
        Err(error @ (OrderError::TimedOut | OrderError::Slow(_))) => {
            record_replica_error("deleting", id, node, error);
            again
        }
    }
}

/// Whether the listed daemons confirm now that they have their replicas. True without asking if the chunk is
/// not needed.
async fn others_confirm_replicas(manager: &ChunkManager, node: NodeId, id: ChunkId) -> bool {
    let needed = read(manager, id).filter(|chunk| replicas::is_needed(manager, chunk));
    let Some(chunk) = needed else { return true };
    let holders = manager.nodes.holders(&chunk);
    let faults = manager.repairs.faults(id);
    let relied = Replicas::new(&chunk, &holders, &faults).relied_without(node);
    let asked = relied.iter().map(|other| check_replica(manager, id, *other));
    !relied.is_empty() && !futures::future::join_all(asked).await.contains(&false)
}

/// Whether a daemon's replica is garbage: its chunk was dropped, or is sealed, does not list it and is safe
/// without it.
fn is_garbage(manager: &ChunkManager, node: NodeId, id: ChunkId) -> bool {
    let kv = manager.kv();
    // In the order that `plan.rs` requires.
    let read = state::cluster_row(&*kv)
        .and_then(|cluster| Ok((cluster, state::is_reserved(&*kv, id)?, state::chunk_state(&*kv, id)?)));
    let Ok((cluster, is_reserved, chunk)) = read.map_err(|error| store_failed("reading a chunk", &error))
    else {
        return false;
    };

    let is_dispensable = |chunk: &v1::ChunkState| {
        let holders = manager.nodes.holders(chunk);
        let faults = manager.repairs.faults(id);
        !replicas::is_needed(manager, chunk) || Replicas::new(chunk, &holders, &faults).is_safe_without(node)
    };
    plan::ChunkRows { id, cluster, is_reserved, chunk }.is_garbage_on(node, is_dispensable)
}
