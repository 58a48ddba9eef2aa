//! File data operations: commit, truncate, fallocate and copy_file_range. All of them change only the slice
//! map.

pub mod allocation;
pub(crate) mod dead_bytes;
pub(crate) mod prepared;
pub(crate) mod replication_factor;
pub(crate) mod slices;

use super::attr_rules;
use crate::context::{ApplyContext, Caller, entry};
use crate::history::views::Views;
use crate::kv::Tx;
use crate::rows::{Inode, OpResult, corrupt, decode, refused};
use crate::{keys, past, write_quorum};
use dfs_proto::encryption::stored_len;
use dfs_proto::limits::{COMMIT_SLICES_MAX, FILE_SIZE_MAX, LAYOUT_SLICES_MAX};
use dfs_proto::posix::attr::{FLAG_APPEND, FLAG_IMMUTABLE};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, ChunkState, CommitSlice, ErrorCode, Kind, SliceRow, Timestamp};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, FeatureLevel, InodeNo};
use slices::Placed;
use std::collections::BTreeSet;

fn file(tx: &Tx<'_>, ino: u64) -> OpResult<Inode> {
    let inode = tx.inode(InodeNo(ino))?;
    match inode.kind() {
        Kind::File => Ok(inode),
        Kind::Dir => Err(ErrorCode::ErrorIsDir.into()),
        Kind::Unspecified | Kind::Symlink | Kind::Char | Kind::Block | Kind::Fifo | Kind::Socket => {
            refused(ErrorCode::ErrorInvalid, "not a regular file")
        }
    }
}

/// The end of a file range; EFBIG if it exceeds the maximum file size.
fn range_end(offset: u64, length: u64) -> OpResult<u64> {
    match offset.checked_add(length) {
        Some(end) if end <= FILE_SIZE_MAX => Ok(end),
        _ => Err(ErrorCode::ErrorFileTooBig.into()),
    }
}

/// Commits written bytes to the file, or prepares that commit. Atomic, and authorised by the open.
pub fn commit(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::Commit) -> OpResult<Body> {
    let mut inode = file(&s.tx, op.ino)?;
    let before = inode.prepared.take();
    if let Some(before) = &before {
        prepared::check_owner(s, by, before)?;
    }

    let confirmed = before.as_ref().filter(|before| op.confirms == Some(v1::Confirmed::of(&before.slices)));
    if let Some(confirmed) = confirmed {
        make_prepared(s, &mut inode, confirmed)?;
    }
    if op.prepare || op.only_decides() {
        if let Some(confirmed) = confirmed {
            done(s, &mut inode, confirmed.ctime);
        }
        if op.prepare {
            check(s, by, &inode, &op.slices)?;
            inode.prepared = Some(prepared::of(op)?);
        }
    } else {
        commit_now(s, by, &mut inode, op)?;
    }

    prepared::list(s, &inode, before.as_ref());
    s.tx.put_inode(&inode);
    Ok(entry(&inode, false))
}

/// Whether the caller may commit these slices to the file.
fn check(s: &ApplyContext<'_>, by: &Caller<'_>, inode: &Inode, slices: &[CommitSlice]) -> OpResult<()> {
    if slices.len() > COMMIT_SLICES_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many slices in one commit");
    }
    if inode.has_flag(FLAG_IMMUTABLE) {
        return refused(ErrorCode::ErrorNotPermitted, "the immutable flag is set");
    }

    for slice in slices {
        range_end(slice.file_offset, slice.length)?;
        if inode.has_flag(FLAG_APPEND) && slice.file_offset < inode.attr.size {
            return refused(ErrorCode::ErrorNotPermitted, "the append-only flag is set");
        }
        check_appendable(s, by, slice)?;
        if inode.attr.min_replicas != 0 {
            check_quorum(s, inode, slice)?;
        }
    }

    Ok(())
}

/// Enforces a file's own `min_replicas` where the chunk was allocated without it: by an older client, or
/// before it was set. The client sends the bytes again, to a new chunk.
fn check_quorum(s: &ApplyContext<'_>, inode: &Inode, slice: &CommitSlice) -> OpResult<()> {
    let copies = chunk_of(s, slice)?.nodes.len();
    let required = |registered| {
        write_quorum::required(
            inode.attr.min_replicas,
            replication_factor::of(&s.cluster, &inode.attr),
            registered,
        )
    };
    if copies >= required(usize::MAX) {
        return Ok(());
    }

    let nodes: Vec<v1::NodeRow> = s.tx.collect(&keys::table(keys::tag::NODE), usize::MAX, decode)?;
    let required = required(nodes.iter().filter(|node| !node.draining).count());
    if copies < required { Err(write_quorum::commit_refusal(copies, required).into()) } else { Ok(()) }
}

/// Applies a prepared commit; [`done`] must follow.
pub fn make_prepared(s: &mut ApplyContext<'_>, inode: &mut Inode, commit: &v1::Commit) -> OpResult<()> {
    insert_slices(s, inode, &commit.slices)?;
    inode.attr.mtime = Some(past_or_now(s, commit.mtime));
    Ok(())
}

/// Inserts validated slices into the file.
fn insert_slices(s: &mut ApplyContext<'_>, inode: &mut Inode, slices: &[CommitSlice]) -> OpResult<()> {
    for slice in slices {
        let end = range_end(slice.file_offset, slice.length)?;
        place(s, inode, slice, ByteOffset(end))?;
        inode.attr.size = inode.attr.size.max(end);
    }
    Ok(())
}

fn commit_now(s: &mut ApplyContext<'_>, by: &Caller<'_>, inode: &mut Inode, op: &v1::Commit) -> OpResult<()> {
    check(s, by, inode, &op.slices)?;
    insert_slices(s, inode, &op.slices)?;
    if op.kill_priv {
        let writer = s.cred(op.writer.as_ref());
        attr_rules::drop_privileges(s, &writer, inode)?;
    }
    if !op.slices.is_empty() || op.set.is_none() {
        let of_others = past(inode.attr.mtime, s.now).filter(|_| op.merges_mtime);
        let times = of_others.into_iter().chain([past_or_now(s, op.mtime)]);
        inode.attr.mtime = times.max_by_key(Timestamp::key);
    }

    if let Some(set) = &op.set {
        attr_rules::set_with_bytes(s, by, inode, set)?;
    }
    done(s, inode, op.ctime);
    Ok(())
}

/// A client's estimate of master time, or the command's time if the estimate is absent, invalid or ahead.
fn past_or_now(s: &ApplyContext<'_>, time: Option<Timestamp>) -> Timestamp {
    past(time, s.now).unwrap_or(s.now)
}

/// Marks the inode as changed at `at`: programs saw the change when they wrote, not when the client
/// committed.
pub fn done(s: &ApplyContext<'_>, inode: &mut Inode, at: Option<Timestamp>) {
    let done = past_or_now(s, at);
    let before = inode.attr.ctime.unwrap_or_default();
    inode.changed(if done.key() > before.key() { done } else { before });
}

/// Puts one slice of a commit into the file, over whatever is there.
fn place(s: &mut ApplyContext<'_>, inode: &mut Inode, slice: &CommitSlice, end: ByteOffset) -> OpResult<()> {
    let from = ByteOffset(slice.file_offset);
    // Cut first: it may free an extent, which changes the chunk's row.
    slices::cut(s, inode, from, end)?;

    let mut chunk = chunk_of(s, slice)?;
    let stored = slice.extent_range();
    let bytes = (ByteOffset(stored.start), ByteLen(stored.end - stored.start));
    // An envelope never grows: its last unit may be short.
    let extended = slice.envelope.is_none() && slices::extend(s, inode, &mut chunk, from, bytes)?;
    let extent = if extended { None } else { Some(slices::extent_for(s, &mut chunk, bytes.0, bytes.1)?) };

    let is_committed_envelope = slice.envelope.is_some() && stored.start < chunk.committed;
    if is_committed_envelope
        && slices::extent_before(&s.tx, ChunkId(slice.chunk), bytes.0 + bytes.1)?
            != Some((bytes.0, bytes.0 + bytes.1))
    {
        return refused(ErrorCode::ErrorInvalid, "an envelope inside another one");
    }

    chunk.committed = chunk.committed.max(slice.record_end);
    if let Some(envelope) = slice.envelope {
        // The rest of the envelope was overwritten before the commit.
        dead_bytes::add_cut(s, &mut chunk, stored_len(envelope.length.saturating_sub(slice.length)));
    }
    replication_factor::join(s, &mut chunk, inode);
    s.tx.put_chunk(&chunk);

    if let Some(extent) = extent {
        let row = SliceRow {
            chunk: slice.chunk,
            chunk_offset: slice.chunk_offset,
            length: slice.length,
            extent: extent.get(),
            envelope: slice.envelope,
        };
        slices::insert(s, inode, from, &row)?;
    }

    Ok(())
}

fn chunk_of(s: &ApplyContext<'_>, slice: &CommitSlice) -> OpResult<ChunkState> {
    match s.tx.find_chunk(ChunkId(slice.chunk))? {
        Some(chunk) => Ok(chunk),
        None => refused(ErrorCode::ErrorNoChunk, format!("chunk {} does not exist", slice.chunk)),
    }
}

/// The session must still own the slice's chunk at this epoch, and the slice must fit into it.
fn check_appendable(s: &ApplyContext<'_>, by: &Caller<'_>, slice: &CommitSlice) -> OpResult<()> {
    let chunk = chunk_of(s, slice)?;
    let id = chunk.chunk;
    let is_stale = chunk.phase() != Phase::Open || chunk.epoch != slice.epoch;
    if is_stale || chunk.session != by.session.get() {
        return refused(ErrorCode::ErrorStaleEpoch, format!("chunk {id} is at epoch {}", chunk.epoch));
    }

    let is_valid = |envelope: v1::Envelope| {
        envelope == v1::Envelope::at(id, envelope.start, envelope.length)
            && envelope.contains(slice.chunk_offset, slice.length)
    };
    if slice.envelope.is_some() != (chunk.data_key != 0) || !slice.envelope.is_none_or(is_valid) {
        return refused(
            ErrorCode::ErrorInvalid,
            format!("a slice that does not match the encryption of chunk {id}"),
        );
    }

    let fits = slice.length > 0 && slice.extent_range().end <= slice.record_end;
    if !fits || slice.record_end > chunk.capacity {
        return refused(ErrorCode::ErrorInvalid, format!("a slice that does not fit into chunk {id}"));
    }
    Ok(())
}

/// Truncates or extends a file to `size`.
pub fn resize(s: &mut ApplyContext<'_>, inode: &mut Inode, size: u64) -> OpResult<()> {
    if size > FILE_SIZE_MAX {
        return Err(ErrorCode::ErrorFileTooBig.into());
    }
    // Stop at the size: beyond it are only rows that earlier steps deleted, and scanning past those is slow.
    // A corrupt file may have slices there, which entries of older versions removed too.
    let end = if s.takes_steps { inode.attr.size } else { u64::MAX };
    slices::cut(s, inode, ByteOffset(size), ByteOffset(end))?;
    if size <= inode.attr.size {
        inode.change_preallocation(|ranges| ranges.remove(&(size..u64::MAX)));
    }
    inode.attr.size = size;
    Ok(())
}

/// fallocate(2). It reserves no space: chunks are allocated when data is written.
pub fn fallocate(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::Fallocate) -> OpResult<Body> {
    if op.length == 0 {
        return refused(ErrorCode::ErrorInvalid, "an empty range");
    }

    if op.punch_hole && (!op.keep_size || op.zero_range) {
        return refused(
            ErrorCode::ErrorNotSupported,
            "FALLOC_FL_PUNCH_HOLE goes with FALLOC_FL_KEEP_SIZE only",
        );
    }

    let mut inode = file(&s.tx, op.ino)?;
    let end = range_end(op.offset, op.length)?;
    let changes_bytes = op.punch_hole || op.zero_range;
    let is_fixed = inode.has_flag(FLAG_IMMUTABLE) || (changes_bytes && inode.has_flag(FLAG_APPEND));
    if (is_fixed && !by.begun) || inode.object_lock.is_some() {
        return Err(ErrorCode::ErrorNotPermitted.into());
    }

    if changes_bytes {
        slices::cut(s, &mut inode, ByteOffset(op.offset), ByteOffset(end))?;
    }
    if op.punch_hole {
        inode.change_preallocation(|ranges| ranges.remove(&(op.offset..end)));
    } else if s.level() >= FeatureLevel::V2 {
        if op.zero_range {
            inode.change_preallocation(|ranges| ranges.add(op.offset..end, 0));
        } else {
            preallocate(s, &mut inode, op.offset, end)?;
        }
    }

    if !op.keep_size {
        inode.attr.size = inode.attr.size.max(end);
    }
    attr_rules::drop_privileges_unless_root(s, by, &mut inode)?;
    inode.modified(s.now);
    s.tx.put_inode(&inode);
    Ok(entry(&inode, false))
}

/// Records `[from, to)` as preallocated. If it is only part of the file and has more slices than one command
/// may read, the holes after those slices are left out.
fn preallocate(s: &ApplyContext<'_>, inode: &mut Inode, from: u64, to: u64) -> OpResult<()> {
    let size = inode.attr.size;
    if from == 0 && to >= size {
        let written = inode.mapped.get().saturating_sub(inode.preallocation.written());
        inode.change_preallocation(|ranges| ranges.add(0..to, written));
        return Ok(());
    }

    let limit = LAYOUT_SLICES_MAX as usize;
    let inside = to.min(size);
    let found = slices::overlapping(&s.tx, inode.ino(), ByteOffset(from), ByteOffset(inside), limit)?;
    let range_of = |(at, slice): &Placed| at.get().max(from)..(at.get() + slice.length).min(to);
    let written = found.iter().map(|slice| inode.preallocation.outside(&range_of(slice))).sum();
    let scanned = found.last().filter(|_| found.len() == limit).map_or(to, |last| range_of(last).end);

    inode.change_preallocation(|ranges| {
        ranges.add(from..scanned, written);
        ranges.add(scanned.max(size)..to, 0);
    });
    Ok(())
}

/// copy_file_range(2) by reference: the target's slices point to the source's extents. May copy less than
/// asked for.
pub fn copy_range(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::CopyRange) -> OpResult<Body> {
    let source = file(&Tx::new(&Views(&s.tx)), op.from)?;
    let mut target = file(&s.tx, op.to)?;
    if target.has_flag(FLAG_APPEND | FLAG_IMMUTABLE) {
        return Err(ErrorCode::ErrorNotPermitted.into());
    }

    let length = op.length.min(source.attr.size.saturating_sub(op.from_offset));
    range_end(op.to_offset, length)?;
    let ranges_overlap =
        op.from == op.to && op.from_offset < op.to_offset + length && op.to_offset < op.from_offset + length;
    if ranges_overlap {
        return refused(ErrorCode::ErrorInvalid, "the ranges overlap");
    }
    if length == 0 {
        return Ok(Body::Copied(v1::Copied { length: 0, attr: Some(target.attr) }));
    }

    let from = ByteOffset(op.from_offset);
    let mut to = ByteOffset(op.from_offset + length);
    let limit = LAYOUT_SLICES_MAX as usize;
    let mut found = slices::overlapping(&Tx::new(&Views(&s.tx)), source.ino(), from, to, limit)?;
    if found.len() == limit
        && let Some((at, last)) = found.last()
    {
        to = to.min(*at + ByteLen(last.length));
    }

    let target_from = ByteOffset(op.to_offset);
    let target_to = target_from + (to - from);
    if s.takes_steps
        && let Some(next) = slices::next_after(&s.tx, target.ino(), target_from, target_to, limit)?
    {
        // The same limit applies to the slices that one command replaces in the target.
        to = from + (next - target_from);
        found.retain(|(at, _)| *at < to);
    }

    let copied = to - from;
    // A view may show the very slices that the cut removes. A temporary user keeps their extents.
    let pinned = if source.ino().is_live() { &[] } else { &found[..] };
    pinned.iter().try_for_each(|(at, slice)| slices::add_user(s, slice, source.ino(), *at))?;
    slices::cut(s, &mut target, target_from, target_from + copied)?;
    join_all(s, &target, &found)?;

    for slice in &found {
        copy_slice(s, &mut target, slice, (from, to), target_from)?;
    }
    pinned.iter().try_for_each(|(at, slice)| slices::remove_user(s, slice, source.ino(), *at))?;
    target.attr.size = target.attr.size.max((target_from + copied).get());
    if op.kill_priv {
        attr_rules::drop_privileges(s, by.cred, &mut target)?;
    }

    target.modified(s.now);
    s.tx.put_inode(&target);
    Ok(Body::Copied(v1::Copied { length: copied.get(), attr: Some(target.attr) }))
}

/// Records that the target now uses the chunks of these slices.
fn join_all(s: &mut ApplyContext<'_>, target: &Inode, found: &[Placed]) -> OpResult<()> {
    let chunks: BTreeSet<u64> = found.iter().map(|(_, slice)| slice.chunk).collect();
    for id in chunks.into_iter().map(ChunkId) {
        let mut chunk =
            s.tx.find_chunk(id)?
                .ok_or_else(|| corrupt(&keys::chunk(id), "used by a slice, but not there"))?;
        replication_factor::join(s, &mut chunk, target);
        s.tx.put_chunk(&chunk);
    }
    Ok(())
}

fn copy_slice(
    s: &mut ApplyContext<'_>,
    target: &mut Inode,
    slice: &Placed,
    (from, to): (ByteOffset, ByteOffset),
    target_from: ByteOffset,
) -> OpResult<()> {
    let at = slice.0.max(from);
    let end = to.min(slice.0 + ByteLen(slice.1.length));
    if at >= end {
        let key = keys::slice(target.ino(), at);
        return Err(corrupt(&key, "a slice outside of the range it was found in").into());
    }
    slices::insert(s, target, target_from + (at - from), &slices::part(slice, at, end))
}
