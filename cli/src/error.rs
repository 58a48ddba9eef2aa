//! Command errors: a one-line message and an exit status.

use crate::format;
use dfs_client::FsError;
use dfs_client::transfer::{Cause, TransferError};
use dfs_client::tree::TreeError;
use dfs_proto::error::ErrorCode;
use std::ffi::CStr;
use std::fmt::Display;
use std::io::{self, Write};

/// What every command returns.
pub type Result<T = (), E = CliError> = std::result::Result<T, E>;

/// Why a command failed.
#[derive(Debug)]
pub enum CliError {
    /// The command line or the settings make no sense. Exit status 2.
    Usage(String),
    /// The operation failed. Exit status 1.
    Failed(String),
    /// Some of several operations failed and have been reported already. Exit status 1.
    Reported,
    /// `dfs health` has reported that data is unavailable, or that there is no leader. Exit status 3.
    Unavailable,
    /// The reader of the output has gone. The exit status is that of SIGPIPE.
    Pipe,
    /// The user interrupted. Exit status as if SIGINT had ended us.
    Interrupted,
}

impl CliError {
    /// The message for the user.
    pub fn line(&self) -> Option<&str> {
        match self {
            Self::Usage(line) | Self::Failed(line) => Some(line),
            Self::Interrupted => Some("interrupted"),
            Self::Reported | Self::Unavailable | Self::Pipe => None,
        }
    }

    /// The exit status.
    pub fn status(&self) -> u8 {
        match self {
            Self::Usage(_) => 2,
            Self::Unavailable => 3,
            Self::Failed(_) | Self::Reported => 1,
            Self::Pipe => 128 + 13,
            Self::Interrupted => 128 + 2,
        }
    }

    /// An operation on `subject` failed.
    pub fn failed(subject: impl Display, cause: impl Display) -> Self {
        Self::Failed(format!("{subject}: {cause}"))
    }

    fn of_io(subject: impl Display, error: &io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::Pipe;
        }
        Self::failed(subject, io_reason(error))
    }
}

impl From<TreeError> for CliError {
    fn from(error: TreeError) -> Self {
        Self::failed(format::name(&error.path), reason(&error.cause))
    }
}

impl From<TransferError> for CliError {
    fn from(error: TransferError) -> Self {
        let (subject, cause) = match error {
            TransferError::Interrupted => return Self::Interrupted,
            TransferError::Input(error) => ("reading the input".to_owned(), Cause::Local(error)),
            TransferError::Output(error) => ("standard output".to_owned(), Cause::Local(error)),
            TransferError::Entry { path, cause } => (format::name(&path), cause),
        };

        match cause {
            Cause::Cluster(error) => Self::failed(subject, reason(&error)),
            Cause::Local(error) => Self::of_io(subject, &error),
            Cause::NotRecursive => Self::failed(subject, "Is a directory (-r copies it)"),
            Cause::NotFile(kind) => Self::failed(subject, format!("is a {}, not a file", format::kind(kind))),
            cause => Self::failed(subject, cause),
        }
    }
}

impl From<dfs_admin::Error> for CliError {
    fn from(error: dfs_admin::Error) -> Self {
        match error.code() {
            Some(tonic::Code::InvalidArgument) => Self::Usage(error.to_string()),
            _ => Self::Failed(error.to_string()),
        }
    }
}

impl From<dfs_admin::NoLeader> for CliError {
    fn from(error: dfs_admin::NoLeader) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<dfs_admin::JoinError> for CliError {
    fn from(error: dfs_admin::JoinError) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Prints an error as one line, whatever names it contains. A closed standard error is ignored.
pub fn print_error(line: &str) {
    let line = format!("dfs: {}\n", format::name(line.as_bytes()));
    // eprintln would panic, and skip the cleanup of partial work.
    let _ = io::stderr().write_all(line.as_bytes());
}

/// Adds the subject, such as a path, to an error.
pub trait About<T> {
    /// Puts `subject` in front of the cause.
    fn about(self, subject: impl Display) -> Result<T>;
}

impl<T> About<T> for Result<T, FsError> {
    fn about(self, subject: impl Display) -> Result<T> {
        self.map_err(|error| CliError::failed(subject, reason(&error)))
    }
}

impl<T> About<T> for io::Result<T> {
    fn about(self, subject: impl Display) -> Result<T> {
        self.map_err(|error| CliError::of_io(subject, &error))
    }
}

/// "Permission denied", without the number that the standard library adds.
pub fn io_reason(error: &io::Error) -> String {
    error.raw_os_error().and_then(strerror).unwrap_or_else(|| error.to_string())
}

fn strerror(errno: i32) -> Option<String> {
    let mut buffer = [0_u8; 128];
    // SAFETY: strerror_r writes at most the given length to the buffer, and keeps no pointer.
    unsafe { libc::strerror_r(errno, buffer.as_mut_ptr().cast(), buffer.len()) };
    Some(CStr::from_bytes_until_nul(&buffer).ok()?.to_string_lossy().into_owned())
}

/// The words that the shell's tools use, and the cause when there is more to say.
pub fn reason(error: &FsError) -> String {
    let words = match error.code {
        ErrorCode::ErrorNotFound => "No such file or directory",
        ErrorCode::ErrorExists => "File exists",
        ErrorCode::ErrorNotDir => "Not a directory",
        ErrorCode::ErrorIsDir => "Is a directory",
        ErrorCode::ErrorNotEmpty => "Directory not empty",
        ErrorCode::ErrorAccess => "Permission denied",
        ErrorCode::ErrorNotPermitted => "Operation not permitted",
        ErrorCode::ErrorNameTooLong => "File name too long",
        ErrorCode::ErrorNoSpace => "No space left",
        ErrorCode::ErrorQuota => "Disk quota exceeded",
        ErrorCode::ErrorLoop => "Too many levels of symbolic links",
        ErrorCode::ErrorInvalid => "Invalid argument",
        _ => return error.to_string(),
    };

    let cause = error.message_with_name(format::accounts::owner_name);
    if cause.is_empty() { words.to_owned() } else { format!("{words} ({cause})") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_read_like_those_of_the_shells_tools() {
        let missing: Result<(), FsError> = Err(ErrorCode::ErrorNotFound.into());
        let error = missing.about("/a").expect_err("failed");
        assert_eq!(error.line(), Some("/a: No such file or directory"));
        assert_eq!(error.status(), 1);
        let io: io::Result<()> = Err(io::Error::from_raw_os_error(libc::EACCES));
        assert_eq!(io.about("b").expect_err("failed").line(), Some("b: Permission denied"));
        let pipe: io::Result<()> = Err(io::ErrorKind::BrokenPipe.into());
        assert!(matches!(pipe.about("b"), Err(CliError::Pipe)));
    }
}
