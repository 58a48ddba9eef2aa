//! The seal driver: turns the actions of the seal protocol into commands and daemon orders, and feeds the results back.

use super::plan::{Action, Event, Sealing};
use crate::chunks::manager::ChunkManager;
use crate::chunks::nodes::{self, OrderError};
use crate::chunks::queue::Job;
use crate::chunks::repair;
use crate::chunks::repair::plan::{Flaw, Replicas, Step};
use crate::chunks::replicas::{cut_one, read};
use crate::leader::{NotLeading, store_failed};
use crate::state;
use dfs_proto::limits::{NODE_DEAD_MS, SEAL_WAIT_MS};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, order, system, system_answer};
use dfs_proto::{ByteLen, ChunkId, Epoch, FsError, NodeId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// When it is tried again to bring prepared bytes to a daemon that lacks them.
const FILL_AGAIN: Duration = Duration::from_secs(5);

/// Shows the inodes that were hidden until the chunk was sealed. False: it is not.
pub(crate) fn show(manager: &ChunkManager, id: ChunkId) -> bool {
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

/// Seals one chunk as far as the daemons that are there allow. True: it must wait for others.
pub(crate) async fn seal(manager: &ChunkManager, id: ChunkId) -> Result<bool, NotLeading> {
    let Some(prepared) = prepared_in(manager, id) else { return Ok(true) };
    let Some(chunk) = read(manager, id) else { return Ok(false) };
    let (mut sealing, mut action) = Sealing::begin(chunk, prepared, manager.strays.of(id));
    loop {
        action = match action {
            Action::Fence => {
                let fence = v1::FenceChunk { chunk: id.get() };
                match manager.leader.master.system(system::Op::FenceChunk(fence)).await? {
                    Ok(system_answer::Body::Fenced(_)) => {
                        // From here on nothing more is prepared. What is confirmed meanwhile is committed by the time the chunk is read.
                        let Some(prepared) = prepared_in(manager, id) else { return Ok(true) };
                        let Some(chunk) = read(manager, id) else { return Ok(false) };
                        sealing.on(Event::Fenced(chunk, prepared))
                    }
                    refused => refuse(&mut sealing, id, "fencing", &refused),
                }
            }
            Action::Ask { epoch, nodes } => ask(manager, &mut sealing, id, epoch, nodes).await,
            Action::Fill { length, from, nodes } => {
                // A client that lives has sent them again by now, into another chunk.
                let Some(prepared) = prepared_in(manager, id) else { return Ok(true) };
                let has_room = !prepared.contains(&length) || fill(manager, id, length, &from, &nodes).await;
                // In this order, as above.
                let Some(prepared) = prepared_in(manager, id) else { return Ok(true) };
                let Some(chunk) = read(manager, id) else { return Ok(false) };
                // A client that has sent them again meanwhile needs no room for them here.
                let waits = !has_room && prepared.contains(&length);
                sealing.on(if waits { Event::NoRoom } else { Event::Filled(chunk, prepared) })
            }
            Action::Seal { epoch, length, nodes } => {
                let given_up = sealing.given_up(&nodes);
                let sealed = v1::SealedChunk {
                    chunk: id.get(),
                    epoch: epoch.get(),
                    length: length.get(),
                    nodes: nodes.iter().map(|node| node.get()).collect(),
                };
                match manager.leader.master.system(system::Op::SealedChunk(sealed)).await? {
                    Ok(_) => {
                        // A stray that does not count would keep its replica until it reports again.
                        let strays =
                            manager.strays.forget(id).into_iter().filter(|node| !nodes.contains(node));
                        for node in given_up.into_iter().chain(strays) {
                            // What does not count needs no mending.
                            manager.repairs.mended(id, node);
                            manager.jobs.add(Job::Mend { node, chunk: id }, false);
                        }
                        // The others have just said that they have every byte on their disks.
                        nodes.iter().for_each(|node| manager.repairs.is_there(id, *node));
                        tracing::debug!(chunk = %id, length = %length, replicas = nodes.len(), "sealed");
                        repair::consider(manager, id);
                        sealing.on(Event::Sealed)
                    }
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
                // Not in this lane: they were not asked before, and one that hangs would hold up other seals.
                for node in nodes {
                    manager.jobs.add(Job::Mend { node, chunk: id }, false);
                }
                return Ok(false);
            }
            Action::Park => {
                tracing::warn!(chunk = %id, "too few replicas are complete; waiting for chunk daemons or free space: see `dfs node ls`");
                return Ok(true);
            }
            Action::Wait | Action::Done => return Ok(false),
        };
    }
}

/// Up to where prepared commits need a chunk; None: the store failed, which is told.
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
    what: &str,
    answer: &Result<system_answer::Body, FsError>,
) -> Action {
    tracing::debug!(%chunk, ?answer, what, "a seal command failed");
    sealing.on(Event::Refused)
}

/// Has the daemons fence, and waits until it is decided what comes next.
async fn ask(
    manager: &ChunkManager,
    sealing: &mut Sealing,
    chunk: ChunkId,
    epoch: Epoch,
    nodes: Vec<NodeId>,
) -> Action {
    // Right after an election daemons are only coming back: one that is not here yet is not given up.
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

/// Has one daemon fence. While there is time, one whose disk is slow is asked again.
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

/// Has daemons make longer replicas of a fenced chunk from those of others. Whether they did is asked next; if one did
/// not, after a while. False: their disks cannot take them; another daemon has made one then, if any has room.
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
        // Files are out of reach until it is sealed: it does not share what repair may take.
        let copied = repair::copy(manager, longer, node, from, false, 0).await;
        if copied.is_ok() {
            manager.repairs.mended(id, node);
        }
        copied.err()
    });
    let mut failed: Vec<OrderError> = futures::future::join_all(copies).await.into_iter().flatten().collect();
    // With one more of them most have the bytes.
    if failed.len() < nodes.len() {
        return true;
    }
    if failed.iter().any(repair::is_disk_fault)
        && let Some(other) = place_beside(manager, longer, nodes)
    {
        // What is damaged in the longer ones may be good in the others.
        let sources = [from, nodes].concat();
        match repair::copy(manager, longer, other, &sources, false, 0).await {
            Ok(()) => {
                manager.strays.add(id, other);
                return false;
            }
            Err(error) => {
                if !matches!(error, OrderError::Refused(_)) {
                    // It may still be making it: it is asked before yet another one is told to.
                    manager.strays.add(id, other);
                }
                failed.push(error);
            }
        }
    }
    if only_lacks_room(&failed) {
        return false;
    }
    tokio::time::sleep(FILL_AGAIN).await;
    true
}

/// Whether only room is missing. If a source failed, too, the bytes may be damaged where they are: there is
/// nothing to wait for. A daemon that went away meanwhile says nothing about them.
fn only_lacks_room(failed: &[OrderError]) -> bool {
    let by_source =
        |error: &OrderError| matches!(error, OrderError::Refused(_)) && !repair::is_disk_fault(error);
    failed.iter().any(repair::is_disk_fault) && !failed.iter().any(by_source)
}

/// A daemon with room for one more replica of a chunk, in place of those of `lacking`.
fn place_beside(manager: &ChunkManager, chunk: &v1::ChunkState, lacking: &[NodeId]) -> Option<NodeId> {
    let flaw = Flaw { missing: true, away: false, hopeless: true };
    let flaws: BTreeMap<NodeId, Flaw> = lacking.iter().map(|node| (*node, flaw)).collect();
    let length = ByteLen(chunk.committed);
    let (holders, candidates) = (manager.nodes.holders(chunk), manager.nodes.candidates_for(length));
    let mut random = || manager.leader.master.env.random();
    let replicas = Replicas::new(chunk, &holders, &flaws);
    match replicas.next(&candidates, &*manager.placement, length, &mut random) {
        Step::Copy { to, .. } => Some(to),
        Step::Drop { .. } | Step::Nothing => None,
    }
}

/// Has the replicas closed. One that does not is told again when its daemon reports.
async fn cut(manager: &ChunkManager, chunk: ChunkId, epoch: Epoch, length: ByteLen, nodes: Vec<NodeId>) {
    let orders = nodes.into_iter().filter(|node| manager.nodes.is_attached(*node)).map(|node| async move {
        if let Err(error) = cut_one(manager, chunk, epoch, length, node).await {
            tracing::info!(%chunk, node = nodes::hex(node), %error, "not closed");
            // Asked again, it says whether it is damaged.
            manager.jobs.add(Job::Mend { node, chunk }, false);
        }
    });
    futures::future::join_all(orders).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunks::reconcile::{Report, judge};
    use dfs_proto::v1::ErrorCode;

    #[test]
    fn prepared_bytes_wait_for_room_though_the_daemon_that_had_some_went_away() {
        let refused = |code| OrderError::Refused(FsError::new(code, "no copy"));
        let full = || refused(ErrorCode::ErrorNoSpace);
        assert!(only_lacks_room(&[full()]));
        assert!(only_lacks_room(&[full(), OrderError::Away]));
        assert!(only_lacks_room(&[full(), OrderError::TimedOut]));
        assert!(!only_lacks_room(&[full(), refused(ErrorCode::ErrorCorrupt)]));
        assert!(!only_lacks_room(&[OrderError::Away]), "it may have room");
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
            judge(NodeId(1), &found, Some(&chunk), &v1::ClusterRow::default())
        };
        assert!(matches!(report(50), Report::Fine));
        assert!(matches!(report(90), Report::Job(Job::Mend { .. })));
        assert!(matches!(report(40), Report::Job(Job::Mend { .. })));
    }
}
