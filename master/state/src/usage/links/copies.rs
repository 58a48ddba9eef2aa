//! Uncounted copies: the gateway keeps an object's data in two files, of which only one may count in a quota.
//!
//! Those are the latest version and its twin, or an object and its parts. A copy counts again from the command
//! that changes it or its names, or that changes or removes its original. That command is refused if
//! the copy does not fit.

use crate::context::{ApplyContext, Caller};
use crate::keys::{self, NO_PARENT, tag};
use crate::kv::{Changes, Key, Tx};
use crate::rows::{Inode, OpResult, number, refused};
use crate::usage::Totals;
use dfs_proto::InodeNo;
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, ErrorCode, SetUncounted, command};
use std::io;

pub fn set_uncounted(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    mut copy: Inode,
    op: SetUncounted,
) -> OpResult<()> {
    if by.root != InodeNo::ROOT || !by.cred.is_root() {
        let text = "only root, with an identity for the whole cluster, may leave a file out of quotas";
        return refused(ErrorCode::ErrorNotPermitted, text);
    }
    if !copy.is_file() || copy.attr.ino == op.original {
        return refused(ErrorCode::ErrorInvalid, "only a copy of a regular file can be left out of quotas");
    }

    if op.on && op.original != 0 {
        let mut original = s.tx.inode(InodeNo(op.original))?;
        if !original.is_file() || original.is_uncounted {
            return refused(ErrorCode::ErrorInvalid, "the original does not count in quotas");
        }

        if let Some(mut former) = uncounted_copy(&s.tx, &original)? {
            if former.attr.nlink > 0 && former.ino() != copy.ino() {
                return refused(ErrorCode::ErrorExists, "the original counts for another copy");
            }
            former.is_uncounted = false;
            s.tx.put_inode(&former);
        }
        original.uncounted_copy = Some(copy.ino());
        s.tx.put_inode(&original);
    }

    copy.is_uncounted = op.on;
    s.tx.put_inode(&copy);
    Ok(())
}

fn uncounted_copy(tx: &Tx<'_>, original: &Inode) -> io::Result<Option<Inode>> {
    let Some(ino) = original.uncounted_copy else { return Ok(None) };
    Ok(tx.find_inode(ino)?.filter(|copy| copy.is_uncounted))
}

fn op_of(command: &v1::Command) -> Option<&Op> {
    match &command.body {
        Some(command::Body::Mutation(mutation)) => mutation.op.as_ref(),
        _ => None,
    }
}

fn changes_data(command: &v1::Command, old: &Inode, new: &Inode) -> bool {
    let overwrites = match op_of(command) {
        Some(Op::Commit(commit)) => !commit.slices.is_empty(),
        Some(Op::CopyRange(_) | Op::Fallocate(_)) => true,
        _ => false,
    };
    // These sizes include a prepared commit, whose confirmation changes nothing.
    overwrites || Totals::of_inode(old).bytes != Totals::of_inode(new).bytes
}

/// Whether a copy is no longer what the gateway has made.
fn is_taken_over(command: &v1::Command, changes: &Changes, old: &Inode, new: &Inode) -> io::Result<bool> {
    if old.attr.nlink == 0 {
        // The gateway is still filling it.
        return Ok(!matches!(op_of(command), Some(Op::CopyRange(_))) && changes_data(command, old, new));
    }

    let (from, to) = keys::parents_after(new.ino(), NO_PARENT);
    let links = changes.range(Key::from(from)..Key::from(to));
    let dirs = links.map(|(link, _)| number(link, 1)).collect::<io::Result<Vec<_>>>()?;
    Ok(changes_data(command, old, new)
        || new.attr.nlink != old.attr.nlink
        || dirs.first() != dirs.last()
        || (old.attr.uid, old.attr.gid) != (new.attr.uid, new.attr.gid))
}

/// Whether a changed inode needs [`review`].
pub const fn is_involved(inode: &Inode) -> bool {
    inode.is_uncounted || inode.uncounted_copy.is_some()
}

/// Lets the copies count that a command has parted from their originals. Returns its changes with theirs.
pub fn review(s: &mut ApplyContext<'_>, changes: &Changes, command: &v1::Command) -> io::Result<Changes> {
    let mut all = changes.clone();
    for (key, before) in changes.iter().filter(|(key, _)| key[0] == tag::INODE) {
        let Some(before) = before else { continue };
        let old = s.tx.decode_inode(key, before)?;
        let mut new = s.tx.find_inode(old.ino())?;

        let is_original_lost = match &new {
            Some(new) => changes_data(command, &old, new) || (old.attr.nlink > 0 && new.attr.nlink == 0),
            None => true,
        };
        if is_original_lost && let Some(mut copy) = uncounted_copy(&s.tx, &old)? {
            let key = keys::inode(copy.ino());
            let row = s.tx.get(&key)?;
            all.entry(key.into()).or_insert(row);
            copy.is_uncounted = false;
            s.tx.put_inode(&copy);
        }

        if let Some(new) = &mut new {
            if is_original_lost {
                new.uncounted_copy = None;
            }
            if new.is_uncounted && is_taken_over(command, changes, &old, new)? {
                new.is_uncounted = false;
            }
            if is_involved(&old) {
                s.tx.put_inode(new);
            }
        }
    }
    Ok(all)
}
