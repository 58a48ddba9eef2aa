//! The check of a replica whose chunk is not sealed. A writer may keep a chunk open for as long as it runs.

use super::{Replica, describe, verify};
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

pub async fn check_replica(
    manager: &ChunkManager,
    id: ChunkId,
    committed: ByteLen,
    node: NodeId,
    deep: bool,
) -> Replica {
    let order = VerifyOrder { chunk: id.get(), committed: committed.get(), skips_data: !deep };
    let missing = match verify(manager, node, order, committed).await {
        Ok(()) => return Replica::Whole,
        Err(OrderError::Refused(error)) => match error.code {
            ErrorCode::ErrorNoChunk => true,
            ErrorCode::ErrorCorrupt | ErrorCode::ErrorRange => false,
            _ => return Replica::Away,
        },
        Err(OrderError::Away | OrderError::TimedOut | OrderError::Slow(_)) => return Replica::Away,
    };

    // The chunk may have been dropped or moved during the check.
    let is_listed = |chunk: &ChunkState| chunk.live > 0 && chunk.nodes.contains(&node.get());
    if !replicas::read(manager, id).is_some_and(|chunk| is_listed(&chunk)) {
        return Replica::Whole;
    }

    hand_to_repair(manager, id, node).await;

    let fault = ReplicaFault { missing, away: false, rebuild_failed: false };
    Replica::Faulty(fault, describe(manager, id, node, fault))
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
