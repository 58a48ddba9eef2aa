//! What a reported replica needs, and whether it may be deleted, as pure decisions.
//!
//! ```text
//!  report ──evaluate──▶ task ──claim the chunk, read again──▶ garbage ──the others confirm──▶ delete order
//! ```
//!
//! A report only queues a task, because the state may change before the task runs. The deletion is decided
//! under the chunk's claim, from three reads in this order:
//!
//! 1. The cluster's row. An id that had not been issued by then is not this cluster's.
//! 2. The reservation. A reserved id may become a chunk at any moment; an unreserved one never does.
//! 3. The chunk. Ids are not reused, so an issued id without a reservation or a chunk was dropped.
//!
//! `run.rs` reads the state and sends the orders.

use crate::chunks::task_queue::Task;
use crate::state;
use dfs_proto::v1::{self, chunk_state::Phase};
use dfs_proto::{ChunkId, NodeId};

/// What a daemon's report means for one chunk it has.
pub enum Report {
    Fine,
    Task(Task),
    /// The cluster never had this chunk. The replica is ignored.
    Unknown,
    /// A listed replica is corrupt. An unsealed chunk must be sealed, because only sealed chunks are
    /// repaired.
    Damaged,
    /// A sealed replica on an unlisted daemon, of a chunk that this state has not sealed yet.
    Stray,
}

/// Compares one reported replica with the applied state.
pub fn evaluate(
    node: NodeId,
    found: &v1::ChunkFound,
    chunk: Option<&v1::ChunkState>,
    cluster: &v1::ClusterRow,
) -> Report {
    let id = ChunkId(found.chunk);
    let Some(chunk) = chunk else {
        return if state::was_given(cluster, id) {
            Report::Task(Task::Delete { node, chunk: id })
        } else {
            Report::Unknown
        };
    };

    let listed = chunk.nodes.contains(&node.get());
    // A replica that was short when the report began may have been filled and sealed since, so the daemon is
    // asked again.
    let short = found.length < chunk.committed;
    match chunk.phase() {
        Phase::Open | Phase::Fenced if listed && found.damaged => Report::Damaged,
        Phase::Open if listed && short => Report::Task(Task::Reconcile { node, chunk: id }),
        Phase::Open => Report::Fine,
        Phase::Fenced if found.sealed && !listed => Report::Stray,
        Phase::Fenced => Report::Task(Task::Seal(id)),
        Phase::Sealed => match (listed, found.damaged) {
            (true, true) => Report::Damaged,
            // A longer replica was copied for a seal that ended shorter. The daemon says so when it is asked.
            (true, false) if found.sealed && found.length == chunk.committed => Report::Fine,
            (false, true) => Report::Task(Task::Delete { node, chunk: id }),
            (_, false) => Report::Task(Task::Reconcile { node, chunk: id }),
        },
    }
}

/// What the state says of a chunk id.
pub struct ChunkRows {
    pub id: ChunkId,
    pub cluster: Option<v1::ClusterRow>,
    pub is_reserved: bool,
    pub chunk: Option<v1::ChunkState>,
}

impl ChunkRows {
    /// Whether a daemon's replica is garbage. `is_dispensable`: the chunk is not needed, or safe without it.
    pub fn is_garbage_on(&self, node: NodeId, is_dispensable: impl FnOnce(&v1::ChunkState) -> bool) -> bool {
        if self.is_reserved {
            return false;
        }
        let Some(chunk) = &self.chunk else {
            return self.cluster.as_ref().is_some_and(|cluster| state::was_given(cluster, self.id));
        };

        let is_listed = chunk.nodes.contains(&node.get());
        is_dispensable(chunk) && chunk.phase() == Phase::Sealed && !is_listed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dropped() -> ChunkRows {
        let cluster = Some(v1::ClusterRow { next_chunk: 6, ..Default::default() });
        ChunkRows { id: ChunkId(5), cluster, is_reserved: false, chunk: None }
    }

    #[test]
    fn a_replica_without_a_chunk_is_garbage_only_if_its_id_was_issued_and_is_not_reserved() {
        let is_garbage = |rows: ChunkRows| rows.is_garbage_on(NodeId(1), |_| true);
        assert!(is_garbage(dropped()));
        assert!(!is_garbage(ChunkRows { is_reserved: true, ..dropped() }));
        assert!(!is_garbage(ChunkRows { id: ChunkId(6), ..dropped() }));
        assert!(!is_garbage(ChunkRows { cluster: None, ..dropped() }));
    }

    #[test]
    fn only_a_sealed_chunk_that_is_safe_loses_an_unlisted_replica() {
        let is_garbage = |phase: Phase, node, is_safe| {
            let chunk = Some(v1::ChunkState { phase: phase.into(), nodes: vec![1], ..Default::default() });
            ChunkRows { chunk, ..dropped() }.is_garbage_on(NodeId(node), |_| is_safe)
        };
        assert!(is_garbage(Phase::Sealed, 2, true));
        assert!(!is_garbage(Phase::Sealed, 1, true));
        assert!(!is_garbage(Phase::Sealed, 2, false));
        assert!(!is_garbage(Phase::Fenced, 2, true));
        assert!(!is_garbage(Phase::Open, 2, true));
    }
}
