//! Write-back errors: delivers the error for lost data to the callers that wait for it.
//!
//! A caller that was killed or timed out receives nothing. If no waiter received the error, it is kept for
//! the next call on the file. If one did, it is not reported again.

use dfs_proto::error::ErrorCode;
use dfs_proto::{FsError, InodeNo};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Ends the message of a wait that timed out. The code cannot mark it, because it names the cause.
const TIMEOUT_SUFFIX: &str = "; the wait for write-back timed out";

/// The error for a caller that stops waiting for write-back.
pub(super) fn timed_out(cause: &FsError) -> FsError {
    FsError::new(cause.code, format!("{}{TIMEOUT_SUFFIX}", cause.message))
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
    error: FsError,
    received: AtomicBool,
    back: UnreportedErrors,
}

impl Drop for Source {
    fn drop(&mut self) {
        if !*self.received.get_mut() {
            let mut back = self.back.0.lock();
            back.push((self.ino, self.error.clone()));
        }
    }
}

/// The error for lost data, on its way to a caller. Each waiter holds a clone.
#[derive(Clone, Debug)]
pub struct WriteBackError(Arc<Source>);

impl WriteBackError {
    pub(super) fn new(ino: InodeNo, error: FsError, back: &UnreportedErrors) -> Self {
        Self(Arc::new(Source { ino, error, received: AtomicBool::new(false), back: back.clone() }))
    }

    /// Whether an error only means that a wait for write-back timed out. The data is still stored when the
    /// cluster returns, so no later call reports this error.
    #[must_use]
    pub fn is_timeout(error: &FsError) -> bool {
        error.message.ends_with(TIMEOUT_SUFFIX)
    }

    pub(crate) fn has_timed_out(&self) -> bool {
        Self::is_timeout(&self.0.error)
    }

    /// Marks the error as reported and returns it.
    #[must_use]
    pub fn heard(self) -> FsError {
        self.0.received.store(true, Ordering::Relaxed);
        self.0.error.clone()
    }

    /// Passes the error to `report`, which returns whether the caller received it. Returns that result.
    pub fn tell(self, report: impl FnOnce(FsError) -> bool) -> bool {
        let received = report(self.0.error.clone());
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
    fn an_error_is_kept_if_no_caller_received_it() {
        let back = UnreportedErrors::default();
        let ino = InodeNo(5);
        let error = FsError::from(ErrorCode::ErrorIo);
        let failure = || WriteBackError::new(ino, error.clone(), &back);
        drop(failure());
        failure().tell(|_| false);
        assert_eq!(back.take(), [(ino, error.clone()), (ino, error.clone())]);
        assert_eq!(failure().heard(), error);

        let first = failure();
        let second = first.clone();
        first.tell(|_| false);
        assert!(back.take().is_empty(), "another one may hear it");

        second.tell(|_| true);
        assert!(back.take().is_empty());
    }
}
