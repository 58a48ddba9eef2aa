//! Charges: an open orphan counts in its *home*, the nearest directory with a quota above its last name.
//!
//! Only the leader knows what is open. A charge begins with a removal that the leader marks, with O_TMPFILE,
//! or when an orphan grows. It ends when the inode gets a name, enters the trash or is freed. The leader
//! corrects all other cases (`namespace/charges.rs`).
//!
//! A charge lapses if its directory is removed, because the directory's counters leave the tree with it.
//!
//! A clone into or out of an orphan stores no data. For it, the files with and without a name may each fill a
//! quota. A restore can thus replace a file that takes most of the quota.
//!
//! Charging every orphan until it is freed would double the accounting of a removal.

use super::{Directories, policy};
use crate::access::parent_index;
use crate::keys::{self, NO_PARENT, tag};
use crate::kv::{Kv, Tx};
use crate::rows::{Inode, number};
use dfs_proto::InodeNo;
use dfs_proto::v1::{OrphanChargeRow, TreeState};
use std::io;

/// The most orphans that one command charges or releases.
pub const REVIEW_MAX: usize = 256;

pub(crate) fn key(ino: InodeNo) -> Vec<u8> {
    keys::key(tag::ORPHAN_CHARGE, &[ino.get()], &[])
}

/// The orphan's row in the parent index, at which a recount adds its charge.
pub(crate) fn link(ino: InodeNo) -> Vec<u8> {
    keys::parent(ino, NO_PARENT, &[])
}

#[must_use]
pub const fn are_kept(tree: &TreeState) -> bool {
    tree.uses_quotas && tree.ledger > 0
}

pub(crate) fn is_orphan(inode: &Inode) -> bool {
    inode.attr.nlink == 0 && !inode.is_retained()
}

pub(super) fn home(tx: &Tx<'_>, directories: &mut Directories, ino: InodeNo) -> io::Result<Option<InodeNo>> {
    for dir in parent_index::last_ancestors(tx, ino)? {
        if policy::has_quotas(directories.get(tx, dir)?) {
            return Ok(Some(dir));
        }
    }
    Ok(None)
}

/// The directory in which an orphan counts now.
pub(super) fn current(tx: &Tx<'_>, ino: InodeNo) -> io::Result<Option<InodeNo>> {
    unless_lapsed(tx, tx.row(&key(ino))?)
}

fn unless_lapsed(tx: &Tx<'_>, charge: Option<OrphanChargeRow>) -> io::Result<Option<InodeNo>> {
    let Some(charge) = charge else { return Ok(None) };
    Ok(tx.find_inode(InodeNo(charge.dir))?.filter(|dir| dir.attr.nlink > 0).map(|dir| dir.ino()))
}

/// Stores where an orphan counts, and returns where it did. The caller changes the counters.
pub(super) fn replace(tx: &mut Tx<'_>, ino: InodeNo, dir: Option<InodeNo>) -> io::Result<Option<InodeNo>> {
    let old = tx.row::<OrphanChargeRow>(&key(ino))?;
    match dir.map(|dir| OrphanChargeRow { dir: dir.get() }) {
        new if new == old => {}
        Some(new) => tx.put_row(key(ino), &new),
        None => tx.delete(key(ino)),
    }
    unless_lapsed(tx, old)
}

/// A page of the charged orphans after `after`.
///
/// # Errors
/// The store's.
pub fn page(kv: &dyn Kv, after: InodeNo) -> io::Result<Vec<InodeNo>> {
    let range = (keys::successor(&key(after)), keys::table(tag::ORPHAN_CHARGE).1);
    Tx::new(kv).collect(&range, REVIEW_MAX, |key, _| number(key, 0).map(InodeNo))
}

/// Those of the open orphans that do not count in their home.
///
/// # Errors
/// The store's.
pub fn misplaced(kv: &dyn Kv, open: &[InodeNo]) -> io::Result<Vec<u64>> {
    let tx = Tx::new(kv);
    let mut directories = Directories::default();
    let mut misplaced = Vec::new();
    for ino in open {
        if home(&tx, &mut directories, *ino)? != current(&tx, *ino)? {
            misplaced.push(ino.get());
        }
    }
    Ok(misplaced)
}
