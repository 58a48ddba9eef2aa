//! Per-handle state that a close needs: deferred write-back errors and lock owners.

use dfs_client::data::WriteBackError;
use dfs_client::{Client, FailureCursor};
use dfs_proto::v1::Failure;
use dfs_proto::{FsError, FsResult, InodeNo};
use fuser::LockOwner;
use parking_lot::{Mutex, MutexGuard};

/// A write-back error that any close of the inode has returned. A child that closes an inherited descriptor
/// ignores the result, and so does dup2(2), while the writer still has the file open. So the next close and
/// the next fsync through an open file report the error again. Later closes do not: programs that a shell
/// runs in sequence share its output file, and most of them fail if closing it fails.
#[derive(Default)]
pub struct CloseError(Mutex<DeferredError>, FailureCursor);

#[derive(Default)]
struct DeferredError {
    by_close: Option<FsError>,
    by_fsync: Option<FsError>,
}

impl CloseError {
    fn deferred(&self) -> MutexGuard<'_, DeferredError> {
        self.0.lock()
    }

    /// The errors for the next close and for the next fsync.
    pub fn save(&self) -> [Option<Failure>; 2] {
        let deferred = self.deferred();
        [&deferred.by_close, &deferred.by_fsync].map(|error| error.clone().map(Failure::from))
    }

    pub fn restore(saved: [Option<Failure>; 2]) -> Self {
        let [by_close, by_fsync] = saved.map(|error| error.map(FsError::from));
        Self(Mutex::new(DeferredError { by_close, by_fsync }), FailureCursor::default())
    }

    /// Notes a failure since the open, even if another descriptor has reported it.
    pub fn catch_up(&self, client: &Client, ino: InodeNo) -> &Self {
        if let Some(error) = client.unseen_failure(ino, &self.1) {
            self.note(&error);
        }
        self
    }

    pub fn note(&self, error: &FsError) {
        if WriteBackError::is_timeout(error) {
            // Nothing is lost, and the next fsync waits for the same data.
            return;
        }
        let error = Some(error.clone());
        *self.deferred() = DeferredError { by_close: error.clone(), by_fsync: error };
    }

    /// Takes the error for the fsync of a directory, whose close reports nothing.
    pub fn take(&self) -> Option<FsError> {
        std::mem::take(&mut *self.deferred()).by_fsync
    }

    /// Reports the result of a close. `respond` returns whether a program received it.
    pub fn close(&self, closed: FsResult<()>, respond: impl FnOnce(FsResult<()>) -> bool) -> bool {
        if closed.is_err() {
            return respond(closed);
        }
        let before = self.deferred().by_close.take();
        let delivered = respond(before.clone().map_or(Ok(()), Err));
        if !delivered && before.is_some() {
            self.deferred().by_close = before;
        }
        delivered
    }

    /// The same of an fsync.
    pub fn fsync(&self, synced: FsResult<()>, respond: impl FnOnce(FsResult<()>) -> bool) -> bool {
        if synced.as_ref().is_err_and(WriteBackError::is_timeout) {
            return respond(synced);
        }
        let before = std::mem::take(&mut *self.deferred());
        let delivered = respond(synced.and(before.by_fsync.clone().map_or(Ok(()), Err)));
        if !delivered && before.by_fsync.is_some() {
            *self.deferred() = before;
        }
        delivered
    }
}

/// The lock owners that have requested locks through an open file. A process's locks end with any close by
/// that process, which names the owner. Locks of the open file itself (flock, F_OFD_SETLK) end with its last
/// close, where the kernel names the owner only for flock.
#[derive(Default)]
pub struct LockOwners(Mutex<Vec<u64>>);

impl LockOwners {
    fn owners(&self) -> MutexGuard<'_, Vec<u64>> {
        self.0.lock()
    }

    pub fn save(&self) -> Vec<u64> {
        self.owners().clone()
    }

    pub fn restore(owners: Vec<u64>) -> Self {
        Self(Mutex::new(owners))
    }

    pub fn add(&self, owner: LockOwner) {
        let mut owners = self.owners();
        if !owners.contains(&owner.0) {
            owners.push(owner.0);
        }
    }

    /// A process has closed the file.
    pub fn closed_by(&self, owner: LockOwner) {
        self.owners().retain(|other| *other != owner.0);
    }

    /// Call on the last close. The remaining owners stand for the open file itself.
    pub fn take(&self) -> Vec<u64> {
        std::mem::take(&mut self.owners())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::ErrorCode;

    #[test]
    fn what_no_process_has_closed_is_locked_by_the_open_file() {
        let lockers = LockOwners::default();
        for owner in [1, 2, 1, 3] {
            lockers.add(LockOwner(owner));
        }
        lockers.closed_by(LockOwner(1));
        lockers.closed_by(LockOwner(4));
        assert_eq!(lockers.take(), [2, 3]);
        assert!(lockers.take().is_empty());
    }

    #[test]
    fn a_close_error_is_reported_again_but_not_for_ever() {
        let closed_with = CloseError::default();
        let full = FsError::from(ErrorCode::ErrorNoSpace);
        let close = |delivered: bool| {
            let mut reported = Ok(());
            closed_with.close(Ok(()), |closed| {
                reported = closed;
                delivered
            });
            reported
        };

        let fsync = || {
            let mut reported = Ok(());
            closed_with.fsync(Ok(()), |synced| {
                reported = synced;
                true
            });
            reported
        };

        closed_with.note(&full);
        assert_eq!(close(false), Err(full.clone()), "to a program that ends");
        assert_eq!(close(true), Err(full.clone()));
        assert_eq!(close(true), Ok(()), "a later program has lost nothing");
        assert_eq!((fsync(), fsync()), (Err(full.clone()), Ok(())));

        closed_with.note(&full);
        assert_eq!((fsync(), close(true)), (Err(full), Ok(())));
    }
}
