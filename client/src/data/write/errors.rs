//! Write-back errors: delivers the error for lost data to the callers that wait for it.
//!
//! A caller that was killed or timed out receives nothing. If no waiter received the error, it is kept for
//! the next call on the file. If one did, it is not reported again.

use dfs_proto::error::ErrorCode;
use dfs_proto::{FsError, InodeNo};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The error of a call that may wait for write-back.
///
/// The code of an [`FsError`] names the cause, such as a lack of space. It does not show whether the data
/// is still buffered, so callers that must know pass this type on instead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DataError {
    /// Only the wait for write-back has ended. The data is still stored when the cluster returns, so no
    /// later call reports this error.
    #[error(transparent)]
    TimedOut(FsError),
    /// Any other failure.
    #[error(transparent)]
    Failed(#[from] FsError),
}

/// The result of a call that may wait for write-back.
pub type DataResult<T> = Result<T, DataError>;

impl DataError {
    /// Whether this is [`DataError::TimedOut`].
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        matches!(self, Self::TimedOut(_))
    }
}

impl From<DataError> for FsError {
    fn from(error: DataError) -> Self {
        match error {
            DataError::TimedOut(error) | DataError::Failed(error) => error,
        }
    }
}

/// The message for a caller that stops waiting for write-back.
pub(super) fn timed_out(cause: &FsError) -> FsError {
    FsError::new(cause.code, format!("{}; the wait for write-back timed out", cause.message))
}

/// The error for data that could not be stored, derived from `cause` if there is one.
pub(super) fn not_stored(cause: Option<&FsError>, otherwise: &str) -> FsError {
    let Some(cause) = cause else { return FsError::new(ErrorCode::ErrorIo, otherwise) };
    let code = match cause.code {
        ErrorCode::ErrorNoSpace | ErrorCode::ErrorNoNodes => ErrorCode::ErrorNoSpace,
        _ => ErrorCode::ErrorIo,
    };
    if code == cause.code { cause.clone() } else { FsError::new(code, cause.to_string()) }
}

/// Errors that no waiter received. Its lock is taken after all others, and nothing is called under it.
#[derive(Clone, Debug, Default)]
pub(super) struct UnreportedErrors(Arc<Mutex<Vec<(InodeNo, FsError)>>>);

impl UnreportedErrors {
    pub fn take(&self) -> Vec<(InodeNo, FsError)> {
        std::mem::take(&mut *self.0.lock())
    }
}

#[derive(Debug)]
struct Source {
    ino: InodeNo,
    error: DataError,
    received: AtomicBool,
    unreported: UnreportedErrors,
}

impl Drop for Source {
    fn drop(&mut self) {
        if let DataError::Failed(error) = &self.error
            && !*self.received.get_mut()
        {
            self.unreported.0.lock().push((self.ino, error.clone()));
        }
    }
}

/// The error for lost data, on its way to a caller. Each waiter holds a clone.
#[derive(Clone, Debug)]
pub struct WriteBackError(Arc<Source>);

impl WriteBackError {
    pub(super) fn new(ino: InodeNo, error: DataError, unreported: &UnreportedErrors) -> Self {
        Self(Arc::new(Source {
            ino,
            error,
            received: AtomicBool::new(false),
            unreported: unreported.clone(),
        }))
    }

    pub(crate) fn has_timed_out(&self) -> bool {
        self.0.error.is_timeout()
    }

    /// Marks the error as reported and returns it.
    #[must_use]
    pub fn heard(self) -> FsError {
        self.into_reported().into()
    }

    /// As [`WriteBackError::heard`], but keeps a time-out apart.
    pub(crate) fn into_reported(self) -> DataError {
        self.0.received.store(true, Ordering::Relaxed);
        self.0.error.clone()
    }

    /// Passes the error to `report`, which returns whether the caller received it. Returns that result.
    pub fn tell(self, report: impl FnOnce(FsError) -> bool) -> bool {
        let received = report(self.0.error.clone().into());
        if received {
            self.0.received.store(true, Ordering::Relaxed);
        }
        received
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_variant_makes_an_error_a_timeout() {
        let unreported = UnreportedErrors::default();
        let error = timed_out(&ErrorCode::ErrorNoSpace.into());

        drop(WriteBackError::new(InodeNo(5), DataError::TimedOut(error.clone()), &unreported));
        assert!(unreported.take().is_empty());

        drop(WriteBackError::new(InodeNo(5), DataError::Failed(error.clone()), &unreported));
        assert_eq!(unreported.take(), [(InodeNo(5), error)]);
    }

    #[test]
    fn an_error_is_kept_if_no_caller_received_it() {
        let unreported = UnreportedErrors::default();
        let ino = InodeNo(5);
        let error = FsError::from(ErrorCode::ErrorIo);
        let failure = || WriteBackError::new(ino, error.clone().into(), &unreported);
        drop(failure());
        failure().tell(|_| false);
        assert_eq!(unreported.take(), [(ino, error.clone()), (ino, error.clone())]);
        assert_eq!(failure().heard(), error);

        let first = failure();
        let second = first.clone();
        first.tell(|_| false);
        assert!(unreported.take().is_empty(), "another one may hear it");

        second.tell(|_| true);
        assert!(unreported.take().is_empty());
    }
}
