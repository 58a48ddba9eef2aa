//! The errors of work that only the leader may do.

use super::job_status::record_error;
use dfs_proto::FsError;
use dfs_proto::v1::{self, ErrorCode};
use std::io;
use tonic::Status;

/// This master does not lead, or cannot confirm that it does. The peer must find the leader and retry.
#[derive(Clone, Debug, Default, thiserror::Error)]
#[error("this master is no longer the leader")]
pub struct NotLeading {
    pub leader: String,
}

impl NotLeading {
    pub fn failure(&self) -> v1::Failure {
        let text = if self.leader.is_empty() {
            "this master does not lead, and no leader is known".to_owned()
        } else {
            format!("this master does not lead: ask {}", self.leader)
        };
        FsError::new(ErrorCode::ErrorNotLeader, text).into()
    }
}

/// Why a request, a pass of a background job or the start of a term ended early.
#[derive(Debug, thiserror::Error)]
pub enum LeaderError {
    /// A command that was proposed may still be applied, so this must never be reported as its failure.
    #[error(transparent)]
    NotLeading(#[from] NotLeading),
    /// The state store could not be read. This has not been logged yet.
    #[error(transparent)]
    Store(#[from] io::Error),
    /// The state machine refused a command, or another step failed.
    #[error(transparent)]
    Failed(#[from] FsError),
}

pub type LeaderResult<T = ()> = Result<T, LeaderError>;

impl LeaderError {
    /// For a caller that handles a failure in place, and passes the loss of leadership on with `?`.
    pub fn into_failure(self) -> Result<FsError, NotLeading> {
        match self {
            Self::NotLeading(lost) => Err(lost),
            Self::Store(error) => Ok(store_failed("reading the state", &error)),
            Self::Failed(error) => Ok(error),
        }
    }

    /// Puts what was being done in front of the cause of a failure.
    #[must_use]
    pub fn during(self, activity: &str) -> Self {
        match self {
            Self::Failed(error) => Self::Failed(error.during(activity)),
            Self::NotLeading(_) | Self::Store(_) => self,
        }
    }
}

/// The response to an operator's command.
impl From<LeaderError> for Status {
    fn from(error: LeaderError) -> Self {
        match error {
            LeaderError::NotLeading(_) => redirect_to_leader(),
            LeaderError::Store(error) => Self::internal(error.to_string()),
            LeaderError::Failed(error) => Self::failed_precondition(error.message),
        }
    }
}

/// Logs a failure of the state store, records it for the current job, and returns the error for the peer.
pub fn store_failed(activity: &str, error: &io::Error) -> FsError {
    tracing::error!(%error, "{activity}");
    record_error(activity, error);
    FsError::new(ErrorCode::ErrorIo, format!("{activity}: {error}"))
}

/// The status that makes an operator's tool find the leader and retry.
pub fn redirect_to_leader() -> Status {
    Status::unavailable(NotLeading::default().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    #[test]
    fn lost_leadership_never_becomes_a_failure() {
        let lost = || LeaderError::from(NotLeading { leader: "m2:7100".to_owned() }).during("sealing");
        assert_eq!(lost().into_failure().unwrap_err().leader, "m2:7100");
        assert_eq!(Status::from(lost()).code(), Code::Unavailable);
    }

    #[test]
    fn a_refusal_keeps_its_code_and_is_final() {
        let refused = || LeaderError::from(FsError::new(ErrorCode::ErrorBusy, "in use"));
        assert_eq!(refused().during("removing").into_failure().unwrap().code, ErrorCode::ErrorBusy);

        let status = Status::from(refused());
        assert_eq!((status.code(), status.message()), (Code::FailedPrecondition, "in use"));
    }
}
