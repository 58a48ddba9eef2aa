//! Why the disk cache does not work. These reach the log and `dfs cache warm`, and never a read.

use crate::private_dir::PrivateDirError;
use rustix::io::Errno;
use std::io;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CacheError {
    #[error("another process uses it: give each mount its own cache_dir")]
    InUse,
    #[error(transparent)]
    Directory(#[from] PrivateDirError),
    #[error("its files were removed")]
    Removed,
    #[error("its disk is full")]
    Full,
    #[error("its disk is too slow, or does not respond")]
    Slow,
    #[error("it is still opening")]
    Opening,
    #[error("it has been closed")]
    Closed,
    #[error("a checksum does not match")]
    Corrupt,
    #[error("it takes only ciphertext, and this data is not encrypted yet")]
    Plaintext,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl CacheError {
    /// Whether the process lacks descriptors or memory, which says nothing about a file.
    pub(super) fn is_shortage(&self) -> bool {
        let (Self::Io(error) | Self::Directory(PrivateDirError::Io(error))) = self else { return false };
        matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
    }
}

impl From<Errno> for CacheError {
    fn from(errno: Errno) -> Self {
        Self::Io(errno.into())
    }
}
