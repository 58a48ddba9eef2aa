//! Pending errors: keeps the error for dropped data until a write, a sync or a close has reported it.

use super::Core;
use crate::data::write::Waiter;
use crate::data::write::errors::{not_stored, timed_out};
use dfs_proto::{FsError, InodeNo};
use std::time::Duration;

impl Core {
    /// Drops an inode's data and reports the error to its waiters, or else to the next caller.
    pub(crate) fn fail_inode(&mut self, ino: InodeNo, error: &FsError, now: Duration) {
        let Some(inode) = self.drop_bytes(ino) else { return };
        self.health.failed(now);
        self.failures.record(ino, error);
        tracing::warn!(%ino, %error, "write-back failed; a write, fsync or close returns the error");
        if !inode.tells() {
            self.inode(ino, now).error = Some(error.clone());
        }
        self.wake_all(ino, inode.waiters, &Err(error.clone()));
    }

    /// Reports an error that lost no data to the inode's waiters, or else keeps it for the next caller.
    pub(crate) fn report_error(&mut self, ino: InodeNo, error: &FsError) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        if !inode.tells() {
            inode.error.get_or_insert_with(|| error.clone());
        }
        let reported =
            inode.waiters.extract_if(.., |(_, waiter)| matches!(waiter, Waiter::Flush(_) | Waiter::Sync(_)));
        let reported = reported.collect();
        self.wake_all(ino, reported, &Err(error.clone()));
    }

    /// Keeps an unreported error for the next write or flush. `told_sync`: a sync of all files has already
    /// reported it.
    pub fn keep_error(&mut self, ino: InodeNo, error: FsError, told_sync: bool, now: Duration) {
        let inode = self.inode(ino, now);
        inode.error.get_or_insert(error);
        inode.told_sync |= told_sync;
    }

    /// Keeps the error of a synchronous write for the next sync or close, because other writers' data may
    /// have been lost with it.
    pub fn keep_write_error(&mut self, ino: InodeNo, error: &FsError, now: Duration) {
        self.inode(ino, now).told_write.get_or_insert_with(|| error.clone());
    }

    pub(super) fn take_error(&mut self, ino: InodeNo) -> Option<FsError> {
        let inode = self.inodes.get_mut(&ino)?;
        inode.told_sync = false;
        let error = inode.error.take();
        self.forget_if_done(ino);
        error
    }

    /// Takes the error for a write, and keeps a copy for the next sync or close. The program may miss the
    /// first report: it may have been killed, and if a later request of a split write(2) fails, the kernel
    /// returns a short count.
    pub(super) fn take_error_to_write(&mut self, ino: InodeNo, now: Duration) -> Option<FsError> {
        let error = self.take_error(ino)?;
        self.inode(ino, now).told_write = Some(error.clone());
        Some(error)
    }

    /// Takes the error for a sync or close.
    pub(super) fn take_error_to_sync(&mut self, ino: InodeNo) -> Option<FsError> {
        let reported = self.inodes.get_mut(&ino)?.told_write.take();
        self.take_error(ino).or(reported)
    }

    /// Whether the inode's only pending error is one that a write has already returned.
    #[must_use]
    pub fn is_reported_to_write(&self, ino: InodeNo) -> bool {
        self.inodes.get(&ino).is_some_and(|inode| inode.error.is_none() && inode.told_write.is_some())
    }

    /// The error for a write that timed out waiting for buffer memory.
    #[must_use]
    pub fn full_error(&self) -> FsError {
        let cause = self.pools.values().find_map(|pool| pool.error.as_ref());
        timed_out(&not_stored(cause, "no write buffer memory came free"))
    }
}
