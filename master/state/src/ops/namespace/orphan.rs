//! Orphans: inodes without a name. They are kept while they are open, and `Reap` frees them in bounded steps.

use crate::access::parent_index::NO_PARENT;
use crate::context::ApplyContext;
use crate::keys;
use crate::ops::data::{prepared, replication_factor, slices};
use crate::ops::history::versions;
use crate::ops::mirrors::fence;
use crate::ops::namespace::trash;
use crate::ops::object_lock;
use crate::preallocation::Preallocation;
use crate::rows::{OpResult, corrupt, refused};
use crate::usage::{charges, owner_quotas};
use dfs_proto::limits::REAP_ROWS_MAX;
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, ErrorCode};
use dfs_proto::{ByteLen, ByteOffset, InodeNo};
use std::io;

/// Why an inode has no name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Orphan {
    /// Its last name was removed; it never gets another.
    Unlinked,
    /// It was made by O_TMPFILE; link(2) may still give it a name.
    Anonymous,
}

impl Orphan {
    fn to_byte(self) -> u8 {
        match self {
            Self::Unlinked => 0,
            Self::Anonymous => 1,
        }
    }

    pub fn from_value(key: &[u8], value: &[u8]) -> io::Result<Self> {
        match value {
            [0] => Ok(Self::Unlinked),
            [1] => Ok(Self::Anonymous),
            _ => Err(corrupt(key, "an orphan of an unknown kind")),
        }
    }
}

pub fn put(s: &mut ApplyContext<'_>, ino: InodeNo, orphan: Orphan) {
    s.tx.put(keys::orphan(ino), vec![orphan.to_byte()]);
}

pub fn find(s: &ApplyContext<'_>, ino: InodeNo) -> io::Result<Option<Orphan>> {
    let key = keys::orphan(ino);
    s.tx.get(&key)?.map(|value| Orphan::from_value(&key, &value)).transpose()
}

pub fn delete(s: &mut ApplyContext<'_>, ino: InodeNo) {
    s.tx.delete(keys::orphan(ino));
    s.unindex(ino, NO_PARENT, &[]);
}

/// Frees orphans, up to the command's limit on slices and xattrs in total. The rest stay orphans, and the
/// leader proposes them again.
pub fn reap(s: &mut ApplyContext<'_>, op: &v1::Reap) -> OpResult<Body> {
    if op.inos.len() > REAP_ROWS_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many orphans in one command");
    }

    let mut budget = match op.rows as usize {
        0 => REAP_ROWS_MAX,
        rows => rows.min(REAP_ROWS_MAX),
    };
    for ino in op.inos.iter().copied().map(InodeNo) {
        if budget == 0 {
            break;
        }
        if find(s, ino)?.is_some() {
            budget -= reap_one(s, ino, budget)?;
        }
    }
    Ok(Body::Empty(v1::Empty {}))
}

/// Returns the number of rows freed, at least one.
fn reap_one(s: &mut ApplyContext<'_>, ino: InodeNo, budget: usize) -> OpResult<usize> {
    let mut inode = s.tx.inode(ino)?;
    if inode.file_lock().is_some() {
        // An upload that was locked, and then abandoned.
        object_lock::release(s, &mut inode)?;
        s.tx.put_inode(&inode);
    }
    if inode.trash_entries > 0 {
        trash::retain(s, inode);
        return Ok(1);
    }

    // First and in a step of their own, so that the slices need not be preserved for them.
    if let removed @ 1.. = versions::remove_some(s, &inode, budget)? {
        return Ok(removed);
    }

    inode.change_preallocation(|ranges| *ranges = Preallocation::default());
    let mapped = if inode.mapped == ByteLen(0) {
        // Usually a directory. It has no slices, so skip the disk read.
        Vec::new()
    } else {
        let all = keys::slices(ino, ByteOffset(0), ByteOffset(u64::MAX));
        s.tx.collect(&all, budget, slices::read_row)?
    };

    let mut freed = mapped.len();
    for (at, row) in mapped {
        s.tx.delete(keys::slice(ino, at));
        slices::remove_user(s, &row, ino, at)?;
        inode.set_mapped(ByteLen(inode.mapped.get() - row.length));
    }

    let xattrs = s.tx.keys(&keys::xattrs(ino), budget - freed)?;
    freed += xattrs.len();
    for key in xattrs {
        s.tx.delete(key);
    }
    if inode.is_dir() && s.cluster.tree.as_ref().is_some_and(charges::are_kept) {
        freed += owner_quotas::remove_some(&mut s.tx, ino, budget - freed)?;
    }

    if freed < budget {
        let prepared = inode.prepared.take();
        prepared::list(s, &inode, prepared.as_ref());
        s.tx.delete(keys::inode(ino));
        replication_factor::forget(s, ino)?;
        delete(s, ino);
        s.cluster.files -= 1;
        freed += 1;
    } else {
        inode.attr.has_acl = false;
        inode.attr.has_default_acl = false;
        inode.attr.has_capability = false;
        s.tx.put_inode(&inode);
    }

    Ok(freed)
}

/// Lazy atime: merged by `Attr::was_read` and capped at the time of the command. It does not advance
/// `version`.
pub fn touch(s: &mut ApplyContext<'_>, op: &v1::Touch) -> OpResult<v1::answer::Body> {
    if op.items.len() > REAP_ROWS_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many inodes in one command");
    }

    for item in &op.items {
        if op.notes_reads {
            note_read(s, InodeNo(item.ino))?;
            continue;
        }

        let (Some(atime), Some(mut inode)) =
            (item.atime, s.tx.find_inode(InodeNo(item.ino))?.filter(|inode| !inode.is_retained()))
        else {
            continue;
        };
        let atime = if atime.key() > s.now.key() { s.now } else { atime };
        let read = v1::TouchItem { atime: Some(atime), ..*item };
        if atime.nanos < 1_000_000_000 && inode.attr.was_read(&read) && !fence::contains(s, inode.ino())? {
            s.tx.put_inode(&inode);
        }
    }

    Ok(v1::answer::Body::Empty(v1::Empty {}))
}

/// Restarts the delays of a policy that counts reads.
fn note_read(s: &mut ApplyContext<'_>, ino: InodeNo) -> OpResult<()> {
    let Some(mut inode) = s.tx.find_inode(ino)? else { return Ok(()) };
    if ino.is_live() && !inode.is_retained() && inode.attr.read_interval_s().is_some() {
        inode.attr.read_s = u32::try_from(s.now.seconds).unwrap_or(u32::MAX);
        s.tx.put_inode(&inode);
    }
    Ok(())
}
