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
//!
//! A directory's *tally* counts the names that each of its last listed removals has taken, except files that
//! are younger than the removal. It is in the inode row, which an unlink writes anyway, and each entry has a
//! copy. So it lasts as long as the directory's entry, or one entry of that removal from it.

use crate::access::{former_roots, removed_paths, trash_viewer};
use crate::context::ApplyContext;
use crate::history::keys::trash;
use crate::history::trash::index::{self, Bits};
use crate::keys::{self, tag};
use crate::kv::{Kv, Tx};
use crate::ops::namespace::orphan::{self, Orphan};
use crate::ops::restore::losses::Losses;
use crate::rows::{Inode, OpResult, refused};
use crate::usage::removed_settings;
use dfs_proto::InodeNo;
use dfs_proto::limits::PATH_MAX;
use dfs_proto::tree::PURGE_MAX;
use dfs_proto::v1::removal::Cause;
use dfs_proto::v1::{
    Cred, ErrorCode, Removal, RemovalTally, Timestamp, TrashKey, TrashKeys, TrashRow, TreeReport,
};
use std::io;

pub(crate) use crate::history::trash::{path_below, read_row};

/// The removals that a directory counts at a time.
const TALLIES_MAX: usize = 3;

/// How a name is removed.
pub struct Deletion<'d> {
    pub by: &'d Cred,
    pub removal: Option<Removal>,
    /// That of the name's directory before the removal.
    pub directory_mtime: Option<Timestamp>,
    pub tally: Option<RemovalTally>,
}

impl<'d> Deletion<'d> {
    /// A rename replaces the name.
    pub(crate) fn by_rename(by: &'d Cred) -> Self {
        let removal = Removal { cause: Cause::Replaced.into(), ..Removal::default() };
        Self { by, removal: Some(removal), directory_mtime: None, tally: None }
    }
}

/// A page of entries from `from` on.
///
/// # Errors
/// The store's.
pub fn entries(kv: &dyn Kv, from: TrashKey, limit: usize) -> io::Result<Vec<(TrashKey, TrashRow)>> {
    Tx::new(kv).collect(&(trash(from), keys::table(tag::TRASH).1), limit, read_row)
}

/// Counts a name in its directory's tally, from which a restore learns what the trash lacks. None: it does
/// not count. The caller writes the directory.
pub(crate) fn count(
    s: &ApplyContext<'_>,
    dir: &mut Inode,
    victim: &Inode,
    removal: Option<Removal>,
) -> Option<RemovalTally> {
    let removal = removal.filter(|removal| removal.is_counted && s.contains_tenants())?;
    let known = dir.tallies.iter().copied().find(|tally| tally.removal == removal.id);
    let born_ms = victim.attr.btime.map_or(0, Timestamp::millis);
    if known.is_some_and(|tally| born_ms > tally.began_ms) {
        return None;
    }

    let new = RemovalTally { removal: removal.id, began_ms: s.now.millis(), ..RemovalTally::default() };
    let mut tally = known.unwrap_or(new);
    tally.names += 1;
    tally.empties_directory |= removal.empties_directory;

    dir.tallies.retain(|other| other.removal != removal.id);
    dir.tallies.push(tally);
    if dir.tallies.len() > TALLIES_MAX {
        dir.tallies.remove(0);
    }
    Some(tally)
}

/// Adds an entry for a name that is being removed, if the trash is on there. The caller writes the inode.
pub(crate) fn record(
    s: &mut ApplyContext<'_>,
    inode: &mut Inode,
    dir: InodeNo,
    name: &[u8],
    deletion: &Deletion<'_>,
) -> io::Result<()> {
    // A mirror's snapshots keep what it removes.
    if s.tx.is_mirroring || !s.cluster.tree.as_ref().is_some_and(|tree| tree.uses_trash) {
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
    let path = names.join(&b'/').into();
    let mut row =
        TrashRow { ino: inode.attr.ino, path, ancestors, deleted: Some(s.now), ..TrashRow::default() };
    if row.path.len() > 2 * PATH_MAX {
        return Ok(());
    }

    let tree = s.tree();
    tree.last_trash += 1;
    tree.trash_entries += 1;
    let key = TrashKey { retention_s, number: tree.last_trash };

    if s.contains_tenants() {
        row.removal = deletion.removal;
        row.tally = deletion.tally;
        row.directory_mtime = deletion.directory_mtime;
        row.permissions = removed_paths::record(&s.tx, deletion.by, inode.attr.uid, &row.ancestors)?;
        if inode.is_dir() {
            let directory = s.directories.get(&s.tx, inode.ino())?;
            row.settings = removed_settings::of(directory);
            row.losses.clone_from(&directory.losses);
        }

        // A hard link in a closed directory must not hide a name that the owner could reach.
        let was_open = row.permissions.as_ref().is_some_and(|path| path.closed.is_empty());
        if was_open || inode.trash_key.is_none() || inode.trash_entries == 0 {
            inode.trash_key = Some(key);
        }
    }

    s.tx.put_row(trash(key), &row);
    inode.trash_entries += 1;
    index::insert(s, key, &row)
}

/// Keeps an orphan that has entries and is no longer open. Its row in the parent index stays, for scope
/// checks.
pub(crate) fn retain(s: &mut ApplyContext<'_>, mut inode: Inode) {
    s.tx.delete(keys::orphan(inode.ino()));
    inode.trashed = true;
    s.tx.put_inode(&inode);
    s.tree().retained_inodes += 1;
    s.tree().trash_bytes += inode.mapped.get();
}

/// Removes entries. `user`: only those that this user owns below this directory.
pub(crate) fn purge(
    s: &mut ApplyContext<'_>,
    op: &TrashKeys,
    user: Option<(&Cred, InodeNo)>,
) -> OpResult<TreeReport> {
    if op.keys.len() > PURGE_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many trash entries in one command");
    }

    let mut orphans = Vec::new();
    let mut purged = Bits::default();
    let mut losses = Losses::default();
    for entry in op.keys.iter().copied() {
        let key = trash(entry);
        let Some(row) = s.tx.row::<TrashRow>(&key)? else { continue };
        let inode = s.tx.find_inode(InodeNo(row.ino))?;
        if let (Some((cred, base)), Some(inode)) = (user, &inode) {
            let top = former_roots::on_path(&s.tx, base, &row.ancestors)?;
            if path_below(&row, top).is_none() || !trash_viewer::is_own(&s.tx, cred, base, inode)? {
                continue;
            }
        }

        // A user purges what is restored, or no longer wanted.
        if user.is_none() {
            losses.add(&row);
        }

        s.tx.delete(key);
        if let Some(index) = s.tree().trash_index {
            purged.add(&index, &s.hash_key, entry, &row);
        }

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

    purged.clear(&mut s.tx)?;
    losses.record(s)?;
    Ok(TreeReport { orphans, ..TreeReport::default() })
}
