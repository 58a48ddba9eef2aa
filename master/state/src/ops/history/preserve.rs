//! Copy-on-write: copies the rows that a command is about to change into the history table.
//!
//! A slice goes to a *holder*, a hidden file, at its original offset. There it is an ordinary user of its
//! extent, so garbage collection, compaction, repair and key rotation need no knowledge of snapshots. A
//! holder gets the slices that one inode had at one snapshot, which cannot overlap.

use super::placement;
use crate::context::ApplyContext;
use crate::history::as_of::{AsOf, NOW};
use crate::history::coverage;
use crate::history::keys::{history, history_by_id, owner_of};
use crate::keys::{self, tag};
use crate::kv::{Changes, Tx};
use crate::ops::data::{replication_factor, slices};
use crate::rows::{Inode, OpResult, decode};
use bytes::Bytes;
use dfs_proto::limits::FILE_SIZE_MAX;
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::history_row::Old;
use dfs_proto::v1::{Attr, Coverage, HistoryRow, Kind, TreeState};
use dfs_proto::{ChunkId, InodeNo};
use std::collections::BTreeMap;
use std::io;

fn by_owner(changes: &Changes) -> BTreeMap<InodeNo, Vec<&[u8]>> {
    let mut rows: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for key in changes.keys() {
        if let Some(owner) = owner_of(key) {
            rows.entry(owner).or_default().push(&key[..]);
        }
    }
    rows
}

/// Whether no snapshot sees the changes that an operation has made. `tree`: the state before it.
/// `needs_snapshot`: a cached coverage counts only if its snapshot still exists.
///
/// Also drops the history of rows that have come and gone since the last snapshot, so that temporary files
/// leave none.
pub fn is_complete(
    tx: &mut Tx<'_>,
    tree: &TreeState,
    changes: &Changes,
    needs_snapshot: bool,
) -> io::Result<bool> {
    let epoch = coverage::epoch(tree);
    for (owner, rows) in by_owner(changes) {
        let key = keys::inode(owner);
        let Some(before) = changes.get(&key[..]).cloned().map_or_else(|| tx.get(&key), Ok)? else { continue };
        let cached = Inode::from_row(&key, decode(&key, &before)?)?.coverage;
        let is_outdated =
            cached.epoch != epoch || (needs_snapshot && !coverage::is_current(tx, epoch, cached)?);
        if is_outdated {
            return Ok(false);
        }

        for key in rows.into_iter().filter(|_| cached.snapshot != 0) {
            let Some((id, row)) = (AsOf { tx, id: cached.snapshot }).history_row(key)? else {
                return Ok(false);
            };
            let is_transient = row.old.is_none() && tx.get(key)?.is_none();
            if is_transient && (AsOf { tx, id: id + 1 }).history_row(key)?.is_none() {
                delete_row(tx, key, id);
            }
        }
    }

    Ok(true)
}

/// Preserves the rows that an operation will change, for the snapshots that see them.
pub fn rows(s: &mut ApplyContext<'_>, changes: &Changes) -> OpResult<()> {
    let epoch = coverage::epoch(s.tree());
    for (owner, rows) in by_owner(changes) {
        let Some(mut inode) = s.tx.find_inode(owner)? else { continue };
        if !coverage::is_current(&s.tx, epoch, inode.coverage)? {
            let newest = match &s.cluster.tree {
                Some(tree) if s.contains_tenants() => s.coverage.newest(&s.tx, tree, owner)?,
                _ => coverage::newest(&s.tx, owner, 0..NOW)?,
            };
            let snapshot = newest.unwrap_or(0);
            let holder = if snapshot == inode.coverage.snapshot { inode.coverage.holder } else { 0 };
            inode.coverage = Coverage { epoch, snapshot, holder };
        }

        if rows.iter().any(|key| key[0] == tag::SLICE) {
            placement::before_overwrite(s, &inode)?;
        }

        let id = inode.coverage.snapshot;
        for key in rows {
            if id == 0 || (AsOf { tx: &s.tx, id }).history_row(key)?.is_some() {
                continue;
            }
            let old = match s.tx.get(key)? {
                Some(value) if key[0] == tag::SLICE => {
                    Some(hold(s, &mut inode, slices::read_row(key, &value)?)?)
                }
                value => value.map(|value| Old::Value(value.into())),
            };
            put_row(&mut s.tx, key, id, &HistoryRow { old });
        }

        // By its key: fsck may be about to repair the number in the row.
        s.tx.put_row(keys::inode(owner), &inode.to_row());
    }

    Ok(())
}

pub fn put_row(tx: &mut Tx<'_>, key: &[u8], id: u64, row: &HistoryRow) {
    tx.put_row(history(key, id), row);
    tx.put(history_by_id(id, key), Vec::new());
}

pub fn delete_row(tx: &mut Tx<'_>, key: &[u8], id: u64) {
    tx.delete(history(key, id));
    tx.delete(history_by_id(id, key));
}

/// Copies a slice into the file's current holder.
fn hold(s: &mut ApplyContext<'_>, file: &mut Inode, (at, slice): slices::Placed) -> OpResult<Old> {
    let mut holder = s.tx.find_inode(InodeNo(file.coverage.holder))?.unwrap_or_else(|| new_holder(s, file));
    slices::insert(s, &mut holder, at, &slice)?;
    if let Some(mut chunk) = s.tx.find_chunk(ChunkId(slice.chunk))? {
        replication_factor::join(s, &mut chunk, &holder);
        s.tx.put_chunk(&chunk);
    }
    s.tx.put_inode(&holder);
    file.coverage.holder = holder.attr.ino;
    Ok(Old::Holder(holder.attr.ino))
}

/// A holder has its file's storage policy and age, and the file as its `parent`.
fn new_holder(s: &mut ApplyContext<'_>, file: &Inode) -> Inode {
    s.cluster.files += 1;
    let tree = s.tree();
    tree.last_holder += 1;
    tree.retained_inodes += 1;

    let attr = Attr {
        ino: InodeClass::Holder(tree.last_holder).number().get(),
        kind: Kind::File.into(),
        size: FILE_SIZE_MAX,
        replicas: file.attr.replicas,
        parent: file.attr.ino,
        ..Attr::default()
    };

    // Earlier levels must write the row as they always did.
    let Attr { erasure, tier, mtime, ctime, btime, .. } =
        if s.level() >= dfs_proto::FeatureLevel::V6 { file.attr } else { attr };
    Inode::new(Attr { erasure, tier, mtime, ctime, btime, ..attr }, Bytes::new())
}
