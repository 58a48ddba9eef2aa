//! Why a journal cannot be written or replayed. These reach the log, and never a program.

use crate::private_dir::PrivateDirError;
use dfs_proto::FsError;
use std::io;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub(crate) enum JournalError {
    #[error("{0}: {1}")]
    Directory(PathBuf, #[source] PrivateDirError),
    #[error("it has no directory: set journal_dir")]
    NoDirectory,
    #[error("it has reached its size limit")]
    Full,
    #[error("another program has removed or changed its file")]
    Disturbed,
    #[error("it has failed just now, or is closed")]
    Unavailable,
    #[error("the cluster is encrypted, and this client has no key for it: use a credential")]
    NoKey,
    #[error("it is encrypted with a key that this client lacks: mount with the same credential file")]
    OtherKey,
    #[error("it belongs to another identity or cluster, or to the time before a restore")]
    OtherOwner,
    #[error("it has format {0}, which needs a later release")]
    LaterFormat(u32),
    #[error("a conflicting file could not be saved")]
    Unsaved,
    #[error(transparent)]
    Cluster(#[from] FsError),
    #[error(transparent)]
    Io(#[from] io::Error),
}
