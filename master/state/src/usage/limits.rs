//! The leader's view of the quotas: which of them apply to an inode, and what they leave.

use super::counted::{Counted, Excess, Taken};
use super::ledger::Ledger;
use super::links::copies;
use super::totals::{Totals, Weight, saturate};
use super::{Directories, Unit, charges, key, owner_quotas, policies, policy};
use crate::access::parent_index;
use crate::keys::{self, NO_PARENT};
use crate::kv::{Kv, Tx, at_one_moment};
use crate::permissions::SET_GID;
use crate::rows::number;
use dfs_proto::quota::Account;
use dfs_proto::v1::{ClusterRow, Cred, DirectoryRow, Quota, TreeState, Usage};
use dfs_proto::{FsError, InodeNo};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// A quota that applies to an inode.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    pub dir: InodeNo,
    pub account: Account,
    pub quota: Quota,
    /// `bytes` and `files` are what the quota counts.
    pub usage: Usage,
    /// How often the inode counts: below level 8, once for each of its names below `dir`.
    pub names: u64,
    counted: Counted,
}

impl Limit {
    fn read(
        tx: &Tx<'_>,
        tree: &TreeState,
        row: &DirectoryRow,
        id: (InodeNo, Account),
        quota: Quota,
        totals: Totals,
    ) -> io::Result<Self> {
        let counted = Counted::read(tx, tree, row, id, totals)?;
        let bytes = saturate(counted.bytes());
        let files = saturate(counted.files - totals.directories);
        let usage = Usage { bytes, files, ..totals.to_usage() };
        Ok(Self { dir: id.0, account: id.1, quota, usage, names: 1, counted })
    }

    /// The refusal of what exceeds it, for a caller who is confined to `root`.
    ///
    /// # Errors
    /// The store's.
    pub fn refusal(&self, kv: &dyn Kv, unit: Unit, root: InodeNo) -> io::Result<FsError> {
        let Self { dir, account, quota, counted, .. } = *self;
        let excess = Excess { dir, account, quota, unit, taken: Taken::all(counted, unit) };
        excess.refusal(&Tx::new(kv), &mut Directories::default(), root)
    }

    #[must_use]
    pub fn free(&self, unit: Unit) -> Option<u64> {
        Some(unit.limit(self.quota)?.saturating_sub(saturate(self.counted.of(unit))))
    }

    /// The most that it grows by if marked copies come to count.
    #[must_use]
    pub fn shared_bytes(&self) -> u64 {
        saturate(self.counted.shared_bytes)
    }

    #[must_use]
    pub const fn id(&self) -> (InodeNo, Account) {
        (self.dir, self.account)
    }

    #[must_use]
    pub fn free_bytes(&self) -> Option<u64> {
        self.free(Unit::Bytes)
    }

    #[must_use]
    pub fn free_files(&self) -> Option<u64> {
        self.free(Unit::Files).min(self.free(Unit::Names))
    }
}

/// Whether quotas count a file by its size, as below level 8.
pub(crate) fn counts_holes(tx: &Tx<'_>) -> io::Result<bool> {
    Ok(!tree_with_quotas(tx)?.is_some_and(|tree| Ledger::in_force(&tree).counts_files_once))
}

/// None: no quota was ever set.
fn tree_with_quotas(tx: &Tx<'_>) -> io::Result<Option<TreeState>> {
    Ok(tx
        .row::<ClusterRow>(&keys::cluster())?
        .and_then(|cluster| cluster.tree)
        .filter(|tree| tree.uses_quotas))
}

/// The directory quotas among the first `limit` directories that have a policy.
///
/// # Errors
/// The store's.
pub fn quotas(kv: &dyn Kv, limit: usize) -> io::Result<Vec<Limit>> {
    let tx = Tx::new(kv);
    let Some(tree) = tree_with_quotas(&tx)? else { return Ok(Vec::new()) };
    let of = |(dir, row): (InodeNo, DirectoryRow)| {
        Some(Limit::read(&tx, &tree, &row, (dir, Account::All), row.quota?, Totals::of_row(&row, &tree)))
    };
    policies(&tx, NO_PARENT, limit)?.into_iter().filter_map(of).collect()
}

/// The directory quotas at and above an inode, and for a file those of its owner and its group.
///
/// # Errors
/// The store's.
pub fn limits(kv: &dyn Kv, ino: InodeNo) -> io::Result<Vec<Limit>> {
    Ok(quotas_above(kv, ino)?.limits)
}

/// The same, and for a directory the quotas of a file that this user would create in it.
///
/// # Errors
/// The store's.
pub fn limits_for(kv: &dyn Kv, ino: InodeNo, cred: &Cred) -> io::Result<Vec<Limit>> {
    at_one_moment(kv, |kv| read_limits(&Tx::new(kv), ino, Some(cred))).map(|above| above.limits)
}

fn read_limits(tx: &Tx<'_>, ino: InodeNo, creator: Option<&Cred>) -> io::Result<QuotasAbove> {
    let Some(tree) = tree_with_quotas(tx)? else { return Ok(QuotasAbove::default()) };
    let Some(inode) = tx.find_inode(ino)? else { return Ok(QuotasAbove::default()) };
    let ledger = Ledger::in_force(&tree);
    let weight = Weight::of(&inode);

    let accounts = match creator {
        _ if !inode.is_dir() => weight.accounts().to_vec(),
        Some(cred) => {
            let gid = if inode.attr.mode & SET_GID == 0 { cred.gid } else { inode.attr.gid };
            vec![Account::All, Account::User(cred.uid), Account::Group(gid)]
        }
        None => vec![Account::All],
    };

    // An orphan is charged in full when it grows. Below level 7, its credit is all that limits it.
    let is_uncharged = inode.is_file() && charges::is_orphan(&inode) && charges::current(tx, ino)?.is_none();
    let uncharged = if is_uncharged { weight.unnamed().totals } else { Totals::default() };

    let mut directories = Directories::default();
    let mut names_below: BTreeMap<InodeNo, u64> = BTreeMap::new();
    for dir in counting_directories(tx, &mut directories, ino)? {
        *names_below.entry(dir).or_default() += 1;
    }

    let mut limits = Vec::new();
    let mut owner_directories = Vec::new();
    for (dir, row) in directories.ancestry(tx, names_below.keys().copied())? {
        let names = names_below.get(&dir).copied().unwrap_or(1);
        *names_below.entry(InodeNo(row.parent)).or_default() += names;
        owner_directories.extend((row.owner_quotas > 0).then_some(dir));

        for account in accounts.iter().copied() {
            let Some(quota) = owner_quotas::in_effect(tx, dir, row, account)? else { continue };
            let totals = ledger.get(tx, dir, row, account)? + uncharged;
            let names = if ledger.counts_files_once { 1 } else { names };
            limits.push(Limit { names, ..Limit::read(tx, &tree, row, (dir, account), quota, totals)? });
        }
    }
    Ok(QuotasAbove { limits, owner_directories, is_marked: copies::is_marked(&inode) })
}

/// The [`limits()`] of an inode, and the directories at or above it where some user or group has a quota.
#[derive(Default)]
pub struct QuotasAbove {
    pub limits: Vec<Limit>,
    pub owner_directories: Vec<InodeNo>,
    /// It is a marked copy or the original of one, so any write makes the other count.
    pub is_marked: bool,
}

/// # Errors
/// The store's.
pub fn quotas_above(kv: &dyn Kv, ino: InodeNo) -> io::Result<QuotasAbove> {
    at_one_moment(kv, |kv| read_limits(&Tx::new(kv), ino, None))
}

/// One quota of a directory.
///
/// # Errors
/// The store's.
pub fn limit(kv: &dyn Kv, dir: InodeNo, account: Account) -> io::Result<Option<Limit>> {
    at_one_moment(kv, |kv| {
        let tx = Tx::new(kv);
        let Some(tree) = tree_with_quotas(&tx)? else { return Ok(None) };
        let row = super::row(&tx, dir)?;
        let Some(quota) = owner_quotas::in_effect(&tx, dir, &row, account)? else { return Ok(None) };
        let totals = Ledger::in_force(&tree).get(&tx, dir, &row, account)?;
        Limit::read(&tx, &tree, &row, (dir, account), quota, totals).map(Some)
    })
}

/// # Errors
/// The store's.
pub fn has_own_quotas(kv: &dyn Kv, dir: InodeNo) -> io::Result<bool> {
    Ok(policy::has_quotas(&super::row(&Tx::new(kv), dir)?))
}

/// Whether open orphans count in a quota at or above an inode.
///
/// # Errors
/// The store's.
pub fn has_charges(kv: &dyn Kv, ino: InodeNo) -> io::Result<bool> {
    any_above(kv, ino, |row, tree| policy::has_quotas(row) && Totals::of_row(row, tree).unnamed_files > 0)
}

fn any_above(kv: &dyn Kv, ino: InodeNo, holds: fn(&DirectoryRow, &TreeState) -> bool) -> io::Result<bool> {
    at_one_moment(kv, |kv| {
        let tx = Tx::new(kv);
        let Some(tree) = tree_with_quotas(&tx)? else { return Ok(false) };
        let mut directories = Directories::default();
        let starts = counting_directories(&tx, &mut directories, ino)?;
        Ok(directories.ancestry(&tx, starts)?.into_iter().any(|(_, row)| holds(row, &tree)))
    })
}

/// Those of the inodes that are at or below a directory, or that were before they lost their last name.
///
/// # Errors
/// The store's.
pub fn filter_below(kv: &dyn Kv, top: InodeNo, inos: &[InodeNo]) -> io::Result<Vec<InodeNo>> {
    at_one_moment(kv, |kv| {
        let tx = Tx::new(kv);
        let starts_of = |ino: &InodeNo| {
            let dirs = nearest_directories(&tx, *ino)?;
            if dirs.is_empty() { parent_index::last_ancestors(&tx, *ino) } else { Ok(dirs) }
        };
        let starts = inos.iter().map(starts_of).collect::<io::Result<Vec<_>>>()?;

        let mut inside = BTreeSet::from([top]);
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

/// As [`nearest_directories`], or an orphan's home.
fn counting_directories(
    tx: &Tx<'_>,
    directories: &mut Directories,
    ino: InodeNo,
) -> io::Result<Vec<InodeNo>> {
    let mut dirs = nearest_directories(tx, ino)?;
    if dirs.is_empty() {
        dirs.extend(charges::home(tx, directories, ino)?);
    }
    Ok(dirs)
}

/// A directory itself, or the directory of each name of another inode.
fn nearest_directories(tx: &Tx<'_>, ino: InodeNo) -> io::Result<Vec<InodeNo>> {
    if ino == InodeNo::ROOT || tx.get(&key(ino))?.is_some() {
        return Ok(vec![ino]);
    }
    tx.collect(&keys::parents_after(ino, NO_PARENT), usize::MAX, |key, _| number(key, 1).map(InodeNo))
}
