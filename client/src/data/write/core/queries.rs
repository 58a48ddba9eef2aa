//! Read-only questions about buffered data.

use super::{Core, Dirty};
use crate::data::write::chunk_pool::OpenChunk;
use crate::data::write::close_policy::SMALL;
use crate::data::write::inode::Inode;
use bytes::Bytes;
use dfs_proto::InodeNo;
use rangemap::RangeSet;
use std::time::Duration;

impl Core {
    /// Bytes buffered in memory.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.used
    }

    /// The number of prepared commits, which go to the masters in parallel with their data.
    #[must_use]
    pub fn prepared_commit_count(&self) -> u64 {
        self.prepared_commit_count
    }

    /// Whether there is no work for the timer.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let nothing_requested = self.batch.is_empty() && self.sync_wanted.is_empty();
        self.used == 0 && nothing_requested && !self.chunks.values().any(OpenChunk::is_waiting)
    }

    /// Whether everything is committed, and no error is pending for the next write or rename of a file.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.inodes.values().all(|inode| inode.is_clean() && inode.error.is_none())
    }

    /// The inodes with uncommitted changes or an unreported error.
    #[must_use]
    pub fn dirty_inodes(&self) -> Vec<InodeNo> {
        let is_unreported = |inode: &Inode| inode.error.is_some() && !inode.told_sync;
        let dirty = self.inodes.iter().filter(|(_, inode)| !inode.is_clean() || is_unreported(inode));
        dirty.map(|(ino, _)| *ino).collect()
    }

    #[must_use]
    pub fn dirty(&self, ino: InodeNo) -> Option<Dirty> {
        let inode = self.inodes.get(&ino)?;
        let end = inode.extents.end();
        let set = inode.attrs_shown();
        let unsettled = end.is_some() || set.is_some() || inode.is_undecided();
        // Skip the gap check for large files: close waits for them anyway.
        let whole = end.is_some_and(|end| end <= SMALL) && !inode.extents.has_gap_beyond(0);
        unsettled.then(|| Dirty { end: end.unwrap_or(0), whole, mtime: inode.mtime, set })
    }

    /// The ranges of an inode's dirty bytes.
    #[must_use]
    pub fn buffered_ranges(&self, ino: InodeNo) -> RangeSet<u64> {
        self.inodes.get(&ino).map(|inode| inode.extents.ranges()).unwrap_or_default()
    }

    /// The same, unless anything else is pending: attributes, appends, a prepared commit or a change of names.
    #[must_use]
    pub fn plain_ranges(&self, ino: InodeNo) -> Option<RangeSet<u64>> {
        let inode = self.inodes.get(&ino)?;
        let is_plain = inode.attrs_shown().is_none()
            && inode.extents.appended_from.is_none()
            && !inode.is_undecided()
            && !inode.is_followed();
        is_plain.then(|| inode.extents.ranges())
    }

    /// The dirty bytes within a range, in order.
    #[must_use]
    pub fn read(&self, ino: InodeNo, offset: u64, len: usize) -> Vec<(u64, Bytes)> {
        self.inodes.get(&ino).map_or_else(Vec::new, |inode| inode.extents.read(offset, len))
    }

    /// Whether uncommitted writes may create or fill holes. `dense`: the file's size, if it is known to have
    /// no holes.
    #[must_use]
    pub fn moves_holes(&self, ino: InodeNo, dense: Option<u64>) -> bool {
        let written = self.inodes.get(&ino).filter(|inode| !inode.extents.is_empty());
        written.is_some_and(|inode| dense.is_none_or(|size| inode.extents.has_gap_beyond(size)))
    }

    /// Whether the masters refused the last allocation for the inode's pool, and data is waiting for a chunk.
    #[must_use]
    pub fn lacks_room(&self, ino: InodeNo) -> bool {
        let pool = self.inodes.get(&ino).and_then(|inode| self.pools.get(&inode.policy));
        pool.is_some_and(|pool| pool.refusals > 0 && pool.queued > 0)
    }

    /// Whether an operation that is ordered after the inode's data may return before that is stored. Storing
    /// it must be certain, and take only one commit.
    #[must_use]
    pub fn may_be_followed(&self, ino: InodeNo, now: Duration) -> bool {
        self.inodes.get(&ino).is_none_or(|inode| inode.error.is_none() && inode.is_one_commit())
            && self.may_be_left(ino, now)
    }

    /// Whether a name change waits for the inode's data.
    #[must_use]
    pub fn is_followed(&self, ino: InodeNo) -> bool {
        self.inodes.get(&ino).is_some_and(Inode::is_followed)
    }
}
