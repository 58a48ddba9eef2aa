//! Replica reconciliation: compares a daemon's chunk report with the applied state, then closes, re-adds or deletes each replica
//! that differs.

use super::manager::ChunkManager;
use super::nodes::{self, OrderError};
use super::queue::{After, Job};
use super::repair;
use super::repair::plan::Replicas;
use super::replicas::{self, ORDER_WAIT, cut_one, is_there, note_flaw, read};
use crate::leader::{NotLeading, store_failed};
use crate::state;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, order, system};
use dfs_proto::{ByteLen, ChunkId, Epoch, NodeId};
use std::time::Duration;
use tokio::time::Instant;

/// How long a job waits for a chunk that is being repaired before it goes to the end of the queue.
const CLAIM_WAIT: Duration = Duration::from_secs(2);

/// Closes a replica of a sealed chunk, and counts it again if it had been given up and is needed. What cannot be closed is
/// missing or damaged.
pub(super) async fn mend(manager: &ChunkManager, node: NodeId, id: ChunkId) -> Result<After, NotLeading> {
    // One that is away reports when it is back.
    if !manager.nodes.is_attached(node) {
        return Ok(After::Done);
    }
    let again = After::Another(Job::Mend { node, chunk: id });
    let Some(claim) = manager.repairs.claimed(id, Instant::now() + CLAIM_WAIT).await else {
        return Ok(again);
    };
    let Some(chunk) = read(manager, id) else { return Ok(After::Done) };
    let listed = chunk.nodes.contains(&node.get());
    match chunk.phase() {
        // Closed at the length that this state knows, it would lose what is kept.
        Phase::Sealed if chunk.live == 0 && replicas::is_kept(manager, id) => return Ok(After::Done),
        Phase::Sealed if listed && chunk.committed == 0 => {
            // Nothing depends on the answer, and a daemon that hangs is not to keep the others from theirs.
            drop(claim);
            discard(manager, node, &chunk).await;
            return Ok(After::Done);
        }
        Phase::Sealed => {}
        // Only sealed chunks are repaired, and whoever appends to it may have nothing to append for days.
        Phase::Open if listed && chunk.committed > 0 => {
            return Ok(seal_if_lacking(manager, node, &chunk).await);
        }
        Phase::Open | Phase::Fenced => return Ok(After::Done),
    }
    if !listed && is_whole(manager, &chunk) {
        return Ok(After::Another(Job::Delete { node, chunk: id }));
    }
    let length = ByteLen(chunk.committed);
    match cut_one(manager, id, Epoch(chunk.epoch), length, node).await {
        Ok(_) if listed => manager.repairs.is_there(id, node),
        Ok(_) => {
            let add = v1::AddReplica { chunk: id.get(), node: node.get() };
            manager.repairs.mended(id, node);
            if let Err(error) = manager.leader.master.system(system::Op::AddReplica(add)).await? {
                tracing::info!(chunk = %id, node = nodes::hex(node), %error, "a replica was found but not counted");
            }
        }
        Err(OrderError::Refused(error)) if listed => note_flaw(manager, id, node, &error),
        Err(OrderError::Refused(error)) => {
            tracing::info!(chunk = %id, node = nodes::hex(node), %error, "cannot close an uncounted replica");
            return Ok(After::Another(Job::Delete { node, chunk: id }));
        }
        // What is missing altogether is not reported again.
        Err(error @ (OrderError::Away | OrderError::TimedOut | OrderError::Slow(_))) => {
            tracing::info!(chunk = %id, node = nodes::hex(node), %error, "not closed");
            return Ok(again);
        }
    }
    repair::consider(manager, id);
    Ok(After::Done)
}

/// Has a daemon cut off what it was sent of a sealed chunk without bytes, if anything. It is told once: what stays goes when the chunk is dropped.
async fn discard(manager: &ChunkManager, node: NodeId, chunk: &v1::ChunkState) {
    let id = ChunkId(chunk.chunk);
    match cut_one(manager, id, Epoch(chunk.epoch), ByteLen(0), node).await {
        Ok(_) => manager.repairs.is_there(id, node),
        Err(error) => {
            tracing::debug!(chunk = %id, node = nodes::hex(node), %error, "nothing was cut off");
        }
    }
}

/// An open chunk is to be sealed if a daemon lacks committed bytes of it, as it says now: what it reported may be older than the
/// last commits.
async fn seal_if_lacking(manager: &ChunkManager, node: NodeId, chunk: &v1::ChunkState) -> After {
    let id = ChunkId(chunk.chunk);
    let again = After::Another(Job::Mend { node, chunk: id });
    // At the epoch that it has anyway: whoever appends may go on.
    let op = order::Op::Fence(v1::FenceOrder { chunk: chunk.chunk, epoch: chunk.epoch });
    match manager.nodes.order(manager.leader.number, node, &op, Instant::now() + ORDER_WAIT).await {
        Ok(done) if done.length >= chunk.committed => After::Done,
        // It reports when it is back.
        Err(OrderError::Away) => After::Done,
        Err(OrderError::TimedOut | OrderError::Slow(_)) => again,
        // Refused: its disk fails, or the chunk was fenced meanwhile.
        Ok(_) | Err(OrderError::Refused(_)) => After::Another(Job::Seal(id)),
    }
}

fn is_whole(manager: &ChunkManager, chunk: &v1::ChunkState) -> bool {
    let (holders, flaws) = (manager.nodes.holders(chunk), manager.repairs.flaws(ChunkId(chunk.chunk)));
    Replicas::new(chunk, &holders, &flaws).is_whole()
}

/// Has a daemon delete a replica that does not count, judged by what is applied while nobody else may change that. One that
/// is away has its replicas judged when it is back.
pub(super) async fn delete(manager: &ChunkManager, node: NodeId, id: ChunkId) -> After {
    let again = After::Another(Job::Delete { node, chunk: id });
    let Some(_claim) = manager.repairs.claimed(id, Instant::now() + CLAIM_WAIT).await else { return again };
    if !manager.nodes.is_attached(node) || !is_garbage(manager, node, id) || replicas::is_kept(manager, id) {
        return After::Done;
    }
    // A restored state may list daemons that have long handed the chunk on to this one.
    if !others_have_it(manager, node, id).await {
        return After::Another(Job::Mend { node, chunk: id });
    }
    let op = order::Op::Delete(v1::DeleteOrder { chunk: id.get() });
    match manager.nodes.order(manager.leader.number, node, &op, Instant::now() + ORDER_WAIT).await {
        Ok(_) | Err(OrderError::Away) => After::Done,
        Err(OrderError::Refused(error)) => {
            tracing::warn!(chunk = %id, node = nodes::hex(node), %error, "not deleted");
            After::Done
        }
        Err(OrderError::TimedOut | OrderError::Slow(_)) => again,
    }
}

/// Whether those whose replicas of a chunk count say, now, that they have them; of a chunk that nobody needs nobody is asked.
async fn others_have_it(manager: &ChunkManager, node: NodeId, id: ChunkId) -> bool {
    let needed = read(manager, id).filter(|chunk| replicas::is_needed(manager, chunk));
    let Some(chunk) = needed else { return true };
    let (holders, flaws) = (manager.nodes.holders(&chunk), manager.repairs.flaws(id));
    let relied = Replicas::new(&chunk, &holders, &flaws).relied_without(node);
    let asked = relied.iter().map(|other| is_there(manager, id, *other));
    !relied.is_empty() && !futures::future::join_all(asked).await.contains(&false)
}

/// Whether nobody needs a daemon's replica: its chunk was dropped, or is sealed, does not list it and is safe without it.
fn is_garbage(manager: &ChunkManager, node: NodeId, id: ChunkId) -> bool {
    let kv = manager.kv();
    // In this order: a number that was not given then is none of ours; what is reserved may become a chunk at any moment, what
    // is not never does.
    let read = state::cluster_row(&*kv)
        .and_then(|cluster| Ok((cluster, state::is_reserved(&*kv, id)?, state::chunk_state(&*kv, id)?)));
    match read {
        Ok((_, false, Some(chunk))) => {
            let (holders, flaws) = (manager.nodes.holders(&chunk), manager.repairs.flaws(id));
            let safe = !replicas::is_needed(manager, &chunk)
                || Replicas::new(&chunk, &holders, &flaws).is_safe_without(node);
            chunk.phase() == Phase::Sealed && !chunk.nodes.contains(&node.get()) && safe
        }
        // Numbers are given once: one that was given and is not there any more was dropped.
        Ok((Some(cluster), false, None)) => state::was_given(&cluster, id),
        Ok((_, true, _) | (None, false, None)) => false,
        Err(error) => {
            store_failed("reading a chunk", &error);
            false
        }
    }
}

/// What a daemon's report means for one chunk it has.
pub enum Report {
    Fine,
    Job(Job),
    /// Of no chunk that there ever was: left alone.
    Unknown,
    /// One that counts. If the chunk is not sealed, it is to be: only then it is repaired.
    Damaged,
    /// Sealed, of a chunk that this state has not sealed yet, by a daemon that it does not list.
    Stray,
}

/// Judges one replica by what the daemon found and by what was applied.
pub fn judge(
    node: NodeId,
    found: &v1::ChunkFound,
    chunk: Option<&v1::ChunkState>,
    cluster: &v1::ClusterRow,
) -> Report {
    let id = ChunkId(found.chunk);
    let Some(chunk) = chunk else {
        return if state::was_given(cluster, id) {
            Report::Job(Job::Delete { node, chunk: id })
        } else {
            Report::Unknown
        };
    };
    let listed = chunk.nodes.contains(&node.get());
    // What was short when the report began may have been filled since, and sealed: it is asked.
    let short = found.length < chunk.committed;
    match chunk.phase() {
        Phase::Open | Phase::Fenced if listed && found.damaged => Report::Damaged,
        Phase::Open if listed && short => Report::Job(Job::Mend { node, chunk: id }),
        Phase::Open => Report::Fine,
        Phase::Fenced if found.sealed && !listed => Report::Stray,
        Phase::Fenced => Report::Job(Job::Seal(id)),
        Phase::Sealed => match (listed, found.damaged) {
            (true, true) => Report::Damaged,
            // One that is longer was copied for a seal that came to less: it says so when it is asked.
            (true, false) if found.sealed && found.length == chunk.committed => Report::Fine,
            (false, true) => Report::Job(Job::Delete { node, chunk: id }),
            (_, false) => Report::Job(Job::Mend { node, chunk: id }),
        },
    }
}
