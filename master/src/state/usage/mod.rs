//! Recursive usage counters and quotas (I15). `docs/design/quotas.md` has the design.
//!
//! Each directory has a row with its parent, its policies and the totals of all names below it. The command
//! that changes a total changes those of all ancestors too.

pub(super) mod accounting;
pub mod allowance;
pub mod charges;
mod deltas;
pub(super) mod ledger;
mod limits;
pub(super) mod owner_quotas;
pub(super) mod policy;
pub mod recount;
pub(super) mod report;
mod totals;

pub use limits::{Limit, filter_below, has_charges, has_owner_quotas, limits, limits_for, quotas};
pub(super) use totals::{Totals, Weight};

use super::access::parent_index::NO_PARENT;
use super::keys::{self, tag};
use super::kv::Tx;
use super::rows::number;
use dfs_proto::v1::{DirectoryRow, ErrorCode, TreeState};
use dfs_proto::{FsError, InodeNo};
use smallvec::SmallVec;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

pub(super) fn key(dir: InodeNo) -> Vec<u8> {
    keys::key(tag::DIRECTORY, &[dir.get()], &[])
}

pub(super) fn policy_key(dir: InodeNo) -> Vec<u8> {
    keys::key(tag::POLICY, &[dir.get()], &[])
}

pub(super) fn row(tx: &Tx<'_>, dir: InodeNo) -> io::Result<DirectoryRow> {
    Ok(tx.row(&key(dir))?.unwrap_or_default())
}

pub(super) fn still_counting() -> FsError {
    FsError::new(
        ErrorCode::ErrorBusy,
        "the masters are still counting the cluster's files: repeat the command later",
    )
}

fn require_owner_counters(tree: &TreeState) -> Result<(), FsError> {
    if tree.ledger == 0 { Err(still_counting()) } else { Ok(()) }
}

/// A page of the directories after `after` that have a quota or a schedule.
///
/// # Errors
/// The store's.
pub fn policies(tx: &Tx<'_>, after: InodeNo, limit: usize) -> io::Result<Vec<(InodeNo, DirectoryRow)>> {
    let range = (keys::successor(&policy_key(after)), keys::table(tag::POLICY).1);
    let dirs = tx.collect(&range, limit, |key, _| number(key, 0).map(InodeNo))?;
    dirs.into_iter().map(|dir| Ok((dir, row(tx, dir)?))).collect()
}

/// A write-back cache of directory rows. It has no rollback, so a command changes it only once it can no
/// longer be refused.
#[derive(Default)]
pub struct Directories {
    rows: BTreeMap<InodeNo, DirectoryRow>,
    dirty: BTreeSet<InodeNo>,
}

impl Directories {
    pub(super) fn get(&mut self, tx: &Tx<'_>, dir: InodeNo) -> io::Result<&DirectoryRow> {
        self.load(tx, dir).map(|row| &*row)
    }

    fn get_mut(&mut self, tx: &Tx<'_>, dir: InodeNo) -> io::Result<&mut DirectoryRow> {
        self.dirty.insert(dir);
        self.load(tx, dir)
    }

    fn load(&mut self, tx: &Tx<'_>, dir: InodeNo) -> io::Result<&mut DirectoryRow> {
        Ok(match self.rows.entry(dir) {
            Entry::Occupied(cached) => cached.into_mut(),
            Entry::Vacant(vacant) => vacant.insert(row(tx, dir)?),
        })
    }

    pub(super) fn remove(&mut self, tx: &mut Tx<'_>, dir: InodeNo) {
        self.dirty.remove(&dir);
        if self.rows.remove(&dir).is_none_or(|row| policy::is_listed(&row)) {
            tx.delete(policy_key(dir));
        }
        tx.delete(key(dir));
    }

    /// A directory and its ancestors, nearest first.
    pub(super) fn chain(&mut self, tx: &Tx<'_>, dir: InodeNo) -> io::Result<Vec<(InodeNo, &DirectoryRow)>> {
        self.ancestry(tx, [dir])
    }

    /// Some directories and their ancestors, each once and before its parent.
    fn ancestry(
        &mut self,
        tx: &Tx<'_>,
        starts: impl IntoIterator<Item = InodeNo>,
    ) -> io::Result<Vec<(InodeNo, &DirectoryRow)>> {
        let mut top_down = SmallVec::<[InodeNo; 16]>::new();
        let mut seen = BTreeSet::from([NO_PARENT]);
        for mut dir in starts {
            let known = top_down.len();
            while seen.insert(dir) {
                top_down.push(dir);
                dir = InodeNo(self.get(tx, dir)?.parent);
            }
            top_down[known..].reverse();
        }
        Ok(top_down.into_iter().rev().map(|dir| (dir, &self.rows[&dir])).collect())
    }

    /// The trash retention in a directory: the nearest setting at or above it.
    pub(super) fn trash_seconds(&mut self, tx: &Tx<'_>, dir: InodeNo) -> io::Result<u64> {
        Ok(self.chain(tx, dir)?.iter().find_map(|(_, row)| row.trash_s).unwrap_or(0))
    }

    pub(super) fn flush(&mut self, tx: &mut Tx<'_>) {
        for dir in std::mem::take(&mut self.dirty) {
            tx.put_row(key(dir), &self.rows[&dir]);
        }
    }
}
