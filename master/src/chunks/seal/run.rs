//! The seal driver: turns the actions of the seal protocol into commands and daemon orders, and feeds the
//! results back.

use super::plan::{Action, Event, Sealing};
use crate::chunks::manager::ChunkManager;
use crate::chunks::nodes::{self, OrderError};
use crate::chunks::repair;
use crate::chunks::repair::plan::{ReplicaFault, Replicas, Step};
use crate::chunks::replicas::{close_replica, read, record_replica_error};
use crate::chunks::task_queue::Task;
use crate::leader::context::cause_of;
use crate::leader::job::{Total, record_error};
use crate::leader::{LeaderError, LeaderResult, NotLeading, store_failed};
use crate::state;
use dfs_proto::limits::{NODE_DEAD_MS, SEAL_WAIT_MS};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, order, system, system_answer};
use dfs_proto::{ByteLen, ChunkId, Epoch, NodeId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The delay before a failed fill of prepared bytes is retried.
const FILL_RETRY: Duration = Duration::from_secs(5);

const TOO_FEW_REPLICAS: &str =
    "too few replicas are complete; waiting for chunk daemons or free space: see `dfs node ls`";

pub(crate) const SEALED: Total = Total("sealed_chunks");

/// Reveals the inodes that were hidden until the chunk is sealed. False: it is not sealed yet.
pub(crate) fn reveal_if_sealed(manager: &ChunkManager, id: ChunkId) -> bool {
    if !manager.sessions.hides(id) {
        return true;
    }

    let sealed = match state::chunk_state(&*manager.kv(), id) {
        Ok(chunk) => chunk.is_none_or(|chunk| chunk.phase() == Phase::Sealed),
        Err(error) => {
            store_failed("reading a chunk", &error);
            false
        }
    };

    if sealed {
        manager.sessions.show(id, &|| manager.now());
    }
    sealed
}

/// Seals one chunk as far as the available daemons allow. True: it must wait for others.
pub(crate) async fn seal(manager: &ChunkManager, id: ChunkId) -> Result<bool, NotLeading> {
    let Some(prepared) = prepared_in(manager, id) else { return Ok(true) };
    let Some(chunk) = read(manager, id) else { return Ok(false) };
    let (mut sealing, mut action) = Sealing::begin(chunk, prepared, manager.tasks.strays.of(id));
    loop {
        action = match action {
            Action::Fence => {
                let fence = v1::FenceChunk { chunk: id.get() };
                match manager.leader.master.system(system::Op::FenceChunk(fence)).await {
                    Ok(system_answer::Body::Fenced(_)) => {
                        // No commit can be prepared from here on. One that is confirmed meanwhile is
                        // committed by the time the chunk is read.
                        let Some(prepared) = prepared_in(manager, id) else { return Ok(true) };
                        let Some(chunk) = read(manager, id) else { return Ok(false) };
                        sealing.on(Event::Fenced(chunk, prepared))
                    }
                    Err(LeaderError::NotLeading(lost)) => return Err(lost),
                    refused => refuse(&mut sealing, id, "fencing", &refused),
                }
            }
            Action::Ask { epoch, nodes } => ask(manager, &mut sealing, id, epoch, nodes).await,
            Action::Fill { length, from, nodes } => {
                // A live client has resent the prepared bytes to another chunk by now.
                let Some(prepared) = prepared_in(manager, id) else { return Ok(true) };
                let has_space = !prepared.contains(&length) || fill(manager, id, length, &from, &nodes).await;
                // In this order, as above.
                let Some(prepared) = prepared_in(manager, id) else { return Ok(true) };
                let Some(chunk) = read(manager, id) else { return Ok(false) };
                // If the client has resent the bytes meanwhile, they need no space here.
                let waits = !has_space && prepared.contains(&length);
                sealing.on(if waits { Event::NoSpace } else { Event::Filled(chunk, prepared) })
            }
            Action::Seal { epoch, length, nodes } => {
                if length == ByteLen(0) {
                    fence_old_key(manager, id, epoch, &nodes).await;
                }

                let given_up = sealing.given_up(&nodes);
                let sealed = v1::SealedChunk {
                    chunk: id.get(),
                    epoch: epoch.get(),
                    length: length.get(),
                    nodes: nodes.iter().map(|node| node.get()).collect(),
                };

                match manager.leader.master.system(system::Op::SealedChunk(sealed)).await {
                    Ok(_) => {
                        // An unlisted stray would otherwise keep its replica until its next chunk report.
                        let strays =
                            manager.tasks.strays.forget(id).into_iter().filter(|node| !nodes.contains(node));
                        for node in given_up.into_iter().chain(strays) {
                            // An unlisted replica needs no repair.
                            manager.repairs.clear_fault(id, node);
                            manager.tasks.add(Task::Reconcile { node, chunk: id }, false);
                        }

                        // The listed daemons have just confirmed that every byte is on their disks.
                        nodes.iter().for_each(|node| manager.repairs.mark_present(id, *node));
                        tracing::debug!(chunk = %id, length = %length, replicas = nodes.len(), "sealed");
                        SEALED.add(1);
                        repair::consider(manager, id);
                        sealing.on(Event::Sealed)
                    }
                    Err(LeaderError::NotLeading(lost)) => return Err(lost),
                    refused => {
                        refuse(&mut sealing, id, "sealing", &refused);
                        // Perhaps a prepared commit was confirmed meanwhile.
                        return Ok(read(manager, id).is_some_and(|chunk| chunk.phase() == Phase::Fenced));
                    }
                }
            }
            Action::Cut { epoch, length, nodes } => {
                cut(manager, id, epoch, length, nodes).await;
                return Ok(false);
            }
            Action::Discard { nodes } => {
                // Use the replica queue: these daemons were not contacted before, and a hung one would hold
                // up other seals.
                for node in nodes {
                    manager.tasks.add(Task::Reconcile { node, chunk: id }, false);
                }
                return Ok(false);
            }
            Action::Park => {
                tracing::warn!(chunk = %id, "{TOO_FEW_REPLICAS}");
                record_error(format_args!("sealing chunk {id}"), TOO_FEW_REPLICAS);
                return Ok(true);
            }
            Action::Wait | Action::Done => return Ok(false),
        };
    }
}

/// The end offsets of a chunk's prepared commits; None: the store failed (which is logged).
fn prepared_in(manager: &ChunkManager, chunk: ChunkId) -> Option<Vec<ByteLen>> {
    match state::prepared_in(&*manager.kv(), chunk) {
        Ok(found) => Some(found.into_iter().map(|(_, end)| end).collect()),
        Err(error) => {
            store_failed("looking for prepared commits", &error);
            None
        }
    }
}

fn refuse(
    sealing: &mut Sealing,
    chunk: ChunkId,
    activity: &str,
    answer: &LeaderResult<system_answer::Body>,
) -> Action {
    tracing::debug!(%chunk, ?answer, what = activity, "a seal command failed");
    record_error(format_args!("{activity} chunk {chunk}"), cause_of(answer));
    sealing.on(Event::Refused)
}

/// Orders the daemons to fence, and waits until the protocol has its next action.
async fn ask(
    manager: &ChunkManager,
    sealing: &mut Sealing,
    chunk: ChunkId,
    epoch: Epoch,
    nodes: Vec<NodeId>,
) -> Action {
    // Right after an election daemons are still reconnecting. Wait longer, so that their replicas are not
    // given up.
    let since_election = manager.now().saturating_sub(manager.leader.elected);
    let dead = Duration::from_millis(NODE_DEAD_MS);
    let arriving = if sealing.is_new() { dead } else { dead.saturating_sub(since_election) };
    let wait = Duration::from_millis(SEAL_WAIT_MS).max(arriving);
    let deadline = Instant::now() + wait;
    let op = order::Op::Fence(v1::FenceOrder { chunk: chunk.get(), epoch: epoch.get() });

    let mut orders: FuturesUnordered<_> = nodes
        .into_iter()
        .map(|node| {
            let op = &op;
            async move { (node, fence_one(manager, node, op, deadline).await) }
        })
        .collect();

    while let Some((node, result)) = orders.next().await {
        let event = match result {
            Ok(done) if done.sealed => Event::FoundSealed(node, ByteLen(done.length)),
            Ok(done) => Event::Answered(node, ByteLen(done.length)),
            Err(error) => {
                tracing::info!(%chunk, node = nodes::hex(node), %error, "not fenced");
                record_replica_error("fencing", chunk, node, &error);
                if matches!(error, OrderError::TimedOut) {
                    manager.nodes.suspect(node);
                }
                Event::Failed(node)
            }
        };

        match sealing.on(event) {
            Action::Wait => {}
            action => return action,
        }
    }

    sealing.on(Event::TimeUp)
}

/// Fences an empty chunk on its daemons if its data key is outdated. The protocol needs no daemon for an
/// empty chunk, but a client that has not noticed the key change must not store plaintext in it, even
/// uncommitted.
async fn fence_old_key(manager: &ChunkManager, id: ChunkId, epoch: Epoch, nodes: &[NodeId]) {
    if read(manager, id).is_none_or(|chunk| chunk.data_key >= manager.current_key()) {
        return;
    }
    let op = &order::Op::Fence(v1::FenceOrder { chunk: id.get(), epoch: epoch.get() });
    let deadline = Instant::now() + Duration::from_millis(SEAL_WAIT_MS);
    let orders = nodes.iter().map(|node| async move {
        if let Err(error) = fence_one(manager, *node, op, deadline).await {
            tracing::info!(chunk = %id, node = nodes::hex(*node), %error, "not fenced");
            record_replica_error("fencing", id, *node, &error);
        }
    });
    futures::future::join_all(orders).await;
}

/// Orders one daemon to fence. Retries until the deadline if its disk is slow.
async fn fence_one(
    manager: &ChunkManager,
    node: NodeId,
    op: &order::Op,
    deadline: Instant,
) -> Result<v1::OrderDone, OrderError> {
    loop {
        match manager.nodes.order(manager.leader.number, node, op, deadline).await {
            Err(OrderError::Slow(_)) if Instant::now() < deadline => {}
            result => return result,
        }
    }
}

/// Orders `nodes` to extend their replicas of a fenced chunk from `from`. The protocol queries them next,
/// after a delay if the copies failed. False: their disks cannot take the bytes; another daemon then got a
/// copy, if any has space.
async fn fill(
    manager: &ChunkManager,
    id: ChunkId,
    length: ByteLen,
    from: &[NodeId],
    nodes: &[NodeId],
) -> bool {
    let Some(chunk) = read(manager, id) else { return true };
    let longer = &v1::ChunkState { committed: length.get(), ..chunk };
    let copies = nodes.iter().copied().map(|node| async move {
        // Files are inaccessible until the chunk is sealed, so the repair bandwidth limit does not apply.
        let copied = repair::copy(manager, longer, node, from, false, 0).await;
        if copied.is_ok() {
            manager.repairs.clear_fault(id, node);
        }
        copied.err()
    });

    let mut failed: Vec<OrderError> = futures::future::join_all(copies).await.into_iter().flatten().collect();
    // One successful copy gives the bytes a majority.
    if failed.len() < nodes.len() {
        return true;
    }

    if failed.iter().any(repair::is_disk_fault)
        && let Some(other) = place_replacement(manager, longer, nodes)
    {
        // Records that are corrupt in the longer replicas may be intact in the others.
        let sources = [from, nodes].concat();
        match repair::copy(manager, longer, other, &sources, false, 0).await {
            Ok(()) => {
                manager.tasks.strays.add(id, other);
                return false;
            }
            Err(error) => {
                if !matches!(error, OrderError::Refused(_)) {
                    // The daemon may still be copying. Query it before ordering yet another copy.
                    manager.tasks.strays.add(id, other);
                }
                failed.push(error);
            }
        }
    }

    if only_lacks_space(&failed) {
        return false;
    }

    tokio::time::sleep(FILL_RETRY).await;
    true
}

/// Whether the copies failed only for lack of space. If a source failed too, the bytes may be corrupt there,
/// and waiting would not help. A daemon that went away meanwhile says nothing about the bytes.
fn only_lacks_space(failed: &[OrderError]) -> bool {
    let by_source =
        |error: &OrderError| matches!(error, OrderError::Refused(_)) && !repair::is_disk_fault(error);
    failed.iter().any(repair::is_disk_fault) && !failed.iter().any(by_source)
}

/// A daemon with space for one more replica of a chunk, to replace those of `lacking`.
fn place_replacement(manager: &ChunkManager, chunk: &v1::ChunkState, lacking: &[NodeId]) -> Option<NodeId> {
    let fault = ReplicaFault { missing: true, away: false, rebuild_failed: true };
    let faults: BTreeMap<NodeId, ReplicaFault> = lacking.iter().map(|node| (*node, fault)).collect();
    let length = ByteLen(chunk.committed);
    let holders = manager.nodes.holders(chunk);
    let candidates = manager.nodes.candidates_for(length);
    let mut random = || manager.leader.master.env.random();
    let replicas = Replicas::new(chunk, &holders, &faults);
    match replicas.next(&candidates, &*manager.placement, length, &mut random) {
        Step::Copy { to, .. } => Some(to),
        Step::Drop { .. } | Step::Nothing => None,
    }
}

/// Orders the daemons to close their replicas. A daemon that does not is ordered again when it reports.
async fn cut(manager: &ChunkManager, chunk: ChunkId, epoch: Epoch, length: ByteLen, nodes: Vec<NodeId>) {
    let orders = nodes.into_iter().filter(|node| manager.nodes.is_attached(*node)).map(|node| async move {
        if let Err(error) = close_replica(manager, chunk, epoch, length, node).await {
            tracing::info!(%chunk, node = nodes::hex(node), %error, "not closed");
            record_replica_error("closing", chunk, node, &error);
            // The retry reveals whether the replica is corrupt.
            manager.tasks.add(Task::Reconcile { node, chunk }, false);
        }
    });
    futures::future::join_all(orders).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunks::reconcile::{Report, evaluate};
    use dfs_proto::FsError;
    use dfs_proto::v1::ErrorCode;

    #[test]
    fn prepared_bytes_wait_for_space_though_the_daemon_that_had_some_went_away() {
        let refused = |code| OrderError::Refused(FsError::new(code, "no copy"));
        let full = || refused(ErrorCode::ErrorNoSpace);
        assert!(only_lacks_space(&[full()]));
        assert!(only_lacks_space(&[full(), OrderError::Away]));
        assert!(only_lacks_space(&[full(), OrderError::TimedOut]));
        assert!(!only_lacks_space(&[full(), refused(ErrorCode::ErrorCorrupt)]));
        assert!(!only_lacks_space(&[OrderError::Away]), "it may have space");
    }

    #[test]
    fn a_replica_that_was_sealed_at_another_length_is_asked() {
        let chunk = v1::ChunkState {
            chunk: 5,
            phase: Phase::Sealed.into(),
            committed: 50,
            live: 50,
            nodes: vec![1],
            ..v1::ChunkState::default()
        };

        let report = |length| {
            let found = v1::ChunkFound { chunk: 5, length, sealed: true, ..v1::ChunkFound::default() };
            evaluate(NodeId(1), &found, Some(&chunk), &v1::ClusterRow::default())
        };
        assert!(matches!(report(50), Report::Fine));
        assert!(matches!(report(90), Report::Task(Task::Reconcile { .. })));
        assert!(matches!(report(40), Report::Task(Task::Reconcile { .. })));
    }
}
