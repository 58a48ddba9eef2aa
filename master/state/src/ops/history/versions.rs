//! File versions: numbered snapshots of one file, of which the newest `Attr.versions` are kept.
//!
//! Versions follow every rename, and access is decided when one is read, by its file's ancestors at that
//! time. Deleting them when they leave an identity's root would make the move of a directory unbounded work.

use super::protection::Protected;
use super::{handovers, placement, snapshots, trim};
use crate::access::version_scope;
use crate::context::{ApplyContext, Caller};
use crate::history::keys::{listed, listed_by};
use crate::history::{content, coverage};
use crate::permissions;
use crate::rows::{Inode, OpResult, refused};
use dfs_proto::InodeNo;
use dfs_proto::tree::KEEP_MAX;
use dfs_proto::v1::{Attr, Coverage, ErrorCode, SnapshotRow, TreeReport};
use std::io;

/// A file's versions, oldest first.
pub(super) fn list(s: &ApplyContext<'_>, file: &Inode) -> io::Result<Vec<SnapshotRow>> {
    if file.is_file() && file.attr.versions > 0 {
        snapshots::list(&s.tx, &listed_by(file.ino()), usize::MAX)
    } else {
        Ok(Vec::new())
    }
}

pub(super) fn newest(s: &ApplyContext<'_>, file: &Inode) -> io::Result<Option<SnapshotRow>> {
    let (first, end) = listed_by(file.ino());
    let Some((last, _)) = s.tx.last(&first, &end)? else { return Ok(None) };
    Ok(snapshots::list(&s.tx, &(last, end), 1)?.pop())
}

/// Gives versions to a file, under these numbers.
pub(super) fn reassign(s: &mut ApplyContext<'_>, file: &Inode, versions: Vec<(u64, SnapshotRow)>) {
    for (_, row) in &versions {
        s.tx.delete(listed(&s.hash_key, row));
    }
    for (number, row) in versions {
        snapshots::put(s, &SnapshotRow { owner: file.attr.ino, number, ..row });
    }
}

/// Gives each of two files the versions of the other.
pub(super) fn exchange(s: &mut ApplyContext<'_>, one: &Inode, other: &Inode) -> io::Result<()> {
    let rows = [list(s, one)?, list(s, other)?].concat();
    for row in &rows {
        s.tx.delete(listed(&s.hash_key, row));
    }
    for row in rows {
        let owner = if row.owner == one.attr.ino { other.attr.ino } else { one.attr.ino };
        snapshots::put(s, &SnapshotRow { owner, ..row });
    }
    Ok(())
}

/// Deletes all but the newest `count` versions.
fn keep_newest(s: &mut ApplyContext<'_>, file: &Inode, count: u32) -> io::Result<()> {
    for row in list(s, file)?.iter().rev().skip(count as usize) {
        snapshots::remove(s, row);
    }
    Ok(())
}

/// The same after a new version. For those that an alert protects, only the limit for all files applies.
pub(super) fn expire(s: &mut ApplyContext<'_>, file: &Inode, count: u32) -> io::Result<()> {
    if !s.cluster.pauses_expiry() {
        return keep_newest(s, file, count);
    }

    if s.contains_tenants() {
        let protected = Protected::load(&s.tx, &s.cluster)?;
        let rows = list(s, file)?;
        // The next version stays too, because its date ends the protection.
        let mut follows_protected = false;
        for row in &rows[..rows.len().saturating_sub(count as usize)] {
            let is_protected = protected.keeps_version(&s.tx, row)?;
            if !is_protected && !follows_protected {
                snapshots::remove(s, row);
            }
            follows_protected = is_protected;
        }
    }
    keep_newest(s, file, count.max(KEEP_MAX))
}

/// Deletes up to `limit` versions of a file that is being freed, and returns how many.
pub fn remove_some(s: &mut ApplyContext<'_>, file: &Inode, limit: usize) -> io::Result<usize> {
    let rows = list(s, file)?;
    if rows.is_empty() || handovers::keeps_versions_of(s, file.ino())? {
        return Ok(0);
    }

    rows.iter().take(limit).for_each(|row| snapshots::remove(s, row));
    Ok(rows.len().min(limit))
}

/// Sets the policy. A file's current content becomes a version, so that the next write does not lose it.
pub fn set(s: &mut ApplyContext<'_>, by: &Caller<'_>, mut inode: Inode, count: u32) -> OpResult<()> {
    if !permissions::owns(by.cred, &inode.attr) {
        return refused(ErrorCode::ErrorNotPermitted, "only the owner may change this");
    }
    if count > KEEP_MAX {
        return refused(ErrorCode::ErrorInvalid, format!("a file can have at most {KEEP_MAX} versions"));
    }

    keep_newest(s, &inode, count)?;
    inode.attr.versions = count;
    inode.changed(s.now);
    keep_unless_kept(s, &mut inode, None)?;
    s.tx.put_inode(&inode);
    Ok(())
}

/// A program has closed the file after a write, or is about to overwrite it with a version, which must
/// survive this.
pub fn closed(s: &mut ApplyContext<'_>, mut file: Inode, before_restore: bool) -> OpResult<TreeReport> {
    let is_same = if before_restore { has_same_content } else { is_unchanged };
    if keep(s, &mut file, is_same, None)? == Outcome::NoRoom {
        // No error: the close itself has succeeded.
        return Ok(TreeReport { exclusive_bytes: file.attr.size.max(1), ..TreeReport::default() });
    }

    expire(s, &file, file.attr.versions + u32::from(before_restore))?;
    s.tx.put_inode(&file);
    Ok(TreeReport::default())
}

/// A file was truncated without being open. An empty version never displaces the only other one.
pub(super) fn truncated(s: &mut ApplyContext<'_>, ino: InodeNo) -> OpResult<()> {
    let mut file = s.tx.inode(ino)?;
    let is_wanted = file.attr.size > 0 || file.attr.versions > 1;
    if is_wanted && keep(s, &mut file, is_unchanged, None)? == Outcome::Added {
        expire(s, &file, file.attr.versions)?;
    }
    s.tx.put_inode(&file);
    Ok(())
}

/// Keeps content that no close has kept. `left`: the directory in which the file has just lost a name. The
/// caller writes the inode.
pub(crate) fn keep_unless_kept(
    s: &mut ApplyContext<'_>,
    file: &mut Inode,
    left: Option<InodeNo>,
) -> io::Result<()> {
    if file.attr.size == 0 {
        return Ok(());
    }

    let is_added = keep(s, file, has_same_content, left)? == Outcome::Added;
    if is_added || !s.contains_tenants() {
        expire(s, file, file.attr.versions)?;
    }
    Ok(())
}

fn is_unchanged(kept: &Attr, now: &Attr) -> bool {
    (kept.version, kept.ctime) == (now.version, now.ctime)
}

pub(super) fn has_same_content(kept: &Attr, now: &Attr) -> bool {
    (kept.mtime, kept.size) == (now.mtime, now.size)
}

#[derive(PartialEq, Eq)]
enum Outcome {
    Added,
    NotNeeded,
    /// The history allowance is used up.
    NoRoom,
}

/// Makes the file's content its newest version.
fn keep(
    s: &mut ApplyContext<'_>,
    file: &mut Inode,
    is_same: fn(&Attr, &Attr) -> bool,
    left: Option<InodeNo>,
) -> io::Result<Outcome> {
    let is_versioned = file.is_file() && file.attr.versions > 0 && (file.attr.nlink > 0 || left.is_some());
    if !is_versioned {
        return Ok(Outcome::NotNeeded);
    }

    let newest = newest(s, file)?.unwrap_or_default();
    if s.contains_tenants() && content::is_current(&s.tx, &newest, file)? {
        // rsync sets the time, the owner and the mode after the close.
        let shown = |attr: Attr| (attr.mtime, attr.uid, attr.gid, attr.mode);
        if shown(content::attr(&s.tx, &newest)?) == shown(file.attr) {
            placement::update(s, newest, file, left)?;
        } else {
            renew(s, file, &newest, newest.number, left)?;
        }
        return Ok(Outcome::NotNeeded);
    }

    let is_already_kept =
        newest.root == file.attr.ino && is_same(&content::attr(&s.tx, &newest)?, &file.attr);
    if is_already_kept {
        return Ok(Outcome::NotNeeded);
    }

    // An S3 object that was accepted must have a version. Its replacement is refused instead.
    if !trim::has_room(s, file.ino())? {
        let is_new_object = newest.number == 0 && content::is_s3_object(&s.tx, file.ino())?;
        if !is_new_object {
            return Ok(Outcome::NoRoom);
        }
    }

    let version = SnapshotRow { number: newest.number + 1, created: Some(s.now), ..SnapshotRow::default() };
    add(s, file, version, left)?;
    Ok(Outcome::Added)
}

/// Replaces a version by one of a file that has the same data.
pub(super) fn renew(
    s: &mut ApplyContext<'_>,
    file: &mut Inode,
    old: &SnapshotRow,
    number: u64,
    left: Option<InodeNo>,
) -> io::Result<()> {
    snapshots::remove(s, old);
    add(s, file, SnapshotRow { number, created: old.created, ..SnapshotRow::default() }, left)
}

/// `version` has its number and its date.
fn add(
    s: &mut ApplyContext<'_>,
    file: &mut Inode,
    version: SnapshotRow,
    left: Option<InodeNo>,
) -> io::Result<()> {
    let places = if s.contains_tenants() { version_scope::places(&s.tx, file, left)? } else { Vec::new() };

    let tree = s.tree();
    tree.last_snapshot += 1;
    tree.snapshots += 1;

    let id = tree.last_snapshot;
    let ino = file.attr.ino;
    file.coverage = Coverage { epoch: coverage::epoch(tree), snapshot: id, holder: 0 };
    snapshots::put(s, &SnapshotRow { id, root: ino, owner: ino, places, ..version });
    Ok(())
}
