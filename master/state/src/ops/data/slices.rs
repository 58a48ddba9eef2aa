//! The slice map: maps file ranges to chunk ranges, and counts the references to each extent.
//!
//! ```text
//!   file   |---- slice A ----|   hole   |-- slice B --|          rows (ino, file offset): disjoint, below size
//!                 |                           |
//!   chunk  ...|------ extent X ------|...|--- extent Y ---|...   rows (chunk, offset): disjoint, as committed
//! ```
//!
//! A slice lies inside one extent. An extent counts its users, which are slices; it goes, and its bytes stop
//! being live, with the last of them. Cutting a hole into a slice makes it two users. What dies inside an
//! extent is only noted here, and counted later (`dead_bytes.rs`).

use super::{dead_bytes, replication_factor};
use crate::context::ApplyContext;
use crate::keys;
use crate::kv::Tx;
use crate::ops::edits;
use crate::rows::{Inode, OpResult, corrupt, decode, number, refused};
use dfs_proto::limits::RECORD_MAX;
use dfs_proto::v1::{ChunkState, ErrorCode, ExtentRow, SliceRow};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, InodeNo};
use std::io;

/// A slice with its file offset.
pub type Placed = (ByteOffset, SliceRow);

pub fn read_row(key: &[u8], value: &[u8]) -> io::Result<Placed> {
    Ok((ByteOffset(number(key, 1)?), decode(key, value)?))
}

fn end(slice: &Placed) -> ByteOffset {
    slice.0 + ByteLen(slice.1.length)
}

/// The slices that overlap `[from, to)`, whole, in file order, at most `limit` of them.
pub fn overlapping(
    tx: &Tx<'_>,
    ino: InodeNo,
    from: ByteOffset,
    to: ByteOffset,
    limit: usize,
) -> io::Result<Vec<Placed>> {
    let mut found = Vec::new();
    if from >= to || limit == 0 {
        return Ok(found);
    }

    let (first, last) = keys::slices(ino, ByteOffset(0), from);
    if let Some((key, value)) = tx.last(&first, &last)? {
        let before = read_row(&key, &value)?;
        if end(&before) > from {
            found.push(before);
        }
    }

    let rest = limit - found.len();
    found.extend(tx.collect(&keys::slices(ino, from, to), rest, read_row)?);
    Ok(found)
}

/// The offset of the next slice after the first `count` that begin in `[from, to)`, if it also begins in that
/// range.
pub fn next_after(
    tx: &Tx<'_>,
    ino: InodeNo,
    from: ByteOffset,
    to: ByteOffset,
    count: usize,
) -> io::Result<Option<ByteOffset>> {
    let begins = tx.collect(&keys::slices(ino, from, to), count + 1, |key, _| number(key, 1))?;
    Ok(begins.get(count).copied().map(ByteOffset))
}

/// Makes `[from, to)` of the file a hole. Updates the inode's mapped bytes, but not its size or times.
pub fn cut(s: &mut ApplyContext<'_>, inode: &mut Inode, from: ByteOffset, to: ByteOffset) -> OpResult<()> {
    // All slices lie below the size, so an append needs no lookup.
    if from.get() >= inode.attr.size {
        return Ok(());
    }

    edits::note_overwrite(s, inode);

    let ino = inode.ino();
    let mut gone = 0;
    for slice in overlapping(&s.tx, ino, from, to, usize::MAX)? {
        let at = slice.0;
        let slice_end = end(&slice);
        let cut = slice.1.length.min(slice_end.min(to).get() - at.max(from).get());
        gone += cut;
        inode.preallocation.unmapped(&(at.max(from).get()..slice_end.min(to).get()));

        if slice_end > to {
            let tail = part(&slice, to, slice_end);
            add_user(s, &tail, ino, to)?;
            s.tx.put_row(keys::slice(ino, to), &tail);
            replication_factor::moved(s, ChunkId(tail.chunk))?;
        }

        if at < from {
            s.tx.put_row(keys::slice(ino, at), &part(&slice, at, from));
            dead_bytes::note_cut(s, &slice.1, cut)?;
        } else {
            s.tx.delete(keys::slice(ino, at));
            release(s, &slice.1, ino, at, cut)?;
        }
    }

    inode.set_mapped(ByteLen(inode.mapped.get() - gone));
    Ok(())
}

/// The part of a slice that is `[from, to)` of the file; both lie within it.
pub fn part(slice: &Placed, from: ByteOffset, to: ByteOffset) -> SliceRow {
    let skipped = from - slice.0;
    SliceRow {
        chunk: slice.1.chunk,
        chunk_offset: slice.1.chunk_offset + skipped.get(),
        length: (to - from).get(),
        extent: slice.1.extent,
        envelope: slice.1.envelope,
    }
}

/// Inserts a slice into a hole of the file. Its extent must exist.
pub fn insert(s: &mut ApplyContext<'_>, inode: &mut Inode, at: ByteOffset, row: &SliceRow) -> OpResult<()> {
    add_user(s, row, inode.ino(), at)?;
    s.tx.put_row(keys::slice(inode.ino(), at), row);
    inode.fill(at, ByteLen(row.length));
    Ok(())
}

/// Returns the extent that contains this range of a chunk, or creates one without users. A range that crosses
/// an extent boundary belongs to no commit, and is refused.
pub fn extent_for(
    s: &mut ApplyContext<'_>,
    chunk: &mut ChunkState,
    at: ByteOffset,
    len: ByteLen,
) -> OpResult<ByteOffset> {
    let id = ChunkId(chunk.chunk);
    if at.get() < chunk.committed
        && let Some((start, end)) = extent_before(&s.tx, id, at + len)?
    {
        if start <= at && at + len <= end {
            return Ok(start);
        }
        if end > at {
            return overlap(id, at);
        }
    }

    s.tx.put_row(keys::extent(id, at), &ExtentRow { length: len.get(), ..Default::default() });
    chunk.live += len.get();
    s.cluster.live_bytes += len.get();
    Ok(at)
}

/// The start and end of the last extent that begins before `to`.
pub fn extent_before(
    tx: &Tx<'_>,
    chunk: ChunkId,
    to: ByteOffset,
) -> io::Result<Option<(ByteOffset, ByteOffset)>> {
    let (first, last) = keys::extents(chunk, ByteOffset(0), to);
    let Some((key, value)) = tx.last(&first, &last)? else { return Ok(None) };
    let start = ByteOffset(number(&key, 1)?);
    let extent: ExtentRow = decode(&key, &value)?;
    Ok(Some((start, start + ByteLen(extent.length))))
}

/// Extends a slice and its extent with bytes that directly follow it in both file and chunk, if no other
/// slice uses the extent. A million small appends thus do not need a million rows. An extent
/// grows only up to the maximum record length. Returns whether it extended the slice. The file
/// range must be a hole, and the chunk bytes must be new.
pub fn extend(
    s: &mut ApplyContext<'_>,
    inode: &mut Inode,
    chunk: &mut ChunkState,
    file_at: ByteOffset,
    (at, len): (ByteOffset, ByteLen),
) -> OpResult<bool> {
    if file_at.get() == 0 || at.get() < chunk.committed {
        return Ok(false);
    }

    let ino = inode.ino();
    let (first, last) = keys::slices(ino, ByteOffset(0), file_at);
    let Some((key, value)) = s.tx.last(&first, &last)? else { return Ok(false) };

    let mut before = read_row(&key, &value)?;
    let follows = end(&before) == file_at
        && before.1.chunk == chunk.chunk
        && before.1.chunk_offset + before.1.length == at.get();
    if !follows {
        return Ok(false);
    }

    let (extent_key, mut extent) = extent_of(s, &before.1)?;
    let sole_user =
        extent.others == 0 && (extent.first_ino, extent.first_offset) == (ino.get(), before.0.get());
    let ends_there = before.1.extent + extent.length == at.get();
    if !sole_user || !ends_there || extent.length + len.get() > RECORD_MAX as u64 {
        return Ok(false);
    }

    extent.length += len.get();
    before.1.length += len.get();
    s.tx.put_row(extent_key, &extent);
    s.tx.put_row(key, &before.1);
    chunk.live += len.get();
    s.cluster.live_bytes += len.get();
    inode.fill(file_at, len);
    Ok(true)
}

fn overlap<T>(chunk: ChunkId, at: ByteOffset) -> OpResult<T> {
    refused(ErrorCode::ErrorInvalid, format!("bytes at {at} of chunk {chunk} lie across an extent's border"))
}

fn extent_of(s: &ApplyContext<'_>, slice: &SliceRow) -> io::Result<(Vec<u8>, ExtentRow)> {
    let key = keys::extent(ChunkId(slice.chunk), ByteOffset(slice.extent));
    match s.tx.row(&key)? {
        Some(extent) => Ok((key, extent)),
        None => Err(corrupt(&key, "a slice without its extent")),
    }
}

/// Adds the slice at this file offset to the users of its extent.
pub fn add_user(s: &mut ApplyContext<'_>, slice: &SliceRow, ino: InodeNo, at: ByteOffset) -> io::Result<()> {
    let (key, mut extent) = extent_of(s, slice)?;
    if extent.has_first {
        extent.others += 1;
        s.tx.put(keys::user(ChunkId(slice.chunk), ByteOffset(slice.extent), ino, at), Vec::new());
    } else {
        extent.has_first = true;
        extent.first_ino = ino.get();
        extent.first_offset = at.get();
    }
    s.tx.put_row(key, &extent);
    Ok(())
}

/// Removes the slice at this file offset from the users of its extent.
pub fn remove_user(
    s: &mut ApplyContext<'_>,
    slice: &SliceRow,
    ino: InodeNo,
    at: ByteOffset,
) -> io::Result<()> {
    release(s, slice, ino, at, slice.length)
}

/// Removes a user. `cut`: its bytes that no other slice has taken over.
fn release(
    s: &mut ApplyContext<'_>,
    slice: &SliceRow,
    ino: InodeNo,
    at: ByteOffset,
    cut: u64,
) -> io::Result<()> {
    let (key, mut extent) = extent_of(s, slice)?;
    if extent.has_first && (extent.first_ino, extent.first_offset) == (ino.get(), at.get()) {
        extent.has_first = false;
        extent.first_ino = 0;
        extent.first_offset = 0;
    } else {
        let user = keys::user(ChunkId(slice.chunk), ByteOffset(slice.extent), ino, at);
        extent.others =
            extent.others.checked_sub(1).ok_or_else(|| corrupt(&user, "an extent without this user"))?;
        s.tx.delete(user);
    }

    if extent.has_first || extent.others > 0 {
        s.tx.put_row(key, &extent);
        return dead_bytes::note_cut(s, slice, cut);
    }

    s.tx.delete(key);
    let id = ChunkId(slice.chunk);
    let mut chunk =
        s.tx.find_chunk(id)?.ok_or_else(|| corrupt(&keys::chunk(id), "an extent without its chunk"))?;
    chunk.live -= extent.live();
    s.cluster.live_bytes -= extent.live();
    s.tx.put_chunk(&chunk);
    note_idle(s, &chunk);
    Ok(())
}

/// Marks a sealed chunk without live bytes as idle. It never gains any again, so it may be dropped.
pub fn note_idle(s: &mut ApplyContext<'_>, chunk: &ChunkState) {
    if chunk.is_idle() {
        let now = s.now;
        s.tx.put_row(keys::idle(ChunkId(chunk.chunk)), &now);
    }
}
