//! File versions: numbered snapshots of one file, of which the newest `Attr.versions` are kept.

use super::snapshots;
use crate::state::context::{ApplyContext, Caller};
use crate::state::history::coverage;
use crate::state::history::keys::{listed, listed_by};
use crate::state::permissions;
use crate::state::rows::{Inode, OpResult, refused};
use dfs_proto::InodeNo;
use dfs_proto::tree::KEEP_MAX;
use dfs_proto::v1::{Attr, Coverage, ErrorCode, SnapshotRow};
use std::io;

/// A file's versions, oldest first.
fn list(s: &ApplyContext<'_>, file: &Inode) -> io::Result<Vec<SnapshotRow>> {
    if file.is_file() && file.attr.versions > 0 {
        snapshots::list(&s.tx, &listed_by(file.ino()), usize::MAX)
    } else {
        Ok(Vec::new())
    }
}

/// Deletes all but the newest `count` versions.
fn trim(s: &mut ApplyContext<'_>, file: &Inode, count: u32) -> io::Result<()> {
    for row in list(s, file)?.iter().rev().skip(count as usize) {
        snapshots::remove(s, row);
    }
    Ok(())
}

/// The same after a new version. While an alert pauses the expiry of history, only the limit for all files
/// applies.
fn expire(s: &mut ApplyContext<'_>, file: &Inode, count: u32) -> io::Result<()> {
    trim(s, file, if s.cluster.pauses_expiry() { count.max(KEEP_MAX) } else { count })
}

/// Deletes up to `limit` versions, and returns how many.
pub fn remove_some(s: &mut ApplyContext<'_>, file: &Inode, limit: usize) -> io::Result<usize> {
    let rows = list(s, file)?;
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

    trim(s, &inode, count)?;
    inode.attr.versions = count;
    inode.changed(s.now);
    keep_unless_kept(s, &mut inode)?;
    s.tx.put_inode(&inode);
    Ok(())
}

/// A program has closed the file after a write, or is about to overwrite it with a version, which must
/// survive this.
pub fn closed(s: &mut ApplyContext<'_>, mut file: Inode, before_restore: bool) -> OpResult<()> {
    let is_same = if before_restore { has_same_content } else { is_unchanged };
    add_version(s, &mut file, is_same)?;
    expire(s, &file, file.attr.versions + u32::from(before_restore))?;
    s.tx.put_inode(&file);
    Ok(())
}

/// Keeps content that no close has kept. The caller writes the inode.
pub fn keep_unless_kept(s: &mut ApplyContext<'_>, file: &mut Inode) -> io::Result<()> {
    if file.attr.size == 0 {
        return Ok(());
    }
    add_version(s, file, has_same_content)?;
    expire(s, file, file.attr.versions)
}

fn is_unchanged(kept: &Attr, now: &Attr) -> bool {
    (kept.version, kept.ctime) == (now.version, now.ctime)
}

fn has_same_content(kept: &Attr, now: &Attr) -> bool {
    (kept.mtime, kept.size) == (now.mtime, now.size)
}

fn add_version(
    s: &mut ApplyContext<'_>,
    file: &mut Inode,
    is_same: fn(&Attr, &Attr) -> bool,
) -> io::Result<()> {
    let is_versioned = file.is_file() && file.attr.versions > 0 && file.attr.nlink > 0;
    if !is_versioned {
        return Ok(());
    }

    let newest = list(s, file)?.pop().unwrap_or_default();
    let number = newest.number + 1;
    let is_already_kept = newest.root == file.attr.ino
        && snapshots::describe(&s.tx, newest)?.attr.is_some_and(|kept| is_same(&kept, &file.attr));
    if is_already_kept {
        return Ok(());
    }

    let tree = s.tree();
    tree.last_snapshot += 1;
    tree.snapshots += 1;

    let id = tree.last_snapshot;
    let ino = file.attr.ino;
    file.coverage = Coverage { epoch: coverage::epoch(tree), snapshot: id, holder: 0 };
    snapshots::put(
        s,
        &SnapshotRow { id, root: ino, owner: ino, number, created: Some(s.now), ..SnapshotRow::default() },
    );
    Ok(())
}

/// Editors save by renaming a new file over the old one, so the new file continues the old one's versions. A
/// file that moves into a directory with versions adopts its policy. The caller writes `moved`.
pub fn renamed(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    moved: &mut Inode,
    into: Option<InodeNo>,
    replaced: Option<&Inode>,
) -> OpResult<()> {
    if !moved.is_file() || s.cluster.tree.is_none() {
        return Ok(());
    }

    let had_policy = moved.attr.versions > 0;
    if let Some(dir) = into.filter(|_| !had_policy) {
        moved.attr.versions = s.tx.inode(dir)?.attr.versions;
    }

    // A file with other names would show the old versions in other places.
    let has_one_name = moved.attr.nlink == 1;
    if let Some(replaced) =
        replaced.filter(|old| old.attr.versions > 0 && old.attr.nlink == 0 && has_one_name)
        && permissions::permits(&s.tx, by.cred, replaced, permissions::READ)?
    {
        let rows = [list(s, replaced)?, list(s, moved)?].concat();
        for row in &rows {
            s.tx.delete(listed(&s.hash_key, row));
        }
        for (number, row) in (rows.first().map_or(1, |row| row.number)..).zip(rows) {
            snapshots::put(s, &SnapshotRow { owner: moved.attr.ino, number, ..row });
        }
        moved.attr.versions = moved.attr.versions.max(replaced.attr.versions);
        expire(s, moved, moved.attr.versions)?;
    }

    if !had_policy {
        keep_unless_kept(s, moved)?;
    }
    Ok(())
}
