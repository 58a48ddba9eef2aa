//! The disk cache's index: which record has a byte, and which segment is evicted next. No I/O.

use super::format::{Entry, Key, SegmentName};
use crate::data::replacement::{Replacement, UseTime};
use lru::LruCache;
use std::collections::BTreeMap;
use std::ops::Range;

/// The most evicted records that are remembered.
const REMEMBERED_MAX: usize = 1 << 19;

struct Segment {
    name: SegmentName,
    /// On disk.
    space: u64,
    last_use: UseTime,
}

#[derive(Clone, Copy)]
struct Record {
    segment: u64,
    position: u32,
    len: u32,
}

/// The part of a read that one record supplies.
pub(super) struct Piece {
    pub(super) segment: SegmentName,
    pub(super) entry: Entry,
    /// Within the record's data.
    pub(super) range: Range<usize>,
}

pub(super) struct Index {
    /// Records may overlap, but none contains another. So of those that begin at or before a byte, the last
    /// reaches furthest.
    records: BTreeMap<Key, Record>,
    /// By number.
    segments: LruCache<u64, Segment>,
    used: u64,
    replacement: Replacement<Key>,
}

impl Index {
    pub(super) fn new() -> Self {
        let replacement = Replacement::new(REMEMBERED_MAX);
        Self { records: BTreeMap::new(), segments: LruCache::unbounded(), used: 0, replacement }
    }

    pub(super) const fn used(&self) -> u64 {
        self.used
    }

    pub(super) fn record_count(&self) -> usize {
        self.records.len()
    }

    /// Adds a segment or updates its space, and counts that as a use.
    pub(super) fn set_space(&mut self, name: SegmentName, space: u64) {
        let segment = Segment { name, space, last_use: self.replacement.tick() };
        self.used += space;
        self.used -= self.segments.put(name.number, segment).map_or(0, |before| before.space);
    }

    /// The least recently used comes first.
    pub(super) fn segments(&self) -> impl Iterator<Item = SegmentName> {
        self.segments.iter().rev().map(|(_, segment)| segment.name)
    }

    pub(super) fn remove_segment(&mut self, name: SegmentName) {
        let Some(segment) = self.segments.pop(&name.number) else { return };
        self.used -= segment.space;

        let entries = self.records.len();
        for (key, _) in self.records.extract_if(.., |_, record| record.segment == name.number) {
            self.replacement.evicted(key, segment.last_use, entries);
        }
    }

    /// Whether a record that a program has just read should displace the least recently used segment.
    pub(super) fn admits(&mut self, key: Key) -> bool {
        self.segments.peek_lru().is_none_or(|(_, oldest)| self.replacement.admits(&key, oldest.last_use))
    }

    /// Adds a record. It also replaces one that contains it: that was forgotten, probably as corrupt, or this
    /// one would not have been written.
    pub(super) fn insert(&mut self, segment: SegmentName, entry: Entry) {
        let Entry { key, position, len } = entry;
        while let Some((outer, _)) = self.covering(key).filter(|(outer, _)| outer.end() >= entry.end()) {
            self.records.remove(&outer.key);
        }

        let is_within =
            |inner: &Key, record: &mut Record| inner.offset + u64::from(record.len) <= entry.end();
        self.records.extract_if(key..key.at(entry.end()), is_within).for_each(drop);
        self.records.insert(key, Record { segment: segment.number, position, len });
    }

    /// Removes the records that have any byte from `key` to `end`.
    pub(super) fn forget(&mut self, key: Key, end: u64) {
        self.records.extract_if(key..key.at(end), |_, _| true).for_each(drop);
        while let Some((entry, _)) = self.covering(key) {
            self.records.remove(&entry.key);
        }
    }

    /// The record that has a byte, and the number of its segment.
    fn covering(&self, key: Key) -> Option<(Entry, u64)> {
        let (start, record) = self.records.range(key.at(0)..=key).next_back()?;
        let entry = Entry { key: *start, position: record.position, len: record.len };
        (entry.end() > key.offset).then_some((entry, record.segment))
    }

    /// The cached stretch around `key`, as far as it is `within` a range.
    pub(super) fn stretch(&self, key: Key, within: &Range<u64>) -> Range<u64> {
        let mut start = key.offset;
        while start > within.start
            && let Some((entry, _)) = self.covering(key.at(start - 1))
        {
            start = entry.key.offset.max(within.start);
        }

        let mut end = key.offset;
        while end < within.end
            && let Some((entry, _)) = self.covering(key.at(end))
        {
            end = entry.end().min(within.end);
        }
        start..end
    }

    /// Plans a read, and counts it as a use of its segments. None: a byte is missing.
    pub(super) fn pieces(&mut self, mut key: Key, end: u64) -> Option<Vec<Piece>> {
        let mut pieces = Vec::new();
        while key.offset < end {
            let (entry, number) = self.covering(key)?;
            let segment = self.segments.get_mut(&number)?;
            segment.last_use = self.replacement.tick();
            let next = entry.end().min(end);
            let range = (key.offset - entry.key.offset) as usize..(next - entry.key.offset) as usize;

            pieces.push(Piece { segment: segment.name, entry, range });
            key.offset = next;
        }
        Some(pieces)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = Key { chunk: 1, nonce: 2, offset: 0 };

    /// Each record is in a segment of its own.
    fn index_of(records: &[(u64, u32)]) -> Index {
        let mut index = Index::new();
        for (number, &(offset, len)) in (0..).zip(records) {
            let name = SegmentName { number, scope: 0, is_encrypted: false };
            index.set_space(name, 10);
            index.insert(name, Entry { key: KEY.at(offset), position: 0, len });
        }
        index
    }

    #[test]
    fn a_read_spans_records_but_no_gap_and_no_other_nonce() {
        let mut index = index_of(&[(12, 2), (10, 10), (15, 15), (31, 9)]);
        let pieces = index.pieces(KEY.at(13), 25).unwrap();
        assert_eq!(pieces.into_iter().map(|piece| piece.range).collect::<Vec<_>>(), [3..10, 5..10]);
        assert!(index.pieces(KEY.at(25), 35).is_none());
        assert!(index.pieces(Key { nonce: 3, ..KEY.at(32) }, 33).is_none());
        assert_eq!(index.stretch(KEY.at(22), &(0..99)), 10..30);
        assert_eq!(index.stretch(KEY.at(22), &(11..23)), 11..23);

        index.forget(KEY.at(16), 17);
        assert_eq!(index.record_count(), 1);
    }

    #[test]
    fn the_segment_that_was_not_read_goes_first() {
        let mut index = index_of(&[(0, 10), (10, 10)]);
        index.pieces(KEY, 5).unwrap();

        let victim = index.segments().next().unwrap();
        index.remove_segment(victim);
        assert_eq!((index.used(), index.stretch(KEY, &(0..99))), (10, 0..10));
    }
}
