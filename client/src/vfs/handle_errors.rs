//! The errors that one open file or directory has yet to report.

use super::Client;
use crate::data::{DataError, DataResult};
use crate::failures::FailureCursor;
use dfs_proto::v1::Failure;
use dfs_proto::{FsError, FsResult, InodeNo};
use parking_lot::Mutex;

/// The failures of an inode's acknowledged changes, as one handle sees them. Each [`crate::OpenFile`] has
/// one.
///
/// Another handle may have received an error first. A child that closes an inherited descriptor ignores the
/// result, and so does dup2(2), while the writer still has the file open. So the next close and the next
/// fsync through this handle report the error again. Later closes do not: programs that a shell runs in
/// sequence share its output file, and most of them fail if closing it fails.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct HandleErrors {
    /// A leaf lock.
    pending: Mutex<Pending>,
    seen: FailureCursor,
}

#[derive(Debug, Default)]
struct Pending {
    for_close: Option<FsError>,
    for_fsync: Option<FsError>,
}

impl HandleErrors {
    /// Records the inode's last failure, if that is new to this handle.
    pub fn catch_up(&self, client: &Client, ino: InodeNo) -> &Self {
        let last_failure = || {
            let last = [client.inner.data.last_failure(ino), client.inner.session.last_failure(ino)];
            last.into_iter().flatten().max_by_key(|(number, _)| *number)
        };
        if let Some(error) = self.seen.advance(last_failure) {
            self.record(&DataError::Failed(error));
        }
        self
    }

    /// Keeps an error for the next close and the next fsync. A time-out is not kept: nothing is lost, and
    /// the next fsync waits for the same data.
    pub fn record(&self, error: &DataError) {
        if let DataError::Failed(error) = error {
            *self.pending.lock() = Pending { for_close: Some(error.clone()), for_fsync: Some(error.clone()) };
        }
    }

    /// Takes the error for an fsync whose caller is certain to receive it.
    pub fn take(&self) -> Option<FsError> {
        std::mem::take(&mut *self.pending.lock()).for_fsync
    }

    /// Reports the result of a close. `respond` returns whether a program received it.
    pub fn report_close(&self, closed: DataResult<()>, respond: impl FnOnce(FsResult<()>) -> bool) -> bool {
        if let Err(error) = closed {
            return respond(Err(error.into()));
        }

        let earlier = self.pending.lock().for_close.take();
        let delivered = respond(earlier.clone().map_or(Ok(()), Err));
        if !delivered && earlier.is_some() {
            self.pending.lock().for_close = earlier;
        }
        delivered
    }

    /// The same for an fsync.
    pub fn report_fsync(&self, synced: DataResult<()>, respond: impl FnOnce(FsResult<()>) -> bool) -> bool {
        let synced = match synced {
            Err(DataError::TimedOut(error)) => return respond(Err(error)),
            synced => synced.map_err(FsError::from),
        };

        let earlier = std::mem::take(&mut *self.pending.lock());
        let delivered = respond(synced.and(earlier.for_fsync.clone().map_or(Ok(()), Err)));
        if !delivered && earlier.for_fsync.is_some() {
            *self.pending.lock() = earlier;
        }
        delivered
    }

    /// The errors for the next close and for the next fsync, for a takeover.
    pub fn save(&self) -> [Option<Failure>; 2] {
        let pending = self.pending.lock();
        [&pending.for_close, &pending.for_fsync].map(|error| error.clone().map(Failure::from))
    }

    /// Adopts what [`HandleErrors::save`] returned in another process.
    pub fn restore(&self, saved: [Option<Failure>; 2]) {
        let [for_close, for_fsync] = saved.map(|error| error.map(FsError::from));
        *self.pending.lock() = Pending { for_close, for_fsync };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::ErrorCode;

    fn full() -> FsError {
        ErrorCode::ErrorNoSpace.into()
    }

    fn close(errors: &HandleErrors, delivered: bool) -> FsResult<()> {
        let mut reported = Ok(());
        errors.report_close(Ok(()), |closed| {
            reported = closed;
            delivered
        });
        reported
    }

    fn fsync(errors: &HandleErrors, synced: DataResult<()>) -> FsResult<()> {
        let mut reported = Ok(());
        errors.report_fsync(synced, |synced| {
            reported = synced;
            true
        });
        reported
    }

    #[test]
    fn a_close_error_is_reported_again_but_not_for_ever() {
        let errors = HandleErrors::default();
        errors.record(&full().into());
        assert_eq!(close(&errors, false), Err(full()), "to a program that ends");
        assert_eq!(close(&errors, true), Err(full()));
        assert_eq!(close(&errors, true), Ok(()), "a later program has lost nothing");
        assert_eq!(fsync(&errors, Ok(())), Err(full()));
        assert_eq!(fsync(&errors, Ok(())), Ok(()));

        errors.record(&full().into());
        assert_eq!(fsync(&errors, Ok(())), Err(full()));
        assert_eq!(close(&errors, true), Ok(()));
    }

    #[test]
    fn a_timeout_is_not_kept_and_hides_no_loss() {
        let errors = HandleErrors::default();
        let timeout = DataError::TimedOut(ErrorCode::ErrorIo.into());
        errors.record(&timeout);
        assert_eq!(fsync(&errors, Ok(())), Ok(()));

        errors.record(&full().into());
        assert_eq!(fsync(&errors, Err(timeout)), Err(ErrorCode::ErrorIo.into()));
        assert_eq!(fsync(&errors, Ok(())), Err(full()));
    }
}
