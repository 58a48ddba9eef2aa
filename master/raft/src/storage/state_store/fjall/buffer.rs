//! The write buffer: the rows that no table has yet, with all their versions.
//!
//! It takes the place of the library's memtable, whose writers wait while a compaction syncs, and whose scans
//! step through every version of a key.

use super::cursor::{Cursor, Direction, Entry};
use crate::state::WriteSet;
use crate::state::kv::Key;
use lsm_tree::Slice;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};

/// About what a row takes in memory besides its key and value.
const ROW_BYTES: usize = 144;
/// Readers get a turn after this many rows of a batch.
const ROWS_PER_TURN: usize = 1024;

/// A key's values by the number of their batch, oldest first. None is a deletion.
#[derive(Default)]
pub struct Versions(SmallVec<(u64, Option<Slice>), 1>);

impl Versions {
    fn as_of(&self, batch: u64) -> Option<&Option<Slice>> {
        let visible = self.0.partition_point(|(number, _)| *number <= batch);
        self.0[..visible].last().map(|(_, value)| value)
    }

    pub fn newest(&self) -> Option<&Slice> {
        self.0.last()?.1.as_ref()
    }
}

#[derive(Default)]
pub struct Buffer {
    /// A leaf lock. While the buffer takes writes, nobody holds it during I/O.
    rows: RwLock<BTreeMap<Key, Versions>>,
    batches: AtomicU64,
    bytes: AtomicU64,
}

impl Buffer {
    /// The number of the last complete batch.
    pub fn batches(&self) -> u64 {
        self.batches.load(Ordering::Acquire)
    }

    /// About the memory that it takes.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub fn rows(&self) -> RwLockReadGuard<'_, BTreeMap<Key, Versions>> {
        self.rows.read()
    }

    /// Adds a batch. The caller excludes other writers.
    pub fn add(&self, writes: &WriteSet) {
        let batch = self.batches() + 1;
        let mut bytes = 0;
        let mut rows = self.rows.write();
        for (index, (key, value)) in writes.iter().enumerate() {
            bytes += ROW_BYTES + key.len() + value.as_ref().map_or(0, Vec::len);
            rows.entry(key.clone()).or_default().0.push((batch, value.as_deref().map(Slice::from)));
            if (index + 1).is_multiple_of(ROWS_PER_TURN) {
                RwLockWriteGuard::bump(&mut rows);
            }
        }

        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.batches.store(batch, Ordering::Release);
    }

    /// The last write of a key up to a batch, if there is one.
    pub fn get(&self, key: &Key, batch: u64) -> Option<Option<Vec<u8>>> {
        Some(self.rows().get(key)?.as_of(batch)?.as_deref().map(<[u8]>::to_vec))
    }
}

/// A buffer as of one batch, on top of older entries.
pub struct Overlay<'a, C> {
    /// None once it has nothing more in the range.
    buffer: Option<&'a Buffer>,
    batch: u64,
    unread: (Bound<Key>, Bound<Key>),
    direction: Direction,
    below: C,
    next_own: Option<Entry>,
    next_below: Option<Entry>,
}

impl<'a, C: Cursor> Overlay<'a, C> {
    pub fn new(
        buffer: Option<&'a Buffer>,
        batch: u64,
        (from, to): (&[u8], &[u8]),
        direction: Direction,
        below: C,
    ) -> Self {
        let unread = (Bound::Included(from.into()), Bound::Excluded(to.into()));
        Self { buffer, batch, unread, direction, below, next_own: None, next_below: None }
    }

    /// The buffer's next entry. It passes over deletions that have nothing below them.
    fn seek(&mut self) -> Option<Entry> {
        let rows = self.buffer?.rows();
        let below = self.next_below.as_ref().map(|entry| Key::from_slice(&entry.key));
        let may_hide =
            |key: &Key| below.as_ref().is_some_and(|below| self.direction.order(key, below).is_ge());

        let mut entries = rows
            .range::<Key, _>((self.unread.0.as_ref(), self.unread.1.as_ref()))
            .filter_map(|(key, versions)| Some((key, versions.as_of(self.batch)?)))
            .filter(|(key, value)| value.is_some() || may_hide(key));
        let Some((key, value)) = self.direction.next(&mut entries) else {
            self.buffer = None;
            return None;
        };

        match self.direction {
            Direction::Forward => self.unread.0 = Bound::Excluded(key.clone()),
            Direction::Backward => self.unread.1 = Bound::Excluded(key.clone()),
        }
        Some(Entry { key: key.as_slice().into(), value: value.clone() })
    }
}

impl<C: Cursor> Cursor for Overlay<'_, C> {
    fn next(&mut self) -> io::Result<Option<Entry>> {
        if self.next_below.is_none() {
            self.next_below = self.below.next()?;
        }
        if self.next_own.is_none() {
            self.next_own = self.seek();
        }

        let (Some(own), Some(below)) = (&self.next_own, &self.next_below) else {
            return Ok(self.next_own.take().or_else(|| self.next_below.take()));
        };
        let order = self.direction.order(&*own.key, &*below.key);
        if order.is_eq() {
            self.next_below = None;
        }
        Ok(if order.is_le() { self.next_own.take() } else { self.next_below.take() })
    }
}
