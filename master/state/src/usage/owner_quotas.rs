//! The rows of user and group quotas. They stay until their directory's inode is freed, so that a restore
//! from the trash finds them.

use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::rows::{corrupt, decode, number};
use dfs_proto::InodeNo;
use dfs_proto::quota::Account;
use dfs_proto::v1::{DirectoryRow, Quota};
use std::io;

/// The most user and group quotas of one directory, and the most that a confined identity can reach.
pub const MAX: u64 = 16_384;
pub const CONFINED_MAX: u64 = 1024;

pub fn key(dir: InodeNo, account: u64) -> Vec<u8> {
    keys::key(tag::OWNER_QUOTA, &[dir.get(), account], &[])
}

pub fn read_row(key: &[u8], value: &[u8]) -> io::Result<(Account, Quota)> {
    let account = Account::from_number(number(key, 1)?).ok_or_else(|| corrupt(key, "an unknown account"))?;
    Ok((account, decode(key, value)?))
}

/// The quota of any account at a directory.
pub fn get(tx: &Tx<'_>, dir: InodeNo, row: &DirectoryRow, account: Account) -> io::Result<Option<Quota>> {
    match account {
        Account::All => Ok(row.quota),
        _ if row.owner_quotas == 0 => Ok(None),
        _ => tx.row(&key(dir, account.number())),
    }
}

/// The same, or else for a user the directory's default.
pub fn in_effect(
    tx: &Tx<'_>,
    dir: InodeNo,
    row: &DirectoryRow,
    account: Account,
) -> io::Result<Option<Quota>> {
    match (get(tx, dir, row, account)?, account) {
        (None, Account::User(_)) => get(tx, dir, row, Account::EachUser),
        (own, _) => Ok(own),
    }
}

/// Whether the quota that is in effect for an account is the default.
pub fn is_default(tx: &Tx<'_>, dir: InodeNo, account: Account) -> io::Result<bool> {
    Ok(matches!(account, Account::User(_)) && tx.get(&key(dir, account.number()))?.is_none())
}

/// Up to `limit` user and group quotas, from the account with the number `first` on.
pub fn list(tx: &Tx<'_>, dir: InodeNo, first: u64, limit: usize) -> io::Result<Vec<(Account, Quota)>> {
    tx.collect(&(key(dir, first), key(dir, u64::MAX)), limit, read_row)
}

/// Deletes up to `limit` quotas of a removed directory, and returns how many.
pub fn remove_some(tx: &mut Tx<'_>, dir: InodeNo, limit: usize) -> io::Result<usize> {
    let quotas = list(tx, dir, 0, limit)?;
    for (account, _) in &quotas {
        tx.delete(key(dir, account.number()));
    }
    Ok(quotas.len())
}
