//! The settings of a removed directory, which its trash entry keeps until a restore moves them to a new one.
//!
//! They include what the caller could not set. Since they move only once, and only between the caller's own
//! directories, that gives no more than a rename would.

use super::{allowance, owner_quotas, policy};
use crate::access::trash_viewer::Viewer;
use crate::context::{ApplyContext, Caller};
use crate::history::keys::trash;
use crate::rows::{Inode, OpResult, refused};
use dfs_proto::InodeNo;
use dfs_proto::quota::Account;
use dfs_proto::v1::{DirectoryRow, ErrorCode, TrashKey, TrashRow};
use std::io;

/// A row without its place and its usage. None: the directory has no settings.
pub fn of(row: &DirectoryRow) -> Option<DirectoryRow> {
    let DirectoryRow { quota, owner_quotas, trash_s, schedule, schedule_scope, audit_opens, .. } = *row;
    let settings = DirectoryRow {
        quota,
        owner_quotas,
        trash_s,
        schedule,
        schedule_scope,
        audit_opens,
        ..DirectoryRow::default()
    };
    (settings != DirectoryRow::default()).then_some(settings)
}

/// Moves an entry's settings to a directory, which keeps those that it has already.
pub fn restore(s: &mut ApplyContext<'_>, by: &Caller<'_>, dir: &Inode, key: TrashKey) -> OpResult<()> {
    policy::require_owner(by, dir)?;
    let dir = dir.ino();

    let mut entry = match s.tx.row::<TrashRow>(&trash(key))? {
        Some(entry) if Viewer::new(&s.tx, by.cred, by.root).sees(&entry)? => entry,
        _ => return refused(ErrorCode::ErrorNotFound, "the trash has no such entry of yours"),
    };
    if entry.ancestors.contains(&dir.get()) {
        return refused(
            ErrorCode::ErrorNotPermitted,
            "a directory cannot take the settings of one that it held",
        );
    }

    let Some(old) = entry.settings.take() else { return Ok(()) };
    s.tx.put_row(trash(key), &entry);

    let removed = InodeNo(entry.ino);
    let present = s.directories.get(&s.tx, dir)?.clone();
    if present.quota.is_none() {
        allowance::restore(s, removed, dir, Account::All.number())?;
    }
    if present.owner_quotas == 0 {
        copy_owner_quotas(s, removed, dir)?;
    }
    if old.audit_opens && !present.audit_opens {
        s.cluster.audit.get_or_insert_default().open_directories += 1;
    }

    let row = s.directories.get_mut(&s.tx, dir)?;
    row.quota = row.quota.or(old.quota);
    row.trash_s = row.trash_s.or(old.trash_s);
    row.audit_opens |= old.audit_opens;
    if row.schedule.is_none() {
        row.schedule = old.schedule;
        row.schedule_scope = old.schedule_scope;
    }
    policy::count_owner_quotas(s, dir)
}

/// The old rows go with the removed directory's inode.
fn copy_owner_quotas(s: &mut ApplyContext<'_>, removed: InodeNo, dir: InodeNo) -> io::Result<()> {
    for (account, quota) in owner_quotas::list(&s.tx, removed, 0, usize::MAX)? {
        s.tx.put_row(owner_quotas::key(dir, account.number()), &quota);
        allowance::restore(s, removed, dir, account.number())?;
    }
    Ok(())
}
