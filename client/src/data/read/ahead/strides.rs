//! Strided readahead: follows a reader of every nth record, and fetches its next records alone. No I/O.

use crate::data::read::readahead::Limits;
use std::ops::Range;

/// With shorter gaps between the records, fetching everything is cheaper.
const GAP_MIN: u64 = 32 << 10;
/// The reads at equal distances that make a pattern.
const READS_MIN: u64 = 3;
/// A reader gets at most this many records in advance for each that it has read, and this many in all.
const GROWTH: u64 = 4;
const RECORDS_MAX: u64 = 256;
/// The most records of all readers that readahead may span. Each may be a slice of the cached layout.
const SPAN_RECORDS: u64 = 2048;

/// `count` records at equal distances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Records {
    start: u64,
    length: u64,
    period: u64,
    count: u64,
}

impl Records {
    pub fn iter(self) -> impl Iterator<Item = Range<u64>> {
        (0..self.count)
            .map(move |nth| self.start + nth * self.period)
            .map(move |start| start..start + self.length)
    }

    /// From the first to the last.
    pub fn span(self) -> Range<u64> {
        self.start..self.iter().last().map_or(self.start, |last| last.end)
    }
}

/// The last reads of an open file.
#[derive(Debug, Default)]
pub struct Strides {
    last: Range<u64>,
    period: u64,
    reads: u64,
    /// How many records after the last read have been fetched.
    ahead: u64,
}

impl Strides {
    /// Records a read in a file of `size` bytes. Returns the records to fetch, if the reads are strided.
    pub fn plan(&mut self, read: &Range<u64>, size: u64, limits: Limits) -> Option<Records> {
        let length = read.end - read.start;
        let period = read.start.saturating_sub(self.last.start);
        if period == self.period && length == self.last.end - self.last.start {
            self.reads += 1;
            self.ahead = self.ahead.saturating_sub(1);
        } else {
            *self = Self { period, reads: 2, ..Self::default() };
        }
        self.last = read.clone();

        let gap = period.saturating_sub(length);
        if self.reads < READS_MIN || length == 0 || gap < GAP_MIN.max(length / 2) {
            return None;
        }

        let in_memory = limits.stream.min(limits.file) / length;
        let in_layout = (SPAN_RECORDS * length.max(GAP_MIN) / period).max(1);
        let in_file = size.saturating_sub(read.end) / period;
        let window = (self.reads * GROWTH).min(RECORDS_MAX).min(in_memory).min(in_layout).min(in_file);

        let start = read.start.saturating_add((self.ahead + 1).saturating_mul(period));
        let count = window.saturating_sub(self.ahead).min(limits.fetchable / length);
        self.ahead += count;
        Some(Records { start, length, period, count })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits =
        Limits { stream: 16 << 20, waiting_stream: 16 << 20, file: 64 << 20, fetchable: u64::MAX };

    /// The records that are fetched in advance.
    fn fetched(reads: impl Iterator<Item = Range<u64>>, size: u64) -> Vec<Range<u64>> {
        let mut strides = Strides::default();
        reads.filter_map(|read| strides.plan(&read, size, LIMITS)).flat_map(Records::iter).collect()
    }

    #[test]
    fn every_later_record_is_fetched_once_and_nothing_else() {
        let records = || (0..700).map(|nth| (4 * nth + 1) * 47008..(4 * nth + 2) * 47008);
        assert_eq!(fetched(records(), 2800 * 47008), records().skip(3).collect::<Vec<_>>());
    }

    #[test]
    fn short_gaps_and_irregular_reads_are_no_strides() {
        assert_eq!(fetched((0..99).map(|nth| nth * 8192..nth * 8192 + 4096), u64::MAX), []);
        assert_eq!(fetched((1..99).map(|nth| nth * nth * 99_999..nth * nth * 99_999 + 4096), u64::MAX), []);
    }
}
