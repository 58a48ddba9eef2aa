//! The failure of a call, with the code that the CSI specification gives its cause.

use dfs_client::{ErrorCode, FsError, FsResult};
use tonic::{Code, Status};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{1}")]
    Refused(Code, String),
    #[error(transparent)]
    Cluster(#[from] FsError),
    #[error(transparent)]
    System(#[from] std::io::Error),
    #[error("a record of the driver is damaged: {0}")]
    Record(#[from] serde_json::Error),
}

pub type Result<T> = std::result::Result<T, Error>;

/// Returns an error with a code and a formatted message.
macro_rules! refuse {
    ($code:ident, $($message:tt)*) => {
        return Err($crate::error::Error::Refused(tonic::Code::$code, format!($($message)*)))
    };
}
pub(crate) use refuse;

impl Error {
    pub fn code(&self) -> Code {
        match self {
            Self::Refused(code, _) => *code,
            Self::System(_) | Self::Record(_) => Code::Internal,
            Self::Cluster(error) => match error.code {
                ErrorCode::ErrorUnavailable | ErrorCode::ErrorTimedOut | ErrorCode::ErrorBusy => {
                    Code::Unavailable
                }
                ErrorCode::ErrorNoSpace | ErrorCode::ErrorQuota => Code::ResourceExhausted,
                ErrorCode::ErrorAccess => Code::PermissionDenied,
                ErrorCode::ErrorInvalid => Code::InvalidArgument,
                ErrorCode::ErrorNotSupported | ErrorCode::ErrorNotPermitted => Code::FailedPrecondition,
                _ => Code::Internal,
            },
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

pub fn required<'v>(field: &str, value: &'v str) -> Result<&'v str> {
    if value.is_empty() {
        refuse!(InvalidArgument, "{field} is missing");
    }
    Ok(value)
}

/// None if it failed with one of these codes.
pub fn unless<T>(codes: &[ErrorCode], result: FsResult<T>) -> FsResult<Option<T>> {
    match result {
        Err(error) if codes.contains(&error.code) => Ok(None),
        result => result.map(Some),
    }
}

pub fn found<T>(result: FsResult<T>) -> FsResult<Option<T>> {
    unless(&[ErrorCode::ErrorNotFound, ErrorCode::ErrorStale], result)
}
