//! The byte ranges in which a file differs between two snapshots, and its xattrs.
//!
//! Bytes are equal if both snapshots map them to the same place of one chunk. Compaction moves the slices of
//! both alike, so it makes no difference.

use crate::history::keys::{history_in, split_history};
use crate::keys;
use crate::kv::Tx;
use crate::rows::{Inode, decode, number};
use bytes::Bytes;
use dfs_env::defect::{self, Defect};
use dfs_proto::v1::{Envelope, SliceRow, XattrValue};
use dfs_proto::{ByteOffset, InodeNo};
use std::io;
use std::ops::{ControlFlow, Range};

/// The history rows that one search for a changed slice reads.
const SEARCH_ROWS: usize = if cfg!(test) { 2 } else { 32 };
/// The most that a change carries of an inode's xattrs.
const XATTR_BYTES_MAX: usize = 32 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Equal,
    Data,
    Hole,
}

/// A slice, and where it begins.
type Placed = (ByteOffset, SliceRow);

/// What a snapshot has at an offset, and up to where.
#[derive(Clone, Copy, PartialEq)]
struct Mapping {
    place: Option<(u64, u64, Option<Envelope>)>,
    end: u64,
}

impl Mapping {
    /// `next`: the first slice that ends after `at`.
    fn at(at: u64, next: Option<Placed>) -> Self {
        match next {
            Some((ByteOffset(start), row)) if start <= at => Self {
                place: Some((row.chunk, row.chunk_offset + (at - start), row.envelope)),
                end: start + row.length,
            },
            later => Self { place: None, end: later.map_or(u64::MAX, |(start, _)| start.get()) },
        }
    }
}

/// Reads the slices of a file in one snapshot, at rising offsets. A search backwards passes every slice that
/// another snapshot has there, so it is made only after a jump.
struct Slices<'s> {
    file: &'s Inode,
    /// The first slice that ends after the last offset. None: nothing was read yet.
    next: Option<Option<Placed>>,
}

impl Slices<'_> {
    fn mapping(&mut self, tx: &Tx<'_>, at: u64) -> io::Result<Mapping> {
        let ino = self.file.ino();
        let size = ByteOffset(self.file.attr.size);
        let from = ByteOffset(at).min(size);
        let read = |key: &[u8], value: &[u8]| -> io::Result<Placed> {
            Ok((ByteOffset(number(key, 1)?), decode(key, value)?))
        };
        let end_of = |(start, row): Placed| start.get() + row.length;

        let covering = match self.next {
            Some(next) if next.is_none_or(|next| end_of(next) > at) => return Ok(Mapping::at(at, next)),
            Some(Some(next)) if end_of(next) == at => None,
            _ if from == size => None,
            _ => {
                let (first, end) = keys::slices(ino, ByteOffset(0), from);
                let before = tx.last(&first, &end)?.map(|(key, value)| read(&key, &value));
                before.transpose()?.filter(|before| end_of(*before) > at)
            }
        };

        let next = match covering {
            None if from < size => tx.collect(&keys::slices(ino, from, size), 1, read)?.pop(),
            covering => covering,
        };
        self.next = Some(next);
        Ok(Mapping::at(at, next))
    }
}

pub struct Comparison<'c> {
    tx: &'c Tx<'c>,
    ino: InodeNo,
    old: Option<Slices<'c>>,
    new: Slices<'c>,
    /// The ids of the history rows that lie between the snapshots.
    ids: Range<u64>,
}

impl<'c> Comparison<'c> {
    pub fn new(
        tx: &'c Tx<'c>,
        ino: InodeNo,
        old: Option<&'c Inode>,
        new: &'c Inode,
        ids: Range<u64>,
    ) -> Self {
        let slices = |file| Slices { file, next: None };
        Self { tx, ino, old: old.map(slices), new: slices(new), ids }
    }

    /// Compares the bytes at an offset. Returns up to where the verdict holds.
    pub fn step(&mut self, at: u64) -> io::Result<(Verdict, u64)> {
        let size = self.new.file.attr.size;
        let is_beyond_old = self.old.as_ref().is_none_or(|old| at >= old.file.attr.size);
        if is_beyond_old && self.new.file.mapped.get() == size {
            return Ok((Verdict::Data, size));
        }

        // Defragmentation replaces slices, but leaves the version.
        if self.old.as_ref().is_some_and(|old| old.file.attr.version == self.new.file.attr.version) {
            return Ok((Verdict::Equal, size));
        }

        let old = self.old.as_mut().map_or(Ok(Mapping::at(at, None)), |old| old.mapping(self.tx, at))?;
        let new = self.new.mapping(self.tx, at)?;
        let end = old.end.min(new.end).min(size);
        Ok(match new.place {
            // No slice that began earlier reaches further, so the next difference begins with a changed row.
            _ if old == new => (Verdict::Equal, self.next_changed_slice(end)?.min(size)),
            place if place == old.place => (Verdict::Equal, end),
            Some(_) => (Verdict::Data, end),
            None if defect::has(Defect::HolesUnlisted) => (Verdict::Equal, end),
            None => (Verdict::Hole, end),
        })
    }

    /// An offset below which no slice from `from` on has changed.
    fn next_changed_slice(&self, from: u64) -> io::Result<u64> {
        let (first, end) = keys::slices(self.ino, ByteOffset(from), ByteOffset(u64::MAX));
        let rows = self.tx.collect(&history_in(&first, &end), SEARCH_ROWS, |key, _| {
            let (slice, id) = split_history(key)?;
            Ok((number(slice, 1)?, id))
        })?;

        let changed = rows.iter().find(|(_, id)| self.ids.contains(id));
        Ok(changed.or(rows.get(SEARCH_ROWS - 1)).map_or(u64::MAX, |(offset, _)| *offset))
    }
}

/// None: they are too large.
pub fn xattrs(tx: &Tx<'_>, inode: &Inode) -> io::Result<Option<Vec<XattrValue>>> {
    let mut found: Vec<XattrValue> = Vec::new();
    if inode.attr.bare && !inode.attr.has_acl && !inode.attr.has_default_acl {
        return Ok(Some(found));
    }

    let (from, to) = keys::xattrs(inode.ino());
    let mut bytes = 0;
    tx.scan(&from, &to, &mut |key, value| {
        let (name, _) = keys::xattr_name(key).unwrap_or_default();
        let earlier_parts = found.pop_if(|last| last.name == name).unwrap_or_default().value;
        let value = Bytes::from([&earlier_parts[..], value].concat());
        bytes += key.len() + value.len();
        found.push(XattrValue { name: Bytes::copy_from_slice(name), value });
        if bytes > XATTR_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok((bytes <= XATTR_BYTES_MAX).then_some(found))
}
