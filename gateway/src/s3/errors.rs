//! File system errors as S3 errors. Clients decide by the code and the status whether to try again.

use crate::http::{explain, status_of, xml_text};
use dfs_client::{ErrorCode, FsError};
use hyper::StatusCode;
use s3s::{S3Error, S3ErrorCode};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Protocol(#[from] S3Error),
    #[error(transparent)]
    FileSystem(#[from] FsError),
}

pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub fn is_denial(&self) -> bool {
        matches!(self, Self::FileSystem(error) if error.code == ErrorCode::ErrorAccess)
    }

    pub fn has_code(&self, code: &S3ErrorCode) -> bool {
        matches!(self, Self::Protocol(error) if error.code() == code)
    }
}

/// Returns an S3 error, with an optional message.
macro_rules! refuse {
    ($($arguments:tt)+) => {
        return Err(s3s::s3_error!($($arguments)+).into())
    };
}
pub(super) use refuse;

/// An error whose code the library lacks.
pub fn custom(status: StatusCode, code: &'static str, message: impl Into<String>) -> S3Error {
    let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message.into());
    error.set_status_code(status);
    error
}

impl From<Error> for S3Error {
    fn from(error: Error) -> Self {
        expressible(match error {
            Error::Protocol(error) => error,
            Error::FileSystem(cause) => {
                let mut error = translate(&cause);
                error.set_source(Box::new(cause));
                error
            }
        })
    }
}

/// The library replaces an error whose message has a control character by one of its own.
pub fn expressible(mut error: S3Error) -> S3Error {
    if let Some(message) = error.message().map(xml_text::legal) {
        error.set_message(message);
    }
    error
}

fn translate(error: &FsError) -> S3Error {
    let status = status_of(error);
    match error.code {
        // Amazon can store both `a` and `a/b`, so it has no code for this.
        ErrorCode::ErrorNotDir | ErrorCode::ErrorIsDir | ErrorCode::ErrorExists => {
            let message = "A name cannot be both an object and the directory of other keys.";
            custom(StatusCode::CONFLICT, "KeyConflict", message)
        }
        // A failover has taken the draft away, or a race a file. Neither means that the key is missing.
        ErrorCode::ErrorStale => S3Error::with_message(S3ErrorCode::ServiceUnavailable, explain(error)),
        ErrorCode::ErrorQuota => custom(StatusCode::FORBIDDEN, "QuotaExceeded", explain(error)),
        ErrorCode::ErrorNoSpace => custom(status, "InsufficientStorage", explain(error)),
        _ => S3Error::with_message(standard_code(status), explain(error)),
    }
}

fn standard_code(status: StatusCode) -> S3ErrorCode {
    match status {
        StatusCode::NOT_FOUND => S3ErrorCode::NoSuchKey,
        StatusCode::FORBIDDEN => S3ErrorCode::AccessDenied,
        StatusCode::CONFLICT => S3ErrorCode::OperationAborted,
        StatusCode::BAD_REQUEST => S3ErrorCode::InvalidArgument,
        StatusCode::PAYLOAD_TOO_LARGE => S3ErrorCode::EntityTooLarge,
        StatusCode::NOT_IMPLEMENTED => S3ErrorCode::NotImplemented,
        _ => S3ErrorCode::ServiceUnavailable,
    }
}

/// The code that a client would get, or "OK".
#[cfg(test)]
pub fn outcome<T>(result: std::result::Result<T, impl Into<S3Error>>) -> String {
    result.map_or_else(|error| error.into().code().as_str().to_owned(), |_| "OK".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_get_a_code_and_a_status_and_keep_their_source() {
        for (cause, code, status) in [
            (ErrorCode::ErrorNotFound, "NoSuchKey", 404),
            (ErrorCode::ErrorNotDir, "KeyConflict", 409),
            (ErrorCode::ErrorReadOnly, "AccessDenied", 403),
            (ErrorCode::ErrorQuota, "QuotaExceeded", 403),
            (ErrorCode::ErrorNoSpace, "InsufficientStorage", 507),
            (ErrorCode::ErrorTimedOut, "ServiceUnavailable", 503),
        ] {
            let error = S3Error::from(Error::FileSystem(cause.into()));
            assert_eq!(error.code().as_str(), code);
            assert_eq!(error.status_code().unwrap(), status);
            assert_eq!(error.source().unwrap().downcast_ref::<FsError>().unwrap().code, cause);
        }
    }

    #[test]
    fn a_lost_draft_is_retried() {
        assert_eq!(*translate(&ErrorCode::ErrorStale.into()).code(), S3ErrorCode::ServiceUnavailable);
    }
}
