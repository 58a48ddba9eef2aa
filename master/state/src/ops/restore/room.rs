//! What history can keep: the questions that precede an action which would otherwise destroy data.

use crate::context::find_dentry;
use crate::kv::{Kv, Tx, at_one_moment};
use crate::ops::history::trim;
use crate::permissions::{self, EXEC, WRITE};
use crate::rows::{Inode, OpResult, answered, decode, number};
use crate::usage::allowance::{following, is_exceeded, keys, payer_of, read, usage};
use crate::usage::{Directories, owner_quotas, policy, report};
use dfs_proto::InodeNo;
use dfs_proto::posix::dir_cookie;
use dfs_proto::quota::Account;
use dfs_proto::v1::history_room::Fit;
use dfs_proto::v1::{
    AlertsRow, AllowanceRow, AllowanceUsage, ChargeRow, Cred, ErrorCode, HistoryAccount, HistoryLimits,
    HistoryRoom, Quota, TreeChange, TreeQuery,
};
use std::io;

/// How many removed files that may still be open a change of a quota examines.
const ORPHANS_MAX: usize = 100_000;

/// Whether an allowance can take more history, and otherwise the room that is too small.
fn judge(allowance: &AllowanceUsage, bytes: u64, rows: u64) -> (Fit, Option<HistoryLimits>) {
    let limits = allowance.limits.unwrap_or_default();
    let stages = [
        (Fit::Exceeds, allowance.pinned_bytes, allowance.pinned_rows),
        (Fit::Displaces, allowance.bytes, allowance.rows),
    ];

    for (fit, taken_bytes, taken_rows) in stages {
        let free = HistoryLimits {
            bytes: limits.bytes.map(|limit| limit.saturating_sub(taken_bytes)),
            rows: limits.rows.map(|limit| limit.saturating_sub(taken_rows)),
        };
        if bytes > free.bytes.unwrap_or(u64::MAX) || rows > free.rows.unwrap_or(u64::MAX) {
            return (fit, Some(free));
        }
    }
    (Fit::Fits, None)
}

/// For the removal of the entry `query.name` from the directory `inode`. Without a name: for a version of the
/// file `inode`. Only a user who can make that change learns the verdict, and only one who may see the account
/// gets its figures.
pub(crate) fn for_change(
    tx: &Tx<'_>,
    hash_key: &[u8; 16],
    (cred, root): (&Cred, InodeNo),
    inode: &Inode,
    query: &TreeQuery,
) -> OpResult<HistoryRoom> {
    let (trash_s, account) = destination(tx, hash_key, cred, inode, &query.name)?;
    let unlimited = HistoryRoom { trash_s, ..HistoryRoom::default() };
    let Some(account) = account else { return Ok(unlimited) };
    let Some(allowance) = usage(tx, account)? else { return Ok(unlimited) };

    let (fit, mut free) = judge(&allowance, query.needed_bytes, query.needed_rows);
    if free.is_some() && !report::shows(tx, cred, root, account)? {
        free = None;
    }

    let opaque = dir_cookie::of_name(hash_key, &keys::account(account));
    Ok(HistoryRoom { trash_s, account: Some(opaque), fit: fit.into(), free })
}

/// The retention of the trash, and the account that would pay.
fn destination(
    tx: &Tx<'_>,
    hash_key: &[u8; 16],
    cred: &Cred,
    inode: &Inode,
    name: &[u8],
) -> OpResult<(u64, Option<HistoryAccount>)> {
    let mut directories = Directories::default();
    if name.is_empty() {
        permissions::require(tx, cred, inode, WRITE)?;
        let payer = payer_of(tx, &mut directories, inode.ino())?;
        return Ok((0, payer.map(|(account, _)| account)));
    }

    // An owner may change the mode, as a restore does.
    if !permissions::owns(cred, &inode.attr) {
        permissions::require(tx, cred, inode, WRITE | EXEC)?;
    }
    let dentry = find_dentry(tx, hash_key, inode.ino(), name)?.ok_or(ErrorCode::ErrorNotFound)?;
    let entry = tx.inode(InodeNo(dentry.ino))?;

    let trash_s = directories.trash_seconds(tx, if entry.is_dir() { entry.ino() } else { inode.ino() })?;
    Ok((trash_s, trim::account_of(tx, inode.ino(), &entry.attr)?))
}

/// Whether an open alert keeps history beyond an allowance, which is deleted as soon as the alert is closed.
///
/// # Errors
/// The store's.
pub fn is_lacking_without(kv: &dyn Kv, all: &AlertsRow, alert: u64) -> io::Result<bool> {
    if !all.alerts.iter().any(|known| known.id == alert && known.open) {
        return Ok(false);
    }

    for account in all.protections_of(alert).filter_map(|protection| protection.account) {
        let row = read(&Tx::new(kv), account)?;
        let can_give_way = row.rows > row.pinned_rows;
        if is_exceeded(&row) && can_give_way {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The history that an account holds beyond a lower limit.
#[derive(Debug, PartialEq, Eq)]
pub enum Surplus {
    Bytes { held: u64, limit: u64 },
    Rows { held: u64, limit: u64 },
}

/// None: the new limits delete nothing that the old ones keep.
fn surplus(old: &AllowanceRow, new: HistoryLimits) -> Option<Surplus> {
    if old.rows <= old.pinned_rows {
        return None;
    }

    let limits = old.limits.unwrap_or_default();
    if let Some(limit) = new.bytes
        && limit < old.bytes.min(limits.bytes.unwrap_or(u64::MAX))
    {
        return Some(Surplus::Bytes { held: old.bytes, limit });
    }
    if let Some(limit) = new.rows
        && limit < old.rows.min(limits.rows.unwrap_or(u64::MAX))
    {
        return Some(Surplus::Rows { held: old.rows, limit });
    }
    None
}

/// The bytes of an account's trash entries whose files may still be open. They are charged after the last close.
fn uncharged_bytes(tx: &Tx<'_>, payer: HistoryAccount) -> io::Result<u64> {
    let table = crate::keys::table(crate::keys::tag::ORPHAN);
    let orphans = tx.collect(&table, ORPHANS_MAX, |key, _| Ok(InodeNo(number(key, 0)?)))?;

    let mut bytes = 0_u64;
    for ino in orphans {
        let newest = tx.last(&keys::entry_charge(ino, 0), &keys::entry_charge(ino, u64::MAX))?;
        let Some((key, row)) = newest else { continue };
        if decode::<ChargeRow>(&key, &row)?.account == Some(payer)
            && let Some(inode) = tx.find_inode(ino)?
        {
            bytes = bytes.saturating_add(inode.mapped.get());
        }
    }
    Ok(bytes)
}

/// What a change of a quota would delete. None also if the state machine will refuse it.
///
/// # Errors
/// The store's.
pub fn surplus_after(
    kv: &dyn Kv,
    (cred, root): (&Cred, InodeNo),
    change: &TreeChange,
    quota: Quota,
) -> io::Result<Option<Surplus>> {
    let judge = |tx: &Tx<'_>| -> OpResult<Option<Surplus>> {
        let dir = InodeNo(change.ino);
        policy::require_quota_setter(tx, (cred, root), &tx.inode(dir)?)?;
        let account = Account::from_number(change.account).ok_or(ErrorCode::ErrorInvalid)?;
        let had_quota = owner_quotas::get(tx, dir, &crate::usage::row(tx, dir)?, account)?.is_some();

        let payer = HistoryAccount { dir: change.ino, subject: change.account };
        let old = read(tx, payer)?;
        let quota = Some(quota).filter(|quota| *quota != Quota::default());
        let new = following(old, root, had_quota, quota, change.allowance)?;
        let Some(limits) = new.and_then(|new| new.limits) else { return Ok(None) };

        let bytes = old.bytes.saturating_add(uncharged_bytes(tx, payer)?);
        Ok(surplus(&AllowanceRow { bytes, ..old }, limits))
    };
    Ok(answered(at_one_moment(kv, |kv| judge(&Tx::new(kv))))?.unwrap_or(None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lower_limit_that_history_exceeds_deletes_any() {
        let limits = |bytes, rows| HistoryLimits { bytes: Some(bytes), rows: Some(rows) };
        let old = AllowanceRow { limits: Some(limits(10, 5)), bytes: 6, rows: 7, ..AllowanceRow::default() };

        assert_eq!(surplus(&old, limits(6, 5)), None);
        assert_eq!(surplus(&old, limits(5, 5)), Some(Surplus::Bytes { held: 6, limit: 5 }));
        assert_eq!(surplus(&old, limits(6, 4)), Some(Surplus::Rows { held: 7, limit: 4 }));
        assert_eq!(surplus(&AllowanceRow { pinned_rows: 7, ..old }, limits(0, 0)), None);
    }

    #[test]
    fn files_displace_older_history_before_they_are_lost_themselves() {
        let room = |bytes, rows| Some(HistoryLimits { bytes: Some(bytes), rows: Some(rows) });
        let allowance =
            AllowanceUsage { limits: room(10, 5), bytes: 6, rows: 1, pinned_bytes: 2, pinned_rows: 0 };

        assert_eq!(judge(&allowance, 4, 4), (Fit::Fits, None));
        assert_eq!(judge(&allowance, 8, 1), (Fit::Displaces, room(4, 4)));
        assert_eq!(judge(&allowance, 9, 1), (Fit::Exceeds, room(8, 5)));
        assert_eq!(judge(&allowance, 0, 6), (Fit::Exceeds, room(8, 5)));
    }
}
