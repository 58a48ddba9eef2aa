//! Which stored bytes only the trash, snapshots or versions keep.
//!
//! Clones and snapshots share bytes, so a file's size does not say what its removal frees. The users of each
//! extent do. A byte belongs to the first `Keeper` that has a slice on it, and that keeper's slices divide
//! it among them. A walk over all slices thus counts each byte once, and needs no memory.

use super::as_of::{AsOf, NOW};
use super::coverage;
use super::keys::{history_in, snapshot, split_history};
use crate::keys::{self, tag};
use crate::kv::{Kv, Tx, at_one_moment};
use crate::rows::{Inode, decode, number};
use dfs_proto::v1::history_row::Old;
use dfs_proto::v1::{ExtentRow, HistoryRow, SliceRow, SnapshotRow};
use dfs_proto::{ByteOffset, ChunkId, InodeNo};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

/// A page ends after so many slices, or once it has read so many users. No command is applied meanwhile.
const PAGE: usize = if cfg!(test) { 3 } else { 128 };
/// An extent with more users counts as live.
const USERS_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// With the id of the newest one that keeps the bytes.
    Snapshot(u64),
    Version,
    Trash,
}

impl Use {
    /// The ids of snapshots begin an epoch, and those of versions count within it.
    const fn of_id(id: u64) -> Self {
        if id.trailing_zeros() >= 32 { Self::Snapshot(id) } else { Self::Version }
    }

    const fn keeper(self) -> Keeper {
        if matches!(self, Self::Trash) { Keeper::Trash } else { Keeper::History }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Keeper {
    Live,
    History,
    Trash,
}

/// Bytes of a chunk that no live file uses.
#[derive(Clone, Copy, Debug)]
pub struct Piece {
    pub chunk: ChunkId,
    pub bytes: u64,
    pub kept_for: Use,
}

#[derive(Default)]
pub struct Page {
    pub pieces: Vec<Piece>,
    /// Where the next page begins. The first begins at the empty key.
    pub next: Option<Vec<u8>>,
}

/// One trash entry's share of the data of its inode.
///
/// # Errors
/// The store's.
pub fn of_trash_entry(kv: &dyn Kv, ino: InodeNo, from: Vec<u8>) -> io::Result<Page> {
    at_one_moment(kv, |kv| {
        let mut reader = Reader::new(kv);
        let inode = reader.tx.find_inode(ino)?.filter(|inode| inode.trashed && inode.mapped.get() > 0);
        let Some(inode) = inode else { return Ok(Page::default()) };

        let (first, end) = keys::slices(ino, ByteOffset(0), ByteOffset(u64::MAX));
        reader.page(&(first.max(from), end), |reader, key, slice: SliceRow| {
            let kept_for = reader.use_of_trashed(&inode, key)?;
            let piece = reader.piece(&slice, kept_for)?;
            Ok(Some(Piece { bytes: piece.bytes.div_ceil(inode.trash_entries.max(1)), ..piece }))
        })
    })
}

/// The old slices that were preserved for snapshots and versions.
///
/// # Errors
/// The store's.
pub fn of_history(kv: &dyn Kv, from: Vec<u8>) -> io::Result<Page> {
    at_one_moment(kv, |kv| {
        let (first, end) = history_in(&[tag::SLICE], &[tag::SLICE + 1]);
        Reader::new(kv).page(&(first.max(from), end), |reader, key, row: HistoryRow| {
            let Some(Old::Holder(holder)) = row.old else { return Ok(None) };
            let (original, id) = split_history(key)?;
            let held = keys::slice(InodeNo(holder), ByteOffset(number(original, 1)?));
            let slice = reader.tx.row::<SliceRow>(&held)?;
            slice.map(|slice| reader.piece(&slice, Use::of_id(id))).transpose()
        })
    })
}

/// The directory and the name of a snapshot.
///
/// # Errors
/// The store's.
pub fn snapshot_place(kv: &dyn Kv, id: u64) -> io::Result<Option<(InodeNo, bytes::Bytes)>> {
    Ok(Tx::new(kv).row::<SnapshotRow>(&snapshot(id))?.map(|row| (InodeNo(row.owner), row.name)))
}

type User = (Keeper, Range<u64>);

/// Reads one page, and each extent and each inode's coverage once.
struct Reader<'k> {
    tx: Tx<'k>,
    shares: BTreeMap<(u64, u64, Keeper), u64>,
    outlasting: BTreeMap<InodeNo, Option<u64>>,
    users_read: usize,
}

impl<'k> Reader<'k> {
    fn new(kv: &'k dyn Kv) -> Self {
        Self { tx: Tx::new(kv), shares: BTreeMap::new(), outlasting: BTreeMap::new(), users_read: 0 }
    }

    fn page<R: prost::Message + Default>(
        &mut self,
        range: &keys::KeyRange,
        piece_of: impl Fn(&mut Self, &[u8], R) -> io::Result<Option<Piece>>,
    ) -> io::Result<Page> {
        let rows = self.tx.collect(range, PAGE + 1, |key, value| Ok((key.to_vec(), decode(key, value)?)))?;
        let mut pieces = Vec::new();
        for (index, (key, row)) in rows.into_iter().enumerate() {
            if index == PAGE || self.users_read > USERS_MAX {
                return Ok(Page { pieces, next: Some(key) });
            }
            pieces.extend(piece_of(self, &key, row)?.filter(|piece| piece.bytes > 0));
        }
        Ok(Page { pieces, next: None })
    }

    /// A snapshot reads a trashed file's slices in place, and gets its copy only when the file is freed.
    fn use_of_trashed(&mut self, file: &Inode, slice: &[u8]) -> io::Result<Use> {
        let known = self.outlasting.get(&file.ino()).copied();
        let id = known.map_or_else(|| outlasting_snapshot(&self.tx, file.ino()), Ok)?;
        self.outlasting.insert(file.ino(), id);

        let Some(id) = id else { return Ok(Use::Trash) };
        let is_newer = (AsOf { tx: &self.tx, id }).history_row(slice)?.is_some();
        Ok(if is_newer { Use::Trash } else { Use::of_id(id) })
    }

    fn piece(&mut self, slice: &SliceRow, kept_for: Use) -> io::Result<Piece> {
        let key = (slice.chunk, slice.extent, kept_for.keeper());
        let known = self.shares.get(&key).copied();
        let bytes = known.map_or_else(|| self.share(slice, kept_for.keeper()), Ok)?;
        self.shares.insert(key, bytes);
        Ok(Piece { chunk: ChunkId(slice.chunk), bytes, kept_for })
    }

    fn share(&mut self, slice: &SliceRow, keeper: Keeper) -> io::Result<u64> {
        let chunk = ChunkId(slice.chunk);
        let start = ByteOffset(slice.extent);
        let extent: ExtentRow = self.tx.row(&keys::extent(chunk, start))?.unwrap_or_default();
        if extent.others == 0 {
            return Ok(extent.live());
        }

        let place = |key: &[u8], _: &[u8]| Ok((number(key, 2)?, number(key, 3)?));
        let mut places = self.tx.collect(&keys::users(chunk, start), USERS_MAX + 1, place)?;
        places.extend(extent.has_first.then_some((extent.first_ino, extent.first_offset)));
        self.users_read += places.len();
        if places.len() > USERS_MAX {
            return Ok(0);
        }

        let users = places.into_iter().map(|(ino, at)| self.user(InodeNo(ino), ByteOffset(at)));
        Ok(share_of(users.collect::<io::Result<_>>()?, keeper))
    }

    fn user(&mut self, ino: InodeNo, at: ByteOffset) -> io::Result<User> {
        let key = keys::slice(ino, at);
        let range = self.tx.row::<SliceRow>(&key)?.unwrap_or_default().used_range();
        if !ino.is_live() {
            return Ok((Keeper::History, range));
        }

        match self.tx.find_inode(ino)? {
            Some(file) if file.trashed => Ok((self.use_of_trashed(&file, &key)?.keeper(), range)),
            _ => Ok((Keeper::Live, range)),
        }
    }
}

/// The newest snapshot or version that contains a file, apart from its own versions, which go with it.
fn outlasting_snapshot(tx: &Tx<'_>, file: InodeNo) -> io::Result<Option<u64>> {
    let mut below = NOW;
    while let Some(id) = coverage::newest(tx, file, 0..below)? {
        if tx.row::<SnapshotRow>(&snapshot(id))?.is_none_or(|row| row.owner != file.get()) {
            return Ok(Some(id));
        }
        below = id;
    }
    Ok(None)
}

/// What each of a keeper's slices counts of one extent.
fn share_of(mut users: Vec<User>, keeper: Keeper) -> u64 {
    users.sort_by_key(|(_, range)| range.start);
    let covered_by = |is_meant: &dyn Fn(Keeper) -> bool| {
        let mut end = 0;
        let mut bytes = 0;
        for (_, range) in users.iter().filter(|(user, _)| is_meant(*user)) {
            bytes += range.end.saturating_sub(range.start.max(end));
            end = range.end.max(end);
        }
        bytes
    };

    let own: u64 = covered_by(&|user| user <= keeper) - covered_by(&|user| user < keeper);
    own.div_ceil(users.iter().filter(|(user, _)| *user == keeper).count().max(1) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_byte_counts_once_for_its_first_keeper() {
        use Keeper::{History, Live, Trash};
        let users = vec![(Trash, 0..100), (Live, 10..20), (History, 0..40), (Trash, 50..100)];
        assert_eq!([Live, History, Trash].map(|keeper| share_of(users.clone(), keeper)), [10, 30, 30]);
    }
}
