//! In-flight I/O: the reads and writes that the kernel is waiting for, and the pages that it keeps locked
//! meanwhile.
//!
//! The kernel copies a program's data into its pages before it sends the write, and fills the pages of a read
//! when the reply arrives. Page invalidation must therefore consult this table.

use crate::id_map::IdMap;
use dfs_proto::InodeNo;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// How many completed reads are kept, for writes that the kernel issued earlier and the mount has not seen
/// yet.
const ENDED: usize = 64;
/// Of how many files it is remembered that pages were dropped since a program wrote to them.
const DROPPED: usize = 64;
/// A request that has waited this long may keep waiting for as long as the cluster is unresponsive.
const STUCK: Duration = Duration::from_secs(1);

/// The kernel's page size, in bytes.
pub fn page_size() -> u64 {
    static SIZE: LazyLock<u64> = LazyLock::new(|| {
        // SAFETY: it takes no pointer and has no side effect.
        let size = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        u64::try_from(size).expect("Linux always reports its page size")
    });
    *SIZE
}

/// Every page of a file.
pub fn all_pages() -> Range<u64> {
    0..u64::MAX / page_size()
}

/// A request that has no reply yet.
struct InflightRequest {
    id: u64,
    began: Instant,
    range: Range<u64>,
    /// Of a read: it was left out when pages were dropped. None: it is a write.
    left_out: Option<bool>,
    /// Of a write: a read of its pages has ended since it began.
    is_overtaken: bool,
    /// For a write: whether the kernel keeps a partly written last page locked. A page that was already
    /// cached is not locked, and can be read meanwhile. None: not probed yet.
    locks_last_page: Option<bool>,
}

/// Whether some page is in both ranges of bytes.
fn share_a_page(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start / page_size() < other.end.div_ceil(page_size())
        && other.start / page_size() < one.end.div_ceil(page_size())
}

impl InflightRequest {
    fn is_write(&self) -> bool {
        self.left_out.is_none()
    }

    /// The part of its range that is in the last page.
    fn last_page(&self) -> Range<u64> {
        let last = self.range.end.saturating_sub(1) / page_size() * page_size();
        self.range.start.max(last)..self.range.end
    }

    /// The pages that the kernel holds locked for it: of a read all, of a write the last one if it writes a
    /// part of it.
    fn pages(&self) -> Range<u64> {
        let first = self.range.start / page_size();
        let end = self.range.end.div_ceil(page_size());
        let last = end.saturating_sub(1);
        match self.left_out {
            Some(_) => first..end,
            None if self.locks_last_page == Some(false) => end..end,
            // To write it whole takes more than to write up to its end.
            None if self.range.start <= last * page_size() && self.range.end == end * page_size() => end..end,
            None => last..end,
        }
    }
}

/// The reads and writes in flight.
#[derive(Default)]
pub struct InflightIo {
    table: Mutex<InflightTable>,
    /// One has begun.
    begun: Notify,
}

#[derive(Default)]
struct InflightTable {
    waiting: IdMap<InodeNo, Vec<InflightRequest>>,
    /// The last reads that have ended: their numbers, inodes and ranges.
    ended: VecDeque<(u64, InodeNo, Range<u64>)>,
    /// Files of which pages were dropped since a program last wrote to them.
    dropped: VecDeque<InodeNo>,
}

impl InflightTable {
    fn of(&mut self, ino: InodeNo) -> impl Iterator<Item = &mut InflightRequest> {
        self.waiting.get_mut(&ino).into_iter().flatten()
    }

    fn end(&mut self, ino: InodeNo, id: u64) {
        let Some(waiting) = self.waiting.get_mut(&ino) else { return };
        if let Some(at) = waiting.iter().position(|other| other.id == id) {
            let ended = waiting.swap_remove(at);
            if ended.left_out.is_some() {
                for write in waiting
                    .iter_mut()
                    .filter(|other| other.is_write() && share_a_page(&other.range, &ended.range))
                {
                    write.is_overtaken = true;
                    // Else the kernel would not have read it. A read from before the write may have been
                    // given up, and the page be held for the write by now.
                    if id > write.id && share_a_page(&write.last_page(), &ended.range) {
                        write.locks_last_page = Some(false);
                    }
                }

                self.ended.truncate(ENDED - 1);
                self.ended.push_front((id, ino, ended.range));
            }
        }

        if waiting.is_empty() {
            self.waiting.remove(&ino);
        }
    }

    /// Whether a read of its pages may have ended already that the kernel began when it had the program's
    /// bytes in them.
    fn was_overtaken(&mut self, ino: InodeNo, id: u64, range: &Range<u64>) -> bool {
        // It takes them page by page, and asks for the write when it has all: if pages were dropped
        // meanwhile, it may have asked for a read of the first ones before that.
        let at = self.dropped.iter().position(|of| *of == ino);
        let dropped = at.and_then(|at| self.dropped.remove(at)).is_some();
        let mut later = self.ended.iter().filter(|(read, of, _)| *read > id || dropped && *of == ino);
        later.clone().count() == ENDED || later.any(|(_, of, read)| *of == ino && share_a_page(read, range))
    }

    /// A write has been made: reads of its pages that are under way begin again.
    fn restart_reads(&mut self, ino: InodeNo, range: &Range<u64>) {
        for read in self.of(ino).filter(|other| share_a_page(&other.range, range)) {
            read.left_out = read.left_out.map(|_| true);
        }
    }
}

impl InflightIo {
    fn lock(&self) -> MutexGuard<'_, InflightTable> {
        self.table.lock()
    }

    /// The kernel is about to drop pages of a file to which a program may be writing.
    pub fn pages_dropped(&self, ino: InodeNo) {
        let mut table = self.lock();
        if !table.dropped.contains(&ino) {
            table.dropped.truncate(DROPPED - 1);
            table.dropped.push_front(ino);
        }
    }

    /// A write begins to wait; `id` is its request's number.
    pub fn begin_write(&self, ino: InodeNo, id: u64, range: Range<u64>) {
        let mut table = self.lock();
        let is_overtaken = table.was_overtaken(ino, id, &range);
        let write = InflightRequest {
            id,
            began: Instant::now(),
            range,
            left_out: None,
            is_overtaken,
            locks_last_page: None,
        };
        table.waiting.entry(ino).or_default().push(write);
        drop(table);
        self.begun.notify_waiters();
    }

    /// A read begins.
    pub fn begin_read(&self, ino: InodeNo, id: u64, range: Range<u64>) {
        let left_out = Some(false);
        let is_overtaken = false;
        let read = InflightRequest {
            id,
            began: Instant::now(),
            range,
            left_out,
            is_overtaken,
            locks_last_page: None,
        };
        self.lock().waiting.entry(ino).or_default().push(read);
        self.begun.notify_waiters();
    }

    /// A request is about to be answered, or will never be.
    pub fn end(&self, ino: InodeNo, id: u64) {
        self.lock().end(ino, id);
    }

    /// Returns when the next one has begun.
    pub fn next_begin(&self) -> Notified<'_> {
        self.begun.notified()
    }

    /// Whether the kernel may keep pages of a file locked.
    pub fn has_any(&self, ino: InodeNo) -> bool {
        self.lock().waiting.contains_key(&ino)
    }

    /// A read is about to fetch its data, so earlier invalidations do not concern it.
    pub fn restart_read(&self, ino: InodeNo, id: u64) {
        if let Some(read) = self.lock().of(ino).find(|other| other.id == id) {
            read.left_out = Some(false);
        }
    }

    /// A read has its data. True: the data is `is_valid` and the reply follows, so page invalidation now
    /// waits for that reply. False: the read must restart.
    pub fn end_read_if(&self, ino: InodeNo, id: u64, is_valid: impl FnOnce() -> bool) -> bool {
        let mut table = self.lock();
        let left_out = table.of(ino).find(|other| other.id == id).and_then(|read| read.left_out.as_mut());
        if left_out.is_some_and(std::mem::take) || !is_valid() {
            return false;
        }
        table.end(ino, id);
        true
    }

    /// A write that waited has been made. Answers whether a read of its pages has ended since the kernel
    /// asked for it. The program's bytes were in the kernel's pages by then, so these must have been dropped,
    /// and the read has brought old ones.
    pub fn written(&self, ino: InodeNo, id: u64) -> bool {
        let mut table = self.lock();
        let Some(write) = table.of(ino).find(|other| other.id == id) else { return false };
        let range = write.range.clone();
        let is_overtaken = write.is_overtaken;
        table.restart_reads(ino, &range);
        is_overtaken
    }

    /// The same of a write that did not wait.
    pub fn written_at_once(&self, ino: InodeNo, id: u64, range: &Range<u64>) -> bool {
        let mut table = self.lock();
        table.restart_reads(ino, range);
        table.was_overtaken(ino, id, range)
    }

    /// Records whether the kernel keeps a write's last page locked.
    pub fn record_probe(&self, ino: InodeNo, id: u64, locks_last_page: bool) {
        if let Some(write) = self.lock().of(ino).find(|other| other.id == id) {
            write.locks_last_page = Some(locks_last_page);
        }
    }

    /// The pages that the kernel may hold locked for requests of an inode, to be left out; in order, apart
    /// from each other.
    ///
    /// # Errors
    /// Writes of which it is to be found out first whether the kernel holds a page for them, and where that
    /// page is. Not those that are stuck: the thread that tries would be, too, with the device open, and the
    /// mount could not even be ended with SIGKILL.
    pub fn locked_pages(&self, ino: InodeNo) -> Result<Vec<Range<u64>>, Vec<(u64, u64)>> {
        let mut table = self.lock();
        let writes = table.of(ino).filter(|other| other.is_write() && other.locks_last_page.is_none());
        let untried = writes.filter(|write| write.began.elapsed() < STUCK && !write.pages().is_empty());
        let untried: Vec<_> = untried.map(|write| (write.id, write.pages().start * page_size())).collect();
        if !untried.is_empty() {
            return Err(untried);
        }

        let requests = table.of(ino).map(|request| {
            request.left_out = request.left_out.map(|_| true);
            request.pages()
        });
        let mut pages: Vec<Range<u64>> = requests.filter(|pages| !pages.is_empty()).collect();
        pages.sort_unstable_by_key(|pages| (pages.start, pages.end));

        let mut apart: Vec<Range<u64>> = Vec::with_capacity(pages.len());
        for next in pages {
            match apart.last_mut() {
                Some(last) if next.start <= last.end => last.end = last.end.max(next.end),
                _ => apart.push(next),
            }
        }
        Ok(apart)
    }
}

/// What is left of some pages without others, each range as offset and length; length 0: to the end of the
/// file.
pub fn without(all: &Range<u64>, others: &[Range<u64>]) -> Vec<(u64, u64)> {
    let mut ranges = Vec::new();
    let mut at = all.start;
    for pages in others {
        let end = pages.start.min(all.end);
        if end > at {
            ranges.push((at * page_size(), (end - at) * page_size()));
        }
        at = at.max(pages.end);
    }

    if at < all.end {
        ranges.push((
            at * page_size(),
            if all.end == all_pages().end { 0 } else { (all.end - at) * page_size() },
        ));
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_requests_that_wait_are_left_out() {
        let requests = InflightIo::default();
        let ino = InodeNo(3);
        assert_eq!(without(&all_pages(), &requests.locked_pages(ino).unwrap()), [(0, 0)]);
        requests.begin_write(ino, 1, 100..200);
        requests.begin_write(ino, 2, 0..2 * page_size());
        requests.begin_write(ino, 3, page_size()..3 * page_size() + 1);
        assert_eq!(
            requests.locked_pages(ino),
            Err(vec![(1, 0), (3, 3 * page_size())]),
            "the kernel may have had their pages before"
        );

        requests.record_probe(ino, 1, true);
        requests.record_probe(ino, 3, true);
        assert_eq!(requests.locked_pages(ino), Ok(vec![0..1, 3..4]));
        assert_eq!(
            without(&all_pages(), &[0..1, 3..4]),
            [(page_size(), 2 * page_size()), (4 * page_size(), 0)]
        );
        assert_eq!(
            without(&(2..6), &[0..1, 3..4, 8..9]),
            [(2 * page_size(), page_size()), (4 * page_size(), 2 * page_size())]
        );
        assert_eq!(without(&(2..6), &[0..3, 5..9]), [(3 * page_size(), 2 * page_size())]);

        requests.begin_read(ino, 4, 3 * page_size()..10 * page_size());
        assert_eq!(requests.locked_pages(ino), Ok(vec![0..1, 3..10]));
        requests.begin_write(ino, 5, 12 * page_size() - 512..12 * page_size());
        assert_eq!(requests.locked_pages(ino), Err(vec![(5, 11 * page_size())]), "one that came since");

        requests.record_probe(ino, 5, false);
        assert_eq!(requests.locked_pages(ino), Ok(vec![0..1, 3..10]));
        for id in 1..=5 {
            requests.end(ino, id);
        }
        assert!(requests.lock().waiting.is_empty());
    }

    #[test]
    fn a_read_that_was_left_out_begins_again() {
        let requests = InflightIo::default();
        let ino = InodeNo(3);
        requests.begin_read(ino, 1, 0..page_size());
        assert!(!requests.end_read_if(ino, 1, || false), "its lease has ended");
        requests.locked_pages(ino).unwrap();
        assert!(!requests.end_read_if(ino, 1, || true), "what it has may be old");
        assert!(requests.end_read_if(ino, 1, || true));
        assert_eq!(requests.locked_pages(ino), Ok(vec![]), "an invalidation now waits for its reply");
    }

    #[test]
    fn no_thread_waits_in_the_kernel_for_a_stuck_write() {
        let requests = InflightIo::default();
        let ino = InodeNo(3);
        requests.begin_write(ino, 1, 0..100);
        assert_eq!(requests.locked_pages(ino), Err(vec![(1, 0)]));
        requests.lock().of(ino).next().unwrap().began -= STUCK;
        assert_eq!(requests.locked_pages(ino).map(|pages| pages.len()), Ok(1), "the kernel may hold it");
    }

    #[test]
    fn a_write_detects_reads_that_ended_while_it_waited() {
        let requests = InflightIo::default();
        let ino = InodeNo(3);
        requests.begin_write(ino, 1, 0..100);
        requests.begin_read(ino, 2, page_size()..2 * page_size());
        requests.end(ino, 2);
        assert!(!requests.written(ino, 1), "that was another page");
        requests.begin_read(ino, 3, 0..2 * page_size());
        assert!(!requests.written(ino, 1));
        assert!(!requests.end_read_if(ino, 3, || true), "what it has may be from before the write");
        assert!(requests.end_read_if(ino, 3, || true));
        assert!(requests.written(ino, 1), "the kernel keeps what it brought");
        assert_eq!(requests.locked_pages(ino), Ok(vec![]), "a page that was read is not held for the write");
    }

    #[test]
    fn a_page_may_be_held_for_a_write_that_came_after_a_read_was_given_up() {
        let requests = InflightIo::default();
        let ino = InodeNo(3);
        requests.begin_read(ino, 1, 0..page_size());
        requests.begin_write(ino, 2, 0..100);
        requests.end(ino, 1);
        assert_eq!(requests.locked_pages(ino), Err(vec![(2, 0)]));
    }

    #[test]
    fn a_write_detects_later_reads_that_ended_before_it_was_seen() {
        let requests = InflightIo::default();
        let ino = InodeNo(3);
        let other = InodeNo(4);
        let read = |ino, id, at| {
            requests.begin_read(ino, id, at * page_size()..(at + 1) * page_size());
            requests.end(ino, id);
        };
        read(ino, 10, 0);

        let at_once = |id| requests.written_at_once(ino, id, &(0..100));
        assert_eq!((at_once(9), at_once(11)), (true, false));
        requests.begin_write(ino, 9, 0..100);
        assert!(requests.written(ino, 9));

        read(ino, 20, 1);
        read(other, 22, 0);
        assert!(!at_once(15), "other pages, and those of another file");
        requests.begin_read(ino, 24, 0..page_size());
        assert!(!at_once(15));
        assert!(
            !requests.end_read_if(ino, 24, || true),
            "it is under way, and may have what was there before"
        );

        // The kernel may have had its first page, dropped it, and read it again before it asked for the
        // write.
        requests.pages_dropped(ino);
        assert_eq!((at_once(25), at_once(27)), (true, false), "the next one began later");

        (0..ENDED as u64).for_each(|number| read(other, 30 + number, 0));
        assert_eq!((at_once(15), at_once(30)), (true, false), "it may have been one that is forgotten");
    }
}
