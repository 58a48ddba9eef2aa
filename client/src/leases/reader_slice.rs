//! A reader's time slice: a program that lists a busy directory and then looks its names up keeps the read
//! lease meanwhile. Otherwise each name would cost a hand-over.

use super::time_slice::{READER, TimeSlice};
use super::{HeldLease, Kind, Leases};
use dfs_proto::InodeNo;

impl HeldLease {
    pub(super) fn reader_slice(&mut self) -> Option<&mut TimeSlice> {
        self.slice.as_mut().filter(|slice| slice.is_for_reader())
    }
}

impl Leases {
    pub(crate) fn begin_reader_slice(&self, dir: InodeNo, entries: u64) {
        let is_idle = |held: &&mut HeldLease| held.kind == Kind::Read && held.returning_to.is_none();
        if let Some(held) = self.shard(dir).peek_mut(&dir).filter(is_idle) {
            held.slice = Some(TimeSlice::for_reader(self.now(), entries));
        }
    }

    /// The reader waits for the leader, which is no pause. Its next use of the lease ends that.
    pub(crate) fn prolong_reader_slice(&self, dir: InodeNo) {
        if let Some(slice) = self.shard(dir).peek_mut(&dir).and_then(HeldLease::reader_slice) {
            slice.record_use(self.now() + READER.length);
        }
    }

    pub(crate) fn end_reader_slice(&self, dir: InodeNo) {
        if let Some(held) = self.shard(dir).peek_mut(&dir) {
            held.slice.take_if(|slice| slice.is_for_reader());
        }
    }
}
