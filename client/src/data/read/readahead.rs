//! Readahead: follows the sequential streams in an open file, and decides what to fetch for them. No I/O.
//!
//! What a stream gets beyond a read grows with what it has read before:
//!
//! | read before | a miss fetches to a multiple of | in advance |
//! |---|---|---|
//! | nothing, in the middle of a file | only the read | nothing |
//! | under 32 KiB | 64 KiB | nothing |
//! | under 256 KiB | 128 to 512 KiB | nothing |
//! | more | 1 MiB | at most four times as much |
//!
//! A window exceeds [`WINDOW`] only while the program waits for the cluster. Otherwise it would fill the cache
//! with data that is read much later.

use super::ahead::strides::{Records, Strides};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

/// No fetch crosses a multiple of this many bytes of the file, so that later reads find whole blocks.
pub const BLOCK: u64 = 1 << 20;
/// The usual limit of a stream's window, which keeps the disks of three replicas busy.
pub const WINDOW: u64 = 16 << 20;
/// Each wait widens a file's windows by one part in this many, and they shrink by that part of what is read.
const WIDENING: u64 = 4;
/// A shorter fetch would cost about as much.
const FETCH_MIN: u64 = 64 << 10;
/// A stream gets at most this many bytes in advance for each that it has read.
const GROWTH: u64 = 4;
/// The window doubles at most once for this many bytes, however short the reads are. A read this close to a
/// stream belongs to it.
const STRIDE: u64 = 128 << 10;
/// The streams of one open file. With more, a random read would often land beside one.
const STREAMS_MAX: usize = 16;
/// A stream that had none of this many last reads of its file has probably ended.
const IDLE_READS: u64 = 4 * STREAMS_MAX as u64;
/// The most files that get a whole block in vain when a program begins to read only headers.
const WHOLE_FILES_MAX: u8 = 8;

/// The readahead state of one open file. The default is a newly opened file.
#[derive(Debug, Default)]
pub struct ReadState(Mutex<Streams>);

#[derive(Debug, Default)]
struct Streams {
    all: Vec<Stream>,
    reads: u64,
    /// By how much waits have widened the windows.
    widening: u64,
    /// The same after the last read. A falling limit leaves it, or the link would idle while the window drains.
    used_widening: u64,
    strides: Strides,
}

#[derive(Debug, Default)]
struct Stream {
    /// The end of its last read, and of its furthest.
    next: u64,
    reached: u64,
    /// The bytes that it has read, and those that it is expected to read.
    used: u64,
    expected: u64,
    /// Its reads are no coincidence. A random reader lands near an earlier read by chance, but hardly twice.
    is_confirmed: bool,
    /// [`WholeFiles`] is to learn whether it reads all of the first block.
    is_watched: bool,
    /// The range that the program has announced.
    bounds: Option<Range<u64>>,
    /// The last [`Plan::fetch`].
    fetch: Range<u64>,
    /// The window size. 0: no readahead yet.
    window: u64,
    /// Readahead has been issued up to this offset.
    ahead_to: u64,
    /// The number of its last read among those of the file.
    last_read: u64,
}

/// Predicts from a client's last files whether the next one is read beyond its header. A program that reads
/// whole files would otherwise wait for up to three fetches in each first block.
#[derive(Debug, Default)]
pub struct WholeFiles(AtomicU8);

impl WholeFiles {
    /// The file counts as a header until [`WholeFiles::confirm`].
    fn predict(&self) -> bool {
        self.0.try_update(Relaxed, Relaxed, |score| score.checked_sub(1)).is_ok()
    }

    fn confirm(&self) {
        self.0.update(Relaxed, Relaxed, |score| (score + 2).min(WHOLE_FILES_MAX));
    }
}

/// The most readahead, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub stream: u64,
    /// For a stream whose program waits for the cluster.
    pub waiting_stream: u64,
    /// For all streams of an open file together.
    pub file: u64,
    /// What may be fetched now, beyond what is in flight.
    pub fetchable: u64,
}

/// What to fetch for one read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Whether the read is part of a stream.
    pub sequential: bool,
    /// What to fetch on a miss. It includes the read.
    pub fetch: Range<u64>,
    /// What to fetch ahead; may be empty.
    pub ahead: Range<u64>,
    /// The same for a reader that skips records.
    pub records: Option<Records>,
}

impl ReadState {
    /// The program will read this range in order, and nothing around it.
    pub fn expect(&self, range: Range<u64>) {
        let stream = Stream {
            next: range.start,
            reached: range.start,
            expected: range.end.saturating_sub(range.start),
            is_confirmed: true,
            bounds: Some(range),
            ..Stream::default()
        };
        self.0.lock().add(stream);
    }

    /// A read of a stream has to wait for its data.
    pub fn waits(&self) {
        let mut streams = self.0.lock();
        streams.widening = streams.widening.saturating_add((WINDOW + streams.widening) / WIDENING);
    }

    /// What else to fetch ahead of a stream's last read, while that waits.
    pub fn more_ahead(&self, read: &Range<u64>, size: u64, fetchable: u64) -> Range<u64> {
        let mut streams = self.0.lock();
        let stream = streams.all.iter_mut().find(|stream| stream.next == read.end);
        stream.map_or(0..0, |stream| stream.fill_window(read, size, fetchable))
    }

    /// Records a read in a file of `size` bytes.
    pub fn plan(&self, read: Range<u64>, size: u64, limits: Limits, whole_files: &WholeFiles) -> Plan {
        let mut streams = self.0.lock();
        streams.reads += 1;
        let now = streams.reads;
        let first_block = size.min(BLOCK);

        let known = streams.find(&read);
        let index = known.unwrap_or_else(|| streams.add(Stream::starting(&read, first_block, whole_files)));
        streams.all[index].last_read = now;
        let widening = streams.widening.min(streams.used_widening.max(limits.waiting_stream - limits.stream));
        streams.widening = widening.saturating_sub((read.end - read.start) / WIDENING);
        streams.used_widening = streams.widening;
        let most = (limits.stream + widening).min(streams.share_of(limits.file));

        // Streams that are read in turn keep their distance too.
        let is_contiguous = known.is_some() && read.start == streams.all[index].next;
        let records = if is_contiguous { None } else { streams.strides.plan(&read, size, limits) };

        let stream = &mut streams.all[index];
        let is_lone_range = read.start > 0 && stream.bounds.as_ref() == Some(&read);
        let plan = if (stream.is_confirmed || is_contiguous) && !is_lone_range && records.is_none() {
            Plan {
                sequential: true,
                fetch: stream.fetch_for(&read),
                ahead: stream.ahead_of(&read, size, most, limits.fetchable),
                records: None,
            }
        } else {
            stream.fetch = read.clone();
            Plan { sequential: false, fetch: read.clone(), ahead: 0..0, records }
        };

        stream.is_confirmed |= known.is_some();
        stream.next = read.end;
        stream.reached = stream.reached.max(read.end);
        stream.used = stream.used.saturating_add(read.end - read.start);
        if stream.is_watched && stream.used >= first_block {
            stream.is_watched = false;
            whole_files.confirm();
        }
        plan
    }
}

impl Streams {
    /// The stream that a read continues, or else the longest one near it.
    fn find(&self, read: &Range<u64>) -> Option<usize> {
        let near = self.all.iter().enumerate().filter(|(_, stream)| stream.is_near(read));
        near.max_by_key(|(_, stream)| (stream.next == read.start, stream.used)).map(|(index, _)| index)
    }

    fn add(&mut self, stream: Stream) -> usize {
        if self.all.len() == STREAMS_MAX {
            let oldest = (0..STREAMS_MAX).min_by_key(|index| self.all[*index].last_read).unwrap_or(0);
            self.all.swap_remove(oldest);
        }
        self.all.push(Stream { last_read: self.reads, ..stream });
        self.all.len() - 1
    }

    /// One stream's part of the memory for readahead.
    fn share_of(&self, memory: u64) -> u64 {
        let is_active = |stream: &&Stream| stream.window > 0 && self.reads - stream.last_read < IDLE_READS;
        let active = self.all.iter().filter(is_active).count().max(1);
        (memory / active as u64).max(memory.min(BLOCK))
    }
}

impl Stream {
    fn starting(read: &Range<u64>, first_block: u64, whole_files: &WholeFiles) -> Self {
        let is_at_start = read.start == 0;
        let is_watched = is_at_start && read.end.max(FETCH_MIN) < first_block;
        let expected = if is_watched && whole_files.predict() { BLOCK / GROWTH } else { 0 };
        Self { expected, is_confirmed: is_at_start, is_watched, ..Self::default() }
    }

    /// The kernel sends the reads of one sequential reader a little out of order, and programs skip records.
    fn is_near(&self, read: &Range<u64>) -> bool {
        let slack = self.used.clamp(STRIDE, BLOCK);
        read.start <= self.next.saturating_add(slack) && read.end.saturating_add(slack) >= self.next
    }

    /// How much it may get that it has not asked for.
    fn allowance(&self) -> u64 {
        self.used.max(self.expected).saturating_mul(GROWTH)
    }

    fn fetch_for(&mut self, read: &Range<u64>) -> Range<u64> {
        if self.fetch.start <= read.start && read.end <= self.fetch.end {
            return self.fetch.clone();
        }

        let unit = 1 << self.allowance().clamp(FETCH_MIN, BLOCK).ilog2();
        let mut start = read.start - read.start % unit;
        let mut end = read.end.next_multiple_of(unit);
        if read.start >= self.fetch.start {
            // The unit may have grown since the last fetch.
            start = start.max(self.fetch.end);
        }
        if let Some(bounds) = &self.bounds {
            start = start.max(bounds.start);
            end = end.min(bounds.end);
        }

        self.fetch = start.min(read.start)..end.max(read.end);
        self.fetch.clone()
    }

    fn ahead_of(&mut self, read: &Range<u64>, size: u64, most: u64, fetchable: u64) -> Range<u64> {
        let has_begun = self.used > 0 || self.bounds.is_some();
        if has_begun && read.end / STRIDE > self.reached / STRIDE {
            self.window = (self.window * 2).max(BLOCK).min(self.allowance()).min(most);
        }
        if most < BLOCK { 0..0 } else { self.fill_window(read, size, fetchable) }
    }

    fn fill_window(&mut self, read: &Range<u64>, size: u64, fetchable: u64) -> Range<u64> {
        if self.window < BLOCK {
            return 0..0;
        }

        let last = self.bounds.as_ref().map_or(size, |bounds| bounds.end.min(size));
        let from = self.ahead_to.max(read.end.next_multiple_of(BLOCK));
        let to =
            read.end.saturating_add(self.window).checked_next_multiple_of(BLOCK).unwrap_or(last).min(last);
        let to = to.min(from.saturating_add(fetchable - fetchable % BLOCK));
        if to <= from {
            return 0..0;
        }

        self.ahead_to = to;
        from..to
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1 << 10;
    const MIB: u64 = 1 << 20;
    const LIMITS: Limits =
        Limits { stream: 16 * MIB, waiting_stream: 16 * MIB, file: 64 * MIB, fetchable: u64::MAX };

    #[test]
    fn a_waiting_read_gets_the_readahead_that_the_link_had_no_room_for() {
        let state = ReadState::default();
        let read = 0..MIB;
        state.expect(0..100 * MIB);
        let plan =
            state.plan(read.clone(), 100 * MIB, Limits { fetchable: 0, ..LIMITS }, &WholeFiles::default());
        assert!(plan.ahead.is_empty());

        assert_eq!(state.more_ahead(&read, 100 * MIB, MIB), MIB..2 * MIB);
        assert!(state.more_ahead(&read, 100 * MIB, u64::MAX).is_empty(), "the window is full");
    }

    /// An open file with a cache that keeps everything.
    struct File<'w> {
        state: ReadState,
        whole_files: &'w WholeFiles,
        size: u64,
        limits: Limits,
        fetches: Vec<Range<u64>>,
        misses: usize,
    }

    impl<'w> File<'w> {
        fn open(whole_files: &'w WholeFiles, size: u64) -> Self {
            let state = ReadState::default();
            Self { state, whole_files, size, limits: LIMITS, fetches: Vec::new(), misses: 0 }
        }

        fn has(&self, range: &Range<u64>) -> bool {
            let is_fetched = |at: u64| self.fetches.iter().any(|fetch| fetch.contains(&at));
            is_fetched(range.start) && is_fetched(range.end - 1)
        }

        fn read(&mut self, offset: u64, len: u64) -> Plan {
            let read = offset..(offset + len).min(self.size);
            let plan = self.state.plan(read.clone(), self.size, self.limits, self.whole_files);
            assert!(plan.fetch.start <= read.start && read.end <= plan.fetch.end);
            if !self.has(&read) {
                self.misses += 1;
                self.fetches.push(plan.fetch.start..plan.fetch.end.min(self.size));
            }
            if !plan.ahead.is_empty() {
                self.fetches.push(plan.ahead.clone());
            }
            plan
        }

        fn read_in_steps(&mut self, range: Range<u64>, step: u64) {
            for offset in range.clone().step_by(step as usize) {
                self.read(offset, step.min(range.end - offset));
            }
        }

        fn fetched(&self) -> u64 {
            self.fetches.iter().map(|fetch| fetch.end - fetch.start).sum()
        }
    }

    #[test]
    fn a_sequential_reader_gets_a_growing_window_and_every_byte_once() {
        for step in [4 * KIB, 128 * KIB, MIB] {
            let whole_files = WholeFiles::default();
            let mut file = File::open(&whole_files, 40 * MIB + 5);
            file.read_in_steps(0..8 * MIB, step);
            assert!((23 * MIB..=24 * MIB).contains(&file.fetched()), "{step}: {}", file.fetched());

            file.read_in_steps(8 * MIB..file.size, step);
            assert_eq!(file.fetched(), file.size);
            assert!(file.misses <= 3, "{step}: {}", file.misses);
        }
    }

    #[test]
    fn what_is_fetched_is_in_proportion_to_what_is_read() {
        for start in [0, 50 * MIB + 12 * KIB] {
            for (len, most) in [(4, 64), (32, 64), (128, 384), (256, 1024), (1024, 6 * 1024)] {
                let whole_files = WholeFiles::default();
                let mut file = File::open(&whole_files, 100 * MIB);
                file.read_in_steps(start..start + len * KIB, 4 * KIB);
                assert!(file.fetched() <= most * KIB, "{len} KiB at {start}: {:?}", file.fetches);
            }
        }
    }

    #[test]
    fn the_first_fetch_follows_how_the_last_files_were_read() {
        let whole_files = WholeFiles::default();
        let read = |len: u64| {
            let mut file = File::open(&whole_files, 900 * KIB);
            file.read_in_steps(0..len, 4 * KIB);
            (file.misses, file.fetched())
        };

        let whole: Vec<usize> = (0..20).map(|_| read(900 * KIB).0).collect();
        assert!(whole[0] == 3 && whole[1..] == [1; 19], "{whole:?}");
        let headers: Vec<u64> = (0..20).map(|_| read(4 * KIB).1).collect();
        assert_eq!(headers[usize::from(WHOLE_FILES_MAX)..], [FETCH_MIN; 12]);
    }

    #[test]
    fn interleaved_streams_each_get_a_window_within_the_limit_of_the_file() {
        let whole_files = WholeFiles::default();
        let mut file = File::open(&whole_files, 800 * MIB);
        for offset in (0..20 * MIB).step_by(128 << 10) {
            for stream in 0..8 {
                file.read(stream * 100 * MIB + offset, 128 * KIB);
            }
        }

        assert!(file.misses <= 8 * 3, "{}", file.misses);
        assert_eq!(file.fetched(), 8 * 20 * MIB + LIMITS.file);
    }

    #[test]
    fn a_random_reader_gets_little_more_than_it_reads() {
        for len in [4 * KIB, 128 * KIB] {
            let whole_files = WholeFiles::default();
            let mut file = File::open(&whole_files, 1024 * MIB);
            let mut at: u64 = 12345;
            for _ in 0..1000 {
                at = at.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                file.read((at >> 34) / len * len, len);
            }
            assert!(file.fetched() < 1100 * len, "{len}: {}", file.fetched());
        }
    }

    #[test]
    fn one_nearby_read_is_chance_and_two_are_a_stride() {
        let whole_files = WholeFiles::default();
        let mut file = File::open(&whole_files, 100 * MIB);
        let plans = [5000, 5010, 900, 910, 920, 100, 105, 110].map(|page| file.read(page << 12, 4 * KIB));
        assert_eq!(plans.iter().position(|plan| plan.records.is_some()), Some(4));
        assert_eq!(plans.iter().position(|plan| plan.sequential), Some(7), "short gaps are fetched too");
    }

    #[test]
    fn a_reader_that_goes_backwards_gets_whole_blocks() {
        let whole_files = WholeFiles::default();
        let mut file = File::open(&whole_files, 20 * MIB);
        for step in (0..160).rev() {
            assert!(file.read(step * 128 * KIB, 128 * KIB).ahead.is_empty());
        }
        assert!(file.misses <= 22, "{}", file.misses);
    }

    #[test]
    fn an_announced_range_is_fetched_exactly() {
        for range in [0..100, 5000..9000, MIB..9 * MIB, 7..3 * MIB + 1] {
            let whole_files = WholeFiles::default();
            let mut file = File::open(&whole_files, 100 * MIB);
            file.state.expect(range.clone());
            file.read_in_steps(range.clone(), MIB);
            assert_eq!((file.misses, file.fetched()), (1, range.end - range.start), "{range:?}");
        }
    }

    #[test]
    fn without_memory_for_a_block_nothing_is_read_ahead() {
        let whole_files = WholeFiles::default();
        let mut file = File::open(&whole_files, 100 * MIB);
        file.limits.file = MIB / 4;
        assert!((0..8).all(|at| file.read(at * MIB, MIB).ahead.is_empty()));
    }

    #[test]
    fn only_a_stream_that_waits_gets_a_wider_window() {
        let whole_files = WholeFiles::default();
        let mut file = File::open(&whole_files, 2048 * MIB);
        file.limits = Limits { waiting_stream: 128 * MIB, file: 512 * MIB, ..LIMITS };
        let mut window_after = |blocks: Range<u64>, waits: bool| {
            let mut end = 0;
            for block in blocks.clone() {
                end = end.max(file.read(block * MIB, MIB).ahead.end);
                if waits {
                    file.state.waits();
                }
            }
            end / MIB - blocks.end
        };

        assert_eq!(window_after(0..100, false), 16);
        assert_eq!(window_after(100..120, true), 128);
        assert_eq!(window_after(120..700, false), 16);
    }

    #[test]
    fn readahead_that_must_wait_for_the_link_is_not_skipped() {
        let whole_files = WholeFiles::default();
        let mut file = File::open(&whole_files, 64 * MIB);
        file.limits.fetchable = 2 * MIB;
        for block in 0..64 {
            let ahead = file.read(block * MIB, MIB).ahead;
            assert!(ahead.end - ahead.start <= 2 * MIB);
        }
        assert!(file.misses <= 2, "{}", file.misses);
    }
}
