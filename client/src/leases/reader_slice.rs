//! Readers' time slices. Without them, each call would cost the writer a hand-over.
//!
//! | the program | its slice | what counts as a use |
//! |---|---|---|
//! | lists a busy directory and looks its names up | [`READER`] | any hit in the cache |
//! | reads a file that another client keeps writing | [`FOLLOWER`](super::time_slice::FOLLOWER) | a read of data |
//! | walks over many such files | [`WALK`] | any hit in the cache of one of them |

use super::time_slice::{READER, TimeSlice, WALK};
use super::{HeldLease, Kind, Leases, millis};
use dfs_proto::InodeNo;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl HeldLease {
    fn reader_slice(&mut self) -> Option<&mut TimeSlice> {
        self.slice.as_mut().filter(|slice| slice.is_for_reader())
    }
}

/// A read in progress, which is no pause of its file's slice.
pub(crate) struct Reading<'l> {
    leases: &'l Leases,
    ino: InodeNo,
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        let leases = self.leases;
        if let Some(slice) = leases.shard(self.ino).peek_mut(&self.ino).and_then(HeldLease::reader_slice) {
            leases.pause_from(slice, leases.now());
        }
    }
}

impl Leases {
    pub(crate) fn begin_reader_slice(&self, dir: InodeNo, entries: u64) {
        self.set_reader_slice(dir, TimeSlice::for_reader(self.now(), entries));
    }

    pub(crate) fn begin_walk_slice(&self, ino: InodeNo) {
        self.set_reader_slice(ino, TimeSlice::busy(self.now(), &WALK));
    }

    fn set_reader_slice(&self, ino: InodeNo, slice: TimeSlice) {
        let is_idle = |held: &&mut HeldLease| held.kind == Kind::Read && held.returning_to.is_none();
        if let Some(held) = self.shard(ino).peek_mut(&ino).filter(is_idle) {
            held.slice = Some(slice);
        }
    }

    /// The reader waits for the leader, which is no pause. Its next use of the lease ends that.
    pub(crate) fn prolong_reader_slice(&self, dir: InodeNo) {
        if let Some(slice) = self.shard(dir).peek_mut(&dir).and_then(HeldLease::reader_slice) {
            slice.record_use(self.now() + READER.length);
        }
    }

    /// The same for a walk, which waits for at most this long.
    pub(crate) fn prolong_walk(&self, wait: Duration) {
        self.walk_pauses_from.store(millis(self.now() + wait), Ordering::Relaxed);
    }

    /// Records a read of a file. None: it has no reader's slice.
    pub(crate) fn begin_reading(&self, ino: InodeNo) -> Option<Reading<'_>> {
        let mut shard = self.shard(ino);
        let held = shard.peek_mut(&ino)?;
        self.running_slice(held)?;

        self.record_use(held);
        let slice = held.reader_slice()?;
        self.pause_from(slice, self.now() + slice.length());
        Some(Reading { leases: self, ino })
    }

    /// Records a hit in the cache.
    pub(super) fn record_hit(&self, held: &mut HeldLease) {
        let Some(slice) = held.reader_slice() else { return };
        if *slice.limits == READER {
            slice.record_use(self.now());
        } else if *slice.limits == WALK && self.running_slice(held).is_some() {
            self.prolong_walk(Duration::ZERO);
        }
    }

    /// Drops a reader's slice that is used up, so that later calls need not read the clock.
    fn running_slice<'h>(&self, held: &'h mut HeldLease) -> Option<&'h mut TimeSlice> {
        held.slice.take_if(|slice| slice.is_for_reader() && slice.is_used_up(self.now()));
        held.reader_slice()
    }

    fn pause_from(&self, slice: &mut TimeSlice, time: Duration) {
        slice.pause_from(time);
        if *slice.limits == WALK {
            self.walk_pauses_from.store(millis(time), Ordering::Relaxed);
        }
    }

    /// The slice of a lease, with the uses that count for it.
    pub(super) fn slice_of(&self, held: &HeldLease) -> Option<TimeSlice> {
        let mut slice = held.slice?;
        if *slice.limits == WALK {
            slice.pause_from(Duration::from_millis(self.walk_pauses_from.load(Ordering::Relaxed)));
        }
        Some(slice)
    }

    pub(crate) fn end_reader_slice(&self, ino: InodeNo) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            held.slice.take_if(|slice| slice.is_for_reader());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leases::testing::{SEEN, leases};
    use dfs_proto::v1;

    const MOMENT: Duration = Duration::from_millis(10);

    /// Recalls a lease, and returns whether the recall has to wait.
    fn is_kept(leases: &Leases, ino: InodeNo) -> bool {
        assert_eq!(leases.recalled(ino, 1, None), Ok(Kind::Read));
        leases.term(ino).is_some()
    }

    #[test]
    fn a_walk_keeps_all_its_leases_while_it_uses_one_but_not_for_ever() {
        let (leases, clock) = leases();
        let [used, early, late] = [1, 2, 3].map(InodeNo);
        for ino in [used, early, late] {
            leases.granted(ino, Kind::Read, 1, SEEN);
            leases.begin_walk_slice(ino);
        }
        let walk = |moments| {
            for _ in 0..moments {
                clock.pass(MOMENT);
                assert!(leases.left_in(used, leases.term(used).unwrap()).is_some());
            }
        };

        walk(20);
        assert!(is_kept(&leases, early));
        walk(10);
        assert!(!is_kept(&leases, late));
    }

    #[test]
    fn a_walk_that_pauses_keeps_nothing() {
        let (leases, clock) = leases();
        let ino = InodeNo(1);
        leases.granted(ino, Kind::Read, 1, SEEN);
        leases.begin_walk_slice(ino);
        leases.prolong_walk(Duration::ZERO);

        clock.pass(3 * MOMENT);
        assert!(!is_kept(&leases, ino));
    }

    #[test]
    fn a_slow_read_is_no_pause_of_a_follower() {
        for is_reading in [false, true] {
            let (leases, clock) = leases();
            let ino = InodeNo(1);
            let attr = v1::Attr { kind: v1::Kind::File.into(), ..Default::default() };
            leases.granted(ino, Kind::Read, 1, SEEN);
            leases.begin_slice(ino, MOMENT, &v1::Leased { attr: Some(attr), ..Default::default() });

            let mut reads: Vec<_> = (0..4).map(|_| leases.begin_reading(ino)).collect();
            reads.retain(|_| is_reading);
            clock.pass(MOMENT);
            assert_eq!(is_kept(&leases, ino), is_reading);
        }
    }
}
