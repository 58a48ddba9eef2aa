//! Guest counters. A file is a *guest* of a directory with quotas if it has a name below that directory, but
//! its first name elsewhere.
//!
//! A counter is never too low. It is too high only while `LinkState.is_estimate` is set, or a survey runs.

use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::rows::{corrupt, decode, number};
use crate::usage::ledger::Ledger;
use crate::usage::totals::{Totals, Weight, join, saturate, split};
use dfs_proto::InodeNo;
use dfs_proto::quota::Account;
use dfs_proto::v1::{GuestRow, LinkState, TreeState};
use std::collections::BTreeMap;
use std::io;
use std::ops::{Add, Neg};

/// The most counters that one command deletes.
const FORGOTTEN_MAX: usize = if cfg!(test) { 4 } else { 4096 };
/// It has no files. A row for it says that the directory's guests are not counted in that generation.
pub const NOT_COUNTED: Account = Account::EachUser;

/// A counter, or a change of one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Guests {
    pub bytes: i128,
    pub files: i128,
}

impl Guests {
    pub const fn one(weight: Weight) -> Self {
        Self { bytes: weight.totals.named_bytes, files: 1 }
    }

    /// The most that a tree with these totals can have.
    pub const fn at_most(totals: Totals) -> Self {
        Self { bytes: totals.further_bytes, files: totals.further_names }
    }

    /// The most that a tree with these totals can leave behind.
    pub const fn left_by(totals: Totals) -> Self {
        Self { bytes: totals.named_bytes, files: totals.files - totals.further_names }
    }

    fn of_row(row: GuestRow) -> Self {
        Self { bytes: join(row.bytes_high, row.bytes), files: row.files.into() }
    }
}

impl Add for Guests {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { bytes: self.bytes.wrapping_add(other.bytes), files: self.files + other.files }
    }
}

impl Neg for Guests {
    type Output = Self;

    fn neg(self) -> Self {
        Self { bytes: self.bytes.wrapping_neg(), files: -self.files }
    }
}

pub fn key(generation: u64, dir: InodeNo, account: u64) -> Vec<u8> {
    keys::key(tag::GUESTS, &[generation, dir.get(), account], &[])
}

pub fn read_row(key: &[u8], value: &[u8]) -> io::Result<(Account, Guests)> {
    let account = Account::from_number(number(key, 2)?).ok_or_else(|| corrupt(key, "an unknown account"))?;
    Ok((account, Guests::of_row(decode(key, value)?)))
}

/// None: commands keep no guest counters, because no quota was ever set or the ledger in force is too old.
pub fn state(tree: &TreeState) -> Option<LinkState> {
    if tree.uses_quotas && Ledger::in_force(tree).counts_files_once { tree.links } else { None }
}

/// None: they are not counted yet.
pub fn in_force(tx: &Tx<'_>, tree: &TreeState, id: (InodeNo, Account)) -> io::Result<Option<Guests>> {
    let Some(LinkState { generation: generation @ 1.., .. }) = state(tree) else { return Ok(None) };
    if tx.get(&key(generation, id.0, NOT_COUNTED.number()))?.is_some() {
        return Ok(None);
    }
    Ok(Some(Guests::of_row(tx.row(&key(generation, id.0, id.1.number()))?.unwrap_or_default())))
}

/// Deletes the counters of a directory that is removed, or has lost its last quota. If they are too many, a
/// survey replaces their generation.
pub fn forget(tx: &mut Tx<'_>, tree: &mut TreeState, dir: InodeNo) -> io::Result<()> {
    let Some(mut links) = state(tree) else { return Ok(()) };
    for generation in
        [links.survey.map(|survey| survey.generation), Some(links.generation)].into_iter().flatten()
    {
        let keys = tx.keys(&(key(generation, dir, 0), key(generation, dir, u64::MAX)), FORGOTTEN_MAX)?;
        links.is_estimate |= keys.len() == FORGOTTEN_MAX;
        for key in keys {
            tx.delete(key);
        }
    }
    tree.links = Some(links);
    Ok(())
}

/// Changes of one generation's counters.
#[derive(Default)]
pub struct Changes(BTreeMap<(InodeNo, Account), Guests>);

impl Changes {
    pub fn add(&mut self, id: (InodeNo, Account), delta: Guests) {
        let sum = self.0.entry(id).or_default();
        *sum = *sum + delta;
    }

    /// Adds to all accounts of an inode.
    pub fn add_for(&mut self, dir: InodeNo, weight: Weight, delta: Guests) {
        for account in weight.accounts() {
            self.add((dir, account), delta);
        }
    }

    pub fn get(&self, id: (InodeNo, Account)) -> Guests {
        self.0.get(&id).copied().unwrap_or_default()
    }

    pub fn iter(&self) -> impl Iterator<Item = ((InodeNo, Account), Guests)> {
        self.0.iter().map(|(id, delta)| (*id, *delta)).filter(|(_, delta)| *delta != Guests::default())
    }

    pub fn apply(&self, tx: &mut Tx<'_>, generation: u64) -> io::Result<()> {
        for ((dir, account), delta) in self.iter() {
            let key = key(generation, dir, account.number());
            let sum = Guests::of_row(tx.row(&key)?.unwrap_or_default()) + delta;

            let (bytes_high, bytes) = split(sum.bytes);
            let row = GuestRow { bytes, bytes_high, files: saturate(sum.files) };
            if row == GuestRow::default() {
                tx.delete(key);
            } else {
                tx.put_row(key, &row);
            }
        }
        Ok(())
    }
}
