//! Readahead: detects sequential access to an open file and sizes the window. No I/O.

use parking_lot::Mutex;
use std::ops::Range;

/// Reads are fetched in blocks of this many bytes of the file, so that later reads find them.
pub const BLOCK: u64 = 1 << 20;
/// The kernel sends the reads of one sequential reader a little out of order.
const SLACK: u64 = 1 << 20;
/// The first window.
const WINDOW_MIN: u64 = BLOCK;
/// The window doubles at most once for this many bytes, however short the reads are.
const STRIDE: u64 = 128 << 10;

/// The readahead state of one open file. The default is a newly opened file.
#[derive(Debug, Default)]
pub struct ReadState(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    /// Where the next read of a sequential reader begins.
    next: u64,
    /// The window size. 0: no readahead yet.
    window: u64,
    /// Readahead has been issued up to this offset.
    ahead_to: u64,
    /// The last read was far from the one before it.
    has_jumped: bool,
}

/// What to fetch for one read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Whether whole blocks are worth fetching.
    pub sequential: bool,
    /// What to fetch ahead; may be empty.
    pub ahead: Range<u64>,
}

impl ReadState {
    /// Records a read of `[offset, end)` in a file of `size` bytes. `most` limits the window.
    pub fn plan(&self, offset: u64, end: u64, size: u64, most: u64) -> Plan {
        let mut ahead = self.0.lock();
        let is_near = offset <= ahead.next.saturating_add(SLACK) && end.saturating_add(SLACK) >= ahead.next;
        // A random reader lands near its last read by chance, but hardly twice in a row.
        let sequential = is_near && (!ahead.has_jumped || offset == ahead.next);
        ahead.has_jumped = false;
        if !sequential {
            *ahead = Window { next: end, window: 0, ahead_to: 0, has_jumped: !is_near };
            return Plan { sequential, ahead: 0..0 };
        }

        if end > ahead.next {
            // The window grows only as the program reads on, so reading one header costs one block.
            if ahead.next != 0 && end / STRIDE > ahead.next / STRIDE {
                ahead.window = (ahead.window * 2).max(WINDOW_MIN).min(most);
            }
            ahead.next = end;
        }

        let from = ahead.ahead_to.max(end.next_multiple_of(BLOCK));
        let to = end.saturating_add(ahead.window).checked_next_multiple_of(BLOCK).unwrap_or(size).min(size);
        if ahead.window == 0 || most < BLOCK || to <= from {
            return Plan { sequential, ahead: 0..0 };
        }

        ahead.ahead_to = to;
        Plan { sequential, ahead: from..to }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_sequential_reader_gets_a_growing_window_and_every_block_once() {
        let state = ReadState::default();
        let size = 100 * MIB;
        let step = 128 << 10;
        let mut fetched = MIB;
        let mut offset = 0;
        let mut longest = 0;

        while offset < size {
            let plan = state.plan(offset, offset + step, size, 16 * MIB);
            assert!(plan.sequential);
            if !plan.ahead.is_empty() {
                assert_eq!(plan.ahead.start, fetched, "without gaps and without repetitions");
                assert_eq!(plan.ahead.start % BLOCK, 0);
                fetched = plan.ahead.end;
            }
            longest = longest.max(fetched.saturating_sub(offset));
            offset += step;
        }

        assert_eq!(fetched, size);
        assert!(longest > 15 * MIB && longest <= 18 * MIB);
    }

    #[test]
    fn short_reads_open_the_window_by_their_bytes_and_not_by_their_number() {
        let state = ReadState::default();
        let ahead_to = |pages: Range<u64>| {
            pages.map(|page| state.plan(page << 12, (page + 1) << 12, 100 * MIB, 16 * MIB).ahead.end).max()
        };
        assert_eq!(ahead_to(0..16), Some(0), "a header costs one block");
        assert_eq!(ahead_to(16..256), Some(17 * MIB));
    }

    #[test]
    fn a_random_reader_reads_nothing_ahead() {
        let state = ReadState::default();
        for offset in [50 * MIB, 10 * MIB, 70 * MIB, 30 * MIB] {
            let plan = state.plan(offset, offset + 4096, 100 * MIB, 16 * MIB);
            assert_eq!(plan, Plan { sequential: false, ahead: 0..0 });
        }
        // A sequential read from there is detected.
        assert!(state.plan(30 * MIB + 4096, 30 * MIB + 8192, 100 * MIB, 16 * MIB).sequential);
    }

    #[test]
    fn one_nearby_read_is_chance_and_two_are_a_stride() {
        let state = ReadState::default();
        let plans = [5000, 5010, 900, 910, 920]
            .map(|page| state.plan(page << 12, (page + 1) << 12, 100 * MIB, 16 * MIB).sequential);
        assert_eq!(plans, [false, false, false, false, true]);
    }

    #[test]
    fn without_memory_for_a_block_nothing_is_read_ahead() {
        let state = ReadState::default();
        for at in 0..8 {
            assert!(state.plan(at * MIB, (at + 1) * MIB, 100 * MIB, MIB / 4).ahead.is_empty());
        }
    }

    #[test]
    fn the_end_of_the_file_ends_the_window() {
        let state = ReadState::default();
        state.plan(0, MIB, 3 * MIB + 5, 16 * MIB);
        assert_eq!(state.plan(MIB, 2 * MIB, 3 * MIB + 5, 16 * MIB).ahead, 2 * MIB..3 * MIB);
        assert_eq!(state.plan(2 * MIB, 3 * MIB, 3 * MIB + 5, 16 * MIB).ahead, 3 * MIB..3 * MIB + 5);
        assert_eq!(state.plan(3 * MIB, 3 * MIB + 5, 3 * MIB + 5, 16 * MIB).ahead, 0..0);
    }
}
