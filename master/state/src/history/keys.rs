//! The keys of the snapshot, history and trash tables; `state/keys.rs` has their layout.

use crate::keys::{self, KeyRange, all_with, key, tag};
use crate::rows::corrupt;
use dfs_proto::InodeNo;
use dfs_proto::posix::dir_cookie;
use dfs_proto::v1::{SnapshotRow, TrashKey};
use std::io;

pub fn snapshot(id: u64) -> Vec<u8> {
    key(tag::SNAPSHOT, &[id], &[])
}

pub fn snapshot_root(root: InodeNo, id: u64) -> Vec<u8> {
    key(tag::SNAPSHOT_ROOT, &[root.get(), id], &[])
}

pub fn snapshot_name(hash_key: &[u8; 16], dir: InodeNo, name: &[u8]) -> Vec<u8> {
    key(tag::SNAPSHOT_NAME, &[dir.get(), dir_cookie::of_name(hash_key, name)], name)
}

/// The row by which its owner lists a snapshot or a version.
pub fn listed(hash_key: &[u8; 16], row: &SnapshotRow) -> Vec<u8> {
    if row.name.is_empty() {
        key(tag::SNAPSHOT_NAME, &[row.owner, row.number], &[])
    } else {
        snapshot_name(hash_key, InodeNo(row.owner), &row.name)
    }
}

pub fn listed_by(owner: InodeNo) -> KeyRange {
    all_with(key(tag::SNAPSHOT_NAME, &[owner.get()], &[]))
}

/// Names contain no zero byte, so history rows sort as the rows that they stand for.
pub fn history(row: &[u8], id: u64) -> Vec<u8> {
    [&[tag::HISTORY], row, &[0], &id.to_be_bytes()].concat()
}

/// The history rows of the rows in `[from, to)`.
pub fn history_in(from: &[u8], to: &[u8]) -> KeyRange {
    (key(tag::HISTORY, &[], from), key(tag::HISTORY, &[], to))
}

/// The inverse of [`history`].
pub fn split_history(key: &[u8]) -> io::Result<(&[u8], u64)> {
    match key.split_last_chunk() {
        Some(([_, row @ .., 0], id)) => Ok((row, u64::from_be_bytes(*id))),
        _ => Err(corrupt(key, "a history row without an id")),
    }
}

pub fn history_by_id(id: u64, row: &[u8]) -> Vec<u8> {
    key(tag::HISTORY_BY_ID, &[id], row)
}

pub fn handover(ino: InodeNo, name: &[u8]) -> Vec<u8> {
    key(tag::HANDOVER, &[ino.get()], name)
}

pub fn handover_by_age(since_s: u64, ino: InodeNo, name: &[u8]) -> Vec<u8> {
    key(tag::HANDOVER_BY_AGE, &[since_s, ino.get()], name)
}

pub fn release(id: u64) -> Vec<u8> {
    key(tag::RELEASE, &[id], &[])
}

pub fn trash(entry: TrashKey) -> Vec<u8> {
    key(tag::TRASH, &[entry.retention_s, entry.number], &[])
}

/// Only the keys of history rows contain it.
pub fn kept_settings(dir: InodeNo, account: u64) -> Vec<u8> {
    key(tag::KEPT_SETTINGS, &[dir.get(), account], &[])
}

/// The inode whose snapshots see a row. None: the row has no history.
pub fn owner_of(key: &[u8]) -> Option<InodeNo> {
    let owner = match *key.first()? {
        tag::INODE | tag::DENTRY | tag::SLICE | tag::XATTR | tag::KEPT_SETTINGS => keys::number(key, 0),
        tag::PARENT => keys::number(key, 1),
        _ => None,
    };
    owner.map(InodeNo).filter(|ino| ino.get() != 0 && ino.is_live())
}
