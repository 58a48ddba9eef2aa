//! Predicts the ranges that a program will write next. No I/O.
//!
//! It follows *records*: runs of adjacent writes. The kernel may send one `write` in several parts.

use dfs_proto::limits::RANGES_AHEAD_MAX;
use dfs_proto::v1::RangeRequest;
use std::ops::Range;

/// A prediction covers this many times as much as has come true.
const GROWTH: u64 = 4;
/// The most bytes that are asked for ahead. A writer that needs some of them waits for a callback.
const AHEAD_BYTES_MAX: u64 = 64 << 20;
/// After this many short records in a row without a pattern, a request for each would be slower than taking
/// turns with the whole lease.
const SCATTERED_MAX: u64 = 32;
const SHORT: u64 = 256 << 10;

#[derive(Default)]
pub(in crate::vfs) struct WritePattern {
    /// The current record, and the one before it.
    last: Range<u64>,
    before: Range<u64>,
    /// How many records in a row have kept their distance, and how many short ones have not.
    strided: u64,
    scattered: u64,
}

fn length(range: &Range<u64>) -> u64 {
    range.end - range.start
}

impl WritePattern {
    pub fn wrote(&mut self, write: Range<u64>) {
        if write.start == self.last.end {
            self.last.end = write.end;
            return;
        }

        let is_strided = self.period_to(&write).is_some();
        self.strided = if is_strided { self.strided + 1 } else { 0 };
        self.scattered = if is_strided || length(&self.last) >= SHORT { 0 } else { self.scattered + 1 };
        self.before = std::mem::replace(&mut self.last, write);
    }

    pub fn is_strided(&self) -> bool {
        self.strided > 0
    }

    /// The distance of the records, if a write begins the next one.
    fn period_to(&self, write: &Range<u64>) -> Option<u64> {
        let period = self.last.start.checked_sub(self.before.start)?;
        let record = length(&self.last);
        let is_alike = record == length(&self.before) && length(write) <= record;
        (is_alike && period > record && write.start.checked_sub(self.last.start) == Some(period))
            .then_some(period)
    }

    /// The request for a write that is not empty. None: the whole lease is better.
    pub fn request(&self, write: &Range<u64>) -> Option<RangeRequest> {
        let request = |length: u64, period: u64, ahead: u64| {
            let ahead = u32::try_from(ahead.min(AHEAD_BYTES_MAX / length)).unwrap_or(u32::MAX);
            RangeRequest { start: write.start, length, period, ahead: ahead.min(RANGES_AHEAD_MAX) }
        };

        let record = length(&self.last);
        if let Some(period) = self.period_to(write) {
            return Some(request(record, period, GROWTH * (self.strided + 1)));
        }
        if write.start != self.last.end {
            return (self.scattered < SCATTERED_MAX || record >= SHORT).then(|| request(length(write), 0, 0));
        }

        // A record probably ends where the one before did, and a longer one is a region.
        let ahead = length(&self.before).checked_sub(record + length(write)).unwrap_or(GROWTH * record);
        Some(request(length(write), length(write), ahead / length(write)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangemap::RangeSet;

    /// The requests that writes need, and the bytes that those get. None: they need the whole lease.
    fn cost(writes: impl Iterator<Item = Range<u64>>) -> Option<(usize, u64)> {
        let mut pattern = WritePattern::default();
        let mut held = RangeSet::new();
        let mut requests = 0;
        for write in writes {
            if held.gaps(&write).next().is_some() {
                held.extend(pattern.request(&write)?.wanted());
                requests += 1;
            }
            pattern.wrote(write);
        }
        Some((requests, held.iter().map(length).sum()))
    }

    fn records() -> impl Iterator<Item = Range<u64>> {
        (0..5000).map(|nth| (4 * nth + 1) * 47008..(4 * nth + 2) * 47008)
    }

    #[test]
    fn a_region_needs_few_requests() {
        let (requests, bytes) = cost((1000..2000).map(|mib| mib << 20..(mib + 1) << 20)).unwrap();
        assert!(requests <= 20 && bytes <= 1064 << 20, "{requests} {bytes}");
    }

    #[test]
    fn interleaved_records_leave_the_others_their_bytes() {
        let (requests, bytes) = cost(records()).unwrap();
        assert!(requests <= 12 && bytes <= 6024 * 47008, "{requests} {bytes}");
    }

    #[test]
    fn a_record_may_arrive_in_parts() {
        let in_parts = |Range { start, end }: Range<u64>| {
            let page = start.next_multiple_of(4096);
            [start..page, page..end].into_iter().filter(|part| !part.is_empty())
        };
        let (requests, bytes) = cost(records().flat_map(in_parts)).unwrap();
        assert!(requests <= 14 && bytes <= 6024 * 47008, "{requests} {bytes}");
    }

    #[test]
    fn a_few_scattered_writes_ask_for_nothing_else_and_many_take_turns() {
        let scattered = |count: u64| (1..=count).map(|nth| nth * nth * 100..nth * nth * 100 + 10);
        assert_eq!(cost(scattered(5)), Some((5, 50)));
        assert_eq!(cost(scattered(50)), None);
    }
}
