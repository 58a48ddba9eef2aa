//! Access to snapshots, versions and the trash by inode number (I13). Every `tx` here includes the views.

use super::parent_index::NO_PARENT;
use super::scope::{self, VISITS_MAX};
use super::version_scope;
use crate::history::as_of::AsOf;
use crate::history::views;
use crate::keys;
use crate::kv::Tx;
use crate::permissions::{self, EXEC, READ};
use dfs_proto::InodeNo;
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::{Cred, Scope, SnapshotRow};
use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;

/// Whether a view is in a scope: the live inode that it belongs to is, and the scope's user can get from
/// there to the view.
pub fn contains(tx: &Tx<'_>, scope: &Scope, ino: InodeNo) -> io::Result<bool> {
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
        && origin.map_or(Ok(true), |(row, ino)| reaches_root(tx, &row, ino, user))?)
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
        (_, Some((row, ino))) => reaches_root(tx, &row, ino, None),
        (_, None) => Ok(false),
    }
}

/// Whether a snapshot contains an inode, on a path that `user` could search at that time.
fn reaches_root(tx: &Tx<'_>, row: &SnapshotRow, start: InodeNo, user: Option<&Cred>) -> io::Result<bool> {
    let mut pending = vec![start];
    let mut seen = BTreeSet::from([start]);
    while let Some(ino) = pending.pop() {
        if let Some(user) = user.filter(|_| ino != start) {
            let dir = tx.find_inode(InodeNo(views::number_in(row, ino.get())))?;
            if !dir.map_or(Ok(false), |dir| permissions::permits(tx, user, &dir, EXEC))? {
                continue;
            }
        }

        if ino.get() == row.root {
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
