//! The errors of admin calls, and their form in the client library.

use dfs_proto::FsError;
use dfs_proto::v1::ErrorCode;
use dfs_transport::rpc::root_cause;
use std::time::Duration;
use std::{fmt, io};
use tonic::{Code, Status};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No master returned the cluster's status.
    #[error(transparent)]
    NoLeader(#[from] NoLeader),
    /// The masters answer, but name no leader.
    #[error("no master leads")]
    Leaderless,
    /// No master could be asked who leads, or the leader accepts no connection.
    #[error(transparent)]
    Unreachable(io::Error),
    /// The leader refused the request, or the connection to it failed.
    #[error("{leader}: {}", describe(.source))]
    Rpc { leader: String, source: Status },
    /// The leader may or may not have executed the request.
    #[error("{leader}: no answer within {limit:?}")]
    NoAnswer { leader: String, limit: Duration },
    /// The search for the leader and the request took too long together.
    #[error("the leader does not answer")]
    TimedOut,
}

impl Error {
    /// The gRPC status, if the call got that far.
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::Rpc { source, .. } => Some(source),
            _ => None,
        }
    }

    /// The code of [`Error::status`].
    pub fn code(&self) -> Option<Code> {
        self.status().map(Status::code)
    }

    pub(crate) fn fs_code(&self) -> ErrorCode {
        match self.code() {
            Some(Code::PermissionDenied | Code::Unauthenticated) => ErrorCode::ErrorAccess,
            Some(Code::NotFound) => ErrorCode::ErrorNotFound,
            Some(Code::AlreadyExists) => ErrorCode::ErrorExists,
            Some(Code::InvalidArgument | Code::FailedPrecondition | Code::ResourceExhausted) => {
                ErrorCode::ErrorInvalid
            }
            Some(Code::Unimplemented) => ErrorCode::ErrorNotSupported,
            _ => ErrorCode::ErrorUnavailable,
        }
    }
}

impl From<Error> for FsError {
    fn from(error: Error) -> Self {
        Self::new(error.fs_code(), error.status().map_or_else(|| error.to_string(), root_cause))
    }
}

/// The cause of a failed call to a server, for the user.
pub fn describe(status: &Status) -> &str {
    let is_unknown_method = status.code() == Code::Unimplemented && status.message().is_empty();
    if is_unknown_method { "this server is too old for the command: upgrade it" } else { status.message() }
}

/// Why one master did not return the cluster's status.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// The source names the address.
    #[error("{source}")]
    Connect { address: String, source: io::Error },
    #[error("{address}: {}", root_cause(.source))]
    Rpc { address: String, source: Status },
    #[error("{address}: no leader is known")]
    LeaderUnknown { address: String },
    #[error("{address}: no answer within {limit:?}")]
    NoAnswer { address: String, limit: Duration },
}

impl ProbeError {
    fn address(&self) -> &str {
        match self {
            Self::Connect { address, .. }
            | Self::Rpc { address, .. }
            | Self::LeaderUnknown { address }
            | Self::NoAnswer { address, .. } => address,
        }
    }

    fn is_refusal(&self) -> bool {
        match self {
            Self::Connect { source, .. } => source.kind() == io::ErrorKind::PermissionDenied,
            Self::Rpc { source, .. } => {
                matches!(source.code(), Code::Unauthenticated | Code::PermissionDenied)
            }
            Self::LeaderUnknown { .. } | Self::NoAnswer { .. } => false,
        }
    }

    fn suggests_election(&self) -> bool {
        match self {
            Self::LeaderUnknown { .. } => true,
            Self::Rpc { source, .. } => source.code() == Code::Unavailable,
            Self::Connect { .. } | Self::NoAnswer { .. } => false,
        }
    }
}

/// What the masters answered in a search that found no leader.
#[derive(Debug, Default)]
pub struct NoLeader {
    /// The latest failure of each master, in the order in which they first failed.
    pub failures: Vec<ProbeError>,
    /// A master is running, so there may be a leader soon.
    pub is_electing: bool,
}

impl NoLeader {
    /// Whether the credential was refused, so that a retry cannot help.
    pub fn is_refused(&self) -> bool {
        self.refusal().is_some()
    }

    fn refusal(&self) -> Option<&ProbeError> {
        self.failures.iter().find(|failure| failure.is_refusal() && !self.is_electing)
    }

    pub(crate) fn record_failure(&mut self, failure: ProbeError) {
        self.is_electing |= failure.suggests_election();
        match self.failures.iter_mut().find(|earlier| earlier.address() == failure.address()) {
            Some(earlier) => *earlier = failure,
            None => self.failures.push(failure),
        }
    }

    pub(crate) fn record_redirect(&mut self, address: &str) {
        self.is_electing = true;
        self.failures.retain(|failure| failure.address() != address);
    }
}

impl fmt::Display for NoLeader {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(refusal) = self.refusal() {
            return refusal.fmt(formatter);
        }
        if self.failures.is_empty() {
            return formatter.write_str("cannot reach the cluster: no master leads");
        }

        let mut failures: Vec<_> = self.failures.iter().collect();
        failures.sort_by_key(|failure| failure.address());
        let causes: Vec<_> = failures.into_iter().map(ToString::to_string).collect();
        write!(formatter, "cannot reach the cluster: {}", causes.join("; "))
    }
}

impl std::error::Error for NoLeader {}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(address: &str, code: Code, message: &str) -> ProbeError {
        ProbeError::Rpc { address: address.to_owned(), source: Status::new(code, message) }
    }

    #[test]
    fn each_master_is_named_once_with_its_latest_failure() {
        let mut search = NoLeader::default();
        search.record_failure(failure("b", Code::Unknown, "early"));
        search.record_failure(failure("a", Code::Unknown, "reset"));
        search.record_failure(failure("b", Code::Unknown, "late"));
        assert_eq!(search.to_string(), "cannot reach the cluster: a: reset; b: late");
        assert!(!search.is_electing);

        search.record_redirect("a");
        search.record_redirect("b");
        assert_eq!(search.to_string(), "cannot reach the cluster: no master leads");
    }

    #[test]
    fn a_refusal_is_final_unless_another_master_accepts_the_credential() {
        let mut search = NoLeader::default();
        search.record_failure(failure("a", Code::Unknown, "reset"));
        search.record_failure(failure("b", Code::Unauthenticated, "revoked"));
        assert!(search.is_refused());
        assert_eq!(search.to_string(), "b: revoked");

        search.record_failure(ProbeError::LeaderUnknown { address: "c".to_owned() });
        assert!(!search.is_refused());
    }

    #[test]
    fn the_library_reports_a_code_and_the_cause_without_the_leader() {
        let error = Error::Rpc { leader: "a".to_owned(), source: Status::not_found("no alert 7") };
        assert_eq!(error.to_string(), "a: no alert 7");

        let error = FsError::from(error);
        assert_eq!((error.code, error.message.as_str()), (ErrorCode::ErrorNotFound, "no alert 7"));
        assert_eq!(FsError::from(Error::TimedOut).code, ErrorCode::ErrorUnavailable);
    }
}
