//! Derives the charges to history allowances from the rows that a command has changed.
//!
//! | item | charged from | bytes |
//! |---|---|---|
//! | trash entry | the removal | the inode's, on its newest entry, once only the trash keeps it |
//! | version | when the file leaves it behind | the slices and xattrs that were preserved for it |
//! | snapshot | its creation, if a tenant has taken it or raised its alert | the same |
//!
//! A history row is charged to the snapshot or version under which it is stored, and moves with it on
//! release. So data that both the admin's and a tenant's snapshot keep is charged while the tenant's is the
//! newer one, or the only one.

use super::{alert_snapshots, snapshots, trim, versions};
use crate::context::ApplyContext;
use crate::history::keys::{listed, listed_by, snapshot, split_history};
use crate::history::{content, views};
use crate::keys::{self, tag};
use crate::kv::{Savepoint, Tx};
use crate::rows::{OpResult, decode, number};
use crate::usage::Totals;
use crate::usage::allowance::keys::{entry_charge, snapshot_charge};
use crate::usage::allowance::{self, charges};
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::command::Body;
use dfs_proto::v1::history_row::Old;
use dfs_proto::v1::{ChargeRow, Command, DentryRow, HistoryRow, SliceRow, SnapshotRow, TrashRow};
use dfs_proto::{ByteOffset, InodeNo};
use std::collections::BTreeMap;
use std::io;

/// The first batch version that records when a version was superseded.
const DATES_SINCE: u32 = 16;

/// How the history rows of one snapshot have changed.
#[derive(Default)]
struct Growth {
    bytes: u64,
    rows: i64,
    has_slices: bool,
}

/// Charges what has changed since `start`. Refuses a snapshot for which the allowance has no room.
pub fn changes_since(s: &mut ApplyContext<'_>, start: Savepoint, command: &Command) -> OpResult<()> {
    if !s.tree().uses_allowances {
        return Ok(());
    }

    let is_charged = |key: &[u8]| matches!(key[0], tag::ORPHAN | tag::SNAPSHOT | tag::HISTORY | tag::TRASH);
    let mut growth = BTreeMap::<u64, Growth>::new();
    for (key, before) in &s.tx.changes_since(start, is_charged)? {
        match (key[0], before, s.tx.get(key)?) {
            (tag::ORPHAN, Some(_), None) => weigh_trashed(&mut s.tx, InodeNo(number(key, 0)?))?,
            (tag::TRASH, None, Some(row)) => add_entry(s, key, &decode(key, &row)?)?,
            (tag::TRASH, Some(row), None) => {
                let ino = InodeNo(decode::<TrashRow>(key, row)?.ino);
                charges::close(&mut s.tx, entry_charge(ino, number(key, 1)?))?;
                weigh_trashed(&mut s.tx, ino)?;
            }
            (tag::SNAPSHOT, None, Some(row)) => add_snapshot(s, &decode(key, &row)?)?,
            (tag::SNAPSHOT, Some(_), None) => charges::close(&mut s.tx, snapshot_charge(number(key, 0)?))?,
            (tag::HISTORY, None, Some(row)) => {
                let (original, id) = split_history(key)?;
                let sum = growth.entry(id).or_default();
                sum.bytes += preserved_bytes(&s.tx, original, &decode(key, &row)?)?;
                sum.rows += 1;
                sum.has_slices |= original[0] == tag::SLICE;
            }
            // An existing snapshot loses only the rows of temporary files, which have no bytes.
            (tag::HISTORY, Some(_), None) => growth.entry(split_history(key)?.1).or_default().rows -= 1,
            _ => {}
        }
    }

    for (id, Growth { bytes, rows, has_slices }) in growth {
        if bytes > 0
            && let Some(row) = s.tx.row(&snapshot(id))?
        {
            add_version(s, &row)?;
        }
        charges::change(&mut s.tx, snapshot_charge(id), |charge| {
            charge.bytes = charge.bytes.saturating_add(bytes);
            charge.rows = charge.rows.saturating_add_signed(rows).max(1);
        })?;

        let is_write = matches!(command.body, Some(Body::Mutation(_)));
        if has_slices && is_undated(s, id)? && (is_write || is_outdated(&s.tx, id)?) {
            date(s, id)?;
        }
    }
    Ok(())
}

/// Whether a version that can give way lacks the time from which an alert's protection of it counts. Its
/// successor's will not do: the allowance may refuse or remove that.
fn is_undated(s: &ApplyContext<'_>, id: u64) -> io::Result<bool> {
    let charge = s.tx.row::<ChargeRow>(&snapshot_charge(id))?;
    let lacks_date = charge.is_some_and(|charge| charge.position != 0 && charge.superseded_ms.is_none());
    Ok(lacks_date && s.batch_version >= DATES_SINCE)
}

fn date(s: &mut ApplyContext<'_>, id: u64) -> io::Result<()> {
    let now_ms = s.now.millis();
    charges::change(&mut s.tx, snapshot_charge(id), |charge| charge.superseded_ms = Some(now_ms))
}

/// Whether a version's file is removed or has other content. Defragmentation preserves slices too.
fn is_outdated(tx: &Tx<'_>, id: u64) -> io::Result<bool> {
    let Some(version) = tx.row::<SnapshotRow>(&snapshot(id))? else { return Ok(false) };
    let Some(file) = tx.find_inode(InodeNo(version.root))? else { return Ok(true) };

    let is_changed = !versions::has_same_content(&content::attr(tx, &version)?, &file.attr);
    Ok(is_changed || file.attr.nlink == 0)
}

fn add_entry(s: &mut ApplyContext<'_>, key: &[u8], row: &TrashRow) -> io::Result<()> {
    let Some(inode) = s.tx.find_inode(InodeNo(row.ino))? else { return Ok(()) };
    let dirs = row.ancestors.iter().rev().copied().map(InodeNo);
    let Some((account, _)) = allowance::payer(&s.tx, &mut s.directories, dirs, &inode.attr)? else {
        return Ok(());
    };
    charges::open(&mut s.tx, entry_charge(inode.ino(), number(key, 1)?), account, true, number(key, 0)?)
}

/// A trashed inode gets no further entries, so its bytes only ever pass to an older one.
fn weigh_trashed(tx: &mut Tx<'_>, ino: InodeNo) -> io::Result<()> {
    let Some(inode) = tx.find_inode(ino)?.filter(|inode| inode.trashed) else { return Ok(()) };
    let Some((key, _)) = tx.last(&entry_charge(ino, 0), &entry_charge(ino, u64::MAX))? else { return Ok(()) };

    // As in the quota, so that everything that fits there fits the default allowance.
    let metadata = u64::try_from(Totals::of_inode(&inode).extra_bytes).unwrap_or(0);
    charges::change(tx, key, |charge| charge.bytes = inode.mapped.get() + metadata)
}

fn add_snapshot(s: &mut ApplyContext<'_>, row: &SnapshotRow) -> OpResult<()> {
    if row.name.is_empty() {
        let Some(previous) = previous_version(s, row)? else { return Ok(()) };
        add_version(s, &previous)?;
        if is_undated(s, previous.id)? {
            date(s, previous.id)?;
        }
        return Ok(());
    }
    if let Some(account) = alert_snapshots::payer(&s.tx, row)? {
        return Ok(charges::open(&mut s.tx, snapshot_charge(row.id), account, false, 0)?);
    }
    if snapshots::is_admins(&s.tx, row)? {
        return Ok(());
    }

    match allowance::payer_of(&s.tx, &mut s.directories, InodeNo(row.root))? {
        Some((_, usage)) if allowance::is_used_up(&usage) => trim::no_room(),
        Some((account, _)) => Ok(charges::open(&mut s.tx, snapshot_charge(row.id), account, false, 0)?),
        None => Ok(()),
    }
}

fn previous_version(s: &ApplyContext<'_>, row: &SnapshotRow) -> io::Result<Option<SnapshotRow>> {
    let (first, _) = listed_by(InodeNo(row.owner));
    let Some((key, entry)) = s.tx.last(&first, &listed(&s.hash_key, row))? else { return Ok(None) };
    let ino = InodeNo(decode::<DentryRow>(&key, &entry)?.ino);
    Ok(views::origin(&s.tx, ino)?.map(|(previous, _)| previous))
}

/// A version joins the queue when it becomes history, not when it is made. Otherwise the old content of a
/// file that was unchanged for long would be the first to go.
fn add_version(s: &mut ApplyContext<'_>, row: &SnapshotRow) -> io::Result<()> {
    if !row.name.is_empty() || s.tx.get(&snapshot_charge(row.id))?.is_some() {
        return Ok(());
    }

    for file in [row.owner, row.root] {
        if let Some((account, _)) = allowance::payer_of(&s.tx, &mut s.directories, InodeNo(file))? {
            let gives_way = !content::is_s3_object(&s.tx, InodeClass::Version(row.id).number())?;
            return charges::open(&mut s.tx, snapshot_charge(row.id), account, gives_way, 0);
        }
    }
    Ok(())
}

fn preserved_bytes(tx: &Tx<'_>, original: &[u8], row: &HistoryRow) -> io::Result<u64> {
    Ok(match &row.old {
        Some(Old::Holder(holder)) => {
            let key = keys::slice(InodeNo(*holder), ByteOffset(number(original, 1)?));
            tx.row::<SliceRow>(&key)?.map_or(0, |slice| slice.length)
        }
        Some(Old::Value(value)) if original[0] == tag::XATTR => value.len() as u64,
        Some(Old::Value(_)) | None => 0,
    })
}
