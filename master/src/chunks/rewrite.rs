//! Has a new chunk made of pieces of others, for compaction and defragmentation: every replica by its own daemon.
//!
//! ```text
//!   Reserve (Raft) ──▶ Gather orders, one to each new replica ──▶ all durable and alike ──▶ files are told (Raft)
//!        │                                └── one fails ──▶ Release (Raft) ──▶ Delete orders
//!        └── this master leads no more: the next one releases the number before it hears of any daemon
//! ```

use super::Gone;
use super::jobs::Job;
use super::nodes::OrderError;
use super::repairing::{self, hex};
use super::term::Term;
use crate::compact;
use crate::placement::Health;
use crate::repair::Holder;
use dfs_proto::limits::GATHER_PIECE_MS;
use dfs_proto::v1::{self, ChunkState, ErrorCode, OrderDone, order, system, system_answer};
use dfs_proto::{ByteLen, ChunkId, Epoch, NodeId};
use std::time::Duration;

/// A chunk as it is to be.
pub struct What<'w> {
    /// The chunks that its pieces are of; it is made where the first one is, if that is possible.
    pub sources: &'w [ChunkState],
    pub pieces: &'w [v1::GatherPiece],
    pub length: u64,
    pub replicas: u32,
}

/// Why there is no new chunk. Nothing is left of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unmade {
    /// There are not enough daemons with space.
    NoPlace,
    /// A daemon did not do it, or not in time.
    Failed,
    /// A daemon found bytes that nobody has.
    Lacking,
}

/// A new chunk that every one of its replicas has on its disk, and of which the state knows only the number: it is to be given up or
/// to be settled. Until then it is not compacted itself.
pub struct Made<'t> {
    term: &'t Term,
    pub id: ChunkId,
    pub new: v1::NewChunk,
}

impl Drop for Made<'_> {
    fn drop(&mut self) {
        self.term.compactions.release(self.id);
    }
}

/// Has a chunk made.
pub async fn make<'t>(term: &'t Term, what: &What<'_>) -> Result<Result<Made<'t>, Unmade>, Gone> {
    let Some(nodes) = choose(term, what) else {
        tracing::debug!(
            chunk = what.sources.first().map(|chunk| chunk.chunk),
            "there is no place to copy its bytes to"
        );
        return Ok(Err(Unmade::NoPlace));
    };
    let id = match term.shared.system(system::Op::ReserveChunk(v1::ReserveChunk {})).await? {
        Ok(system_answer::Body::Chunks(list)) if list.chunks.len() == 1 => ChunkId(list.chunks[0]),
        other => {
            tracing::warn!(?other, "no number for a new chunk");
            return Ok(Err(Unmade::Failed));
        }
    };
    term.compactions.hold(id);
    let new = v1::NewChunk {
        length: what.length,
        nodes: nodes.iter().map(|node| node.get()).collect(),
        replicas: what.replicas,
    };
    let made = Made { term, id, new };
    match gather(term, id, what, &nodes).await {
        Ok(()) => Ok(Ok(made)),
        Err(unmade) => made.give_up().await.map(|()| Err(unmade)),
    }
}

impl Made<'_> {
    /// The number never becomes a chunk; what was made is deleted. Only then: a daemon that is still at it has it reported.
    pub async fn give_up(self) -> Result<(), Gone> {
        let release = v1::ReleaseChunks { chunks: vec![self.id.get()] };
        if let Err(error) = self.term.shared.system(system::Op::ReleaseChunks(release)).await? {
            tracing::warn!(chunk = %self.id, %error, "a number was not released");
        }
        for node in self.nodes() {
            self.term.jobs.add(Job::Delete { node, chunk: self.id }, false);
        }
        Ok(())
    }

    /// It is a chunk now, and files use it. What daemons said of it while it was nobody's was not listened to: they are asked.
    pub fn settle(self) {
        for node in self.nodes() {
            self.term.jobs.add(Job::Mend { node, chunk: self.id }, false);
        }
        repairing::consider(self.term, self.id);
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.new.nodes.iter().copied().map(NodeId)
    }
}

fn choose(term: &Term, what: &What<'_>) -> Option<Vec<NodeId>> {
    let first = what.sources.first().filter(|_| what.length > 0)?;
    let good = |chunk: &ChunkState| {
        let (holders, flaws) = (term.nodes.holders(chunk), term.repairs.flaws(ChunkId(chunk.chunk)));
        // Those of drained daemons are as good as any until they are made up for.
        let is_good = |holder: &&Holder| holder.health != Health::Dead && !flaws.contains_key(&holder.node);
        // Replicas on dead daemons may come back: the new chunk must not replace them with fewer than the write quorum.
        let quorum = super::write_quorum::required(term, 0, what.replicas).min(holders.len());
        holders.iter().filter(is_good).count().max(quorum)
    };
    let mut random = || term.shared.env.random();
    compact::targets(
        &ChunkState { wanted_replicas: what.replicas, ..first.clone() },
        &term.nodes.holders(first),
        what.sources.iter().map(good).max().unwrap_or(0),
        &term.nodes.candidates(),
        &*term.placement,
        ByteLen(what.length),
        &mut random,
    )
}

/// Every daemon makes its replica by itself. Well: all have it on their disks, and what they have is alike.
async fn gather(term: &Term, id: ChunkId, what: &What<'_>, nodes: &[NodeId]) -> Result<(), Unmade> {
    let limit = term.shared.settings.compaction_bandwidth;
    let source = |chunk: &ChunkState| {
        let flaws = term.repairs.flaws(ChunkId(chunk.chunk));
        let mut nodes: Vec<NodeId> = chunk.nodes.iter().copied().map(NodeId).collect();
        nodes.retain(|node| flaws.get(node).is_none_or(|flaw| !flaw.missing));
        nodes.sort_by_key(|node| (flaws.contains_key(node), term.nodes.health(*node)));
        let addresses = nodes.into_iter().filter_map(|node| term.nodes.address(node)).collect();
        v1::GatherSource { chunk: chunk.chunk, addresses }
    };
    let wait = repairing::bytes_wait(what.length, limit)
        + Duration::from_millis(GATHER_PIECE_MS * what.pieces.len() as u64);
    let op = order::Op::Gather(v1::GatherOrder {
        chunk: id.get(),
        epoch: Epoch::FIRST.next().get(),
        length: what.length,
        sources: what.sources.iter().map(source).collect(),
        pieces: what.pieces.to_vec(),
        bytes_per_second: limit,
        wait_ms: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
    });
    let orders = nodes.iter().map(|node| repairing::order_within(term, *node, &op, wait));
    let mut alike: Option<OrderDone> = None;
    let mut end = Ok(());
    for (node, done) in nodes.iter().zip(futures::future::join_all(orders).await) {
        match done {
            Ok(done) => {
                let same = |other: &OrderDone| (other.length, other.checksum) == (done.length, done.checksum);
                if done.length != what.length || !alike.as_ref().is_none_or(same) {
                    tracing::error!(chunk = %id, node = hex(*node), "replicas of a new chunk differ: it is given up");
                    end = Err(Unmade::Failed);
                }
                alike = Some(done);
            }
            Err(error) => {
                tracing::warn!(chunk = %id, node = hex(*node), %error, "a new chunk was not made");
                let lacking = matches!(&error, OrderError::Refused(error)
                    if matches!(error.code, ErrorCode::ErrorCorrupt | ErrorCode::ErrorNoChunk));
                end = Err(if lacking { Unmade::Lacking } else { Unmade::Failed });
            }
        }
    }
    end
}
