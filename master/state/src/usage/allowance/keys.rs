//! The keys of the allowances' tables; `state/keys.rs` has their layout.

use crate::keys::{self, KeyRange, key, tag};
use crate::rows::number;
use dfs_proto::InodeNo;
use dfs_proto::v1::{HistoryAccount, TrashKey};
use std::io;

pub fn account(account: HistoryAccount) -> Vec<u8> {
    key(tag::ALLOWANCE, &[0, account.dir, account.subject], &[])
}

pub fn exceeded(account: HistoryAccount) -> Vec<u8> {
    key(tag::ALLOWANCE, &[1, account.dir, account.subject], &[])
}

/// The inverse of [`account`] and [`exceeded`].
pub fn account_in(key: &[u8]) -> io::Result<HistoryAccount> {
    Ok(HistoryAccount { dir: number(key, 1)?, subject: number(key, 2)? })
}

/// The keys of the same kind after one of these two.
pub fn following(key: &[u8]) -> KeyRange {
    (keys::successor(key), keys::after(&key[..=size_of::<u64>()]))
}

pub fn entry_charge(ino: InodeNo, number: u64) -> Vec<u8> {
    key(tag::HISTORY_CHARGE, &[ino.get(), number], &[])
}

pub fn snapshot_charge(id: u64) -> Vec<u8> {
    key(tag::HISTORY_CHARGE, &[0, id], &[])
}

pub fn queued(account: HistoryAccount, position: u64) -> Vec<u8> {
    key(tag::HISTORY_QUEUE, &[account.dir, account.subject, position], &[])
}

/// What a charge is for.
#[derive(Clone, Copy)]
pub enum Item {
    Entry(TrashKey),
    /// Or a version.
    Snapshot(u64),
}

impl Item {
    pub fn of(charge: &[u8], retention_s: u64) -> io::Result<Self> {
        let is_entry = number(charge, 0)? != 0;
        let number = number(charge, 1)?;
        Ok(if is_entry { Self::Entry(TrashKey { retention_s, number }) } else { Self::Snapshot(number) })
    }
}
