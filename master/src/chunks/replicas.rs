//! Replica checks that the chunk jobs share: whether a chunk is still needed, and whether a daemon has an
//! intact replica of it.

use super::manager::ChunkManager;
use super::nodes::{self, OrderError};
use super::placement::Health;
use crate::leader::job::record_error;
use crate::leader::store_failed;
use crate::state::{self, restored, retention};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, ChunkState, order};
use dfs_proto::{ByteLen, ChunkId, Epoch, FsError, NodeId};
use std::fmt::Display;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout for an order that no client waits for.
pub(super) const ORDER_WAIT: Duration = Duration::from_secs(30);

pub(super) async fn close_replica(
    manager: &ChunkManager,
    chunk: ChunkId,
    epoch: Epoch,
    length: ByteLen,
    node: NodeId,
) -> Result<v1::OrderDone, OrderError> {
    let seal = v1::SealOrder { chunk: chunk.get(), epoch: epoch.get(), length: length.get() };
    manager
        .nodes
        .order(manager.leader.number, node, &order::Op::Seal(seal), Instant::now() + ORDER_WAIT)
        .await
}

/// Sets the last error of the current job to a failure with one replica.
pub(super) fn record_replica_error(activity: &str, chunk: ChunkId, node: NodeId, cause: impl Display) {
    record_error(format_args!("{activity} chunk {chunk} on daemon {:016x}", node.get()), cause);
}

/// Records a fault from the error of a daemon that should have a complete replica.
pub(super) fn record_fault(manager: &ChunkManager, id: ChunkId, node: NodeId, error: &FsError) {
    // The daemon lacks descriptors or memory.
    if error.code == v1::ErrorCode::ErrorUnavailable {
        return record_replica_error("checking", id, node, error);
    }
    // An I/O error is expected while the disk hangs, and says nothing about the data.
    if error.code == v1::ErrorCode::ErrorIo && manager.repairs.is_away(id, node) {
        return;
    }
    // The replica may no longer be listed or needed. Then nothing is wrong.
    let listed = |chunk: &v1::ChunkState| {
        chunk.phase() == Phase::Sealed && is_needed(manager, chunk) && chunk.nodes.contains(&node.get())
    };
    if read(manager, id).is_some_and(|chunk| listed(&chunk))
        && manager.repairs.mark_faulty(id, node, error.code == v1::ErrorCode::ErrorNoChunk)
    {
        tracing::error!(chunk = %id, node = nodes::hex(node), %error, "a replica is damaged or missing");
        record_replica_error("checking", id, node, error);
    }
}

/// Asks a daemon whether it has a complete replica of a sealed chunk, and records any fault.
pub async fn check_replica(manager: &ChunkManager, id: ChunkId, node: NodeId) -> bool {
    let Some(chunk) = read(manager, id).filter(|chunk| chunk.phase() == Phase::Sealed) else { return false };
    let asked = close_replica(manager, id, Epoch(chunk.epoch), ByteLen(chunk.committed), node).await;
    confirms_replica(manager, id, node, asked.map(drop))
}

/// Whether a daemon's response confirms a complete replica. Records any fault.
pub fn confirms_replica(
    manager: &ChunkManager,
    id: ChunkId,
    node: NodeId,
    answer: Result<(), OrderError>,
) -> bool {
    match answer {
        Ok(()) => true,
        Err(OrderError::Refused(error)) => {
            record_fault(manager, id, node, &error);
            false
        }
        Err(error @ (OrderError::Away | OrderError::TimedOut | OrderError::Slow(_))) => {
            tracing::info!(chunk = %id, node = nodes::hex(node), %error, "not asked");
            record_replica_error("checking", id, node, error);
            false
        }
    }
}

/// A chunk as applied; None when it is gone, or when the store fails (which is logged).
pub fn read(manager: &ChunkManager, chunk: ChunkId) -> Option<v1::ChunkState> {
    match state::chunk_state(&*manager.kv(), chunk) {
        Ok(state) => state,
        Err(error) => {
            store_failed("reading a chunk", &error);
            None
        }
    }
}

/// Whether a replica on a daemon with this health counts as present.
pub fn is_alive(health: Health) -> bool {
    health != Health::Dead
}

/// Whether a chunk is idle and a backup holds it.
pub fn is_held(manager: &ChunkManager, id: ChunkId) -> bool {
    retention::is_held(&*manager.kv(), id).unwrap_or_else(|error| {
        store_failed("reading the holds of backups", &error);
        true
    })
}

/// Whether a chunk is kept though no file uses it, because a newer backup than the one that was restored may
/// need it.
pub fn is_kept(manager: &ChunkManager, id: ChunkId) -> bool {
    let kv = manager.kv();
    match state::cluster_row(&*kv).and_then(|cluster| Ok((cluster, state::chunk_state(&*kv, id)?))) {
        Ok((Some(cluster), Some(chunk))) => chunk.live == 0 && restored::may_have_more(&cluster, &chunk),
        Ok(_) => false,
        Err(error) => {
            store_failed("reading a chunk", &error);
            true
        }
    }
}

/// Whether a chunk's replicas must be repaired and moved: a file has data in it, or it is kept for a backup.
///
/// This excludes a chunk that [`is_kept`] for a newer backup than the restored one: its replicas may be
/// longer than this state knows. A copy would be too short, and closing the replicas for the copy would
/// truncate them.
pub fn is_needed(manager: &ChunkManager, chunk: &ChunkState) -> bool {
    if chunk.is_fragment() {
        return read(manager, ChunkId(chunk.fragment_of))
            .is_some_and(|whole| !whole.is_fragment() && is_needed(manager, &whole));
    }
    let settings = &manager.leader.master.settings;
    let keeps = || settings.keep_deleted > settings.session_ttl || is_held(manager, ChunkId(chunk.chunk));
    let has_bytes = chunk.phase() == Phase::Sealed && chunk.committed > 0;
    let may_be_longer = || restored::was_open(chunk) && is_kept(manager, ChunkId(chunk.chunk));
    chunk.live > 0 || (has_bytes && keeps() && !may_be_longer())
}
