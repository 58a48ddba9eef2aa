//! History allowances: what the trash, versions and snapshots below a quota may keep (I23).
//!
//! An *account* has the limits and the sum of its *charges*, one for each trash entry, version and snapshot.
//! Its *queue* lists those that can give way, oldest first. `charges.rs` keeps these rows, and
//! `ops/history/trim.rs` enforces the limits. `docs/design/history.md` has the design.
//!
//! An allowance counts logical bytes, which a tenant can predict. Each item is charged to one account, or one
//! tenant's history would displace its neighbours'.

pub(crate) mod charges;
pub(crate) mod keys;

use super::Directories;
use crate::access::parent_index::{self, NO_PARENT};
use crate::context::{ApplyContext, Caller};
use crate::kv::{Kv, Tx, at_one_moment};
use crate::rows::{OpResult, decode, refused};
use dfs_proto::InodeNo;
use dfs_proto::v1::{
    AllowanceRow, AllowanceUsage, Attr, ErrorCode, HistoryAccount, HistoryLimits, Quota, SetAllowance,
};
use std::io;

/// The subject of a user's account.
#[must_use]
pub fn user(uid: u32) -> u64 {
    1 << 32 | u64::from(uid)
}

/// The subject of a group's account.
#[must_use]
pub fn group(gid: u32) -> u64 {
    2 << 32 | u64::from(gid)
}

/// Enough to undo the removal or the rewrite of everything that fits the quota.
fn default_limits(quota: Quota) -> HistoryLimits {
    let bytes = quota.bytes.unwrap_or(0);
    let rows = match quota.files {
        Some(files) => files.saturating_mul(8).saturating_add(bytes / (64 << 10)).max(1000),
        None => (bytes / 4096).clamp(100_000, 5_000_000),
    };
    HistoryLimits { bytes: quota.bytes, rows: Some(rows) }
}

fn exceeds(row: &AllowanceRow, bytes: u64, rows: u64) -> bool {
    let limits = row.limits.unwrap_or_default();
    limits.bytes.is_some_and(|limit| bytes > limit) || limits.rows.is_some_and(|limit| rows > limit)
}

#[must_use]
pub fn is_exceeded(row: &AllowanceRow) -> bool {
    exceeds(row, row.bytes, row.rows)
}

/// Whether what never gives way exceeds the allowance by itself.
#[must_use]
pub fn is_used_up(row: &AllowanceRow) -> bool {
    exceeds(row, row.pinned_bytes, row.pinned_rows)
}

/// An account's row; empty if it has none.
///
/// # Errors
/// The store's.
pub fn read(tx: &Tx<'_>, account: HistoryAccount) -> io::Result<AllowanceRow> {
    Ok(tx.row(&keys::account(account))?.unwrap_or_default())
}

/// Changes an account, and keeps the index of the exceeded ones.
pub(crate) fn update<T>(
    tx: &mut Tx<'_>,
    account: HistoryAccount,
    change: impl FnOnce(&mut AllowanceRow) -> T,
) -> io::Result<T> {
    let mut row = read(tx, account)?;
    let was_exceeded = is_exceeded(&row);
    let result = change(&mut row);

    if row.limits.is_none() && row.rows == 0 {
        tx.delete(keys::account(account));
    } else {
        tx.put_row(keys::account(account), &row);
    }
    if was_exceeded != is_exceeded(&row) {
        reindex(tx, account, &row);
    }
    Ok(result)
}

pub(crate) fn reindex(tx: &mut Tx<'_>, account: HistoryAccount, row: &AllowanceRow) {
    if is_exceeded(row) {
        tx.put(keys::exceeded(account), Vec::new());
    } else {
        tx.delete(keys::exceeded(account));
    }
}

/// None: the allowance is off.
///
/// # Errors
/// The store's.
pub fn usage(tx: &Tx<'_>, account: HistoryAccount) -> io::Result<Option<AllowanceUsage>> {
    let AllowanceRow { limits, bytes, rows, pinned_bytes, pinned_rows, .. } = read(tx, account)?;
    Ok(limits.is_some().then_some(AllowanceUsage { limits, bytes, rows, pinned_bytes, pinned_rows }))
}

/// A page of the accounts after `after`.
///
/// # Errors
/// The store's.
pub fn accounts(
    kv: &dyn Kv,
    after: HistoryAccount,
    limit: usize,
) -> io::Result<Vec<(HistoryAccount, AllowanceRow)>> {
    let read = |key: &[u8], value: &[u8]| Ok((keys::account_in(key)?, decode(key, value)?));
    Tx::new(kv).collect(&keys::following(&keys::account(after)), limit, read)
}

/// A page of the accounts after `after` that exceed their allowance.
///
/// # Errors
/// The store's.
pub fn exceeded(kv: &dyn Kv, after: HistoryAccount, limit: usize) -> io::Result<Vec<HistoryAccount>> {
    Tx::new(kv).collect(&keys::following(&keys::exceeded(after)), limit, |key, _| keys::account_in(key))
}

/// Makes an allowance follow its quota. A new quota gets one, and an existing quota only on request.
pub(crate) fn quota_changed(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    account: HistoryAccount,
    had_quota: bool,
    quota: Option<Quota>,
    wish: Option<SetAllowance>,
) -> OpResult<()> {
    if !s.contains_tenants() {
        return Ok(());
    }

    match following(read(&s.tx, account)?, by.root, had_quota, quota, wish)? {
        Some(new) if new.limits.is_some() => turn_on(s, account, &new)?,
        Some(_) => turn_off(&mut s.tx, account)?,
        None => {}
    }
    Ok(())
}

/// An account after a caller who is confined to `root` has set its quota. None: it stays as it is.
pub(crate) fn following(
    old: AllowanceRow,
    root: InodeNo,
    had_quota: bool,
    quota: Option<Quota>,
    wish: Option<SetAllowance>,
) -> OpResult<Option<AllowanceRow>> {
    let is_confined = root != InodeNo::ROOT;
    if is_confined && old.limits.is_some() && !old.delegated {
        let text = "only an identity for the whole cluster may change this history allowance";
        return wish.map_or(Ok(None), |_| refused(ErrorCode::ErrorNotPermitted, text));
    }

    let is_on = wish.map_or(old.limits.is_some() || !had_quota, |wish| !wish.off);
    if is_on && wish.is_some() && quota.is_none() {
        return refused(ErrorCode::ErrorInvalid, "a history allowance needs a quota on bytes or files");
    }
    let quota = match quota {
        Some(quota) if is_on => quota,
        _ => return Ok(Some(AllowanceRow { limits: None, explicit: None, ..old })),
    };

    let or = |first: HistoryLimits, second: HistoryLimits| HistoryLimits {
        bytes: first.bytes.or(second.bytes),
        rows: first.rows.or(second.rows),
    };
    let SetAllowance { bytes, rows, .. } = wish.unwrap_or_default();
    let kept = old.explicit.filter(|_| old.delegated == is_confined).unwrap_or_default();
    let explicit = or(HistoryLimits { bytes, rows }, kept);

    Ok(Some(AllowanceRow {
        limits: Some(or(explicit, default_limits(quota))),
        explicit: Some(explicit),
        delegated: is_confined,
        ..old
    }))
}

pub(super) fn turn_on(
    s: &mut ApplyContext<'_>,
    account: HistoryAccount,
    settings: &AllowanceRow,
) -> io::Result<()> {
    let AllowanceRow { limits, explicit, delegated, .. } = *settings;
    update(&mut s.tx, account, |row| *row = AllowanceRow { limits, explicit, delegated, ..*row })?;

    s.tree().uses_allowances = true;
    s.directories.get_mut(&s.tx, InodeNo(account.dir))?.has_allowances = true;
    Ok(())
}

pub(crate) fn turn_off(tx: &mut Tx<'_>, account: HistoryAccount) -> io::Result<()> {
    update(tx, account, |row| *row = AllowanceRow { limits: None, explicit: None, ..*row })
}

pub(crate) type Payer = (HistoryAccount, AllowanceRow);

/// The account that pays for an inode's history below `dirs`, which are nearest first. It is the nearest one.
/// One that a confined identity has set counts only if none is above it, or tenants could raise their own.
pub(crate) fn payer(
    tx: &Tx<'_>,
    directories: &mut Directories,
    dirs: impl IntoIterator<Item = InodeNo>,
    attr: &Attr,
) -> io::Result<Option<Payer>> {
    let mut outermost = None;
    for dir in dirs {
        if !directories.get(tx, dir)?.has_allowances {
            continue;
        }

        for subject in [user(attr.uid), group(attr.gid), 0] {
            let account = HistoryAccount { dir: dir.get(), subject };
            let row = read(tx, account)?;
            match row.limits {
                Some(_) if row.delegated => outermost = Some((account, row)),
                Some(_) => return Ok(Some((account, row))),
                None => {}
            }
        }
    }
    Ok(outermost)
}

/// The same for an inode where it is now, or had its last name.
pub(crate) fn payer_of(
    tx: &Tx<'_>,
    directories: &mut Directories,
    ino: InodeNo,
) -> io::Result<Option<Payer>> {
    let Some(inode) = tx.find_inode(ino)? else { return Ok(None) };
    let nearest = if inode.is_dir() { Some(ino) } else { parent_index::next_parent(tx, ino, NO_PARENT)? };
    let dirs = match nearest {
        Some(dir) => directories.chain(tx, dir)?.iter().map(|(dir, _)| *dir).collect(),
        None => parent_index::last_ancestors(tx, ino)?,
    };
    payer(tx, directories, dirs, &inode.attr)
}

/// A directory's path, escaped for a message.
///
/// # Errors
/// The store's.
pub fn shown_path(kv: &dyn Kv, dir: InodeNo) -> io::Result<String> {
    let mut directories = Directories::default();
    let chain = directories.chain(&Tx::new(kv), dir)?;
    let names: Vec<&[u8]> = chain.iter().rev().skip(1).map(|(_, row)| &row.name[..]).collect();
    Ok(format!("/{}", String::from_utf8_lossy(&names.join(&b'/')).escape_debug()))
}

/// The allowance that applies to a file.
///
/// # Errors
/// The store's.
pub fn of_file(kv: &dyn Kv, ino: InodeNo) -> io::Result<Option<(HistoryAccount, HistoryLimits)>> {
    let found = at_one_moment(kv, |kv| payer_of(&Tx::new(kv), &mut Directories::default(), ino))?;
    Ok(found.map(|(account, row)| (account, row.limits.unwrap_or_default())))
}
