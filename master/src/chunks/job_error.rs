//! The error that ends one pass of a background chunk job.

use crate::leader::NotLeading;
use std::convert::Infallible;
use std::io;

/// Why a pass stopped early. A job that handles refused commands in place leaves `R` empty.
pub(crate) enum JobError<R = Infallible> {
    NotLeading,
    Store(io::Error),
    /// The state machine refused a command.
    Refused(R),
}

impl<R> From<NotLeading> for JobError<R> {
    fn from(_: NotLeading) -> Self {
        Self::NotLeading
    }
}

impl<R> From<io::Error> for JobError<R> {
    fn from(error: io::Error) -> Self {
        Self::Store(error)
    }
}
