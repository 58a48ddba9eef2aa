//! The repair job: copies and drops replicas, the most urgent chunks first, with a bounded number of copies in flight.

use super::plan::{Replicas, Step, Urgency};
use super::queue::Claim;
use crate::chunks::manager::ChunkManager;
use crate::chunks::nodes::{OrderError, hex};
use crate::chunks::placement::Candidate;
use crate::chunks::queue::Job;
use crate::chunks::replicas;
use crate::leader::NotLeading;
use crate::leader::supervisor::BackgroundJob;
use dfs_proto::limits::{COPIES_PER_NODE, COPY_WAIT_MS, SLOWEST_COPY};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, ChunkState, ErrorCode, order, system};
use dfs_proto::{ByteLen, ChunkId, NodeId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The most steps carried out at once; how many of them are copies depends on the number of daemons.
const STEPS_AT_ONCE: usize = 256;
/// How many chunks may wait when one that is merely in an uneven place is added.
const MOVES_MAX: usize = 64;
/// How many times in a row that many are looked at.
const ROUNDS: usize = 8;
/// How often it is looked whether a daemon that is copying still lives.
const LOOK: Duration = Duration::from_secs(1);

/// The job that copies and drops replicas.
pub struct Repairer(pub Arc<ChunkManager>);

impl BackgroundJob for Repairer {
    async fn run(self) {
        let Self(manager) = self;
        let repairs = &manager.repairs;
        let mut running = FuturesUnordered::new();
        loop {
            if repairs.inner().closed {
                return;
            }
            while running.len() < STEPS_AT_ONCE
                && let Some((chunk, claim, step)) = next(&manager)
            {
                if let Step::Copy { to, .. } = &step {
                    repairs.begin(*to);
                    manager.nodes.expect(*to, i64::try_from(chunk.committed).unwrap_or(i64::MAX));
                }
                running.push(carry_out(&manager, chunk, claim, step));
            }
            tokio::select! {
                Some(result) = running.next(), if !running.is_empty() => {
                    if result.is_err() {
                        return;
                    }
                }
                () = repairs.wake.notified() => {}
            }
        }
    }
}

/// The next thing to do. Chunks that need nothing, or for which nothing can be done, leave the queue: the census finds them
/// again. Those for which every daemon is busy stay.
fn next(manager: &ChunkManager) -> Option<(ChunkState, Claim<'_>, Step)> {
    let repairs = &manager.repairs;
    let candidates = manager.nodes.candidates();
    let (free, all_free) = {
        let free: Vec<_> = candidates.iter().filter(|one| repairs.has_slot(one.node)).cloned().collect();
        let all_free = free.len() == candidates.len();
        (free, all_free)
    };
    for _ in 0..ROUNDS {
        let (step, forgotten) = first_step(manager, &candidates, &free, all_free);
        if step.is_some() || !forgotten {
            return step;
        }
    }
    // There may be very many of which nothing is to be done: copies that are being made are looked at in between.
    repairs.wake.notify_one();
    None
}

/// Goes through the most urgent chunks: a step, and whether any of them left the queue without one.
fn first_step<'a>(
    manager: &'a ChunkManager,
    candidates: &[Candidate],
    free: &[Candidate],
    all_free: bool,
) -> (Option<(ChunkState, Claim<'a>, Step)>, bool) {
    let (repairs, mut forgotten) = (&manager.repairs, false);
    for id in repairs.first() {
        let Some(chunk) = sealed(manager, id) else {
            repairs.forget(id);
            forgotten = true;
            continue;
        };
        let (holders, flaws) = (manager.nodes.holders(&chunk), repairs.flaws(id));
        let mut random = || manager.leader.master.env.random();
        let capacity = ByteLen(chunk.committed);
        let replicas = Replicas::new(&chunk, &holders, &flaws);
        match replicas.next(free, &*manager.placement, capacity, &mut random) {
            Step::Nothing => {
                let busy = !all_free
                    && replicas.next(candidates, &*manager.placement, capacity, &mut random) != Step::Nothing;
                if !busy {
                    match replicas.urgency() {
                        // The census comes by sooner than anything about it changes, and there may be many.
                        Some(_) => repairs.rest(id, manager.now()),
                        None => repairs.forget(id),
                    }
                    forgotten = true;
                }
            }
            step => {
                // Somebody else may have claimed it this very moment; it is looked at again then.
                let Some(claim) = repairs.claim(id) else { continue };
                repairs.forget(id);
                return (Some((chunk, claim, step)), forgotten);
            }
        }
    }
    (None, forgotten)
}

/// A sealed chunk with bytes that are needed, as applied.
fn sealed(manager: &ChunkManager, id: ChunkId) -> Option<ChunkState> {
    // Files may be about to move into one that was made for them: until then a single replica is wanted of it.
    // This is looked at before the chunk is read: if it is over, what is read is what the files want.
    let is_busy = manager.compactions.is_busy(id);
    let needed = |chunk: &ChunkState| {
        let awaits_files = chunk.live == 0 && is_busy;
        chunk.phase() == Phase::Sealed && !awaits_files && replicas::is_needed(manager, chunk)
    };
    replicas::read(manager, id).filter(needed)
}

async fn carry_out(
    manager: &ChunkManager,
    chunk: ChunkState,
    claim: Claim<'_>,
    step: Step,
) -> Result<(), NotLeading> {
    let id = ChunkId(chunk.chunk);
    let again = match step {
        Step::Copy { to, sources, anew } => {
            let limit = manager.leader.master.settings.repair_bandwidth;
            let copied = copy(manager, &chunk, to, &sources, anew, limit).await.is_ok();
            let bytes = copied.then_some(chunk.committed);
            manager.repairs.end(id, to, manager.now(), bytes);
            if copied {
                count(manager, &chunk, to).await?
            } else {
                manager.repairs.inner().is_hopeless(id, to)
            }
        }
        Step::Drop { node, relied } => drop_replica(manager, id, node, &relied).await?,
        Step::Nothing => false,
    };
    drop(claim);
    if again {
        consider(manager, id);
    }
    Ok(())
}

/// Has a daemon make a replica, at most `limit` bytes of it a second (0: no limit). Bounded by its length and the daemon's life.
pub async fn copy(
    manager: &ChunkManager,
    chunk: &ChunkState,
    to: NodeId,
    sources: &[NodeId],
    anew: bool,
    limit: u64,
) -> Result<(), OrderError> {
    let id = ChunkId(chunk.chunk);
    let op = order::Op::Copy(v1::CopyOrder {
        chunk: chunk.chunk,
        epoch: chunk.epoch,
        length: chunk.committed,
        capacity: chunk.capacity,
        sources: sources.iter().filter_map(|node| manager.nodes.address(*node)).collect(),
        bytes_per_second: limit,
        anew,
    });
    let wait = bytes_wait(chunk.committed, limit);
    match order_within(manager, to, &op, wait).await {
        Ok(_) => {
            tracing::info!(chunk = %id, node = hex(to), length = chunk.committed, anew, "a replica was created");
            Ok(())
        }
        Err(error) => {
            tracing::warn!(chunk = %id, node = hex(to), %error, "a replica could not be created");
            // Next time another daemon is asked.
            if is_disk_fault(&error) {
                manager.repairs.hopeless(id, to, manager.now());
            }
            Err(error)
        }
    }
}

/// Whether a daemon made no replica because its disk has failed or is full. Sources that fail are not its fault.
pub fn is_disk_fault(error: &OrderError) -> bool {
    let OrderError::Refused(error) = error else { return false };
    matches!(error.code, ErrorCode::ErrorIo | ErrorCode::ErrorNoSpace)
}

/// How long something may take that moves so many bytes, at most `limit` of them a second (0: no limit) together with others.
pub fn bytes_wait(bytes: u64, limit: u64) -> Duration {
    let slowest = match limit {
        0 => SLOWEST_COPY,
        limit => SLOWEST_COPY.min(limit / (2 * COPIES_PER_NODE as u64)).max(1),
    };
    Duration::from_millis(COPY_WAIT_MS) + Duration::from_secs(bytes / slowest)
}

/// Orders something that takes a while. Bounded by that, and by the daemon's life.
pub async fn order_within(
    manager: &ChunkManager,
    to: NodeId,
    op: &order::Op,
    wait: Duration,
) -> Result<v1::OrderDone, OrderError> {
    let ordered = manager.nodes.order(manager.leader.number, to, op, Instant::now() + wait);
    let dead = async {
        while !manager.nodes.is_gone(to) {
            tokio::time::sleep(LOOK).await;
        }
    };
    tokio::select! {
        result = ordered => result,
        () = dead => Err(OrderError::Away),
    }
}

/// A daemon has a whole replica: it counts. True: the chunk is to be looked at again.
async fn count(manager: &ChunkManager, chunk: &ChunkState, node: NodeId) -> Result<bool, NotLeading> {
    let id = ChunkId(chunk.chunk);
    if !chunk.nodes.contains(&node.get()) {
        let add = v1::AddReplica { chunk: chunk.chunk, node: node.get() };
        if let Err(error) = manager.leader.master.system(system::Op::AddReplica(add)).await? {
            // The chunk may have been dropped meanwhile; what was copied is found by the next report.
            tracing::info!(chunk = %id, node = hex(node), %error, "a replica was created but not counted");
            manager.jobs.add(Job::Delete { node, chunk: id }, false);
            return Ok(false);
        }
    }
    manager.repairs.mended(id, node);
    Ok(true)
}

/// A replica counts no more, and its daemon is told. True: the chunk is to be looked at again.
async fn drop_replica(
    manager: &ChunkManager,
    id: ChunkId,
    node: NodeId,
    relied: &[NodeId],
) -> Result<bool, NotLeading> {
    // They say that they have it, now; a seal of what is sealed changes nothing.
    let asked = relied.iter().map(|other| replicas::is_there(manager, id, *other));
    if futures::future::join_all(asked).await.contains(&false) {
        if manager.repairs.flaws(id).is_empty() {
            manager.repairs.rest(id, manager.now());
            return Ok(false);
        }
        return Ok(true);
    }
    let relied = relied.iter().map(|node| node.get()).collect();
    let drop = v1::DropReplica { chunk: id.get(), node: node.get(), relied };
    if let Err(error) = manager.leader.master.system(system::Op::DropReplica(drop)).await? {
        tracing::info!(chunk = %id, node = hex(node), %error, "a replica was not dropped");
        return Ok(false);
    }
    tracing::info!(chunk = %id, node = hex(node), "a replica was dropped from its chunk");
    manager.repairs.mended(id, node);
    if let Some(chunk) = replicas::read(manager, id) {
        manager.nodes.expect(node, -i64::try_from(chunk.committed).unwrap_or(i64::MAX));
    }
    manager.jobs.add(Job::Delete { node, chunk: id }, false);
    Ok(true)
}

/// Queues a chunk if it is not as it should be.
pub fn consider(manager: &ChunkManager, id: ChunkId) {
    if let Some(chunk) = sealed(manager, id) {
        consider_state(manager, &chunk, &[]);
    }
}

/// The same for a sealed chunk that was just read; also if one of its replicas should rather be on one of `candidates`.
/// Returns false, and queues nothing, if repair has no source for it.
pub fn consider_state(manager: &ChunkManager, chunk: &ChunkState, candidates: &[Candidate]) -> bool {
    let id = ChunkId(chunk.chunk);
    let (holders, flaws) = (manager.nodes.holders(chunk), manager.repairs.flaws(id));
    let replicas = Replicas::new(chunk, &holders, &flaws);
    if !replicas.has_source() {
        return false;
    }
    let better = || replicas.better_place(candidates).map(|(_, urgency)| urgency);
    match replicas.urgency().or_else(better) {
        // Few at a time: each move makes the next one less needed.
        Some(Urgency::Uneven) if manager.repairs.inner().waiting.len() >= MOVES_MAX => {}
        Some(urgency) => manager.repairs.add(id, urgency, manager.now()),
        None => {}
    }
    true
}
