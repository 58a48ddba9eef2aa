//! The chunk lifecycle: allocate to a session, fence, seal, add and drop replicas, drop.
//!
//! ```text
//!   AllocChunks ──▶ OPEN ──FenceChunk──▶ FENCED ──SealedChunk──▶ SEALED ──DropChunks──▶ gone
//!                  epoch 1               epoch + 1               length = committed, live may fall to 0
//! ```

use super::locations::chunk_access;
use crate::context::{ApplyContext, Caller};
use crate::ops::chunks::forms;
use crate::ops::data::prepared;
use crate::ops::data::slices::note_idle;
use crate::rows::{OpResult, refused};
use crate::{keys, retention};
use dfs_proto::encryption::stored_len;
use dfs_proto::limits::{ALLOC_CHUNKS_MAX, CHUNK_SIZE_MAX, CHUNK_SIZE_MIN, REAP_ROWS_MAX, REPLICAS_MAX};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, ChunkState, ErrorCode, answer, system_answer};
use dfs_proto::{ByteLen, ChunkId, Epoch, NodeId, SessionId};
use std::collections::BTreeSet;

/// Allocates chunks for the session to append to, one for each placement.
pub fn alloc(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::AllocChunks) -> OpResult<answer::Body> {
    let capacity = if op.chunk_size == 0 { s.cluster.chunk_size } else { op.chunk_size };
    let replicas = if op.replicas == 0 { s.cluster.replicas } else { op.replicas };
    let in_range = (CHUNK_SIZE_MIN..=CHUNK_SIZE_MAX).contains(&capacity) && replicas <= REPLICAS_MAX;
    let asks_too_many = op.placements.len() > ALLOC_CHUNKS_MAX as usize;
    if by.session.get() == 0 || !in_range || asks_too_many {
        return refused(ErrorCode::ErrorInvalid, "an allocation out of range");
    }
    if op.placements.is_empty() {
        return refused(ErrorCode::ErrorNoNodes, "no chunk daemon has room");
    }

    // The chunk size counts file bytes, so that even the smallest encrypted chunk holds some.
    let capacity = if s.cluster.data_key == 0 { capacity } else { stored_len(capacity).min(CHUNK_SIZE_MAX) };
    let mut chunks = Vec::with_capacity(op.placements.len());
    for placement in &op.placements {
        check_nodes(s, &placement.nodes)?;
        let state = ChunkState {
            chunk: s.cluster.next_chunk,
            epoch: Epoch::FIRST.get(),
            phase: Phase::Open.into(),
            session: by.session.get(),
            committed: 0,
            nodes: placement.nodes.clone(),
            live: 0,
            capacity,
            wanted_replicas: replicas,
            joined: 0,
            counted_cut_bytes: s.contains_tenants().then_some(0),
            data_key: s.cluster.data_key,
            nonce: op.nonce,
            class: op.class,
            ..ChunkState::default()
        };

        s.cluster.next_chunk += 1;
        s.cluster.chunks += 1;
        let id = ChunkId(state.chunk);
        s.tx.put(keys::unsealed(by.session, id), Vec::new());
        for node in &state.nodes {
            s.tx.put(keys::replica(NodeId(*node), id), Vec::new());
        }

        s.tx.put_chunk(&state);
        chunks.push(chunk_access(&s.tx, &state)?);
    }

    Ok(answer::Body::Chunks(v1::Chunks { chunks }))
}

/// Checks that the nodes are distinct and registered, and that there is at least one.
pub fn check_nodes(s: &ApplyContext<'_>, nodes: &[u64]) -> OpResult<()> {
    let different: BTreeSet<u64> = nodes.iter().copied().collect();
    let repeats_a_node = different.len() != nodes.len();
    if nodes.is_empty() || repeats_a_node || nodes.len() > REPLICAS_MAX as usize {
        return refused(
            ErrorCode::ErrorInvalid,
            "a placement without nodes, with too many or with one twice",
        );
    }
    for node in nodes.iter().copied().map(NodeId) {
        if s.tx.find_node(node)?.is_none() {
            return refused(ErrorCode::ErrorNoNodes, format!("chunk daemon {node} is not registered"));
        }
    }
    Ok(())
}

pub fn existing(s: &ApplyContext<'_>, chunk: u64) -> OpResult<ChunkState> {
    match s.tx.find_chunk(ChunkId(chunk))? {
        Some(state) => Ok(state),
        None => refused(ErrorCode::ErrorNoChunk, format!("chunk {chunk} does not exist")),
    }
}

/// Revokes the right to append and commit. Idempotent, so a new leader can resume the seal.
pub fn fence(s: &mut ApplyContext<'_>, op: &v1::FenceChunk) -> OpResult<system_answer::Body> {
    let mut state = existing(s, op.chunk)?;
    if state.phase() == Phase::Open {
        state.epoch = Epoch(state.epoch).next().get();
        state.set_phase(Phase::Fenced);
        s.tx.put_chunk(&state);
    }
    Ok(system_answer::Body::Fenced(state))
}

/// Records the seal: every listed node has the chunk at its final length, which covers all committed data.
pub fn sealed(s: &mut ApplyContext<'_>, op: &v1::SealedChunk) -> OpResult<system_answer::Body> {
    let mut state = existing(s, op.chunk)?;
    match state.phase() {
        Phase::Sealed => return Ok(system_answer::Body::Fenced(state)),
        Phase::Open => return refused(ErrorCode::ErrorConflict, "the chunk was not fenced"),
        Phase::Fenced => {}
    }

    if state.epoch != op.epoch {
        return refused(ErrorCode::ErrorStaleEpoch, format!("the chunk is at epoch {}", state.epoch));
    }

    if op.length < state.committed || op.length > state.capacity {
        return refused(
            ErrorCode::ErrorConflict,
            format!("sealing at {} what is committed up to {}", op.length, state.committed),
        );
    }

    check_nodes(s, &op.nodes)?;
    let id = ChunkId(state.chunk);
    prepared::decide(s, id, ByteLen(op.length))?;

    // Prepared commits may have added live bytes.
    state = existing(s, op.chunk)?;
    for node in std::mem::take(&mut state.nodes) {
        s.tx.delete(keys::replica(NodeId(node), id));
    }
    for node in &op.nodes {
        s.tx.put(keys::replica(NodeId(*node), id), Vec::new());
    }

    state.nodes.clone_from(&op.nodes);
    state.committed = op.length;
    state.set_phase(Phase::Sealed);
    s.tx.delete(keys::unsealed(SessionId(state.session), id));
    s.tx.put_chunk(&state);
    note_idle(s, &state);
    Ok(system_answer::Body::Fenced(state))
}

/// Adds a replica to a sealed chunk.
pub fn add_replica(s: &mut ApplyContext<'_>, op: &v1::AddReplica) -> OpResult<system_answer::Body> {
    let mut state = existing(s, op.chunk)?;
    if state.phase() != Phase::Sealed {
        return refused(ErrorCode::ErrorConflict, "the chunk is not sealed");
    }
    if !state.nodes.contains(&op.node) {
        state.nodes.push(op.node);
        check_nodes(s, &state.nodes)?;
        s.tx.put(keys::replica(NodeId(op.node), ChunkId(op.chunk)), Vec::new());
        s.tx.put_chunk(&state);
    }
    Ok(system_answer::Body::Fenced(state))
}

/// Drops a replica. The replicas that the leader relied on for this decision must still be listed.
pub fn drop_replica(s: &mut ApplyContext<'_>, op: &v1::DropReplica) -> OpResult<system_answer::Body> {
    let mut state = existing(s, op.chunk)?;
    if state.phase() != Phase::Sealed {
        return refused(ErrorCode::ErrorConflict, "the chunk is not sealed");
    }

    let stays = |node: &u64| *node != op.node && state.nodes.contains(node);
    if op.relied.is_empty() || !op.relied.iter().all(stays) {
        let text = format!("the replicas are {:?}, not {:?} without {}", state.nodes, op.relied, op.node);
        return refused(ErrorCode::ErrorConflict, text);
    }

    if state.nodes.contains(&op.node) {
        state.nodes.retain(|node| *node != op.node);
        s.tx.delete(keys::replica(NodeId(op.node), ChunkId(op.chunk)));
        s.tx.put_chunk(&state);
    }
    Ok(system_answer::Body::Fenced(state))
}

/// Drops sealed chunks that no file uses and no backup holds. Returns those that it dropped.
pub fn drop_chunks(s: &mut ApplyContext<'_>, op: &v1::DropChunks) -> OpResult<system_answer::Body> {
    if op.chunks.len() > REAP_ROWS_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many chunks in one command");
    }

    let mut dropped = Vec::new();
    for id in op.chunks.iter().copied().map(ChunkId) {
        let Some(state) = s.tx.find_chunk(id)? else { continue };
        if !state.is_idle() || retention::covers(&s.tx, id)? {
            continue;
        }
        forms::drop_parts(s, &state)?;
        delete_rows(s, id, &state);
        dropped.push(id.get());
    }
    Ok(system_answer::Body::Chunks(v1::ChunkList { chunks: dropped }))
}

/// Deletes a chunk's row and the rows that index it.
pub fn delete_rows(s: &mut ApplyContext<'_>, id: ChunkId, state: &ChunkState) {
    for node in &state.nodes {
        s.tx.delete(keys::replica(NodeId(*node), id));
    }
    s.tx.delete(keys::idle(id));
    s.tx.delete(keys::chunk(id));
    s.cluster.chunks -= 1;
}
