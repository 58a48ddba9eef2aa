//! The online consistency check, `dfs fsck`. It verifies I10 on a consistent view of the whole state, and I1
//! by asking the daemons for every listed replica. The cluster keeps serving. A corrupt or missing replica is
//! recorded as if its daemon had reported it, so repair replaces it.
//!
//! With `--repair`, commands correct the faults in the state ([`crate::state::Report`]); each verifies its
//! fault again. The check then repeats, because one correction may expose another fault, and rows that
//! changed during a check are left to the next one. Finally the check waits until the faulty replicas are
//! re-replicated. Where no replica is left, it names the affected files instead. Data on a daemon or in a tier
//! that does not answer is neither sound nor lost: its files are named as not checked, until the operator gives
//! that daemon up.

mod forms;
mod lost_files;
mod metadata;
mod progress;
mod repair;
mod scratch;
mod unsealed;

pub use progress::{CheckJob, Checks};

use crate::chunks::manager::ChunkManager;
use crate::chunks::nodes::OrderError;
use crate::chunks::placement::Health;
use crate::chunks::repair::plan::ReplicaFault;
use crate::chunks::{self, replicas};
use crate::leader::{LeaderError, LeaderResult, NotLeading, store_failed};
use crate::namespace::state::Namespace;
use crate::state;
use dfs_proto::limits::{COPY_WAIT_MS, SLOWEST_COPY};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{ChunkState, FsckReply, OrderDone, VerifyOrder, order};
use dfs_proto::{ByteLen, ChunkId, FsResult, NodeId};
use futures::StreamExt;
use lost_files::{Loss, Lost};
use progress::{Figures, Turn};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;

/// Chunks read per page, replicas checked concurrently, and replicas checked between two progress replies.
const PAGE: usize = 1024;
const AT_ONCE: usize = 16;
const PROGRESS: u64 = 256;
/// A repair waits for this many faulty replicas before it looks for more.
const FAULTY_MAX: usize = 16 * PAGE;
/// The maximum number of problems in one reply: a line may contain a whole path.
const PROBLEMS_AT_ONCE: usize = 64;

type Replies = mpsc::Sender<Result<FsckReply, Status>>;

/// Runs the check and streams its findings, until it is done or the requester disconnects.
pub async fn run(namespace: Arc<Namespace>, options: Options, replies: Replies, turn: Turn) {
    let mut ended = namespace.leader.ended();
    let result = tokio::select! {
        result = check(&namespace, options, &turn.figures, &replies) => result,
        _ = ended.wait_for(|ended| *ended) => Err(NotLeading::default().into()),
        () = replies.closed() => return,
    };

    let last = match result {
        Ok(()) => return,
        Err(LeaderError::NotLeading(_)) => {
            Status::unavailable("this master lost leadership during the check: run it again")
        }
        Err(error) => {
            turn.record_failure(error.to_string());
            Status::internal(error.to_string())
        }
    };

    // The requester may have disconnected.
    drop(replies.send(Err(last)).await);
}

/// What to do besides checking the state and the presence of replicas.
#[derive(Clone, Copy)]
pub struct Options {
    /// Verify every byte of every replica.
    pub deep: bool,
    /// Repair the faults that can be repaired.
    pub repair: bool,
}

async fn check(
    namespace: &Arc<Namespace>,
    options: Options,
    figures: &Arc<Figures>,
    replies: &Replies,
) -> LeaderResult {
    let Options { deep, repair } = options;
    namespace.leader.master.confirm().await?;
    let mut reply = FsckReply::default();
    let problems = if repair {
        repair::repair_state(namespace, figures, replies, &mut reply).await?
    } else {
        metadata::check(&namespace.leader, figures, replies, &mut reply).await?.problems
    };
    reply.problems = problems;
    send(replies, &mut reply).await?;

    figures.next_step("replicas");
    let manager = &namespace.chunks;
    manager.nodes.await_arrivals().await;

    let mut faulty = Vec::new();
    let mut lost = Lost::default();
    let mut after = ChunkId(0);
    loop {
        let page = read_chunks(manager, after).await?;
        let Some(last) = page.last() else { break };

        after = ChunkId(last.chunk);
        let found = check_chunks(manager, &page, deep, figures, replies, &mut reply, &mut lost).await?;
        if repair {
            faulty.extend(found);
        } else {
            let problems: Vec<_> = found.into_iter().map(|faulty| faulty.problem).collect();
            report(replies, &mut reply, &problems).await?;
        }

        if faulty.len() >= FAULTY_MAX {
            repair::await_replicas(manager, replies, mem::take(&mut faulty), &mut reply, &mut lost).await?;
        }
        lost.limit(manager).await?;
    }

    forms::check(manager, deep, replies, &mut reply, &mut lost).await?;
    repair::await_replicas(manager, replies, faulty, &mut reply, &mut lost).await?;
    let files = lost.report(manager, &mut reply).await?;
    report(replies, &mut reply, &files).await?;

    let is_down = |node: NodeId| is_away(manager, node) && !manager.nodes.is_given_up(node);
    reply.down_daemons =
        manager.daemons().iter().filter(|daemon| is_down(NodeId(daemon.node))).count() as u64;
    reply.done = true;
    send(replies, &mut reply).await
}

/// A page of the chunks above `after`.
async fn read_chunks(manager: &ChunkManager, after: ChunkId) -> FsResult<Vec<ChunkState>> {
    let kv = manager.kv();
    let page = manager.leader.master.env.blocking(move || state::chunks(&*kv, after, PAGE)).await;
    page.map_err(|error| store_failed("reading the chunks", &error))
}

/// Checks every replica of these chunks. Returns the missing or corrupt ones, and adds to `lost` the chunks
/// without a complete replica on an available daemon.
async fn check_chunks(
    manager: &ChunkManager,
    chunks: &[ChunkState],
    deep: bool,
    figures: &Figures,
    replies: &Replies,
    reply: &mut FsckReply,
    lost: &mut Lost,
) -> LeaderResult<Vec<repair::FaultyReplica>> {
    let lost = &mut lost.chunks;
    let mut replicas = Vec::new();
    let mut parked = Vec::new();
    for chunk in chunks {
        let id = ChunkId(chunk.chunk);
        let is_sealed = chunk.phase() == Phase::Sealed;
        if !is_sealed && manager.tasks.is_parked(id) {
            // A file may be waiting for the seal even if the chunk has no committed data.
            parked.push(async move { (id, unsealed::judge_parked(manager, chunk, deep).await) });
        } else if chunk.form().has_replicas() && replicas::is_needed(manager, chunk) {
            reply.lacking += u64::from(is_sealed && chunk.nodes.len() < chunk.wanted_replicas as usize);
            let length = ByteLen(chunk.committed);
            replicas.extend(chunk.nodes.iter().map(|node| (id, length, NodeId(*node), is_sealed)));
            // The chunk counts as lost until a replica is found. A stripe is judged as a whole, afterwards.
            lost.extend((chunk.form.is_none() && !chunk.is_fragment()).then_some((id, Loss::Certain)));
        }
    }

    lost.extend(futures::stream::iter(parked).buffer_unordered(AT_ONCE).collect::<Vec<_>>().await);

    let mut asked = futures::stream::iter(replicas)
        .map(|(chunk, length, node, is_sealed)| async move {
            let found = if is_away(manager, node) {
                Replica::Away
            } else if is_sealed {
                check_replica(manager, chunk, length, node, deep).await
            } else {
                unsealed::check_replica(manager, chunk, length, node, deep).await
            };
            (chunk, length, node, found)
        })
        .buffer_unordered(AT_ONCE);

    let mut faulty = Vec::new();
    while let Some((chunk, length, node, found)) = asked.next().await {
        reply.replicas += 1;
        figures.replicas.store(reply.replicas, Ordering::Relaxed);
        let may_return = match &found {
            Replica::Away => Some(!manager.nodes.is_given_up(node)),
            Replica::Faulty(fault, _) if fault.away || fault.missing => {
                Some(fault.away || manager.nodes.lacks_disk(node))
            }
            // Other replicas may have the bytes that are corrupt in this one.
            Replica::Whole | Replica::Faulty(..) => None,
        };

        match may_return {
            Some(true) => drop(lost.entry(chunk).and_modify(|loss| *loss = Loss::Unchecked)),
            Some(false) => {}
            None => drop(lost.remove(&chunk)),
        }

        match found {
            Replica::Whole => reply.replicas_checked += 1,
            Replica::Away => reply.away += 1,
            Replica::Faulty(_, problem) => {
                reply.replicas_checked += 1;
                faulty.push(repair::FaultyReplica { chunk, length, node, problem });
            }
        }

        if reply.replicas.is_multiple_of(PROGRESS) {
            send(replies, reply).await?;
        }
    }

    // Lost chunks have no source for re-replication.
    faulty.retain(|faulty| !lost.contains_key(&faulty.chunk));
    Ok(faulty)
}

/// Reports problems, a limited number in each reply.
async fn report(replies: &Replies, reply: &mut FsckReply, problems: &[String]) -> LeaderResult {
    for some in problems.chunks(PROBLEMS_AT_ONCE) {
        reply.problems.extend_from_slice(some);
        send(replies, reply).await?;
    }
    Ok(())
}

/// Sends the findings so far; each problem is reported once.
async fn send(replies: &Replies, reply: &mut FsckReply) -> LeaderResult {
    let next =
        FsckReply { problems: Vec::new(), mended: Vec::new(), activity: String::new(), ..reply.clone() };
    replies.send(Ok(mem::replace(reply, next))).await.map_err(|_| NotLeading::default().into())
}

enum Replica {
    Whole,
    /// The replica's daemon is unavailable, so only its last report is known.
    Away,
    Faulty(ReplicaFault, String),
}

fn is_away(manager: &ChunkManager, node: NodeId) -> bool {
    !manager.nodes.is_attached(node) || manager.nodes.health(node) == Health::Dead
}

/// Has a daemon read a replica of this length.
async fn verify(
    manager: &ChunkManager,
    node: NodeId,
    order: VerifyOrder,
    length: ByteLen,
) -> Result<OrderDone, OrderError> {
    let wait = Duration::from_millis(COPY_WAIT_MS) + Duration::from_secs(length.get() / SLOWEST_COPY);
    let op = order::Op::Verify(order);
    manager.nodes.order(manager.leader.number, node, &op, Instant::now() + wait).await
}

/// Checks a replica of a sealed chunk.
async fn check_replica(
    manager: &ChunkManager,
    id: ChunkId,
    length: ByteLen,
    node: NodeId,
    deep: bool,
) -> Replica {
    let mut whole = replicas::check_replica(manager, id, node).await;
    if whole && deep {
        let order = VerifyOrder { chunk: id.get(), ..VerifyOrder::default() };
        let verified = verify(manager, node, order, length).await.map(drop);
        whole = replicas::confirms_replica(manager, id, node, verified)
            && chunks::reencrypt::is_authentic(manager, id, node).await;
    }

    if whole && !manager.repairs.faults(id).contains_key(&node) {
        return Replica::Whole;
    }

    chunks::repair::consider(manager, id);
    // The replica may have been dropped or moved, or its daemon may have disconnected, during the check.
    let listed = replicas::read(manager, id).is_some_and(|chunk| chunk.nodes.contains(&node.get()));
    match manager.repairs.faults(id).get(&node) {
        Some(fault) if listed => Replica::Faulty(*fault, describe(manager, id, node, *fault)),
        Some(_) | None if listed => Replica::Away,
        Some(_) | None => Replica::Whole,
    }
}

fn describe(manager: &ChunkManager, id: ChunkId, node: NodeId, fault: ReplicaFault) -> String {
    let what = match fault {
        ReplicaFault { missing: true, .. } => "missing",
        ReplicaFault { away: true, .. } => "on a stalled disk",
        ReplicaFault { .. } => "damaged",
    };

    let part = match replicas::read(manager, id).filter(ChunkState::is_fragment) {
        Some(fragment) => format!("chunk {}: its fragment {id}", fragment.fragment_of),
        None => format!("chunk {id}: its replica"),
    };
    format!("{part} on chunk daemon {:016x} is {what}", node.get())
}
