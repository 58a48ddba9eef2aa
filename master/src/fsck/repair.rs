//! What `dfs fsck --repair` does about what was found.

use super::lost::Lost;
use super::{PROBLEMS_AT_ONCE, Replies, Stop, check_state, send};
use crate::server::change::Claim;
use crate::server::repairing::bytes_wait;
use crate::server::sealing;
use crate::server::term::Term;
use crate::state;
use dfs_proto::limits::{MEND_FAULTS_MAX, OPERATION_MS};
use dfs_proto::v1::{self, ErrorCode, FsckReply, fault::What, system, system_answer};
use dfs_proto::{ByteLen, ChunkId, FsError, NodeId, SessionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often the state is checked and mended at most. Damage that shows only when other damage is mended takes a few; a state that
/// is still being damaged takes for ever.
const ROUNDS: usize = 6;
/// How long it is waited for clients that cache what is to be mended: those that do not answer are cut off sooner.
const CLAIM_WAIT: Duration = Duration::from_millis(OPERATION_MS);
/// How often it is looked whether replicas have been made anew.
const LOOK: Duration = Duration::from_millis(250);

/// Checks the state and mends what was found, until there is nothing left that can be.
pub async fn mend_state(term: &Arc<Term>, replies: &Replies, reply: &mut FsckReply) -> Result<(), Stop> {
    for _ in 0..ROUNDS {
        let findings = check_state(term, reply).await?;
        let (mut seen, mut any) = (findings.mended, false);
        for faults in findings.faults.chunks(MEND_FAULTS_MAX) {
            // Whoever asked may go at any time: what is proposed is not left without its claim for that.
            let mending = tokio::spawn(mend(Arc::clone(term), seen, faults.to_vec()));
            let mended = mending.await.map_err(|error| Stop::Failed(unfinished(&error)))??;
            let Some(lines) = mended else { continue };
            seen += 1;
            for line in &lines {
                tracing::warn!("mended: {line}");
            }
            any |= !lines.is_empty();
            reply.mended = lines;
            send(replies, reply).await?;
        }
        if !any {
            break;
        }
    }
    Ok(())
}

fn unfinished(error: &tokio::task::JoinError) -> FsError {
    FsError::new(ErrorCode::ErrorIo, format!("mending was not finished: {error}"))
}

/// Has some faults mended, while nobody caches anything of the inodes that they are about. None: they are left as they are.
async fn mend(term: Arc<Term>, mended: u64, found: Vec<v1::Fault>) -> Result<Option<Vec<String>>, Stop> {
    let term = &term;
    let (mut touched, mut faults) = (Vec::new(), Vec::with_capacity(found.len()));
    for fault in found {
        let inos = state::mended_inodes(&*term.kv(), std::slice::from_ref(&fault));
        let inos = inos.map_err(|error| crate::server::store_failed("reading what is mended", &error))?;
        // A claim on these would wait for chunk daemons that may be lost, and hold up the others.
        if !inos.iter().any(|ino| term.memory().leases.awaits_sealing(*ino)) {
            touched.extend(inos);
            faults.push(fault);
        }
    }
    if faults.is_empty() {
        return Ok(None);
    }
    let claim = tokio::time::timeout(CLAIM_WAIT, Claim::of_the_cluster(term, &touched)).await;
    let Ok(claim) = claim else { return Ok(None) };
    let claim = claim.map_err(|_| Stop::Gone)?;
    let op = v1::Mend { mended, faults: faults.clone() };
    let answer = term.shared.system(system::Op::Mend(op)).await.map_err(|_| Stop::Gone)??;
    drop(claim);
    let system_answer::Body::Mended(v1::Mended { lines }) = answer else { return Ok(Some(Vec::new())) };
    // Who looks after chunks knows them by rows that may only now be there.
    for what in faults.iter().filter_map(|fault| fault.what.as_ref()) {
        if let What::Chunk(chunk) = what
            && let Some(state) = sealing::read(term, ChunkId(*chunk))
        {
            if state.phase() == v1::chunk_state::Phase::Sealed {
                crate::server::repairing::consider(term, ChunkId(*chunk));
            } else {
                term.resume_seal(SessionId(state.session), ChunkId(*chunk));
            }
        }
    }
    Ok(Some(lines))
}

/// A replica that is missing or damaged.
pub struct Flawed {
    pub chunk: ChunkId,
    pub length: ByteLen,
    pub node: NodeId,
    /// In words.
    pub problem: String,
}

impl Flawed {
    /// As a problem, while it is not made anew or dropped.
    fn is_left(&self, term: &Term) -> bool {
        let listed =
            sealing::read(term, self.chunk).is_some_and(|state| state.nodes.contains(&self.node.get()));
        listed && term.repairs.flaws(self.chunk).contains_key(&self.node)
    }

    /// Whether a daemon that is there has a replica of the chunk that nothing is known against.
    fn has_others(&self, term: &Term) -> bool {
        let flaws = term.repairs.flaws(self.chunk);
        let is_good =
            |node: &u64| !flaws.contains_key(&NodeId(*node)) && term.nodes.is_attached(NodeId(*node));
        sealing::read(term, self.chunk).is_some_and(|state| state.nodes.iter().any(is_good))
    }
}

/// Waits until flawed replicas have been made anew: until none was for as long as one may take. Answers the problems that are left;
/// chunks of which every replica is flawed are lost.
pub async fn await_replicas(
    term: &Term,
    replies: &Replies,
    mut flawed: Vec<Flawed>,
    reply: &mut FsckReply,
    lost: &mut Lost,
) -> Result<Vec<String>, Stop> {
    let longest = flawed.iter().map(|flawed| flawed.length.get()).max().unwrap_or(0);
    let patience = bytes_wait(longest, term.shared.settings.repair_bandwidth);
    let mut end = Instant::now() + patience;
    while !flawed.is_empty() {
        let (left, gone): (Vec<_>, Vec<_>) = flawed.into_iter().partition(|flawed| flawed.is_left(term));
        flawed = left;
        // Very many may have been made anew while others were still being asked for.
        for some in gone.chunks(PROBLEMS_AT_ONCE) {
            reply.mended =
                some.iter().map(|flawed| format!("{}, and was made anew", flawed.problem)).collect();
            send(replies, reply).await?;
            end = Instant::now() + patience;
        }
        if flawed.is_empty() || Instant::now() >= end {
            break;
        }
        tokio::time::sleep(LOOK).await;
    }
    let (damaged, hopeless): (Vec<_>, Vec<_>) =
        flawed.into_iter().partition(|flawed| flawed.has_others(term));
    lost.extend(hopeless.into_iter().map(|flawed| (flawed.chunk, true)));
    Ok(damaged.into_iter().map(|flawed| flawed.problem).collect())
}
