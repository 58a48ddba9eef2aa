//! Access to snapshots, versions and the trash by inode number (I13). Every `tx` here includes the views.
//!
//! A confined identity reaches an inode of a snapshot only if it reaches the snapshot's directory now, and
//! the snapshot has the inode on a path that its user could search then.
//!
//! From level 8 it also reaches its own root in the snapshots of the directories above it. Such a snapshot
//! must be from after the identity got that root, or show the root as its user's: an older one may have a
//! previous tenant's files.

use super::parent_index::{DEPTH_MAX, NO_PARENT};
use super::scope::{self, VISITS_MAX};
use super::{former_roots, version_scope};
use crate::history::as_of::AsOf;
use crate::history::views;
use crate::keys;
use crate::kv::{Kv, Tx};
use crate::permissions::{self, EXEC, READ};
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::{ClusterRow, Cred, Scope, SnapshotRow};
use dfs_proto::{FeatureLevel, InodeNo};
use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;

/// Whether a view is in a scope.
pub fn contains(tx: &Tx<'_>, scope: &Scope, ino: InodeNo) -> io::Result<bool> {
    Ok(has_owner_inside(tx, scope, ino)? || was_below_root(tx, scope, ino)?)
}

/// A snapshot of a directory above a session's root.
pub struct Above {
    pub created_ms: u64,
    /// Who owned that root then.
    pub owner: u32,
}

/// The snapshot above a scope's root through which a view is in the scope. None: it needs none.
///
/// # Errors
/// The store's.
pub fn from_above(kv: &dyn Kv, scope: &Scope, view: InodeNo) -> io::Result<Option<Above>> {
    views::read(kv, |kv| {
        let tx = Tx::new(kv);
        let Some((row, _)) = views::origin(&tx, view)? else { return Ok(None) };
        if has_owner_inside(&tx, scope, view)? {
            return Ok(None);
        }

        let root = root_in(&tx, InodeNo(scope.root), &row)?.unwrap_or(InodeNo(row.root));
        let root = tx.find_inode(InodeNo(views::number_in(&row, root.get())))?;
        Ok(Some(Above {
            created_ms: row.created.unwrap_or_default().millis(),
            owner: root.map_or(0, |root| root.attr.uid),
        }))
    })
}

/// Whether a user who is confined to `top` could reach the file or directory when it had a view's content.
///
/// # Errors
/// The store's.
pub fn was_reachable(kv: &dyn Kv, top: InodeNo, user: Option<&Cred>, view: InodeNo) -> io::Result<bool> {
    views::read(kv, |kv| {
        let tx = Tx::new(kv);
        let Some((row, _)) = views::origin(&tx, view)? else { return Ok(true) };
        let Some(owner) = tx.find_inode(InodeNo(row.owner))? else { return Ok(false) };
        version_scope::is_visible(&tx, top, user, &owner, &row)
    })
}

/// Whether the live inode that a view belongs to is in a scope, and the scope's user can get from there to the
/// view.
fn has_owner_inside(tx: &Tx<'_>, scope: &Scope, ino: InodeNo) -> io::Result<bool> {
    let origin = views::origin(tx, ino)?;
    let user = scope.user.as_ref();
    let anchor = match (ino.class(), &origin) {
        (InodeClass::Trash(ino) | InodeClass::Listing(ino), _) => ino,
        (_, Some((row, _))) => InodeNo(row.owner),
        _ => return Ok(false),
    };
    let Some(anchor) = tx.find_inode(anchor)? else { return Ok(false) };

    if let Some((row, _)) = &origin
        && !version_scope::is_visible(tx, InodeNo(scope.root), user, &anchor, row)?
    {
        return Ok(false);
    }

    let is_allowed = match (user, ino.class()) {
        (None, _) => true,
        (Some(user), InodeClass::Snapshot(_) | InodeClass::Listing(_)) => {
            permissions::permits(tx, user, &anchor, EXEC)?
        }
        (Some(user), _) => may_open(tx, user, ino)?,
    };

    Ok(is_allowed
        && scope::contains(tx, scope, &anchor)?
        && origin.map_or(Ok(true), |(row, ino)| reaches(tx, &row, ino, InodeNo(row.root), user))?)
}

/// Whether a view is in the scope's part of a snapshot of a directory above it.
fn was_below_root(tx: &Tx<'_>, scope: &Scope, view: InodeNo) -> io::Result<bool> {
    let root = InodeNo(scope.root);
    let Some((row, ino)) = views::origin(tx, view)? else { return Ok(false) };
    let Some(top) = root_below_snapshot(tx, root, &row)? else { return Ok(false) };
    let Some(present) = tx.find_inode(root)? else { return Ok(false) };

    if let Some(user) = &scope.user
        && !permissions::permits(tx, user, &present, EXEC)?
    {
        return Ok(false);
    }
    reaches(tx, &row, ino, top, scope.user.as_ref())
}

/// Whether a view shows a session's root in a snapshot of a directory above it.
pub fn shows_root(tx: &Tx<'_>, root: InodeNo, view: InodeNo) -> io::Result<bool> {
    let Some((row, ino)) = views::origin(tx, view)? else { return Ok(false) };
    Ok(root_below_snapshot(tx, root, &row)? == Some(ino))
}

fn root_below_snapshot(tx: &Tx<'_>, root: InodeNo, row: &SnapshotRow) -> io::Result<Option<InodeNo>> {
    if !directories_above(tx, root)?.contains(&InodeNo(row.owner)) {
        return Ok(None);
    }
    root_in(tx, root, row)
}

/// The directories in whose snapshots a session sees its root. Below level 8 there are none, since a command
/// can name a view, and must apply as it did.
pub fn directories_above(tx: &Tx<'_>, root: InodeNo) -> io::Result<BTreeSet<InodeNo>> {
    let mut above = BTreeSet::new();
    let cluster: ClusterRow = tx.row(&keys::cluster())?.unwrap_or_default();
    if FeatureLevel::of(cluster.format) < FeatureLevel::V8 {
        return Ok(above);
    }

    let mut dir = root;
    while dir != InodeNo::ROOT
        && above.len() < DEPTH_MAX
        && let Some(inode) = tx.find_inode(dir)?
        && inode.attr.nlink > 0
    {
        dir = InodeNo(inode.attr.parent);
        if !above.insert(dir) {
            break;
        }
    }
    Ok(above)
}

/// The directory that stands for a session's root in a snapshot: the root, or one from which it was restored.
pub fn root_in(tx: &Tx<'_>, root: InodeNo, row: &SnapshotRow) -> io::Result<Option<InodeNo>> {
    let former = former_roots::of(tx, root)?.into_iter().map(InodeNo);
    for dir in std::iter::once(root).chain(former) {
        if reaches(tx, row, dir, InodeNo(row.root), None)? {
            return Ok(Some(dir));
        }
    }
    Ok(None)
}

/// What an open of a view requires beyond the view's own permissions.
pub fn may_open(tx: &Tx<'_>, cred: &Cred, ino: InodeNo) -> io::Result<bool> {
    match (ino.class(), views::origin(tx, ino)?) {
        (InodeClass::Live(_) | InodeClass::Listing(_), _) => Ok(true),
        (InodeClass::Trash(_), _) => {
            Ok(tx.find_inode(ino)?.is_some_and(|inode| cred.is_root() || cred.uid == inode.attr.uid))
        }
        (InodeClass::Version(_), Some((row, _))) => {
            let file = tx.find_inode(InodeNo(row.owner))?.filter(|file| !file.trashed);
            file.map_or(Ok(false), |file| permissions::permits(tx, cred, &file, READ))
        }
        (_, Some((row, ino))) => reaches(tx, &row, ino, InodeNo(row.root), None),
        (_, None) => Ok(false),
    }
}

/// Whether a snapshot has an inode at or below `top`, which it contains, on a path that `user` could search at
/// that time.
fn reaches(
    tx: &Tx<'_>,
    row: &SnapshotRow,
    start: InodeNo,
    top: InodeNo,
    user: Option<&Cred>,
) -> io::Result<bool> {
    let mut pending = vec![start];
    let mut seen = BTreeSet::from([start]);
    while let Some(ino) = pending.pop() {
        if let Some(user) = user.filter(|_| ino != start) {
            let dir = tx.find_inode(InodeNo(views::number_in(row, ino.get())))?;
            if !dir.map_or(Ok(false), |dir| permissions::permits(tx, user, &dir, EXEC))? {
                continue;
            }
        }

        if ino == top {
            return Ok(true);
        }

        let (from, to) = keys::parents_after(ino, NO_PARENT);
        AsOf { tx, id: row.id }.scan(&from, &to, &mut |key, _| {
            pending.extend(keys::number(key, 1).map(InodeNo).filter(|dir| seen.insert(*dir)));
            if seen.len() < VISITS_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
    }

    Ok(false)
}
