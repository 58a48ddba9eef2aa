//! Access to removed files (I13): a user must pass each directory of the former path, with the permissions
//! that it had at the removal and with those that it has now.
//!
//! A removed directory keeps its permissions while it is in the trash, but may leave before the entries below
//! it. So if a user's file is removed by another user, its entry records the ancestors that not everyone
//! could search. The inode points to one of its entries, so the same check applies to access by number.

use super::{former_roots, parent_index};
use crate::history::keys::trash;
use crate::kv::Tx;
use crate::permissions::acl::{self, Acl, Verdict};
use crate::permissions::{self, EXEC};
use crate::rows::Inode;
use dfs_proto::InodeNo;
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::{Attr, ClosedAncestor, ClosedOnPath, Cred, PathPermissions, Scope, TrashRow};
use prost::Message;
use std::collections::BTreeMap;
use std::io;

/// The permissions of a deeper path are not recorded, nor those that take more bytes.
const DEPTH_MAX: usize = 64;
const RECORD_BYTES_MAX: usize = 1024;

const GROUP_EXEC: u32 = EXEC << 3;

/// The ancestors that may have kept a file's owner out. Nobody else but root gets to see its entry.
pub(crate) fn record(
    tx: &Tx<'_>,
    remover: &Cred,
    owner: u32,
    ancestors: &[u64],
) -> io::Result<Option<PathPermissions>> {
    let mut path = PathPermissions::default();
    let owner_has_access = owner == remover.uid || owner == 0;
    if owner_has_access {
        return Ok(Some(path));
    }
    if ancestors.len() > DEPTH_MAX {
        return Ok(None);
    }

    for ino in ancestors {
        let Some(dir) = tx.find_inode(InodeNo(*ino))? else { return Ok(None) };
        if dir.attr.uid != owner {
            path.closed.extend(if_closed(tx, &dir)?);
        }
    }
    Ok((path.encoded_len() <= RECORD_BYTES_MAX).then_some(path))
}

/// A directory's permissions, unless every user can search it.
fn if_closed(tx: &Tx<'_>, dir: &Inode) -> io::Result<Option<ClosedAncestor>> {
    let Attr { ino, uid, gid, mode, has_acl, .. } = dir.attr;
    if mode & GROUP_EXEC != 0 && mode & EXEC != 0 && !has_acl {
        return Ok(None);
    }

    let acl = if has_acl { tx.xattr(dir.ino(), acl::ACCESS)? } else { None };
    Ok(Some(ClosedAncestor { ino, uid, gid, mode, acl: acl.unwrap_or_default().into() }))
}

/// The directories of an entry's path below `base` that keep some users out. One that is gone has the
/// permissions that the entry records, if any.
pub(crate) fn closed_below(tx: &Tx<'_>, row: &TrashRow, base: InodeNo) -> io::Result<Vec<ClosedOnPath>> {
    let recorded = row.permissions.as_ref().map_or(&[][..], |path| &path.closed);
    let below = row.ancestors.iter().skip_while(|dir| **dir != base.get()).skip(1);

    let mut closed = Vec::new();
    for (ino, depth) in below.zip(1..) {
        let permissions = match tx.find_inode(InodeNo(*ino))? {
            Some(dir) => if_closed(tx, &dir)?,
            None => recorded.iter().find(|dir| dir.ino == *ino).cloned(),
        };
        if permissions.is_some() {
            closed.push(ClosedOnPath { depth, permissions });
        }
    }
    Ok(closed)
}

fn admitted(dir: &ClosedAncestor, user: &Cred) -> bool {
    let attr = Attr { uid: dir.uid, gid: dir.gid, mode: dir.mode, ..Attr::default() };
    if !dir.acl.is_empty() && dir.mode & 0o070 != 0 {
        let acl = Acl::parse(&dir.acl).ok().flatten();
        return acl.is_some_and(|acl| matches!(acl.check(user, &attr, EXEC), Verdict::Granted));
    }

    let needed = if user.in_group(dir.gid) { GROUP_EXEC } else { EXEC };
    dir.mode & needed != 0
}

/// Checks former paths for one user, from the directory `base` down.
pub(crate) struct PathCheck<'c> {
    tx: &'c Tx<'c>,
    user: &'c Cred,
    base: InodeNo,
    /// Whether each directory admits the user now. None: it is gone.
    known: BTreeMap<u64, Option<bool>>,
}

impl<'c> PathCheck<'c> {
    pub fn new(tx: &'c Tx<'c>, user: &'c Cred, base: InodeNo) -> Self {
        Self { tx, user, base, known: BTreeMap::new() }
    }

    pub fn passes(&mut self, row: &TrashRow) -> io::Result<bool> {
        self.passes_all(&row.ancestors, row.permissions.as_ref())
    }

    /// Without a record, a directory that is gone counts as closed.
    fn passes_all(&mut self, ancestors: &[u64], recorded: Option<&PathPermissions>) -> io::Result<bool> {
        let top = former_roots::on_path(self.tx, self.base, ancestors)?;
        let Some(depth) = ancestors.iter().position(|dir| *dir == top.get()) else { return Ok(false) };
        if self.user.is_root() {
            return Ok(true);
        }

        let path = &ancestors[depth..];
        for dir in std::iter::once(self.base.get()).chain(path[1..].iter().copied()) {
            if !self.admits_now(dir)?.unwrap_or(recorded.is_some()) {
                return Ok(false);
            }
        }

        let closed = recorded.into_iter().flat_map(|recorded| &recorded.closed);
        Ok(closed.filter(|dir| path.contains(&dir.ino)).all(|dir| admitted(dir, self.user)))
    }

    fn admits_now(&mut self, ino: u64) -> io::Result<Option<bool>> {
        if let Some(known) = self.known.get(&ino) {
            return Ok(*known);
        }

        let admits = match self.tx.find_inode(InodeNo(ino))? {
            // Its owner could change the mode.
            Some(dir) if dir.attr.uid == self.user.uid => Some(true),
            Some(dir) => Some(permissions::permits(self.tx, self.user, &dir, EXEC)?),
            None => None,
        };
        self.known.insert(ino, admits);
        Ok(admits)
    }
}

/// As [`hides`], for an inode that was removed at level 7.
pub(super) fn hides_entry(tx: &Tx<'_>, scope: &Scope, inode: &Inode) -> io::Result<bool> {
    Ok(inode.trash_key.is_some() && hides(tx, scope, inode)?)
}

/// The same for an inode that was removed below level 7, or for its view. Only the leader checks these,
/// because the commands of those levels must apply as they always did.
pub(super) fn hides_old_entry(tx: &Tx<'_>, scope: &Scope, inode: &Inode) -> io::Result<bool> {
    if inode.trash_entries == 0 || inode.trash_key.is_some() {
        return Ok(false);
    }
    let (InodeClass::Live(ino) | InodeClass::Trash(ino)) = inode.ino().class() else { return Ok(false) };
    tx.find_inode(ino)?.map_or(Ok(false), |stored| hides(tx, scope, &stored))
}

/// Whether the trash keeps a nameless inode of the scope's user, on a path that this user cannot pass.
fn hides(tx: &Tx<'_>, scope: &Scope, inode: &Inode) -> io::Result<bool> {
    let is_removed = inode.attr.nlink == 0 && inode.trash_entries > 0;
    let is_owner = |user: &&Cred| user.uid == inode.attr.uid && !user.is_root();
    let Some(owner) = scope.user.as_ref().filter(|user| is_removed && is_owner(user)) else {
        return Ok(false);
    };

    let mut check = PathCheck::new(tx, owner, InodeNo(scope.root));
    if let Some(key) = inode.trash_key
        && let Some(row) = tx.row::<TrashRow>(&trash(key))?
        && row.ancestors.contains(&former_roots::on_path(tx, InodeNo(scope.root), &row.ancestors)?.get())
    {
        return Ok(!check.passes(&row)?);
    }

    let nearest_first = parent_index::last_ancestors(tx, inode.ino())?;
    let ancestors: Vec<_> = nearest_first.into_iter().rev().map(InodeNo::get).collect();
    Ok(!check.passes_all(&ancestors, None)?)
}
