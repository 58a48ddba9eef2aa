//! Flushes: when the write-back of an inode starts, and who waits for it.

use super::Core;
use crate::async_meta::ordered_queue::QueuePosition;
use crate::data::write::inode::Inode;
use crate::data::write::{Action, RunNo, Waiter};
use dfs_proto::v1::Attr;
use dfs_proto::{FsResult, InodeNo};
use std::time::Duration;

/// Limit on the files batched into one sync.
const BATCH_MAX: usize = 64;
/// A file with more buffered bytes is a stream, which a flush would interrupt for too long.
const CHEAP_FLUSH_MAX: u64 = 1 << 20;

impl Core {
    /// Requests a sync and commit of all of an inode's data. Returns the waiter to wake then, or None if it
    /// is clean.
    ///
    /// # Errors
    /// An earlier error of the inode, once.
    pub fn flush(&mut self, ino: InodeNo, now: Duration) -> FsResult<Option<Waiter>> {
        let waiter = self.add_waiter(ino, Waiter::Flush, Inode::is_clean, now)?;
        if waiter.is_some() {
            self.dispatch(now);
        }
        Ok(waiter)
    }

    /// Registers a waiter for all of an inode's data, and also starts the current batch. None: there is
    /// nothing to wait for.
    pub(super) fn add_waiter(
        &mut self,
        ino: InodeNo,
        waiter: fn(u64) -> Waiter,
        is_done: fn(&Inode) -> bool,
        now: Duration,
    ) -> FsResult<Option<Waiter>> {
        if let Some(error) = self.take_error(ino) {
            return Err(error);
        }
        if self.inodes.get(&ino).is_none_or(is_done) {
            return Ok(None);
        }

        let waiter = waiter(self.take_id());
        self.flush_batch(now);
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.cut_all();
            inode.waiters.push((inode.last_run, waiter));
        }
        self.start_write_back(ino, true, now);
        Ok(Some(waiter))
    }

    /// Orders a name change after all writes to an inode so far, and adds the inode to the next batch.
    /// Returns the waiter to wake after the commit, or None if the inode is clean.
    ///
    /// # Errors
    /// The inode's unreported write-back error, which stays pending.
    pub fn follow(&mut self, ino: InodeNo, place: QueuePosition, now: Duration) -> FsResult<Option<Waiter>> {
        let Some(inode) = self.inodes.get_mut(&ino) else { return Ok(None) };
        if let Some(error) = &inode.error {
            return Err(error.clone());
        }
        if inode.is_clean() {
            return Ok(None);
        }
        let waiter = Waiter::Change(place);
        inode.cut_all();
        inode.waiters.push((inode.last_run, waiter));
        self.enqueue(ino);
        self.add_to_batch(ino, now);
        Ok(Some(waiter))
    }

    /// Applies the close policy. True: the inode joins the next batch, and the caller need not wait. `size`:
    /// the file is known to have no holes up to this offset. None: it may have holes.
    ///
    /// # Errors
    /// An earlier error of the inode, once.
    pub fn leave(&mut self, ino: InodeNo, size: Option<u64>, now: Duration) -> FsResult<bool> {
        if let Some(error) = self.take_error_to_sync(ino) {
            return Err(error);
        }
        // Only the master knows the allocated size of a sparse file, and programs ask for it.
        let dense = |inode: &Inode| size.is_some_and(|size| !inode.extents.has_gap_beyond(size));
        let left = self.inodes.get(&ino).is_none_or(dense) && self.may_be_left(ino, now);
        if left {
            self.add_to_batch(ino, now);
        }
        Ok(left)
    }

    /// Whether a flush of an inode would take only a moment. If so, the inode joins the next batch.
    pub fn batch_if_cheap(&mut self, ino: InodeNo, now: Duration) -> bool {
        let Some(inode) = self.inodes.get(&ino).filter(|inode| !inode.is_clean()) else { return true };
        let is_cheap = inode.held_bytes() <= CHEAP_FLUSH_MAX && self.is_keeping_up(now);
        if is_cheap {
            self.add_to_batch(ino, now);
        }
        is_cheap
    }

    /// Starts write-back of the current batch now, because a caller waits for it.
    pub fn start_batch(&mut self, now: Duration) {
        self.flush_batch(now);
        self.dispatch(now);
    }

    /// Requests a sync and commit of an inode's runs.
    pub(super) fn start_write_back(&mut self, ino: InodeNo, cut: bool, now: Duration) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        if cut {
            inode.cut_all();
        }
        inode.target = inode.last_run;
        self.enqueue(ino);
        self.mark_syncs(ino);
        self.try_commit(ino, now);
    }

    /// Adds an inode to the next write-back batch.
    pub(super) fn add_to_batch(&mut self, ino: InodeNo, now: Duration) {
        self.batch.insert(ino);
        if self.batch.len() >= BATCH_MAX {
            self.flush_batch(now);
            self.dispatch(now);
        }
    }

    pub(super) fn flush_batch(&mut self, now: Duration) {
        for ino in std::mem::take(&mut self.batch) {
            self.start_write_back(ino, true, now);
        }
    }

    pub(super) fn wake_satisfied(&mut self, ino: InodeNo) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        if inode.waiters.is_empty() {
            return;
        }
        let attr = inode.attr;
        let woken = inode.satisfied();
        self.actions.extend(woken.into_iter().map(|waiter| Action::Wake { ino, waiter, result: Ok(attr) }));
    }

    pub(super) fn wake_all(
        &mut self,
        ino: InodeNo,
        waiters: Vec<(RunNo, Waiter)>,
        result: &FsResult<Option<Attr>>,
    ) {
        let woken =
            waiters.into_iter().map(|(_, waiter)| Action::Wake { ino, waiter, result: result.clone() });
        self.actions.extend(woken);
    }
}
