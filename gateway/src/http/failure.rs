//! Why a request failed, and the status and text that its sender gets.

use super::{InvalidParameter, Response};
use dfs_client::users::accounts;
use dfs_client::{ErrorCode, FsError};
use dfs_proto::quota::Account;
use hyper::StatusCode;
use s3s::StdError;

/// An error of the console or of WebDAV. It is sent as one line of plain text.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The request breaks one of the gateway's own rules.
    #[error("{line}")]
    Rejected { status: StatusCode, line: String },
    #[error(transparent)]
    Authentication(#[from] Refusal),
    #[error(transparent)]
    Parameter(#[from] InvalidParameter),
    #[error("{}", explain(.0))]
    FileSystem(#[from] FsError),
    #[error("the request's body took too long")]
    BodyTooSlow(#[source] tokio::time::error::Elapsed),
    #[error("this request's body may have at most 64 KiB")]
    BodyTooLarge(#[source] StdError),
    /// Without a source, the body ended before its announced length.
    #[error("The upload was interrupted.")]
    UploadInterrupted(#[source] Option<StdError>),
    #[error("The transfer was interrupted.")]
    TransferInterrupted(#[source] tokio::task::JoinError),
}

/// Why a caller was not authenticated. The texts reveal nothing about the key or the cluster.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error("The key or link is wrong, revoked or expired.")]
    Denied,
    #[error("Too many failed attempts. Wait a few seconds.")]
    Throttled,
    #[error("The cluster is unavailable. The gateway's log has the cause.")]
    Unavailable(#[source] FsError),
}

impl Failure {
    pub fn new(status: StatusCode, line: impl Into<String>) -> Self {
        Self::Rejected { status, line: line.into() }
    }

    pub fn bad_request(line: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, line)
    }

    /// The same failure, after a sentence that says what the request has done.
    pub fn after(self, done: impl std::fmt::Display) -> Self {
        let status = self.status();
        let is_in_doubt = status == StatusCode::SERVICE_UNAVAILABLE;
        let doubt = if is_in_doubt { " The step that failed may still have taken effect." } else { "" };
        Self::new(status, format!("{done}{doubt} {self}"))
    }

    pub fn status(&self) -> StatusCode {
        match self {
            Self::Rejected { status, .. } => *status,
            Self::Authentication(Refusal::Denied) => StatusCode::UNAUTHORIZED,
            Self::Authentication(Refusal::Throttled) => StatusCode::TOO_MANY_REQUESTS,
            Self::Authentication(Refusal::Unavailable(_)) | Self::TransferInterrupted(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Parameter(_) | Self::UploadInterrupted(_) => StatusCode::BAD_REQUEST,
            Self::FileSystem(error) => status_of(error),
            Self::BodyTooSlow(_) => StatusCode::REQUEST_TIMEOUT,
            Self::BodyTooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
        }
    }
}

impl From<Failure> for Response {
    fn from(failure: Failure) -> Self {
        let mut response = super::response("text/plain; charset=utf-8", format!("{failure}\n"));
        *response.status_mut() = failure.status();
        response
    }
}

/// An error's text for a user. A refusal begins with its familiar name.
pub fn explain(error: &FsError) -> String {
    let cause = match error.code {
        ErrorCode::ErrorAccess | ErrorCode::ErrorNotPermitted => "Permission denied",
        ErrorCode::ErrorReadOnly => "Read-only",
        ErrorCode::ErrorQuota => "Quota exceeded",
        ErrorCode::ErrorNoSpace => "No space left",
        ErrorCode::ErrorNotFound => "Not found",
        ErrorCode::ErrorExists => "Already exists",
        ErrorCode::ErrorNotDir => "Not a folder",
        ErrorCode::ErrorIsDir => "Is a folder",
        ErrorCode::ErrorNotEmpty => "The folder is not empty",
        ErrorCode::ErrorNameTooLong => "The name is too long",
        ErrorCode::ErrorInvalid => "Invalid request",
        ErrorCode::ErrorTimedOut => "The cluster did not answer in time",
        _ => return error.to_string(),
    };

    let details = error.message_with_name(owner_name);
    if details.is_empty() { format!("{cause}.") } else { format!("{cause}: {details}") }
}

/// The user database may ask a server.
fn owner_name(account: Account) -> Option<String> {
    match account {
        Account::User(uid) => tokio::task::block_in_place(|| accounts::user_name(uid)),
        Account::Group(gid) => tokio::task::block_in_place(|| accounts::group_name(gid)),
        _ => None,
    }
}

/// Also logs an error that is not the caller's.
pub fn status_of(error: &FsError) -> StatusCode {
    use ErrorCode as Code;

    match error.code {
        Code::ErrorNotFound | Code::ErrorStale | Code::ErrorNotDir => StatusCode::NOT_FOUND,
        Code::ErrorAccess | Code::ErrorNotPermitted | Code::ErrorReadOnly => StatusCode::FORBIDDEN,
        Code::ErrorExists
        | Code::ErrorIsDir
        | Code::ErrorNotEmpty
        | Code::ErrorConflict
        | Code::ErrorWouldBlock => StatusCode::CONFLICT,
        Code::ErrorInvalid
        | Code::ErrorNameTooLong
        | Code::ErrorLoop
        | Code::ErrorRange
        | Code::ErrorCrossDevice => StatusCode::BAD_REQUEST,
        Code::ErrorTooBig | Code::ErrorFileTooBig => StatusCode::PAYLOAD_TOO_LARGE,
        Code::ErrorQuota | Code::ErrorNoSpace => StatusCode::INSUFFICIENT_STORAGE,
        Code::ErrorNotSupported => StatusCode::NOT_IMPLEMENTED,
        _ => {
            static FAILED: dfs_env::LogRateLimit = dfs_env::LogRateLimit::new();
            FAILED.now().inspect(|suppressed| tracing::warn!(%error, suppressed, "a request failed"));
            StatusCode::SERVICE_UNAVAILABLE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::error::Error;

    #[test]
    fn the_code_decides_the_status_whatever_the_message_says() {
        for (code, status) in [
            (ErrorCode::ErrorStale, 404),
            (ErrorCode::ErrorReadOnly, 403),
            (ErrorCode::ErrorNotEmpty, 409),
            (ErrorCode::ErrorNameTooLong, 400),
            (ErrorCode::ErrorFileTooBig, 413),
            (ErrorCode::ErrorQuota, 507),
            (ErrorCode::ErrorNotSupported, 501),
            (ErrorCode::ErrorTimedOut, 503),
            (ErrorCode::ErrorCorrupt, 503),
        ] {
            assert_eq!(Failure::from(FsError::new(code, "not found")).status(), status, "{code:?}");
        }
    }

    #[test]
    fn an_explanation_keeps_the_whole_message() {
        assert_eq!(explain(&FsError::from(ErrorCode::ErrorExists).during("/a")), "Already exists: /a");
        assert_eq!(explain(&ErrorCode::ErrorAccess.into()), "Permission denied.");
        assert_eq!(explain(&FsError::from(ErrorCode::ErrorReadOnly).during("/a")), "Read-only: /a");
        assert_eq!(explain(&FsError::new(ErrorCode::ErrorQuota, "/a (quota)")), "Quota exceeded: /a (quota)");
    }

    #[test]
    fn the_cause_of_an_outage_is_kept_but_not_sent() {
        let cause = FsError::new(ErrorCode::ErrorUnavailable, "master-1 is down");
        let failure = Failure::from(Refusal::Unavailable(cause.clone()));
        assert_eq!(failure.source().unwrap().downcast_ref(), Some(&cause));

        let response = Response::from(failure);
        assert_eq!(response.status(), 503);
        let body = response.body().bytes().unwrap();
        assert_eq!(body, "The cluster is unavailable. The gateway's log has the cause.\n");
    }
}
