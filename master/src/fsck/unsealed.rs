//! The check of a replica whose chunk is not sealed. A writer may keep a chunk open for as long as it runs.

use super::lost_files::Loss;
use super::{Replica, describe, is_away, verify};
use crate::chunks::manager::ChunkManager;
use crate::chunks::nodes::OrderError;
use crate::chunks::repair::plan::ReplicaFault;
use crate::chunks::{self, replicas};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{ChunkState, ErrorCode, VerifyOrder};
use dfs_proto::{ByteLen, ChunkId, NodeId};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A seal that takes longer waits for a daemon or for space, and the check goes on without it.
const SEAL_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What a holder has of a chunk's committed bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Answer {
    Whole,
    /// The daemon or its disk does not respond.
    Silent,
    Missing,
    Damaged,
}

impl Answer {
    /// Whether the holder may have the bytes once it or its disk is back.
    fn may_change(self, manager: &ChunkManager, node: NodeId) -> bool {
        match self {
            Self::Silent => !manager.nodes.is_given_up(node),
            Self::Missing => manager.nodes.lacks_disk(node),
            Self::Whole | Self::Damaged => false,
        }
    }
}

async fn ask(manager: &ChunkManager, id: ChunkId, committed: ByteLen, node: NodeId, deep: bool) -> Answer {
    if is_away(manager, node) {
        return Answer::Silent;
    }

    let order = VerifyOrder { chunk: id.get(), committed: committed.get(), skips_data: !deep };
    match verify(manager, node, order, committed).await {
        // Release 0.3.0 reads no open chunk, and only tells its length.
        Ok(done) if done.length < committed.get() => Answer::Damaged,
        Ok(_) => Answer::Whole,
        Err(OrderError::Refused(error)) => match error.code {
            ErrorCode::ErrorNoChunk => Answer::Missing,
            ErrorCode::ErrorCorrupt | ErrorCode::ErrorRange => Answer::Damaged,
            _ => Answer::Silent,
        },
        Err(OrderError::Away | OrderError::TimedOut | OrderError::Slow(_)) => Answer::Silent,
    }
}

/// Judges a chunk whose seal waits. That alone shows no loss: it may wait for space, a daemon or a disk.
pub async fn judge_parked(manager: &ChunkManager, chunk: &ChunkState, deep: bool) -> Loss {
    for node in chunk.nodes.iter().copied().map(NodeId) {
        let answer = ask(manager, ChunkId(chunk.chunk), ByteLen(chunk.committed), node, deep).await;
        if answer == Answer::Whole || answer.may_change(manager, node) {
            return Loss::Unchecked;
        }
    }
    Loss::Possible
}

pub async fn check_replica(
    manager: &ChunkManager,
    id: ChunkId,
    committed: ByteLen,
    node: NodeId,
    deep: bool,
) -> Replica {
    let missing = match ask(manager, id, committed, node, deep).await {
        Answer::Whole => return Replica::Whole,
        Answer::Silent => return Replica::Away,
        Answer::Missing => true,
        Answer::Damaged => false,
    };

    // The chunk may have been dropped or moved during the check.
    let is_listed = |chunk: &ChunkState| chunk.live > 0 && chunk.nodes.contains(&node.get());
    let Some(chunk) = replicas::read(manager, id).filter(is_listed) else { return Replica::Whole };

    if can_seal(manager, &chunk, node).await {
        hand_to_repair(manager, id, node).await;
    }

    let fault = ReplicaFault { missing, away: false, rebuild_failed: false };
    Replica::Faulty(fault, describe(manager, id, node, fault))
}

/// A seal lists only the holders that answer. It would keep a corrupt replica, and give up a good one that is
/// only away.
async fn can_seal(manager: &ChunkManager, chunk: &ChunkState, faulty: NodeId) -> bool {
    for node in chunk.nodes.iter().copied().map(NodeId).filter(|node| *node != faulty) {
        let answer = ask(manager, ChunkId(chunk.chunk), ByteLen(chunk.committed), node, false).await;
        if answer.may_change(manager, node) {
            return false;
        }
    }
    true
}

/// Seals the chunk and records the fault, because only sealed chunks are repaired.
async fn hand_to_repair(manager: &ChunkManager, id: ChunkId, node: NodeId) {
    manager.tasks.seal(id, true);

    let sealed = async {
        while is_unsealed(manager, id) && !manager.tasks.is_parked(id) {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(SEAL_WAIT, sealed).await.is_err() {
        return;
    }

    // The first order may be the one that seals the replica, and only a sealed one reports its damage.
    if replicas::check_replica(manager, id, node).await {
        replicas::check_replica(manager, id, node).await;
    }
    chunks::repair::consider(manager, id);
}

pub fn is_unsealed(manager: &ChunkManager, id: ChunkId) -> bool {
    replicas::read(manager, id).is_some_and(|chunk| chunk.phase() != Phase::Sealed)
}
