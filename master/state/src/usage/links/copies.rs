//! Marked copies: the gateway keeps an object's data in two places, and a quota that holds both counts it once.
//!
//! The *original* is the file that has the key. Its *copies* are its twin, and the parts that it was joined from.
//! All count in full. A quota then subtracts its `copy_bytes` or its `original_bytes`, whichever is less. So a
//! move needs no work here, and a quota that holds only one side subtracts nothing.
//!
//! A mark ends in the command that changes or removes either file.
//!
//! That command is refused if both do not fit, so each write to a marked file needs credit. Nothing is
//! subtracted for a guest, so a hard link from outside can make a latest version count twice.
//!
//! The counters do not say which copy belongs to which original. A quota that holds the copy of one object
//! and only the original of another counts the larger of them, and so can hold twice its limit. Removing such
//! a half can then fail with EDQUOT. The other halves count where they are, so no user stores more than all
//! its quotas allow. To tell the objects apart, a quota would need a counter for each, or a walk of each tree
//! that moves.

use crate::context::{ApplyContext, Caller};
use crate::keys::{self, tag};
use crate::kv::{Changes, Tx};
use crate::rows::{Inode, OpResult, refused};
use crate::usage::{Totals, counted_data};
use dfs_proto::InodeNo;
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, ErrorCode, MarkCopy, command};
use std::io;

pub fn mark(s: &mut ApplyContext<'_>, by: &Caller<'_>, mut copy: Inode, op: MarkCopy) -> OpResult<()> {
    if by.root != InodeNo::ROOT || !by.cred.is_root() {
        let text = "only root, with an identity for the whole cluster, may mark a copy";
        return refused(ErrorCode::ErrorNotPermitted, text);
    }

    let mut original = s.tx.inode(InodeNo(op.original))?;
    if !copy.is_file() || !original.is_file() || copy.ino() == original.ino() {
        return refused(ErrorCode::ErrorInvalid, "a copy and its original are two regular files");
    }
    if op.is_part && copy.attr.nlink == 0 {
        return refused(ErrorCode::ErrorStale, "the part was removed");
    }
    if copy.copy_of == Some(original.ino()) {
        return Ok(());
    }
    if has_changed(&copy, op.copy_version) || has_changed(&original, op.original_version) {
        return refused(ErrorCode::ErrorConflict, "one of the files has changed");
    }

    // What has no name is left over from a request that has failed.
    let former_original = find(&s.tx, copy.copy_of)?;
    let former_twin = find(&s.tx, original.twin.filter(|_| !op.is_part))?;
    let is_taken = former_original.iter().chain(&former_twin).any(|former| former.attr.nlink > 0);
    if is_taken || original.copy_of.is_some() || is_original(&copy) {
        return refused(ErrorCode::ErrorExists, "one of the files is marked already");
    }

    if let Some(mut former) = former_original {
        forget_copy(&mut former, &copy);
        s.tx.put_inode(&former);
    }
    if let Some(mut former) = former_twin {
        former.copy_of = None;
        s.tx.put_inode(&former);
    }

    copy.copy_of = Some(original.ino());
    if op.is_part {
        original.bytes_in_parts = original.bytes_in_parts.saturating_add(counted_data(&copy));
    } else {
        original.twin = Some(copy.ino());
    }
    s.tx.put_inode(&copy);
    s.tx.put_inode(&original);
    Ok(())
}

/// A prepared commit counts as a change, because its confirmation ends no mark.
const fn has_changed(inode: &Inode, version: u64) -> bool {
    version != 0 && (inode.attr.version != version || inode.prepared.is_some())
}

fn find(tx: &Tx<'_>, ino: Option<InodeNo>) -> io::Result<Option<Inode>> {
    ino.map_or(Ok(None), |ino| tx.find_inode(ino))
}

fn forget_copy(original: &mut Inode, copy: &Inode) {
    if original.twin == Some(copy.ino()) {
        original.twin = None;
    } else {
        original.bytes_in_parts = original.bytes_in_parts.saturating_sub(counted_data(copy));
    }
}

const fn is_original(inode: &Inode) -> bool {
    inode.twin.is_some() || inode.bytes_in_parts > 0
}

/// Whether a change of the inode needs [`review`].
pub const fn is_marked(inode: &Inode) -> bool {
    inode.copy_of.is_some() || is_original(inode)
}

/// What a file adds to `copy_bytes`.
pub fn copy_bytes(inode: &Inode) -> u64 {
    if inode.copy_of.is_some() { counted_data(inode) } else { 0 }
}

/// What a file adds to `original_bytes`.
pub fn original_bytes(inode: &Inode) -> u64 {
    if !is_original(inode) {
        return 0;
    }

    let data = counted_data(inode);
    let in_twin = if inode.twin.is_some() { data } else { 0 };
    in_twin.saturating_add(inode.bytes_in_parts.min(data))
}

/// Whether a command has changed a file's data, or removed its last name.
fn ends_marks(command: &v1::Command, old: &Inode, new: &Inode) -> bool {
    let op = match &command.body {
        Some(command::Body::Mutation(mutation)) => mutation.op.as_ref(),
        _ => None,
    };
    let overwrites = match op {
        // The gateway is still filling it.
        Some(Op::CopyRange(_)) if old.attr.nlink == 0 => return false,
        Some(Op::Commit(commit)) => !commit.slices.is_empty(),
        Some(Op::CopyRange(_) | Op::Fallocate(_)) => true,
        _ => false,
    };

    // These sizes include a prepared commit, whose confirmation changes nothing.
    let is_resized = Totals::of_inode(old).bytes != Totals::of_inode(new).bytes;
    overwrites || is_resized || (old.attr.nlink > 0 && new.attr.nlink == 0)
}

/// Changes an inode that may be gone, and adds it to the command's changes.
fn update(
    tx: &mut Tx<'_>,
    all: &mut Changes,
    ino: InodeNo,
    change: impl FnOnce(&mut Inode),
) -> io::Result<()> {
    let Some(mut inode) = tx.find_inode(ino)? else { return Ok(()) };
    let key = keys::inode(ino);
    let row = tx.get(&key)?;
    all.entry(key.into()).or_insert(row);

    change(&mut inode);
    tx.put_inode(&inode);
    Ok(())
}

/// Ends the marks that a command has made untrue. Returns its changes with those.
///
/// Parts may be too many for one command. They keep their side of the mark, which alone subtracts nothing.
pub fn review(s: &mut ApplyContext<'_>, changes: &Changes, command: &v1::Command) -> io::Result<Changes> {
    let mut all = changes.clone();
    for (key, before) in changes.iter().filter(|(key, _)| key[0] == tag::INODE) {
        let Some(before) = before else { continue };
        let old = s.tx.decode_inode(key, before)?;
        let new = s.tx.find_inode(old.ino())?;
        if !is_marked(&old) || new.is_some_and(|new| !ends_marks(command, &old, &new)) {
            continue;
        }

        if let Some(original) = old.copy_of {
            update(&mut s.tx, &mut all, original, |original| forget_copy(original, &old))?;
        }
        if let Some(twin) = old.twin {
            update(&mut s.tx, &mut all, twin, |twin| twin.copy_of = None)?;
        }
        update(&mut s.tx, &mut all, old.ino(), |inode| {
            inode.copy_of = None;
            inode.twin = None;
            inode.bytes_in_parts = 0;
        })?;
    }
    Ok(all)
}
