//! Recursive usage counters and directory quotas (I15). `docs/design/quotas.md` has the design.
//!
//! Each directory has a row with its parent, its policies and the totals of all names below it. The command
//! that changes a total changes those of all ancestors too.

pub(super) mod accounting;
pub(super) mod policy;
mod totals;

pub(super) use totals::Totals;

use super::access::parent_index::NO_PARENT;
use super::keys::{self, tag};
use super::kv::{Kv, Tx, at_one_moment};
use super::rows::number;
use dfs_proto::v1::{ClusterRow, DirectoryRow, ErrorCode, Quota, Usage};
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

/// A page of the directories after `after` that have a quota or a schedule.
///
/// # Errors
/// The store's.
pub fn policies(tx: &Tx<'_>, after: InodeNo, limit: usize) -> io::Result<Vec<(InodeNo, DirectoryRow)>> {
    let range = (keys::successor(&policy_key(after)), keys::table(tag::POLICY).1);
    let dirs = tx.collect(&range, limit, |key, _| number(key, 0).map(InodeNo))?;
    dirs.into_iter().map(|dir| Ok((dir, row(tx, dir)?))).collect()
}

/// A quota that applies to an inode.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    pub dir: InodeNo,
    pub quota: Quota,
    pub usage: Usage,
    /// How many names the inode has below `dir`.
    pub names: u64,
}

impl Limit {
    #[must_use]
    pub fn free_bytes(&self) -> Option<u64> {
        self.quota.bytes.map(|limit| limit.saturating_sub(self.usage.bytes))
    }

    #[must_use]
    pub fn free_files(&self) -> Option<u64> {
        self.quota
            .files
            .map(|limit| limit.saturating_sub(self.usage.files).saturating_sub(self.usage.directories))
    }
}

/// The quotas among the first `limit` directories that have a policy.
///
/// # Errors
/// The store's.
pub fn quotas(kv: &dyn Kv, limit: usize) -> io::Result<Vec<Limit>> {
    let tx = Tx::new(kv);
    let tree = tx.row::<ClusterRow>(&keys::cluster())?.and_then(|cluster| cluster.tree).unwrap_or_default();
    let of = |(dir, row): (InodeNo, DirectoryRow)| {
        Some(Limit { dir, quota: row.quota?, usage: Totals::of_row(&row, &tree).to_usage(), names: 1 })
    };
    Ok(policies(&tx, NO_PARENT, limit)?.into_iter().filter_map(of).collect())
}

/// The quotas at and above an inode.
///
/// # Errors
/// The store's.
pub fn limits(kv: &dyn Kv, ino: InodeNo) -> io::Result<Vec<Limit>> {
    at_one_moment(kv, |kv| {
        let tx = Tx::new(kv);
        let mut directories = Directories::default();
        let mut limits = Vec::new();
        let tree = tx.row::<ClusterRow>(&keys::cluster())?.and_then(|cluster| cluster.tree);
        let Some(tree) = tree.filter(|tree| tree.uses_quotas) else { return Ok(Vec::new()) };

        let mut names_below: BTreeMap<InodeNo, u64> = BTreeMap::new();
        for dir in nearest_directories(&tx, ino)? {
            *names_below.entry(dir).or_default() += 1;
        }
        for (dir, row) in directories.ancestry(&tx, names_below.keys().copied())? {
            let names = names_below.get(&dir).copied().unwrap_or(1);
            *names_below.entry(InodeNo(row.parent)).or_default() += names;
            limits.extend(row.quota.map(|quota| Limit {
                dir,
                quota,
                usage: Totals::of_row(row, &tree).to_usage(),
                names,
            }));
        }

        Ok(limits)
    })
}

/// Those of the inodes that are at or below a directory.
///
/// # Errors
/// The store's.
pub fn filter_below(kv: &dyn Kv, top: InodeNo, inos: &[InodeNo]) -> io::Result<Vec<InodeNo>> {
    at_one_moment(kv, |kv| {
        let tx = Tx::new(kv);
        let mut inside = BTreeSet::from([top]);
        let starts = inos.iter().map(|ino| nearest_directories(&tx, *ino)).collect::<io::Result<Vec<_>>>()?;
        for (dir, row) in
            Directories::default().ancestry(&tx, starts.iter().flatten().copied())?.into_iter().rev()
        {
            if inside.contains(&InodeNo(row.parent)) {
                inside.insert(dir);
            }
        }

        Ok(inos
            .iter()
            .zip(starts)
            .filter(|(_, dirs)| dirs.iter().any(|dir| inside.contains(dir)))
            .map(|(ino, _)| *ino)
            .collect())
    })
}

/// A directory itself, or the directory of each name of another inode.
fn nearest_directories(tx: &Tx<'_>, ino: InodeNo) -> io::Result<Vec<InodeNo>> {
    if ino == InodeNo::ROOT || tx.get(&key(ino))?.is_some() {
        return Ok(vec![ino]);
    }
    tx.collect(&keys::parents_after(ino, NO_PARENT), usize::MAX, |key, _| number(key, 1).map(InodeNo))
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
