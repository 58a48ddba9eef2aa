//! Ledgers: where the usage counters are stored.
//!
//! A *ledger* is one complete set of counters: one for each directory and each account that has something
//! below it. One ledger is in force. A recount builds a second one, and commands maintain both meanwhile.
//!
//! Most trees have few owners, so the first counters are part of the directory's row and cost no further
//! write. The others are *spilled* into rows of their own.
//!
//! Every directory counts each user and group, with or without a quota. Otherwise a new quota would need a
//! scan, and a large tree could not move across one.

use super::totals::{Shares, Totals, Weight};
use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::rows::{corrupt, decode};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::quota::Account;
use dfs_proto::v1::{CounterRow, DirectoryRow, LedgerRow, TreeState};
use std::io;

/// The counters in a directory's row: that of all files, and about three users and three groups.
pub const INLINE_MAX: usize = if cfg!(test) { 3 } else { 7 };

#[derive(Clone, Debug)]
pub struct Ledger {
    /// 0: the counters of levels 4 to 6, which know only names and their sizes.
    pub number: u64,
    /// The generation of those counters.
    generation: u64,
    /// The first link that it does not include yet.
    uncounted: Option<Bytes>,
    /// Whether it has the counters of level 8.
    pub counts_files_once: bool,
}

pub fn spilled_key(ledger: u64, dir: InodeNo, account: u64) -> Vec<u8> {
    keys::key(tag::COUNTER, &[ledger, dir.get(), account], &[])
}

pub fn read_counter(counter: &CounterRow) -> io::Result<(Account, Totals)> {
    let account = Account::from_number(counter.account)
        .ok_or_else(|| corrupt(&[tag::COUNTER], "a counter of an unknown account"))?;
    Ok((account, Totals::of_counter(counter)))
}

impl Ledger {
    pub fn in_force(tree: &TreeState) -> Self {
        Self::new(tree, tree.ledger, tree.generation, tree.uncounted.clone())
    }

    pub fn of_recount(tree: &TreeState) -> Option<Self> {
        let recount = tree.recount.as_ref()?;
        Some(Self::new(tree, recount.ledger, 0, Some(recount.uncounted.clone())))
    }

    fn new(tree: &TreeState, number: u64, generation: u64, uncounted: Option<Bytes>) -> Self {
        let counts_files_once = tree.links.is_some_and(|links| number >= links.first_ledger);
        Self { number, generation, uncounted, counts_files_once }
    }

    pub const fn is_complete(&self) -> bool {
        self.uncounted.is_none()
    }

    pub fn includes(&self, link: &[u8]) -> bool {
        self.uncounted.as_ref().is_none_or(|first| link < &first[..])
    }

    /// What an inode adds to each account.
    pub fn shares(&self, mut weight: Weight) -> impl Iterator<Item = (Account, Totals)> + use<> {
        let mut accounts = weight.accounts().len();
        if self.number == 0 {
            weight.totals.extra_bytes = 0;
            accounts = 1;
        }
        if !self.counts_files_once {
            weight.totals = weight.totals.at_level_7();
        }

        weight.accounts().into_iter().take(accounts).map(move |account| {
            let balance = if account == Account::All { weight.totals.balance } else { 0 };
            (account, Totals { balance, ..weight.totals })
        })
    }

    fn part<'r>(&self, row: &'r DirectoryRow) -> Option<&'r LedgerRow> {
        row.ledgers.iter().find(|part| part.ledger == self.number)
    }

    /// How many of a directory's counters are spilled.
    pub fn spilled(&self, row: &DirectoryRow) -> u64 {
        self.part(row).map_or(0, |part| part.spilled)
    }

    /// The counters in a directory's row.
    pub fn inline(&self, row: &DirectoryRow) -> io::Result<Vec<(Account, Totals)>> {
        if self.number == 0 {
            return Ok(vec![(Account::All, Totals::of_level_4(row, self.generation))]);
        }
        self.part(row).into_iter().flat_map(|part| &part.counters).map(read_counter).collect()
    }

    pub fn get(&self, tx: &Tx<'_>, dir: InodeNo, row: &DirectoryRow, account: Account) -> io::Result<Totals> {
        if self.number == 0 && account == Account::All {
            return Ok(Totals::of_level_4(row, self.generation));
        }

        let Some(part) = self.part(row) else { return Ok(Totals::default()) };
        let counter = match part.counters.iter().find(|counter| counter.account == account.number()) {
            None if part.spilled > 0 => tx.row(&spilled_key(self.number, dir, account.number()))?,
            inline => inline.copied(),
        };
        Ok(counter.as_ref().map(Totals::of_counter).unwrap_or_default())
    }

    /// Up to `limit` of a directory's counters, in order, from the account with the number `first` on.
    pub fn list(
        &self,
        tx: &Tx<'_>,
        dir: InodeNo,
        row: &DirectoryRow,
        first: u64,
        limit: usize,
    ) -> io::Result<Vec<(Account, Totals)>> {
        let mut counters = self.inline(row)?;
        counters.retain(|(account, _)| account.number() >= first);
        if self.spilled(row) > 0 {
            let range = (spilled_key(self.number, dir, first), spilled_key(self.number, dir, u64::MAX));
            counters.extend(tx.collect(&range, limit, |key, value| read_counter(&decode(key, value)?))?);
        }

        counters.sort_by_key(|(account, _)| *account);
        counters.truncate(limit);
        Ok(counters)
    }

    /// Adds to a directory's counters.
    pub fn add(
        &self,
        tx: &mut Tx<'_>,
        dir: InodeNo,
        row: &mut DirectoryRow,
        deltas: &Shares,
    ) -> io::Result<()> {
        if self.number == 0 {
            for (_, delta) in deltas.iter() {
                (Totals::of_level_4(row, self.generation) + delta).store_at_level_4(row, self.generation);
            }
            return Ok(());
        }

        let at = row.ledgers.iter().position(|part| part.ledger == self.number).unwrap_or_else(|| {
            row.ledgers.push(LedgerRow { ledger: self.number, ..LedgerRow::default() });
            row.ledgers.len() - 1
        });
        deltas.iter().try_for_each(|(account, delta)| add_one(tx, dir, &mut row.ledgers[at], account, delta))
    }

    /// Deletes the spilled counters of a directory that is being removed.
    pub fn forget(&self, tx: &mut Tx<'_>, dir: InodeNo, row: &DirectoryRow) -> io::Result<()> {
        if self.spilled(row) > 0 {
            for (account, _) in self.list(tx, dir, row, 0, usize::MAX)? {
                tx.delete(spilled_key(self.number, dir, account.number()));
            }
        }
        Ok(())
    }
}

fn add_one(
    tx: &mut Tx<'_>,
    dir: InodeNo,
    part: &mut LedgerRow,
    account: Account,
    delta: Totals,
) -> io::Result<()> {
    if let Some(at) = part.counters.iter().position(|counter| counter.account == account.number()) {
        if let Some(sum) = (Totals::of_counter(&part.counters[at]) + delta).to_counter(account) {
            part.counters[at] = sum;
        } else {
            part.counters.remove(at);
        }
        return Ok(());
    }

    let key = spilled_key(part.ledger, dir, account.number());
    let spilled = if part.spilled > 0 { tx.row::<CounterRow>(&key)? } else { None };
    let sum = (spilled.as_ref().map(Totals::of_counter).unwrap_or_default() + delta).to_counter(account);
    let fits_inline = account == Account::All || part.counters.len() < INLINE_MAX;

    match (spilled, sum) {
        (None, None) => {}
        (None, Some(sum)) if fits_inline => part.counters.push(sum),
        (_, Some(sum)) => {
            part.spilled += u64::from(spilled.is_none());
            tx.put_row(key, &sum);
        }
        (Some(_), None) => {
            part.spilled -= 1;
            tx.delete(key);
        }
    }
    Ok(())
}

/// Drops from a row the counters of ledgers that have been replaced.
pub fn drop_replaced(row: &mut DirectoryRow, in_force: u64) {
    if in_force > 0 {
        row.ledgers.retain(|part| part.ledger >= in_force);
        row.usage = None;
    }
}
