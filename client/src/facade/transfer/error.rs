//! Why a transfer fails.

use crate::facade::path::show;
use dfs_proto::FsError;
use dfs_proto::v1::{ErrorCode, Kind};
use std::io;

pub(super) type Result<T = (), E = TransferError> = std::result::Result<T, E>;

/// The failure of a transfer, or of one entry of a tree.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// A file or a directory could not be moved.
    #[error("{}: {cause}", show(path))]
    Entry {
        /// A local path, or one in the cluster.
        path: Vec<u8>,
        /// What is wrong with it.
        cause: Cause,
    },
    /// The stream that is uploaded has failed.
    #[error("reading the input: {0}")]
    Input(#[source] io::Error),
    /// The stream that takes a download has failed.
    #[error("writing the output: {0}")]
    Output(#[source] io::Error),
    /// The caller has stopped it.
    #[error("interrupted")]
    Interrupted,
}

/// Why an entry could not be moved.
#[derive(Debug, thiserror::Error)]
pub enum Cause {
    /// An error of the cluster.
    #[error(transparent)]
    Cluster(#[from] FsError),
    /// An error of the local file system.
    #[error(transparent)]
    Local(#[from] io::Error),
    /// It is a directory, and [`Options::recursive`](super::Options::recursive) is off.
    #[error("is a directory")]
    NotRecursive,
    /// The cluster has something else there.
    #[error("is not a file")]
    NotFile(Kind),
    /// A local device, pipe or socket in a tree.
    #[error("neither a file nor a directory nor a symlink; left out")]
    Special,
    /// A file ended before the size that it had when it was opened.
    #[error("became shorter while it was read")]
    Shortened,
    /// A file was rewritten during its transfer.
    #[error("changed while it was read, so it is not copied")]
    Changed,
    /// A name would lead out of the local directory.
    #[error("has an entry with an invalid name")]
    InvalidName,
    /// A mount makes the local path the other side of the transfer, or puts one inside the other.
    #[error("is in a mount of this cluster, where source and target overlap")]
    Overlap,
    /// It was listed without attributes.
    #[error("vanished while it was copied")]
    Vanished,
}

impl From<ErrorCode> for Cause {
    fn from(code: ErrorCode) -> Self {
        Self::Cluster(code.into())
    }
}

pub(super) fn failed(path: &[u8], cause: impl Into<Cause>) -> TransferError {
    TransferError::Entry { path: path.to_vec(), cause: cause.into() }
}

/// Adds the path to an error.
pub(super) trait About<T> {
    fn about(self, path: &[u8]) -> Result<T>;
}

impl<T, E: Into<Cause>> About<T> for Result<T, E> {
    fn about(self, path: &[u8]) -> Result<T> {
        self.map_err(|cause| failed(path, cause))
    }
}
