//! The trash: an entry for each removed name, which keeps the name's inode from being freed.
//!
//! ```text
//!   named ──last name removed──▶ orphan ──Reap──▶ trashed ──last entry purged──▶ orphan ──Reap──▶ gone
//! ```
//!
//! A trashed inode never gets a name again, so no cache can confuse it with the removed file. A restore
//! clones it.
//!
//! Entries sort by retention and then by age. The first entry of each retention is thus both its oldest and
//! the next to expire.

use crate::state::access::scope;
use crate::state::context::ApplyContext;
use crate::state::history::keys::trash;
use crate::state::keys::{self, tag};
use crate::state::kv::{Kv, Tx};
use crate::state::ops::namespace::orphan::{self, Orphan};
use crate::state::rows::{Inode, OpResult, decode, number, refused};
use dfs_proto::InodeNo;
use dfs_proto::limits::PATH_MAX;
use dfs_proto::tree::PURGE_MAX;
use dfs_proto::v1::{Cred, ErrorCode, Scope, TrashKey, TrashKeys, TrashRow, TreeReport};
use std::io;

pub(in crate::state) fn read_row(key: &[u8], value: &[u8]) -> io::Result<(TrashKey, TrashRow)> {
    Ok((TrashKey { retention_s: number(key, 0)?, number: number(key, 1)? }, decode(key, value)?))
}

/// A page of entries from `from` on.
///
/// # Errors
/// The store's.
pub fn entries(kv: &dyn Kv, from: TrashKey, limit: usize) -> io::Result<Vec<(TrashKey, TrashRow)>> {
    Tx::new(kv).collect(&(trash(from), keys::table(tag::TRASH).1), limit, read_row)
}

/// Adds an entry for a name that is being removed, if the trash is on there. The caller writes the inode.
pub(in crate::state) fn record(
    s: &mut ApplyContext<'_>,
    inode: &mut Inode,
    dir: InodeNo,
    name: &[u8],
) -> io::Result<()> {
    if !s.cluster.tree.as_ref().is_some_and(|tree| tree.uses_trash) {
        return Ok(());
    }

    let retention_s = s.directories.trash_seconds(&s.tx, if inode.is_dir() { inode.ino() } else { dir })?;
    if retention_s == 0 {
        return Ok(());
    }

    let chain = s.directories.chain(&s.tx, dir)?;
    let mut names: Vec<&[u8]> = chain.iter().rev().map(|(_, row)| &row.name[..]).collect();
    names.push(name);

    let ancestors = chain.iter().rev().map(|(dir, _)| dir.get()).collect();
    let row =
        TrashRow { ino: inode.attr.ino, path: names.join(&b'/').into(), ancestors, deleted: Some(s.now) };
    if row.path.len() <= 2 * PATH_MAX {
        let tree = s.tree();
        tree.last_trash += 1;
        tree.trash_entries += 1;
        let key = trash(TrashKey { retention_s, number: tree.last_trash });
        s.tx.put_row(key, &row);
        inode.trash_entries += 1;
    }
    Ok(())
}

/// Keeps an orphan that has entries and is no longer open. Its row in the parent index stays, for scope
/// checks.
pub(in crate::state) fn retain(s: &mut ApplyContext<'_>, mut inode: Inode) {
    s.tx.delete(keys::orphan(inode.ino()));
    inode.trashed = true;
    s.tx.put_inode(&inode);
    s.tree().retained_inodes += 1;
    s.tree().trash_bytes += inode.mapped.get();
}

/// An entry's path relative to the directory `base`. None: it was not removed from there.
pub(in crate::state) fn path_below(row: &TrashRow, base: InodeNo) -> Option<&[u8]> {
    let depth = row.ancestors.iter().position(|dir| *dir == base.get())?;
    let (start, _) = row.path.iter().enumerate().filter(|(_, byte)| **byte == b'/').nth(depth)?;
    Some(&row.path[start..])
}

/// Whether a user may see an inode's entries below `base`. A file that still has names must have one there.
pub(in crate::state) fn is_visible(
    tx: &Tx<'_>,
    cred: &Cred,
    base: InodeNo,
    inode: &Inode,
) -> io::Result<bool> {
    Ok((cred.is_root() || cred.uid == inode.attr.uid)
        && (base == InodeNo::ROOT || scope::contains(tx, &Scope { root: base.get(), user: None }, inode)?))
}

/// Removes entries. `user`: only those that this user sees below this directory.
pub(in crate::state) fn purge(
    s: &mut ApplyContext<'_>,
    op: &TrashKeys,
    user: Option<(&Cred, InodeNo)>,
) -> OpResult<TreeReport> {
    if op.keys.len() > PURGE_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many trash entries in one command");
    }

    let mut orphans = Vec::new();
    for key in op.keys.iter().copied().map(trash) {
        let Some(row) = s.tx.row::<TrashRow>(&key)? else { continue };
        let inode = s.tx.find_inode(InodeNo(row.ino))?;
        if let (Some((cred, base)), Some(inode)) = (user, &inode)
            && !(path_below(&row, base).is_some() && is_visible(&s.tx, cred, base, inode)?)
        {
            continue;
        }

        s.tx.delete(key);
        let tree = s.tree();
        tree.trash_entries = tree.trash_entries.saturating_sub(1);

        let Some(mut inode) = inode else { continue };
        inode.trash_entries = inode.trash_entries.saturating_sub(1);
        if inode.trashed && inode.trash_entries == 0 {
            inode.trashed = false;
            tree.retained_inodes = tree.retained_inodes.saturating_sub(1);
            tree.trash_bytes = tree.trash_bytes.saturating_sub(inode.mapped.get());
            orphan::put(s, inode.ino(), Orphan::Unlinked);
            orphans.push(row.ino);
        }
        s.tx.put_inode(&inode);
    }

    Ok(TreeReport { orphans, ..TreeReport::default() })
}
