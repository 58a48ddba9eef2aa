//! Reads from one fixed set of table files.
//!
//! The library's own reads take a lock that flushes and compactions hold while they sync, and they hide the
//! tombstones that they cross. These take no lock. A replaced file stays on disk while a set refers to it.

use super::cursor::{Cursor, Direction, Entry};
use super::gaps::Gap;
use super::tree::io_error;
use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{AbstractTree, AnyTree, BoxedIterator, InternalValue, SeqNo, Slice, Table, ValueType};
use std::collections::BTreeMap;
use std::io;

/// The newest entry of each key.
type Merged<'a> = MvccStream<Merger<BoxedIterator<'a>>>;

pub struct Tables {
    /// The newest run first. The tables of a run are disjoint and in key order.
    runs: Vec<Vec<Table>>,
    /// How many of the runs are flushed buffers that await their first compaction.
    pub uncompacted: usize,
    /// The greatest key of each tag. Most misses lie beyond it, such as the rows of a new inode.
    ends: BTreeMap<u8, Slice>,
}

impl Tables {
    /// The tree's current tables.
    pub fn of(tree: &AnyTree) -> io::Result<Self> {
        let version = tree.current_version();
        let mut runs = Vec::new();
        for level in version.iter_levels() {
            runs.extend(level.iter().map(|run| run.to_vec()));
        }
        let mut tables = Self { runs, uncompacted: version.l0().run_count(), ends: BTreeMap::new() };

        let mut tag = u8::MAX;
        loop {
            let last = tables.merged(&[], &[tag]).next_back().transpose().map_err(io_error)?;
            let Some(last) = last else { return Ok(tables) };
            tag = last.key.user_key[0];
            tables.ends.insert(tag, last.key.user_key);
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flatten()
    }

    /// The size of the files, up to their last section of under a kilobyte.
    pub fn disk_bytes(&self) -> u64 {
        self.iter().map(|table| *table.regions.metadata.offset()).sum()
    }

    pub fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let newest = self.entries_of(key).next().transpose()?;
        Ok(newest.filter(|entry| !entry.is_tombstone()).map(|entry| entry.value.to_vec()))
    }

    /// The tombstone that deletes a key from these tables; None if they have no such row.
    ///
    /// An ordinary tombstone stays until it reaches the last level. A weak one vanishes with the first row
    /// that it meets, which is correct only if that is the key's sole entry.
    pub fn tombstone_for(&self, key: &[u8]) -> io::Result<Option<ValueType>> {
        let mut entries = self.entries_of(key);
        if entries.next().transpose()?.is_none_or(|newest| newest.is_tombstone()) {
            return Ok(None);
        }
        let has_older = entries.next().transpose()?.is_some();
        Ok(Some(if has_older { ValueType::Tombstone } else { ValueType::WeakTombstone }))
    }

    /// A key's entries, the newest first. A table has at most one.
    fn entries_of(&self, key: &[u8]) -> impl Iterator<Item = io::Result<InternalValue>> {
        let runs = if self.is_past_end(key, key) { &[] } else { self.runs.as_slice() };
        let hash = Builder::get_hash(key);
        runs.iter()
            .filter_map(move |run| from_key(run, key).first())
            .filter(move |table| **table.metadata.key_range.min() <= *key)
            .filter_map(move |table| table.get(key, SeqNo::MAX, hash).map_err(io_error).transpose())
    }

    /// Whether a range lies within one tag, beyond its greatest key.
    fn is_past_end(&self, from: &[u8], to: &[u8]) -> bool {
        let Some(tag) = from.first().filter(|tag| **tag < u8::MAX) else { return false };
        to <= [tag + 1].as_slice() && self.ends.get(tag).is_none_or(|end| **end < *from)
    }

    fn merged(&self, from: &[u8], to: &[u8]) -> Merged<'_> {
        let mut readers: Vec<BoxedIterator<'_>> = Vec::with_capacity(self.runs.len());
        let range = Slice::from(from)..Slice::from(to);
        for run in &self.runs {
            let rest = from_key(run, from);
            let range = range.clone();
            match &rest[..rest.partition_point(|table| **table.metadata.key_range.min() < *to)] {
                [] => {}
                [table] => readers.push(Box::new(table.range(range))),
                tables => {
                    readers.push(Box::new(tables.iter().flat_map(move |table| table.range(range.clone()))));
                }
            }
        }
        MvccStream::new(Merger::new(readers))
    }

    /// The entries of a range. A gap yields at most one, as a deleted key.
    pub fn cursor<'a>(
        &'a self,
        range: (&'a [u8], &'a [u8]),
        direction: Direction,
        gaps: &'a [Gap],
    ) -> TableCursor<'a> {
        let mut cursor = TableCursor { tables: self, range, direction, gaps, entries: None };
        cursor.seek();
        cursor
    }
}

/// The tables of a run that end at or after a key.
fn from_key<'a>(run: &'a [Table], key: &[u8]) -> &'a [Table] {
    &run[run.partition_point(|table| **table.metadata.key_range.max() < *key)..]
}

pub struct TableCursor<'a> {
    tables: &'a Tables,
    range: (&'a [u8], &'a [u8]),
    direction: Direction,
    /// Those that it has not passed yet.
    gaps: &'a [Gap],
    entries: Option<Merged<'a>>,
}

impl<'a> TableCursor<'a> {
    fn seek(&mut self) {
        let (from, to) = self.range;
        let is_empty = from >= to || self.tables.is_past_end(from, to);
        self.entries = (!is_empty).then(|| self.tables.merged(from, to));
    }

    fn gap_around(&mut self, key: &[u8]) -> Option<&'a Gap> {
        loop {
            let (gap, rest) = match self.direction {
                Direction::Forward => self.gaps.split_first().filter(|(gap, _)| *gap.from <= *key)?,
                Direction::Backward => self.gaps.split_last().filter(|(gap, _)| *key < *gap.to)?,
            };
            self.gaps = rest;
            if (gap.from.as_slice()..gap.to.as_slice()).contains(&key) {
                return Some(gap);
            }
        }
    }
}

impl Cursor for TableCursor<'_> {
    fn next(&mut self) -> io::Result<Option<Entry>> {
        let Some(entry) = self.entries.as_mut().and_then(|entries| self.direction.next(entries)) else {
            return Ok(None);
        };
        let entry = entry.map_err(io_error)?;
        let is_row = !entry.is_tombstone();
        let key = entry.key.user_key;

        let Some(gap) = self.gap_around(&key) else {
            return Ok(Some(Entry { key, value: is_row.then_some(entry.value) }));
        };
        match self.direction {
            Direction::Forward => self.range.0 = &gap.to,
            Direction::Backward => self.range.1 = &gap.from,
        }
        self.seek();
        Ok(Some(Entry { key, value: None }))
    }
}
