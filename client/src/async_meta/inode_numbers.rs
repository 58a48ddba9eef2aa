//! Inode number preallocation: ranges that the master has reserved for this session, so that a create needs
//! no round trip. No I/O.

use dfs_proto::SessionId;
use dfs_proto::limits::RESERVED_BUCKETS_MAX;
use std::collections::VecDeque;
use std::ops::Range;

/// The client reserves more when fewer than this are left, or fewer than the last reservation gave. The
/// request queues behind all the creates that use numbers meanwhile.
const FEW: u64 = 256;

/// The reserved inode numbers of the current session, and the state of the next reservation.
#[derive(Debug, Default)]
pub(crate) struct InodeNumbers {
    ranges: VecDeque<Range<u64>>,
    session: Option<SessionId>,
    /// How many buckets the current or last reservation requested.
    buckets: u32,
    requesting: bool,
    came_last: u64,
}

impl InodeNumbers {
    /// The next number, which [`InodeNumbers::used`] consumes, and how many buckets to reserve now.
    pub fn next(&mut self, session: SessionId) -> (Option<u64>, Option<u32>) {
        if self.session != Some(session) {
            self.ranges.clear();
        }
        let left: u64 = self.ranges.iter().map(|range| range.end - range.start).sum();
        let must_request = !self.requesting && left < self.came_last.max(FEW);
        if must_request {
            self.requesting = true;
            self.buckets = (self.buckets * 2).clamp(1, RESERVED_BUCKETS_MAX);
        }
        (self.ranges.front().map(|range| range.start), must_request.then_some(self.buckets))
    }

    /// Consumes the number that [`InodeNumbers::next`] returned last.
    pub fn used(&mut self) {
        if let Some(range) = self.ranges.front_mut() {
            range.start += 1;
            if range.is_empty() {
                self.ranges.pop_front();
            }
        }
    }

    /// Takes the result of a reservation for this session. `range` is `None` if it failed.
    pub fn answered(&mut self, session: SessionId, range: Option<Range<u64>>) {
        self.requesting = false;
        let Some(range) = range else { return };
        if self.session != Some(session) {
            self.ranges.clear();
            self.session = Some(session);
        }
        self.came_last = range.end - range.start;
        self.ranges.push_back(range);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: SessionId = SessionId(7);

    #[test]
    fn thousands_of_creates_during_a_refill_do_not_exhaust_the_numbers() {
        let mut numbers = InodeNumbers::default();
        let mut end = 0;
        let (none, mut wanted) = numbers.next(SESSION);
        assert_eq!((none, wanted), (None, Some(1)));

        // The answer arrives when only a quarter is left of the numbers that were available at the request.
        let mut due = 0;
        for made in 0..40_000 {
            if made == due
                && let Some(buckets) = wanted.take()
            {
                let from = end;
                end += u64::from(buckets) * 256;
                numbers.answered(SESSION, Some(from..end));
            }

            let (next, more) = numbers.next(SESSION);
            assert_eq!(next, Some(made), "it ran out");
            numbers.used();
            if more.is_some() {
                wanted = more;
                due = made + (end - made) * 3 / 4;
            }
        }
    }

    #[test]
    fn another_session_does_not_get_them() {
        let mut numbers = InodeNumbers::default();
        numbers.next(SESSION);
        numbers.answered(SESSION, Some(0..256));
        assert_eq!(numbers.next(SESSION).0, Some(0));
        assert_eq!(numbers.next(SessionId(8)).0, None);
        numbers.answered(SessionId(8), None);
        assert_eq!(numbers.next(SessionId(8)), (None, Some(4)));
        numbers.answered(SessionId(8), Some(512..1024));
        assert_eq!(numbers.next(SessionId(8)).0, Some(512));
    }
}
