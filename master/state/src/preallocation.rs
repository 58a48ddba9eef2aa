//! Preallocation: the ranges of a file that fallocate(2) has covered, from feature level 2.
//!
//! They reserve no space. They make `st_blocks` and quotas count their holes, like the unwritten extents of a
//! local file system. A write inside a range changes one counter and splits nothing, so the inode's row stays
//! small.

use dfs_proto::v1;
use std::ops::Range;

/// The most ranges of one file. Beyond it, a further range is not recorded and a punched hole stays counted.
const RANGES_MAX: usize = 128;

/// A file's preallocated ranges. They are dropped when they contain no hole any more.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Preallocation {
    /// In file order, neither empty nor adjacent.
    ranges: Vec<Range<u64>>,
    /// The bytes in `ranges` that no slice maps.
    unwritten: u64,
}

fn len(range: &Range<u64>) -> u64 {
    range.end.saturating_sub(range.start)
}

impl Preallocation {
    pub fn from_row(row: Option<v1::PreallocationRow>) -> Self {
        let v1::PreallocationRow { ranges, unwritten } = row.unwrap_or_default();
        Self { ranges: ranges.iter().map(|range| range.start..range.end).collect(), unwritten }
    }

    pub fn to_row(&self) -> Option<v1::PreallocationRow> {
        let ranges = self.ranges.iter().map(|range| v1::ByteRange { start: range.start, end: range.end });
        (!self.is_empty())
            .then(|| v1::PreallocationRow { ranges: ranges.collect(), unwritten: self.unwritten })
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.unwritten == 0
    }

    pub fn unwritten(&self) -> u64 {
        self.unwritten
    }

    /// How many bytes of `range` are preallocated.
    pub fn overlap(&self, range: &Range<u64>) -> u64 {
        let parts = self.ranges.iter().map(|own| len(&(own.start.max(range.start)..own.end.min(range.end))));
        parts.fold(0, u64::saturating_add)
    }

    /// How many preallocated bytes slices map.
    pub fn written(&self) -> u64 {
        self.overlap(&(0..u64::MAX)).saturating_sub(self.unwritten)
    }

    /// How many bytes of `range` are not preallocated.
    pub fn outside(&self, range: &Range<u64>) -> u64 {
        len(range).saturating_sub(self.overlap(range))
    }

    /// Adds a range. Slices map `written` of its bytes that were not preallocated before.
    pub fn add(&mut self, range: Range<u64>, written: u64) {
        let holes = self.outside(&range).saturating_sub(written);
        let first = self.ranges.partition_point(|own| own.end < range.start);
        let touched = self.ranges[first..].partition_point(|own| own.start <= range.end);
        let exceeds_limit = touched == 0 && self.ranges.len() >= RANGES_MAX;
        if holes == 0 || exceeds_limit {
            return;
        }

        let merge = |all: Range<u64>, own: Range<u64>| all.start.min(own.start)..all.end.max(own.end);
        let merged = self.ranges.drain(first..first + touched).fold(range, merge);
        self.ranges.insert(first, merged);
        self.unwritten = self.unwritten.saturating_add(holes);
    }

    /// Removes a range, which must be a hole.
    pub fn remove(&mut self, hole: &Range<u64>) {
        let parts = |own: &Range<u64>| [own.start..own.end.min(hole.start), own.start.max(hole.end)..own.end];
        let ranges: Vec<_> = self.ranges.iter().flat_map(parts).filter(|part| !part.is_empty()).collect();
        if ranges.len() <= RANGES_MAX {
            let removed = self.overlap(hole);
            self.ranges = ranges;
            self.reduce(removed);
        }
    }

    /// A slice now maps a range that was a hole.
    pub fn mapped(&mut self, range: &Range<u64>) {
        self.reduce(self.overlap(range));
    }

    /// A range that a slice mapped is now a hole.
    pub fn unmapped(&mut self, range: &Range<u64>) {
        self.unwritten = self.unwritten.saturating_add(self.overlap(range));
    }

    fn reduce(&mut self, bytes: u64) {
        self.unwritten = self.unwritten.saturating_sub(bytes);
        if self.unwritten == 0 {
            self.ranges.clear();
        }
    }

    /// Whether the ranges are well-formed, and the counter agrees with the ranges that the file's slices map.
    pub fn is_consistent(&self, slices: impl Iterator<Item = Range<u64>>) -> bool {
        let ordered = self.ranges.is_sorted_by(|before, after| before.end < after.start);
        let written = slices.map(|slice| self.overlap(&slice)).fold(0, u64::saturating_add);
        ordered
            && self.ranges.iter().all(|range| !range.is_empty())
            && self.overlap(&(0..u64::MAX)).checked_sub(written) == Some(self.unwritten)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_ranges_is_bounded() {
        let mut all = Preallocation::default();
        for at in 0..2 * RANGES_MAX as u64 {
            all.add(10 * at..10 * at + 5, 0);
        }
        let full = all.clone();
        assert_eq!((all.ranges.len(), all.unwritten), (RANGES_MAX, 5 * RANGES_MAX as u64));
        all.remove(&(1..2));
        assert_eq!(all, full, "that would split a range");
        all.add(5..10, 0);
        all.remove(&(1..2));
        assert_eq!((&all.ranges[..2], all.unwritten), (&[0..1, 2..15][..], full.unwritten + 4));
        assert!(all.is_consistent(std::iter::empty()));
        assert_eq!(Preallocation::from_row(all.to_row()), all);
    }
}
