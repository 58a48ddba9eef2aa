//! Repair mode, `dfs fsck --repair`: proposes corrections of the state and waits for faulty replicas to be
//! replaced.

use super::lost_files::{Loss, Lost};
use super::progress::Figures;
use super::{PROBLEMS_AT_ONCE, Replies, metadata, report, send, unsealed};
use crate::chunks::manager::ChunkManager;
use crate::chunks::repair::{self, transfer_timeout};
use crate::chunks::replicas;
use crate::chunks::stripe::{Member, Stripe};
use crate::leader::LeaderResult;
use crate::namespace::recall_guard::Claim;
use crate::namespace::state::Namespace;
use crate::state::Report;
use crate::{leader, state};
use dfs_proto::limits::{MEND_FAULTS_MAX, OPERATION_MS};
use dfs_proto::v1::fault::What;
use dfs_proto::v1::{self, ErrorCode, FsckReply, system, system_answer};
use dfs_proto::{ByteLen, ChunkId, FsError, FsResult, NodeId, SessionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of check-and-repair rounds. Faults that other repairs expose need a few; without a
/// limit, ongoing corruption would never let the repair end.
const ROUNDS: usize = 6;
/// How long to wait for clients that cache the inodes to repair. Unresponsive clients are cut off sooner.
const CLAIM_WAIT: Duration = Duration::from_millis(OPERATION_MS);
/// The interval for polling whether replicas have been re-replicated.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Checks and repairs the state until no repairable fault remains. Returns the problems that are left.
pub async fn repair_state(
    namespace: &Arc<Namespace>,
    figures: &Arc<Figures>,
    replies: &Replies,
    reply: &mut FsckReply,
) -> LeaderResult<Vec<String>> {
    for _ in 0..ROUNDS {
        let found = metadata::check(&namespace.leader, figures, replies, reply).await?;
        if found.problems.is_empty() {
            return Ok(Vec::new());
        }
        if !repair_round(namespace, found, replies, reply).await? {
            break;
        }
    }

    Ok(metadata::check(&namespace.leader, figures, replies, reply).await?.problems)
}

/// Reads the faults for one command from the scratch files.
async fn next_faults(namespace: &Namespace, mut found: Report) -> FsResult<(Vec<v1::Fault>, Report)> {
    let read = namespace.leader.master.env.blocking(move || Ok((found.next_faults(MEND_FAULTS_MAX)?, found)));
    read.await.map_err(|error| leader::store_failed("reading the faults", &error))
}

/// Proposes the faults of one check. Returns whether any was repaired.
async fn repair_round(
    namespace: &Arc<Namespace>,
    mut found: Report,
    replies: &Replies,
    reply: &mut FsckReply,
) -> LeaderResult<bool> {
    let mut seen = found.mended;
    let mut any = false;
    loop {
        let (page, rest) = next_faults(namespace, found).await?;
        found = rest;
        if page.is_empty() {
            return Ok(any);
        }

        // New names get commands of their own, because snapshots must not see them.
        let adds_name = |fault: &v1::Fault| matches!(fault.what, Some(What::Nameless(_)));
        let commands: Vec<_> = page.chunk_by(|a, b| adds_name(a) == adds_name(b)).collect();
        for faults in commands {
            // The requester may disconnect at any time. A separate task keeps the claim until the proposal
            // completes.
            let repairing = tokio::spawn(repair_faults(Arc::clone(namespace), seen, faults.to_vec()));
            let repaired = repairing.await.map_err(|error| unfinished(&error))??;
            let Some(lines) = repaired else { continue };

            seen += 1;
            for line in &lines {
                tracing::warn!("repaired: {line}");
            }
            any |= !lines.is_empty();
            reply.mended = lines;
            send(replies, reply).await?;
        }
    }
}

fn unfinished(error: &tokio::task::JoinError) -> FsError {
    FsError::new(ErrorCode::ErrorIo, format!("the repair did not finish: {error}"))
}

/// Repairs some faults while no client caches the affected inodes. None: the faults were skipped.
async fn repair_faults(
    namespace: Arc<Namespace>,
    mended: u64,
    found: Vec<v1::Fault>,
) -> LeaderResult<Option<Vec<String>>> {
    let namespace = &namespace;
    let mut touched = Vec::new();
    let mut faults = Vec::with_capacity(found.len());
    for fault in found {
        let inos = state::repaired_inodes(&*namespace.kv(), std::slice::from_ref(&fault));
        let inos = inos.map_err(|error| leader::store_failed("reading the rows to repair", &error))?;
        // A claim on these inodes would wait for chunk daemons that may be lost, and delay the other repairs.
        if !inos.iter().any(|ino| namespace.tables().leases.awaits_sealing(*ino)) {
            touched.extend(inos);
            faults.push(fault);
        }
    }

    if faults.is_empty() {
        return Ok(None);
    }

    let claim = tokio::time::timeout(CLAIM_WAIT, Claim::by_leader(namespace, &touched)).await;
    let Ok(claim) = claim else { return Ok(None) };
    let claim = claim?;
    let op = v1::Mend { mended, faults: faults.clone() };
    let answer = namespace.leader.master.system(system::Op::Mend(op)).await?;
    drop(claim);

    let system_answer::Body::Mended(v1::Mended { lines }) = answer else { return Ok(Some(Vec::new())) };
    // The chunk jobs find chunks through rows that this repair may only just have restored.
    for what in faults.iter().filter_map(|fault| fault.what.as_ref()) {
        if let What::Chunk(chunk) = what
            && let Some(state) = replicas::read(&namespace.chunks, ChunkId(*chunk))
        {
            if state.phase() == v1::chunk_state::Phase::Sealed {
                repair::consider(&namespace.chunks, ChunkId(*chunk));
            } else {
                namespace.chunks.resume_seal(SessionId(state.session), ChunkId(*chunk));
            }
        }
    }

    Ok(Some(lines))
}

/// A replica that is missing or damaged.
pub struct FaultyReplica {
    pub chunk: ChunkId,
    pub length: ByteLen,
    pub node: NodeId,
    /// A description of the problem.
    pub problem: String,
}

impl FaultyReplica {
    /// Whether the problem remains: the replica has been neither re-replicated nor dropped.
    fn is_left(&self, manager: &ChunkManager) -> bool {
        let listed =
            replicas::read(manager, self.chunk).is_some_and(|state| state.nodes.contains(&self.node.get()));
        let has_fault = manager.repairs.faults(self.chunk).contains_key(&self.node);
        listed && (has_fault || unsealed::is_unsealed(manager, self.chunk))
    }

    /// Whether the check left its chunk open, because a holder is away. No repair comes then.
    fn is_deferred(&self, manager: &ChunkManager) -> bool {
        replicas::read(manager, self.chunk).is_some_and(|state| state.phase() == v1::chunk_state::Phase::Open)
    }

    /// What it means for the chunk that no connected daemon has a good replica.
    fn loss(&self, manager: &ChunkManager) -> Loss {
        let member = Member::of(manager, replicas::read(manager, self.chunk).unwrap_or_default());
        let may_return = |node: NodeId| match member.faults.get(&node) {
            _ if manager.nodes.is_given_up(node) => false,
            Some(fault) => fault.away || (fault.missing && manager.nodes.lacks_disk(node)),
            None => true,
        };

        if member.holders.iter().any(|holder| may_return(holder.node)) {
            Loss::Unchecked
        } else {
            Loss::Possible
        }
    }

    /// Whether a connected daemon has a replica of the chunk with no known fault, or it is part of a stripe.
    fn has_others(&self, manager: &ChunkManager) -> bool {
        let faults = manager.repairs.faults(self.chunk);
        let is_good =
            |node: &u64| !faults.contains_key(&NodeId(*node)) && manager.nodes.is_attached(NodeId(*node));
        replicas::read(manager, self.chunk).is_some_and(|state| {
            state.is_fragment() || state.form.is_some() || state.nodes.iter().any(is_good)
        })
    }
}

/// Waits until the faulty replicas are re-replicated, or until none has completed for as long as one copy may
/// take. Reports the remaining problems, and adds chunks without a good replica to `lost`.
pub async fn await_replicas(
    manager: &ChunkManager,
    replies: &Replies,
    mut faulty: Vec<FaultyReplica>,
    reply: &mut FsckReply,
    lost: &mut Lost,
) -> LeaderResult {
    let longest = faulty.iter().map(|faulty| faulty.length.get()).max().unwrap_or(0);
    let patience = transfer_timeout(longest, manager.leader.master.settings.repair_bandwidth);
    let mut end = Instant::now() + patience;
    while !faulty.is_empty() {
        let (left, gone): (Vec<_>, Vec<_>) = faulty.into_iter().partition(|faulty| faulty.is_left(manager));
        faulty = left;
        // Many may have been re-replicated while the check was still querying others.
        for some in gone.chunks(PROBLEMS_AT_ONCE) {
            reply.mended =
                some.iter().map(|faulty| format!("{}, and was re-replicated", faulty.problem)).collect();
            send(replies, reply).await?;
            end = Instant::now() + patience;
        }

        if faulty.iter().all(|faulty| faulty.is_deferred(manager)) || Instant::now() >= end {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let (damaged, unrecoverable): (Vec<_>, Vec<_>) =
        faulty.into_iter().partition(|faulty| faulty.has_others(manager));
    let lost = &mut lost.chunks;
    lost.extend(unrecoverable.into_iter().map(|faulty| (faulty.chunk, faulty.loss(manager))));

    let stripes =
        damaged.iter().filter_map(|faulty| Stripe::of(manager, &replicas::read(manager, faulty.chunk)?));
    lost.extend(
        stripes
            .filter(Stripe::may_lack_bytes)
            .map(|stripe| (ChunkId(stripe.chunk.chunk), Loss::Possible))
            .filter(|(id, _)| !lost.contains_key(id))
            .collect::<Vec<_>>(),
    );

    let left: Vec<_> = damaged.into_iter().map(|faulty| faulty.problem).collect();
    report(replies, reply, &left).await
}
