//! File system errors: a code that determines what the caller can do, and a message with the cause.

use crate::quota::Account;
use crate::v1;
pub use crate::v1::ErrorCode;
use std::fmt;

/// Why an operation failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FsError {
    /// What the caller can do about it; `client/src/errno.rs` maps it to an errno.
    pub code: ErrorCode,
    /// The cause, for people. May be empty.
    pub message: String,
    /// The limit of a quota, if that is the cause.
    pub quota: Option<Box<v1::QuotaRefusal>>,
}

/// The result of a file system operation.
pub type FsResult<T> = Result<T, FsError>;

impl FsError {
    /// An error with its cause.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), quota: None }
    }

    /// The same error, with what was being done in front of its cause.
    #[must_use]
    pub fn during(self, context: impl fmt::Display) -> Self {
        let separator = if self.message.is_empty() { "" } else { ": " };
        Self { message: format!("{context}{separator}{}", self.message), ..self }
    }

    /// The message, with the name that `name_of` finds for the user or the group of a quota. The cluster knows
    /// only their numbers.
    #[must_use]
    pub fn message_with_name(&self, name_of: impl FnOnce(Account) -> Option<String>) -> String {
        let Some(quota) = &self.quota else { return self.message.clone() };
        // A master of another release may have chosen other words.
        let Some(context) = self.message.strip_suffix(quota.describe(None).as_str()) else {
            return self.message.clone();
        };

        let name = Account::from_number(quota.account).and_then(name_of);
        format!("{context}{}", quota.describe(name.as_deref()))
    }
}

impl From<ErrorCode> for FsError {
    fn from(code: ErrorCode) -> Self {
        Self::new(code, String::new())
    }
}

impl From<v1::QuotaRefusal> for FsError {
    fn from(quota: v1::QuotaRefusal) -> Self {
        let message = quota.describe(None);
        Self { code: ErrorCode::ErrorQuota, message, quota: Some(Box::new(quota)) }
    }
}

impl From<v1::Failure> for FsError {
    fn from(failure: v1::Failure) -> Self {
        // A code of a newer peer is still a failure: it must never be read as success.
        let code = match ErrorCode::try_from(failure.code) {
            Ok(ErrorCode::ErrorOk) | Err(_) => ErrorCode::ErrorIo,
            Ok(code) => code,
        };
        Self { code, message: failure.message, quota: failure.quota }
    }
}

impl From<FsError> for v1::Failure {
    fn from(error: FsError) -> Self {
        Self { code: error.code.into(), message: error.message, quota: error.quota }
    }
}

impl From<std::io::Error> for FsError {
    fn from(error: std::io::Error) -> Self {
        let code = match error.kind() {
            std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => ErrorCode::ErrorNoSpace,
            std::io::ErrorKind::TimedOut => ErrorCode::ErrorTimedOut,
            _ => ErrorCode::ErrorIo,
        };
        Self::new(code, error.to_string())
    }
}

impl fmt::Display for FsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.code.name().replace('_', " ");
        if self.message.is_empty() { f.write_str(&name) } else { write!(f, "{} ({name})", self.message) }
    }
}

impl std::error::Error for FsError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_does_not_repeat_the_code() {
        let error = FsError::from(ErrorCode::ErrorNoSpace).during("/a");
        assert_eq!(error.message, "/a");
        assert_eq!(error.during("copying").to_string(), "copying: /a (no space)");
    }

    #[test]
    fn only_the_owner_of_a_quota_gets_a_name() {
        let account = Account::Group(7).number();
        let place = "/group 7's".to_owned();
        let refusal = v1::QuotaRefusal { account, place, limit: 9, left: 2, ..Default::default() };
        let sent = v1::Failure::from(FsError::from(refusal));
        let error = FsError::from(sent).during("group 7's file");

        assert_eq!(error.message_with_name(|_| None), error.message);
        assert_eq!(
            error.message_with_name(|account| (account == Account::Group(7)).then(|| "lab".to_owned())),
            "group 7's file: group lab's quota of 9 bytes on /group 7's has 2 bytes left"
        );
    }
}
