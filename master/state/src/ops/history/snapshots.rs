//! Snapshots of directories: their rows, and the commands that create, lock and delete them.

use crate::access::author::Author;
use crate::context::{ApplyContext, Caller, check_name, is_dots};
use crate::history::keys::{listed, listed_by, release, snapshot, snapshot_name, snapshot_root};
use crate::history::{coverage, views};
use crate::keys;
use crate::kv::{Kv, Tx, at_one_moment};
use crate::rows::{Inode, OpResult, decode, number, refused};
use crate::time::start_of_extended_lock;
use crate::usage::policy;
use dfs_proto::InodeNo;
use dfs_proto::monitor::alerts;
use dfs_proto::tree::{LIVE_END, SNAPSHOT_IDS_END, SNAPSHOTS_MAX};
use dfs_proto::v1::{self, DentryRow, ErrorCode, Kind, Period, SnapshotRow, TreeReport};
use std::io;

/// Why a locked snapshot is not deleted.
pub const LOCKED: &str = "the snapshot is locked; `dfs snapshot ls` shows until when";

/// Whether the cluster's admin, one of its schedules or an alert has taken a snapshot.
///
/// # Errors
/// The store's.
pub fn is_admins(tx: &Tx<'_>, row: &SnapshotRow) -> io::Result<bool> {
    Ok(!row.name.is_empty() && Author::of(row).is_admin(tx)?)
}

/// All snapshots of a directory, in no particular order.
///
/// # Errors
/// The store's.
pub fn of_directory(kv: &dyn Kv, dir: InodeNo) -> io::Result<Vec<SnapshotRow>> {
    at_one_moment(kv, |kv| list(&Tx::new(kv), &listed_by(dir), usize::MAX))
}

/// How many snapshots a directory has, counted up to `limit`.
///
/// # Errors
/// The store's.
pub fn count(tx: &Tx<'_>, dir: InodeNo, limit: usize) -> io::Result<usize> {
    Ok(tx.collect(&listed_by(dir), limit, |_, _| Ok(()))?.len())
}

/// The snapshots or versions in a range of the name table.
pub(crate) fn list(tx: &Tx<'_>, range: &keys::KeyRange, limit: usize) -> io::Result<Vec<SnapshotRow>> {
    let entries: Vec<DentryRow> = tx.collect(range, limit, decode)?;
    let rows = entries.iter().filter_map(|entry| views::origin(tx, InodeNo(entry.ino)).transpose());
    rows.map(|found| found.map(|(row, _)| row)).collect()
}

/// The snapshot of a directory that has this name.
///
/// # Errors
/// The store's.
pub fn find(tx: &Tx<'_>, hash_key: &[u8; 16], dir: InodeNo, name: &[u8]) -> io::Result<Option<SnapshotRow>> {
    let key = snapshot_name(hash_key, dir, name);
    Ok(list(tx, &(key.clone(), keys::successor(&key)), 1)?.pop())
}

pub(crate) fn named(tx: &Tx<'_>, hash_key: &[u8; 16], dir: InodeNo, name: &[u8]) -> OpResult<SnapshotRow> {
    let found = find(tx, hash_key, dir, name)?;
    found.map_or_else(|| refused(ErrorCode::ErrorNotFound, "the directory has no snapshot of this name"), Ok)
}

/// The value of a snapshot's row in the name table.
pub(crate) fn entry_of(row: &SnapshotRow) -> DentryRow {
    let kind = if row.name.is_empty() { Kind::File } else { Kind::Dir };
    DentryRow { ino: views::number_in(row, row.root), kind: kind.into() }
}

/// A snapshot or version as clients see it.
pub(crate) fn describe(tx: &Tx<'_>, row: SnapshotRow) -> io::Result<v1::Snapshot> {
    let attr = Tx::new(&views::Views(tx)).find_inode(InodeNo(entry_of(&row).ino))?.map(|inode| inode.attr);
    let SnapshotRow { name, number, created, locked_until, period, .. } = row;
    Ok(v1::Snapshot { name, number, created, locked_until, period, attr })
}

/// Writes a snapshot's row and its index rows.
pub(crate) fn put(s: &mut ApplyContext<'_>, row: &SnapshotRow) {
    s.tx.put_row(snapshot(row.id), row);
    s.tx.put(snapshot_root(InodeNo(row.root), row.id), Vec::new());
    s.tx.put_row(listed(&s.hash_key, row), &entry_of(row));
}

pub(super) fn remove(s: &mut ApplyContext<'_>, row: &SnapshotRow) {
    s.tx.delete(snapshot(row.id));
    s.tx.delete(snapshot_root(InodeNo(row.root), row.id));
    s.tx.delete(listed(&s.hash_key, row));
    s.tx.put(release(row.id), Vec::new());
    s.tree().snapshots = s.tree().snapshots.saturating_sub(1);
}

pub(crate) fn create(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    mut dir: Inode,
    op: &v1::CreateSnapshot,
) -> OpResult<TreeReport> {
    policy::require_owner(by, &dir)?;
    if op.name.is_empty() || is_dots(&op.name) {
        return refused(ErrorCode::ErrorInvalid, "a snapshot's name must not be empty, '.' or '..'");
    }

    check_name(&op.name)?;
    if op.locked_until.is_some() {
        require_locker(by)?;
    }
    if s.tx.get(&snapshot_name(&s.hash_key, dir.ino(), &op.name))?.is_some() {
        return refused(ErrorCode::ErrorExists, "the directory has a snapshot of this name");
    }

    if s.contains_tenants() && by.session.get() != 0 && alerts::is_reserved(&op.name) {
        return refused(ErrorCode::ErrorNotPermitted, "such names belong to intrusion alerts");
    }

    // The limit of others, and all that a schedule adds to it, leave room for the admin.
    let caller = Author::calling(s, by);
    let limit =
        if s.contains_tenants() && caller.is_admin(&s.tx)? { 2 * SNAPSHOTS_MAX } else { SNAPSHOTS_MAX };
    if op.period() == Period::None && count(&s.tx, dir.ino(), limit)? == limit {
        return refused(
            ErrorCode::ErrorTooManyLinks,
            format!("a directory can have at most {limit} snapshots"),
        );
    }

    let looks_periodic =
        ["hourly-", "daily-", "weekly-"].iter().any(|prefix| op.name.starts_with(prefix.as_bytes()));
    let v1::DirectoryRow { schedule, schedule_scope, .. } = *s.directories.get(&s.tx, dir.ino())?;
    let author = match schedule {
        Some(schedule) if looks_periodic && !by.cred.is_root() && by.cred.uid != schedule.uid => {
            return refused(ErrorCode::ErrorNotPermitted, "such names belong to the directory's schedule");
        }
        _ if op.period() == Period::None => caller,
        Some(schedule) if by.session.get() == 0 => Author { uid: schedule.uid, scope: schedule_scope },
        _ => return refused(ErrorCode::ErrorInvalid, "only a schedule takes periodic snapshots"),
    };

    let blocks = blocks_in_use(&s.tx)?;
    let epoch = coverage::epoch(s.tree());
    let last = (epoch + blocks.len() as u64) << 32;
    if last >= SNAPSHOT_IDS_END {
        return refused(ErrorCode::ErrorOverflow, "the cluster has used all snapshot ids");
    }

    s.tree().last_snapshot = last;
    s.tree().snapshots += 1;
    let row = SnapshotRow {
        id: (epoch + 1) << 32,
        root: dir.attr.ino,
        owner: dir.attr.ino,
        name: op.name.clone(),
        number: 0,
        created: Some(s.now),
        uid: author.uid,
        scope: author.scope,
        locked_until: op.locked_until,
        locked_since: None,
        period: op.period().into(),
        places: Vec::new(),
        blocks,
    };
    put(s, &row);
    mark(s, &mut dir, true);
    Ok(TreeReport { snapshots: vec![describe(&s.tx, row)?], ..TreeReport::default() })
}

/// The distinct upper halves of all inode numbers. There are few: each restore from a backup adds one.
fn blocks_in_use(tx: &Tx<'_>) -> io::Result<Vec<u64>> {
    let mut blocks = Vec::new();
    let mut from = 0;
    let rest = |from: u64| (keys::inode(InodeNo(from << 32)), keys::inode(InodeNo(LIVE_END)));
    while let Some(ino) = tx.collect(&rest(from), 1, |key, _| number(key, 0))?.pop() {
        blocks.push(ino >> 32);
        from = (ino >> 32) + 1;
    }
    Ok(blocks)
}

fn mark(s: &mut ApplyContext<'_>, dir: &mut Inode, has_snapshots: bool) {
    if dir.attr.has_snapshots != has_snapshots {
        dir.attr.has_snapshots = has_snapshots;
        dir.attr.version += 1;
        s.tx.put_inode(dir);
    }
}

/// A lock binds the administrator too, so no tenant may set one.
fn require_locker(by: &Caller<'_>) -> OpResult<()> {
    if by.cred.is_root() && by.root == InodeNo::ROOT {
        return Ok(());
    }
    refused(
        ErrorCode::ErrorNotPermitted,
        "only root, with an identity for the whole cluster, may lock a snapshot",
    )
}

pub(crate) fn lock(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    dir: &Inode,
    op: &v1::LockSnapshot,
) -> OpResult<()> {
    require_locker(by)?;
    let row = named(&s.tx, &s.hash_key, dir.ino(), &op.name)?;
    if op.until.map(|time| time.key()) < row.locked_until.map(|time| time.key()) {
        return refused(ErrorCode::ErrorNotPermitted, "a lock can only be extended");
    }

    // Below level 7 the time has no steps.
    let until_ms = op.until.map_or(0, v1::Timestamp::millis);
    let locked_since =
        s.cluster.time.as_ref().map(|steps| {
            start_of_extended_lock(steps, &row, until_ms).map_or(s.now, v1::Timestamp::from_millis)
        });
    put(s, &SnapshotRow { locked_until: op.until, locked_since, ..row });
    Ok(())
}

pub(crate) fn delete(s: &mut ApplyContext<'_>, by: &Caller<'_>, mut dir: Inode, name: &[u8]) -> OpResult<()> {
    policy::require_owner(by, &dir)?;
    let row = named(&s.tx, &s.hash_key, dir.ino(), name)?;
    if !by.cred.is_root() && by.cred.uid != row.uid {
        return refused(ErrorCode::ErrorNotPermitted, "another user took this snapshot");
    }

    if row.locked_until.is_some_and(|until| until.key() > s.now.key()) {
        return refused(ErrorCode::ErrorNotPermitted, LOCKED);
    }

    Author::of(&row).admit(s, by, "snapshot")?;

    remove(s, &row);
    let has_snapshots = count(&s.tx, dir.ino(), 1)? > 0;
    mark(s, &mut dir, has_snapshots);
    Ok(())
}
