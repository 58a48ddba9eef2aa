//! The snapshots that alerts take. Nobody has asked for them, so they must not make `rmdir` fail. Nor may it
//! delete them: they pass to the parent directory.

use super::snapshots;
use crate::context::ApplyContext;
use crate::history::keys::{listed, listed_by, snapshot, snapshot_root};
use crate::keys::tag;
use crate::kv::Tx;
use crate::rows::{Inode, OpResult, number, refused};
use dfs_proto::InodeNo;
use dfs_proto::monitor::alerts::name_after_removal;
use dfs_proto::v1::{Alert, AlertsRow, ErrorCode, HistoryAccount, SnapshotRow};
use std::io;

/// The most snapshots that one `rmdir` moves.
const MOVED_MAX: usize = 256;

/// The existing snapshots of an alert.
///
/// # Errors
/// The store's.
pub fn find(
    tx: &Tx<'_>,
    hash_key: &[u8; 16],
    row: &AlertsRow,
    alert: &Alert,
) -> io::Result<Vec<SnapshotRow>> {
    let name = alert.snapshot.as_bytes();
    if !row.is_scoped(alert) {
        return snapshots::find(tx, hash_key, InodeNo::ROOT, name).map(Vec::from_iter);
    }

    let mut found = Vec::new();
    for protection in row.protections_of(alert.id).filter(|one| one.needs_snapshot && !name.is_empty()) {
        let dir = InodeNo(protection.dir);
        if let Some(in_place) = snapshots::find(tx, hash_key, dir, name)? {
            found.push(in_place);
            continue;
        }

        let of_directory = (snapshot_root(dir, 0), snapshot_root(dir, u64::MAX));
        for id in tx.collect(&of_directory, MOVED_MAX, |key, _| number(key, 1))? {
            found.extend(tx.row::<SnapshotRow>(&snapshot(id))?.filter(|moved| moved.name.starts_with(name)));
        }
    }
    Ok(found)
}

/// The account that pays for a new snapshot, if a tenant's alert has taken it.
pub(super) fn payer(tx: &Tx<'_>, new: &SnapshotRow) -> io::Result<Option<HistoryAccount>> {
    if !new.belongs_to_alert() {
        return Ok(None);
    }

    let row: AlertsRow = tx.row(&[tag::ALERTS])?.unwrap_or_default();
    let Some(alert) = row.alerts.iter().find(|alert| new.name == alert.snapshot) else { return Ok(None) };
    Ok(row.protections_of(alert.id).filter(|one| one.dir == new.root).find_map(|one| one.account))
}

/// Takes the snapshots off a directory that is being removed, or refuses the removal. The caller writes
/// `dir`, and has written `parent`.
pub(crate) fn pass_up(s: &mut ApplyContext<'_>, dir: &mut Inode, parent: InodeNo) -> OpResult<()> {
    let rows = snapshots::list(&s.tx, &listed_by(dir.ino()), MOVED_MAX + 1)?;
    let can_move = (1..=MOVED_MAX).contains(&rows.len()) && rows.iter().all(SnapshotRow::belongs_to_alert);
    if !s.contains_tenants() || !can_move {
        return refused(ErrorCode::ErrorNotEmpty, "the directory has snapshots");
    }

    for row in rows {
        s.tx.delete(listed(&s.hash_key, &row));
        let name = name_after_removal(&row.name, InodeNo(row.root)).into();
        snapshots::put(s, &SnapshotRow { owner: parent.get(), name, ..row });
    }
    dir.attr.has_snapshots = false;
    s.update(parent, |parent| parent.attr.has_snapshots = true)
}
