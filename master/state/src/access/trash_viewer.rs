//! Which trash entries a caller may list, restore and purge.

use super::removed_paths::PathCheck;
use super::scope;
use crate::history::keys::trash;
use crate::kv::{Kv, Tx, at_one_moment};
use crate::rows::Inode;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Cred, Scope, TrashKey, TrashRow};
use std::io;

/// Whether an inode is the user's, and below `base`. A file that still has names must have one there.
pub(crate) fn is_own(tx: &Tx<'_>, cred: &Cred, base: InodeNo, inode: &Inode) -> io::Result<bool> {
    Ok((cred.is_root() || cred.uid == inode.attr.uid)
        && (base == InodeNo::ROOT || scope::contains(tx, &Scope { root: base.get(), user: None }, inode)?))
}

/// A user of a session whose root is `base`.
pub(crate) struct Viewer<'v> {
    tx: &'v Tx<'v>,
    cred: &'v Cred,
    base: InodeNo,
    paths: PathCheck<'v>,
}

impl<'v> Viewer<'v> {
    pub fn new(tx: &'v Tx<'v>, cred: &'v Cred, base: InodeNo) -> Self {
        Self { tx, cred, base, paths: PathCheck::new(tx, cred, base) }
    }

    pub fn sees(&mut self, row: &TrashRow) -> io::Result<bool> {
        let Some(inode) = self.tx.find_inode(InodeNo(row.ino))? else { return Ok(false) };
        Ok(is_own(self.tx, self.cred, self.base, &inode)? && self.paths.passes(row)?)
    }
}

/// The entries among `keys` that a user sees. The leader proposes the purge of no others, which protects them
/// at every feature level.
///
/// # Errors
/// The store's.
pub fn visible(kv: &dyn Kv, cred: &Cred, base: InodeNo, keys: &[TrashKey]) -> io::Result<Vec<TrashKey>> {
    at_one_moment(kv, |kv| {
        let tx = Tx::new(kv);
        let mut viewer = Viewer::new(&tx, cred, base);
        let mut visible = Vec::new();
        for key in keys {
            if let Some(row) = tx.row::<TrashRow>(&trash(*key))?
                && viewer.sees(&row)?
            {
                visible.push(*key);
            }
        }
        Ok(visible)
    })
}
