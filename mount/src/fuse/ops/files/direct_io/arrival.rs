//! Arrival order: lets a reader thread wait until the others have registered every earlier request.
//!
//! The kernel hands requests out in the order of their ids, but a thread can be preempted between its read(2)
//! and its callback. Another thread holds no earlier request if any of these is true:
//!
//! * It is in a callback, or has begun one since the wait began.
//! * All ids since its last one are recorded.
//! * It sleeps in read(2). Only a gap in the ids, as FUSE_FORGET leaves it, needs this look at `/proc`.

use crate::procfs;
use std::cell::OnceCell;
use std::sync::LazyLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

/// Threads that read requests. Two nearly double small operations, and each copies the data of its own.
pub static READERS: LazyLock<usize> =
    LazyLock::new(|| (dfs_env::runtime::workers() / 2).clamp(2, READERS_MAX));
const READERS_MAX: usize = 16;
/// How many of the latest ids are remembered.
const RECENT: u64 = 256;

/// `FUSE_REQ_ID_STEP`. It leaves the lowest bit free.
const ID_STEP: u64 = 2;
const IN_CALLBACK: u64 = 1;
const PAUSE: Duration = Duration::from_micros(20);
/// The longest wait for a thread that is awake, and for one that `/proc` does not show.
const AWAKE_WAIT: Duration = Duration::from_secs(5);
const BLIND_WAIT: Duration = Duration::from_millis(20);

thread_local! {
    static READER_INDEX: OnceCell<usize> = const { OnceCell::new() };
}

/// Aligned, so that the threads do not write to one cache line.
#[derive(Default)]
#[repr(align(128))]
struct Reader {
    thread: AtomicU32,
    /// The id of its latest request, with [`IN_CALLBACK`].
    latest: AtomicU64,
    /// It has read every id from this one to the latest.
    run_start: AtomicU64,
}

pub struct Arrivals {
    readers: Vec<Reader>,
    known: AtomicUsize,
    recent: [AtomicU64; RECENT as usize],
}

/// Must live until the callback returns.
pub struct Arrival<'a>(&'a Reader);

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        self.0.latest.fetch_and(!IN_CALLBACK, SeqCst);
    }
}

impl Arrivals {
    pub fn new(readers: usize) -> Self {
        Self {
            readers: std::iter::repeat_with(Reader::default).take(readers).collect(),
            known: AtomicUsize::new(0),
            recent: std::array::from_fn(|_| AtomicU64::new(0)),
        }
    }

    fn slot_of(&self, id: u64) -> &AtomicU64 {
        &self.recent[(id / ID_STEP % RECENT) as usize]
    }

    /// Whether all ids between these two are recorded.
    fn has_all_between(&self, low: u64, high: u64) -> bool {
        let mut ids = (low / ID_STEP + 1..high / ID_STEP).map(|nth| nth * ID_STEP);
        ids.all(|id| self.slot_of(id).load(SeqCst) == id)
    }

    fn own(&self) -> &Reader {
        let enrol = || {
            let index = self.known.fetch_add(1, SeqCst) % self.readers.len();
            self.readers[index].thread.store(procfs::own_thread(), SeqCst);
            index
        };
        &self.readers[READER_INDEX.with(|index| *index.get_or_init(enrol))]
    }

    /// Records this thread's request. A direct write must be in its queue by now.
    pub fn record(&self, id: u64) -> Arrival<'_> {
        self.slot_of(id).store(id, SeqCst);

        let own = self.own();
        let previous = own.latest.swap(id | IN_CALLBACK, SeqCst);
        if id.wrapping_sub(previous) != ID_STEP {
            own.run_start.store(id, SeqCst);
        }
        Arrival(own)
    }

    /// Blocks until all requests before this thread's current one are recorded.
    pub fn wait_for_earlier(&self) {
        self.wait_unless_idle(procfs::sleeps_in_read);
    }

    fn wait_unless_idle(&self, mut is_idle: impl FnMut(u32) -> Option<bool>) {
        let run_start = self.own().run_start.load(SeqCst);
        for reader in &self.readers {
            let latest = reader.latest.load(SeqCst);
            // The made-up requests of a takeover have the highest ids.
            let is_made_up = latest > u64::MAX / 2;
            if latest & IN_CALLBACK != 0 || (!is_made_up && self.has_all_between(latest, run_start)) {
                continue;
            }

            let began = Instant::now();
            while reader.latest.load(SeqCst) == latest {
                let limit = match is_idle(reader.thread.load(SeqCst)) {
                    Some(true) => break,
                    Some(false) => AWAKE_WAIT,
                    None => BLIND_WAIT,
                };
                if began.elapsed() > limit {
                    break;
                }
                std::thread::sleep(PAUSE);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How often a thread that has read `own` polls the other, which moves on at the third time.
    fn polls(other: u64, own: &[u64], is_idle: bool) -> usize {
        polls_beside(&[], other, own, is_idle)
    }

    /// The same, after further threads have recorded `recorded`.
    fn polls_beside(recorded: &[u64], other: u64, own: &[u64], is_idle: bool) -> usize {
        let arrivals = Arrivals::new(2);
        for id in recorded {
            arrivals.slot_of(*id).store(*id, SeqCst);
        }
        let latest = &arrivals.readers[1].latest;
        latest.store(other, SeqCst);

        let (current, earlier) = own.split_last().unwrap();
        for id in earlier {
            drop(arrivals.record(*id));
        }
        let _arrival = arrivals.record(*current);

        let mut polls = 0;
        arrivals.wait_unless_idle(|_| {
            polls += 1;
            if polls == 3 {
                latest.store(12, SeqCst);
            }
            Some(is_idle)
        });
        polls
    }

    #[test]
    fn without_a_gap_nothing_waits() {
        assert_eq!(polls(10, &[12, 14, 16], false), 0);
        assert_eq!(polls(18, &[16], false), 0);
        assert_eq!(polls(IN_CALLBACK + 10, &[16], false), 0);
    }

    #[test]
    fn further_threads_close_a_gap_only_with_all_its_ids() {
        assert_eq!(polls_beside(&[8, 10], 6, &[12], false), 0);
        assert_eq!(polls_beside(&[8, 10 + RECENT * ID_STEP], 6, &[12], false), 3);
    }

    #[test]
    fn a_gap_waits_until_the_other_thread_moves_on_or_is_idle() {
        assert_eq!(polls(10, &[14, 16], false), 3);
        assert_eq!(polls(u64::MAX - 3, &[14], false), 3);
        assert_eq!(polls(10, &[14], true), 1);
    }
}
