//! Compaction commands: move the extents of sparse chunks, and the slices that use them, into a chunk made of
//! their copies.
//!
//! ```text
//!   ReserveChunk ──▶ every replica is built and durable ──▶ Relocate(new) ──▶ Relocate … ──▶ old chunk idle
//!                └──▶ it fails, or another master leads ──▶ ReleaseChunks ──▶ what was made is deleted
//! ```
//!
//! A file's content does not change, so neither does its inode or its version. Cached slices stay valid while
//! the old chunk exists, and a client that finds it gone fetches the slices again. An extent that lost its
//! last user since the copy is skipped. Extents of a sealed chunk never change or reappear, so it suffices to
//! check that the extent exists.
//!
//! Of an extent with dead bytes only the used parts are copied, and each becomes an extent of the new chunk.
//! A user moves only if it lies within a part, so a part that the leader has missed costs no data.

use super::lifecycle::{check_nodes, existing};
use crate::context::ApplyContext;
use crate::keys;
use crate::ops::chunks::forms;
use crate::ops::data::slices::{self, note_idle};
use crate::ops::data::{dead_bytes, replication_factor};
use crate::rows::{OpResult, corrupt, number, refused};
use dfs_proto::encryption::{UNIT, plain_len, stored_len};
use dfs_proto::limits::{CHUNK_SIZE_MAX, REAP_ROWS_MAX, REPLICAS_MAX};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, ChunkState, Envelope, ErrorCode, ExtentRow, SliceRow};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, Epoch, InodeNo, NodeId};
use std::collections::BTreeSet;

/// Reserves numbers for a chunk that daemons are about to build, and for its fragments. Returns the chunk's.
pub fn reserve(s: &mut ApplyContext<'_>, op: &v1::ReserveChunk) -> OpResult<Body> {
    if op.fragments > dfs_proto::storage::FRAGMENTS_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many fragments");
    }
    let first = s.cluster.next_chunk;
    s.cluster.next_chunk += 1 + u64::from(op.fragments);
    for id in first..s.cluster.next_chunk {
        s.tx.put(keys::reserved(ChunkId(id)), Vec::new());
    }
    Ok(Body::Chunks(v1::ChunkList { chunks: vec![first] }))
}

/// Ends the reservation of a number that becomes a chunk.
pub fn take_reservation(s: &mut ApplyContext<'_>, id: ChunkId) -> OpResult<()> {
    let reserved = keys::reserved(id);
    if s.tx.get(&reserved)?.is_none() {
        return refused(ErrorCode::ErrorNoChunk, format!("the number of chunk {id} is not reserved"));
    }
    s.tx.delete(reserved);
    s.cluster.chunks += 1;
    Ok(())
}

/// Ends reservations, so that these numbers never become chunks. Returns those that were still reserved.
pub fn release(s: &mut ApplyContext<'_>, op: &v1::ReleaseChunks) -> OpResult<Body> {
    if op.chunks.len() > REAP_ROWS_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many chunks in one command");
    }
    let mut released = Vec::new();
    for id in op.chunks.iter().copied().map(ChunkId) {
        let key = keys::reserved(id);
        if s.tx.get(&key)?.is_some() {
            s.tx.delete(key);
            released.push(id.get());
        }
    }
    Ok(Body::Chunks(v1::ChunkList { chunks: released }))
}

/// Moves extents, up to [`REAP_ROWS_MAX`] users in total. The leader proposes the rest again.
pub fn relocate(s: &mut ApplyContext<'_>, op: &v1::Relocate) -> OpResult<Body> {
    if by_extent(&op.moves).count() > REAP_ROWS_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many extents in one command");
    }
    let mut target = open_target(s, op.to, op.new.as_ref())?;
    let mut budget = REAP_ROWS_MAX;
    for moves in by_extent(&op.moves) {
        budget -= move_extent(s, &mut target, moves, budget)?;
        if budget == 0 {
            break;
        }
    }
    Ok(put_target(s, target, op.new.is_some()))
}

/// The moves of each extent: one for the whole, or one for each part.
pub fn by_extent(moves: &[v1::Move]) -> impl Iterator<Item = &[v1::Move]> {
    moves.chunk_by(|one, next| next.part.is_some() && (one.chunk, one.extent) == (next.chunk, next.extent))
}

/// Returns the chunk that slices move into. With `new`, creates it from its reserved number.
pub fn open_target(s: &mut ApplyContext<'_>, to: u64, new: Option<&v1::NewChunk>) -> OpResult<ChunkState> {
    let target = match new {
        Some(new) => create_target(s, ChunkId(to), new)?,
        None => existing(s, to)?,
    };
    if target.phase() != Phase::Sealed {
        return refused(ErrorCode::ErrorConflict, "the chunk is not sealed");
    }
    Ok(target)
}

/// Writes a chunk that slices have moved into.
pub fn put_target(s: &mut ApplyContext<'_>, target: ChunkState, is_new: bool) -> Body {
    if target.live > 0 {
        s.tx.delete(keys::idle(ChunkId(target.chunk)));
    } else if is_new {
        note_idle(s, &target);
    }
    s.tx.put_chunk(&target);
    Body::Fenced(target)
}

/// Turns a reserved number into a sealed chunk without users.
fn create_target(s: &mut ApplyContext<'_>, id: ChunkId, new: &v1::NewChunk) -> OpResult<ChunkState> {
    take_reservation(s, id)?;
    if !(1..=CHUNK_SIZE_MAX).contains(&new.length) || !(1..=REPLICAS_MAX).contains(&new.replicas) {
        return refused(ErrorCode::ErrorInvalid, "a chunk out of range");
    }
    if new.data_key != s.cluster.data_key {
        return refused(ErrorCode::ErrorConflict, "the data key has changed during the rewrite");
    }

    let mut chunk = ChunkState {
        chunk: id.get(),
        epoch: Epoch::FIRST.next().get(),
        phase: Phase::Sealed.into(),
        session: 0,
        committed: new.length,
        nodes: new.nodes.clone(),
        live: 0,
        capacity: new.length,
        // The sources' replication factors may have changed since the rewrite began, so each moved extent
        // raises this one.
        wanted_replicas: if s.tracks_replication { 1 } else { new.replicas },
        joined: 0,
        cut_bytes: 0,
        counted_cut_bytes: s.contains_tenants().then_some(0),
        data_key: new.data_key,
        form: new.form,
        owner: new.owner,
        fragment_of: 0,
        former_form: new.former_form,
        nonce: new.nonce,
        class: new.class,
    };
    forms::create(s, &mut chunk)?;

    if chunk.form().has_replicas() {
        check_nodes(s, &chunk.nodes)?;
    }
    for node in &chunk.nodes {
        s.tx.put(keys::replica(NodeId(*node), id), Vec::new());
    }
    Ok(chunk)
}

/// Creates an extent for a range of the target chunk, unless it exists.
pub fn place_in(
    s: &mut ApplyContext<'_>,
    target: &mut ChunkState,
    at: ByteOffset,
    length: ByteLen,
) -> OpResult<()> {
    let fits = at.get().checked_add(length.get()).is_some_and(|end| end <= target.committed);
    if !fits || slices::extent_for(s, target, at, length)? != at {
        let text = format!("there is no place for {length} bytes at {at} of chunk {}", target.chunk);
        return refused(ErrorCode::ErrorConflict, text);
    }
    Ok(())
}

/// Moves up to `budget` users of an extent. Returns how many, or 1 if the extent is gone.
fn move_extent(
    s: &mut ApplyContext<'_>,
    target: &mut ChunkState,
    moves: &[v1::Move],
    budget: usize,
) -> OpResult<usize> {
    let op = &moves[0];
    let from = ChunkId(op.chunk);
    let extent = ByteOffset(op.extent);
    let key = keys::extent(from, extent);
    let Some(row) = s.tx.row::<ExtentRow>(&key)? else { return Ok(1) };

    let source = existing(s, op.chunk)?;
    let has_newer_key = source.data_key > target.data_key;
    let is_valid_source = op.chunk != target.chunk && source.phase() == Phase::Sealed;
    if !is_valid_source || row.length != op.length || has_newer_key {
        let text = format!("the extent at {extent} of chunk {from} is not one to be moved");
        return refused(ErrorCode::ErrorConflict, text);
    }

    let mut placed = BTreeSet::new();
    let mut place = |s: &mut ApplyContext<'_>, target: &mut ChunkState, op: &v1::Move| -> OpResult<()> {
        if placed.insert(op.to_offset) { place_copy(s, (&source, &row), target, op) } else { Ok(()) }
    };
    if op.part.is_none() {
        place(s, target, op)?;
    }

    let first = row.has_first.then_some((InodeNo(row.first_ino), ByteOffset(row.first_offset)));
    let further =
        s.tx.collect(&keys::users(from, extent), budget - usize::from(first.is_some()), |key, _| {
            Ok((InodeNo(number(key, 2)?), ByteOffset(number(key, 3)?)))
        })?;
    let users: Vec<_> = first.into_iter().chain(further).collect();
    for (ino, at) in &users {
        let slice_key = keys::slice(*ino, *at);
        let old: SliceRow =
            s.tx.row(&slice_key)?.ok_or_else(|| corrupt(&slice_key, "an extent's user, but not there"))?;

        // A stale user, which `dfs fsck --repair` removes. Moving its slice would change the file's data.
        if (old.chunk, old.extent) != (from.get(), extent.get()) {
            let text = format!("inode {ino} at {at} does not use the extent at {extent} of chunk {from}");
            return refused(ErrorCode::ErrorConflict, text);
        }

        let Some(op) = move_of(moves, &old) else { continue };
        place(s, target, op)?;

        let new = moved_slice(&old, &source, target, op);
        slices::add_user(s, &new, *ino, *at)?;
        s.tx.put_row(slice_key, &new);
        slices::remove_user(s, &old, *ino, *at)?;
    }

    Ok(users.len())
}

/// The move that has copied all bytes of a slice.
fn move_of<'m>(moves: &'m [v1::Move], slice: &SliceRow) -> Option<&'m v1::Move> {
    if moves[0].part.is_none() {
        return moves.first();
    }
    let used = slice.used_range();
    let start = used.start.checked_sub(slice.extent)?;
    let end = used.end - slice.extent;
    let op = moves.get(moves.partition_point(|op| op.copied().end <= start))?;
    (op.copied().start <= start && end <= op.copied().end).then_some(op)
}

/// The file bytes in so many stored bytes of an extent.
fn plaintext(chunk: &ChunkState, stored: u64) -> u64 {
    if chunk.data_key == 0 { stored } else { plain_len(stored) }
}

/// Creates the extent for the copy of an extent or a part.
fn place_copy(
    s: &mut ApplyContext<'_>,
    (source, extent): (&ChunkState, &ExtentRow),
    target: &mut ChunkState,
    op: &v1::Move,
) -> OpResult<()> {
    let copied = op.copied();
    let is_boundary =
        |at: u64| source.data_key == 0 || at == extent.length || at.is_multiple_of(stored_len(UNIT));
    if copied.end > extent.length || !is_boundary(copied.start) || !is_boundary(copied.end) {
        return refused(
            ErrorCode::ErrorInvalid,
            "a part that leaves its extent or divides an encrypted unit",
        );
    }

    let stored = copied.end - copied.start;
    let length =
        if source.data_key == target.data_key { stored } else { stored_len(plaintext(source, stored)) };
    place_in(s, target, ByteOffset(op.to_offset), ByteLen(length))?;
    target.wanted_replicas = target.wanted_replicas.max(source.wanted_replicas);
    replication_factor::count(s, target);

    // Bytes may have died since the leader chose what to copy.
    if extent.dead > 0 || source.uncounted_bytes() > 0 {
        dead_bytes::add_cut(s, target, length);
    }
    Ok(())
}

/// The slice with the same bytes in the copy.
fn moved_slice(old: &SliceRow, source: &ChunkState, target: &ChunkState, op: &v1::Move) -> SliceRow {
    let copied = op.copied();
    let start = op.extent + plaintext(source, copied.start);
    let length = plaintext(source, copied.end - copied.start);

    let envelope = if source.data_key == target.data_key {
        let units =
            old.envelope.map(|whole| if op.part.is_some() { whole.covering(start, length).0 } else { whole });
        units.map(|units| Envelope { start: op.to_offset, ..units })
    } else {
        Some(Envelope::at(target.chunk, op.to_offset, length))
    };
    SliceRow {
        chunk: target.chunk,
        chunk_offset: op.to_offset + (old.chunk_offset - start),
        length: old.length,
        extent: op.to_offset,
        envelope,
    }
}
