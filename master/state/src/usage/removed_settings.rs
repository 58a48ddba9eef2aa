//! The settings of a removed directory, which its trash entry keeps until a restore moves them to a new one.
//!
//! They include what the caller could not set. Since they move only once, and only between the caller's own
//! directories, that gives no more than a rename would.

use super::{allowance, owner_quotas, policy};
use crate::access::trash_viewer::Viewer;
use crate::context::{ApplyContext, Caller};
use crate::history::keys::trash;
use crate::kv::Tx;
use crate::rows::{Inode, OpResult, refused};
use dfs_proto::InodeNo;
use dfs_proto::quota::Account;
use dfs_proto::v1::{DirectoryRow, ErrorCode, HistoryAccount, KeptSettings, TrashKey, TrashRow};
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

    let all = with_accounts(&s.tx, InodeNo(entry.ino), old)?;
    give(s, dir, all)
}

/// A directory's settings, with the rows of its allowances and its user and group quotas. Those stay until its
/// inode is freed.
pub fn with_accounts(tx: &Tx<'_>, dir: InodeNo, settings: DirectoryRow) -> io::Result<Vec<KeptSettings>> {
    let mut all = vec![KeptSettings { directory: Some(settings), ..KeptSettings::default() }];
    for (account, quota) in owner_quotas::list(tx, dir, 0, usize::MAX)? {
        all.push(KeptSettings { account: account.number(), quota: Some(quota), ..KeptSettings::default() });
    }

    for kept in &mut all {
        kept.allowance = Some(allowance::read(tx, HistoryAccount { dir: dir.get(), subject: kept.account })?);
    }
    Ok(all)
}

/// Gives a directory those of the settings that it lacks.
pub fn give(s: &mut ApplyContext<'_>, dir: InodeNo, all: Vec<KeptSettings>) -> OpResult<()> {
    let present = s.directories.get(&s.tx, dir)?.clone();
    let mut old = DirectoryRow::default();
    for kept in all {
        match kept.directory {
            Some(settings) => old = settings,
            None if present.owner_quotas > 0 => continue,
            None => s.tx.put_row(owner_quotas::key(dir, kept.account), &kept.quota.unwrap_or_default()),
        }

        let has_own_quota = kept.account == Account::All.number() && present.quota.is_some();
        let settings = kept.allowance.unwrap_or_default();
        if settings.limits.is_some() && !has_own_quota {
            allowance::turn_on(s, HistoryAccount { dir: dir.get(), subject: kept.account }, &settings)?;
        }
    }

    if old.audit_opens && !present.audit_opens {
        s.cluster.audit.get_or_insert_default().open_directories += 1;
    }

    policy::update(s, dir, |row| {
        row.quota = row.quota.or(old.quota);
        row.trash_s = row.trash_s.or(old.trash_s);
        row.audit_opens |= old.audit_opens;
        if row.schedule.is_none() {
            row.schedule = old.schedule;
            row.schedule_scope = old.schedule_scope;
        }
    })?;
    policy::count_owner_quotas(s, dir)
}
