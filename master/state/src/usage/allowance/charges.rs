//! The rows of charges. Every change of one also changes its account's sums.

use super::keys;
use crate::kv::Tx;
use dfs_proto::v1::{AllowanceRow, ChargeRow, HistoryAccount};
use std::io;

/// Where the usual positions of a queue begin. Before them are the items that would not fit even if all
/// others went, so that they displace none.
pub const FITTING: u64 = 1 << 62;

/// An account's sums, in the order of [`amounts`].
pub const fn sums(row: &mut AllowanceRow) -> [&mut u64; 4] {
    [&mut row.bytes, &mut row.rows, &mut row.pinned_bytes, &mut row.pinned_rows]
}

/// What a charge adds to each sum.
pub fn amounts(charge: &ChargeRow) -> [u64; 4] {
    let pinned = u64::from(charge.position == 0);
    [charge.bytes, charge.rows, charge.bytes * pinned, charge.rows * pinned]
}

pub fn add(row: &mut AllowanceRow, charge: &ChargeRow) {
    sums(row).into_iter().zip(amounts(charge)).for_each(|(sum, amount)| *sum = sum.saturating_add(amount));
}

pub fn subtract(row: &mut AllowanceRow, charge: &ChargeRow) {
    sums(row).into_iter().zip(amounts(charge)).for_each(|(sum, amount)| *sum = sum.saturating_sub(amount));
}

/// None: it never gives way.
pub fn queue_key(charge: &ChargeRow) -> Option<Vec<u8>> {
    charge.account.filter(|_| charge.position != 0).map(|account| keys::queued(account, charge.position))
}

/// Charges one row for a new item.
pub fn open(
    tx: &mut Tx<'_>,
    key: Vec<u8>,
    account: HistoryAccount,
    gives_way: bool,
    retention_s: u64,
) -> io::Result<()> {
    let charge = super::update(tx, account, |row| {
        row.last_position += 1;
        let position = if gives_way { FITTING + row.last_position } else { 0 };
        let charge =
            ChargeRow { account: Some(account), position, rows: 1, retention_s, ..ChargeRow::default() };
        add(row, &charge);
        charge
    })?;

    if let Some(queued) = queue_key(&charge) {
        tx.put(queued, key.clone());
    }
    tx.put_row(key, &charge);
    Ok(())
}

/// Changes a charge's bytes or rows, if it exists.
pub fn change(tx: &mut Tx<'_>, key: Vec<u8>, change: impl FnOnce(&mut ChargeRow)) -> io::Result<()> {
    let Some(old) = tx.row::<ChargeRow>(&key)? else { return Ok(()) };
    let mut new = old;
    change(&mut new);
    if new == old {
        return Ok(());
    }

    let account = old.account.unwrap_or_default();
    let can_fit = super::update(tx, account, |row| {
        subtract(row, &old);
        add(row, &new);
        !super::exceeds(row, row.pinned_bytes.saturating_add(new.bytes), row.pinned_rows + new.rows)
    })?;

    if !can_fit && new.position > FITTING {
        tx.delete(keys::queued(account, new.position));
        new.position -= FITTING;
        tx.put(keys::queued(account, new.position), key.clone());
    }
    tx.put_row(key, &new);
    Ok(())
}

pub fn close(tx: &mut Tx<'_>, key: Vec<u8>) -> io::Result<()> {
    let Some(charge) = tx.row::<ChargeRow>(&key)? else { return Ok(()) };
    tx.delete(key);
    if let Some(queued) = queue_key(&charge) {
        tx.delete(queued);
    }
    super::update(tx, charge.account.unwrap_or_default(), |row| subtract(row, &charge))
}
