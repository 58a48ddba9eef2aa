//! Views: presents snapshots, versions, trashed inodes and `.snapshots` directories as ordinary rows under
//! their own inode numbers ([`InodeClass`]), so that queries and clients treat them like any other inode.

use super::as_of::{AsOf, NOW};
use super::keys::{history_in, snapshot};
use crate::keys::{self, tag};
use crate::kv::{Each, EachKey, Kv, Skip, Tx, Values, WriteSet, at_one_moment};
use crate::rows::{decode, number};
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::{Attr, DentryRow, ErrorCode, InodeRow, Kind, SnapshotRow, mutation};
use dfs_proto::{FsError, FsResult, InodeNo};
use prost::Message;
use std::io;
use std::ops::ControlFlow;

const LOWER_HALF: u64 = u32::MAX as u64;
/// The history rows that one step of a listing reads.
const WINDOW: usize = if cfg!(test) { 3 } else { 2048 };

/// The error for a write to a view.
#[must_use]
pub fn read_only() -> FsError {
    FsError::new(ErrorCode::ErrorReadOnly, "snapshots, versions and the trash are read-only")
}

/// Refuses a mutation that would change a view.
///
/// # Errors
/// `ERROR_READ_ONLY`; `ERROR_CROSS_DEVICE` for a hard link out of a view.
pub fn check_writable(op: &mutation::Op) -> FsResult<()> {
    let is_live = |ino: &u64| InodeNo(*ino).is_live();
    match op {
        mutation::Op::Touch(_) => Ok(()),
        mutation::Op::CopyRange(copy) if is_live(&copy.to) => Ok(()),
        _ if op.inodes().into_iter().all(is_live) => Ok(()),
        mutation::Op::Link(link) if is_live(&link.new_parent) => Err(ErrorCode::ErrorCrossDevice.into()),
        _ => Err(read_only()),
    }
}

/// Reads one consistent state that includes the views.
pub fn read<T>(kv: &dyn Kv, read: impl FnOnce(&dyn Kv) -> T) -> T {
    at_one_moment(kv, |kv| read(&Views(&Tx::new(kv))))
}

/// The attributes of an inode that clients can address.
///
/// # Errors
/// The store's.
pub fn attr(kv: &dyn Kv, ino: InodeNo) -> io::Result<Option<Attr>> {
    let inode = read(kv, |kv| Tx::new(kv).find_inode(ino))?;
    Ok(inode.filter(|inode| !inode.is_retained()).map(|inode| inode.attr))
}

/// The number under which a snapshot or version shows an inode; 0 if the inode cannot be in it.
pub(crate) fn number_in(row: &SnapshotRow, ino: u64) -> u64 {
    if row.blocks.is_empty() {
        return InodeClass::Version(row.id).number().get();
    }
    let block = row.blocks.iter().position(|block| *block == ino >> 32);
    block.map_or(0, |block| {
        InodeClass::Snapshot(row.id + ((block as u64) << 32) + (ino & LOWER_HALF)).number().get()
    })
}

/// The inverse of [`number_in`].
pub(crate) fn origin(tx: &Tx<'_>, ino: InodeNo) -> io::Result<Option<(SnapshotRow, InodeNo)>> {
    match ino.class() {
        InodeClass::Version(id) => {
            let row = tx.row::<SnapshotRow>(&snapshot(id))?.filter(|row| row.blocks.is_empty());
            Ok(row.map(|row| (row.clone(), InodeNo(row.root))))
        }
        InodeClass::Snapshot(number) => {
            let Some((key, value)) = tx.last(&snapshot(0), &snapshot((number & !LOWER_HALF) + 1))? else {
                return Ok(None);
            };
            let row: SnapshotRow = decode(&key, &value)?;
            let block = usize::try_from(number.wrapping_sub(row.id) >> 32)
                .ok()
                .and_then(|at| row.blocks.get(at).copied());
            Ok(block.map(|block| (row, InodeNo(block << 32 | number & LOWER_HALF))))
        }
        _ => Ok(None),
    }
}

/// The last cookie that one step of a listing covers. None: it may read to the end. A snapshot's directory
/// has a history row for every name that was added later, and a listing must pass them all.
pub(crate) fn window_end(tx: &Tx<'_>, dir: InodeNo, cookie: u64) -> io::Result<Option<u64>> {
    let Some((_, stored)) = origin(tx, dir)? else { return Ok(None) };
    let (from, to) = keys::dentries_after(stored, cookie);
    let cookies = tx.collect(&history_in(&from, &to), WINDOW, |key, _| number(&key[1..], 1))?;
    Ok(cookies.get(WINDOW - 1).copied().filter(|last| *last > cookie))
}

/// The value of [`dfs_proto::tree::BLOCKS_XATTR`]. None: the inode is in no snapshot.
pub(crate) fn blocks_xattr(tx: &Tx<'_>, ino: InodeNo) -> io::Result<Option<Vec<u8>>> {
    Ok(origin(tx, ino)?.map(|(row, _)| {
        row.blocks.iter().flat_map(|block| (number_in(&row, block << 32) | block).to_be_bytes()).collect()
    }))
}

/// A read-only store: the rows of a transaction, and those of all views. A range of a view must stay within
/// one inode.
pub(crate) struct Views<'t>(pub &'t Tx<'t>);

/// Where one table of one view is stored.
struct Source {
    table: u8,
    shown: InodeNo,
    stored_table: u8,
    stored: InodeNo,
    snapshot: Option<SnapshotRow>,
}

impl Views<'_> {
    /// None: the key is an ordinary one, or belongs to a view that does not exist and therefore has no rows.
    fn source(&self, key: &[u8]) -> io::Result<Option<Source>> {
        let (Some(&table @ (tag::INODE | tag::DENTRY | tag::SLICE | tag::XATTR)), Some(shown)) =
            (key.first(), keys::number(key, 0).map(InodeNo))
        else {
            return Ok(None);
        };

        let live = |stored| Source { table, shown, stored_table: table, stored, snapshot: None };
        Ok(match shown.class() {
            InodeClass::Live(_) | InodeClass::Holder(_) => None,
            InodeClass::Trash(ino) => {
                self.0.find_inode(ino)?.filter(|inode| inode.trash_entries > 0).map(|_| live(ino))
            }
            InodeClass::Listing(dir) => {
                let stored_table = if table == tag::DENTRY { tag::SNAPSHOT_NAME } else { table };
                self.0
                    .find_inode(dir)?
                    .filter(|dir| dir.attr.has_snapshots)
                    .map(|_| Source { stored_table, ..live(dir) })
            }
            InodeClass::Snapshot(_) | InodeClass::Version(_) => {
                origin(self.0, shown)?.map(|(row, ino)| Source { snapshot: Some(row), ..live(ino) })
            }
        })
    }

    fn rows(&self, source: &Source) -> AsOf<'_> {
        AsOf { tx: self.0, id: source.snapshot.as_ref().map_or(NOW, |row| row.id) }
    }
}

impl Source {
    /// Translates a key, or the end of a range.
    fn stored_key(&self, key: &[u8]) -> Vec<u8> {
        let stored = |tail| keys::key(self.stored_table, &[self.stored.get()], tail);
        let tail = key.strip_prefix(&keys::key(self.table, &[self.shown.get()], &[])[..]);
        tail.map_or_else(|| keys::after(&stored(&[])), stored)
    }

    fn shown_key(&self, key: &[u8]) -> Vec<u8> {
        keys::key(self.table, &[self.shown.get()], keys::tail(key, 1).unwrap_or_default())
    }

    fn shown_row(&self, key: &[u8], value: &[u8]) -> io::Result<(Vec<u8>, Vec<u8>)> {
        let value = match (self.table, &self.snapshot) {
            (tag::INODE, _) => {
                let row: InodeRow = decode(key, value)?;
                InodeRow {
                    attr: row.attr.map(|attr| self.shown_attr(attr)),
                    trashed: false,
                    prepared: None,
                    ..row
                }
                .encode_to_vec()
            }
            (tag::DENTRY, Some(snapshot)) => {
                let row: DentryRow = decode(key, value)?;
                DentryRow { ino: number_in(snapshot, row.ino), ..row }.encode_to_vec()
            }
            _ => value.to_vec(),
        };
        Ok((self.shown_key(key), value))
    }

    fn shown_attr(&self, stored: Attr) -> Attr {
        let attr = Attr { ino: self.shown.get(), has_snapshots: false, nlink: stored.nlink.max(1), ..stored };
        match (&self.snapshot, self.shown.class()) {
            _ if attr.kind() != Kind::Dir => attr,
            (Some(row), _) if row.root == stored.ino => {
                // The directories that guarded a removed one may be gone too.
                let mode = if row.owner == row.root { attr.mode } else { attr.mode & !0o077 };
                Attr { parent: InodeClass::Listing(InodeNo(row.owner)).number().get(), mode, ..attr }
            }
            (Some(row), _) => Attr { parent: number_in(row, stored.parent), ..attr },
            // A link count of 1 means to find(1) that the number of subdirectories is unknown.
            (None, InodeClass::Listing(dir)) => Attr { parent: dir.get(), nlink: 1, size: 0, ..attr },
            (None, _) => Attr { parent: attr.ino, ..attr },
        }
    }
}

impl Kv for Views<'_> {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let Some(source) = self.source(key)? else { return self.0.get(key) };
        let key = source.stored_key(key);
        self.rows(&source).get(&key)?.map(|value| Ok(source.shown_row(&key, &value)?.1)).transpose()
    }

    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        let Some(source) = self.source(from)? else { return self.0.scan(from, to, each) };
        let mut result = Ok(());
        self.rows(&source).scan(&source.stored_key(from), &source.stored_key(to), &mut |key, value| {
            match source.shown_row(key, value) {
                Ok((key, value)) => return each(&key, &value),
                Err(error) => result = Err(error),
            }
            ControlFlow::Break(())
        })?;
        result
    }

    fn scan_keys(&self, from: &[u8], to: &[u8], each: &mut EachKey<'_>) -> io::Result<()> {
        let Some(source) = self.source(from)? else { return self.0.scan_keys(from, to, each) };
        let from = source.stored_key(from);
        let to = source.stored_key(to);
        self.rows(&source).merge(Values::Unneeded, &from, &to, &mut |key, _| each(&source.shown_key(key)))
    }

    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        let last = match self.source(from)? {
            None => self.0.last(from, to)?,
            Some(source) => {
                let stored = self.rows(&source).last(&source.stored_key(from), &source.stored_key(to))?;
                stored.map(|(key, value)| source.shown_row(&key, &value)).transpose()?
            }
        };
        match last {
            Some((key, _)) if skip(&key) => self.last(from, &key, skip),
            last => Ok(last),
        }
    }

    fn apply(&self, _: &WriteSet) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }

    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        look(self);
    }
}
