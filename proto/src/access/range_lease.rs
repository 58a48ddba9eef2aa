//! The byte ranges of range leases and of the requests for them.

use crate::limits::RANGES_AHEAD_MAX;
use crate::v1::{ByteRange, RangeRequest};
use std::ops::Range;

impl From<Range<u64>> for ByteRange {
    fn from(Range { start, end }: Range<u64>) -> Self {
        Self { start, end }
    }
}

impl ByteRange {
    /// None: it has no bytes.
    #[must_use]
    pub fn bytes(&self) -> Option<Range<u64>> {
        (self.start < self.end).then_some(self.start..self.end)
    }
}

impl RangeRequest {
    /// The range without which the write cannot proceed.
    #[must_use]
    pub const fn needed(&self) -> Range<u64> {
        self.start..self.start.saturating_add(self.length)
    }

    /// That range, and those of the predicted writes. None is empty, and none overlaps another.
    pub fn wanted(&self) -> impl Iterator<Item = Range<u64>> + use<> {
        let Self { start, length, period, ahead } = *self;
        let ahead = if period < length { 0 } else { ahead.min(RANGES_AHEAD_MAX) };
        let starts = (0..=u64::from(ahead)).map(move |nth| start.saturating_add(period.saturating_mul(nth)));
        starts.map(move |start| start..start.saturating_add(length)).filter(|range| !range.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_names_a_bounded_number_of_ranges() {
        let request = RangeRequest { start: 5, length: 2, period: 10, ahead: 2 };
        assert_eq!(request.wanted().collect::<Vec<_>>(), [5..7, 15..17, 25..27]);
        assert_eq!(RangeRequest { ahead: u32::MAX, ..request }.wanted().count(), 1025);
        assert_eq!(RangeRequest { period: 1, ..request }.wanted().count(), 1);
        assert_eq!(RangeRequest { period: u64::MAX, ..request }.wanted().count(), 1);
    }
}
