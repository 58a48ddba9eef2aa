//! The defragmentation command: replaces adjacent slices of a file with one slice of a chunk made of their
//! copies.
//!
//! ```text
//!   file   |-A-|-B-|-C-|-D-|            |------ E ------|
//!            |   |   |   |       ──►            |
//!   chunks   many extents, anywhere      one extent of a sealed chunk
//! ```
//!
//! As in compaction (`compact.rs`), neither the content nor the inode changes. The command lists the copied
//! slices. If one of them differs, that run stays as it is, unless the file's version shows that only
//! compaction has moved them.

use super::compact::{open_target, place_in, put_target};
use crate::context::ApplyContext;
use crate::history::as_of::{AsOf, NOW};
use crate::history::coverage;
use crate::keys;
use crate::kv::{Kv, Tx};
use crate::ops::data::replication_factor;
use crate::ops::data::slices::{self, Placed};
use crate::rows::{OpResult, refused};
use dfs_proto::encryption::stored_len;
use dfs_proto::limits::{FILE_SIZE_MAX, REAP_ROWS_MAX, RECORD_MAX};
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, ChunkState, ErrorCode, SliceRow};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, InodeNo};
use std::collections::BTreeSet;
use std::io;

/// Replaces each run of slices with one slice in the target chunk.
pub fn defragment(s: &mut ApplyContext<'_>, op: &v1::Defragment) -> OpResult<Body> {
    if op.runs.iter().map(|run| run.slices.len()).sum::<usize>() > REAP_ROWS_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many slices in one command");
    }
    let mut target = open_target(s, op.to, op.new.as_ref())?;
    for run in &op.runs {
        move_run(s, &mut target, run)?;
    }
    Ok(put_target(s, target, op.new.is_some()))
}

fn move_run(s: &mut ApplyContext<'_>, target: &mut ChunkState, run: &v1::Run) -> OpResult<()> {
    let from = ByteOffset(run.file_offset);
    let place = ByteOffset(run.to_offset);
    let length = run.slices.iter().try_fold(0_u64, |sum, slice| sum.checked_add(slice.length)).unwrap_or(0);
    let ends = from.get().checked_add(length).is_some_and(|end| end <= FILE_SIZE_MAX);
    if !(1..=RECORD_MAX as u64).contains(&length) || !ends {
        return refused(ErrorCode::ErrorInvalid, format!("a run of {length} bytes at {from}"));
    }
    if run.slices.iter().any(|slice| slice.chunk == target.chunk) {
        return refused(ErrorCode::ErrorConflict, "a run that is in this chunk already");
    }

    let ino = InodeNo(run.ino);
    let length = ByteLen(length);
    let Some(mut inode) = s.tx.find_inode(ino)? else { return Ok(()) };

    let found = slices::overlapping(&s.tx, ino, from, from + length, run.slices.len() + 1)?;
    let is_unwritten = run.version == Some(inode.attr.version);
    let is_current = consists_of(&found, from, &run.slices, |row, slice| row == slice)
        || (is_unwritten
            && consists_of(&found, from, &run.slices, |row, slice| row.length == slice.length)
            && may_leave(s, &found, target)?);
    if !is_current {
        return Ok(());
    }

    let envelope = (target.data_key != 0).then(|| v1::Envelope::at(target.chunk, place.get(), length.get()));
    place_in(s, target, place, envelope.map_or(length, |envelope| ByteLen(stored_len(envelope.length))))?;
    replication_factor::join(s, target, &inode);
    slices::cut(s, &mut inode, from, from + length)?;

    let chunk = target.chunk;
    let at = place.get();
    // The inode is not written: its mapped byte count is unchanged.
    slices::insert(
        s,
        &mut inode,
        from,
        &SliceRow { chunk, chunk_offset: at, length: length.get(), extent: at, envelope },
    )
}

/// Whether `found` matches `slices`, contiguous from `from`.
fn consists_of(
    found: &[Placed],
    from: ByteOffset,
    slices: &[SliceRow],
    matches: fn(&SliceRow, &SliceRow) -> bool,
) -> bool {
    let mut at = from;
    found.len() == slices.len()
        && found.iter().zip(slices).all(|((place, row), slice)| {
            let follows = *place == at && matches(row, slice);
            at = at + ByteLen(slice.length);
            follows
        })
}

/// Whether the target protects slices as well as the chunks that they have moved to.
fn may_leave(s: &ApplyContext<'_>, found: &[Placed], target: &ChunkState) -> io::Result<bool> {
    for id in BTreeSet::from_iter(found.iter().map(|(_, row)| row.chunk)) {
        let is_no_better = |chunk: ChunkState| {
            chunk.form.is_none()
                && chunk.data_key <= target.data_key
                && chunk.nodes.len() <= target.nodes.len()
        };
        if id == target.chunk || !s.tx.find_chunk(ChunkId(id))?.is_some_and(is_no_better) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The offsets of those slices of a file that a snapshot or a version would keep beside their copies.
///
/// # Errors
/// The store's.
pub fn kept_by_snapshots(kv: &dyn Kv, ino: InodeNo, slices: &[Placed]) -> io::Result<BTreeSet<ByteOffset>> {
    let tx = Tx::new(kv);
    let mut kept = BTreeSet::new();
    let Some(id) = coverage::newest(&tx, ino, 0..NOW)? else { return Ok(kept) };

    let snapshot = AsOf { tx: &tx, id };
    for (at, _) in slices {
        if snapshot.history_row(&keys::slice(ino, *at))?.is_none() {
            kept.insert(*at);
        }
    }
    Ok(kept)
}
