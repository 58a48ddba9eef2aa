//! Why the disk cache does not work. These reach the log and `dfs cache warm`, and never a read.

use rustix::io::Errno;
use std::io;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CacheError {
    #[error("another process uses it: give each mount its own cache_dir")]
    InUse,
    #[error("its subdirectory {0} must belong to this user, have mode 0700 and be no symlink")]
    NotPrivate(String),
    #[error("it is in the mount itself")]
    InMount,
    #[error("it is on FUSE or a network file system, and needs a local one")]
    NotLocal,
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
    #[error("it needs feature level 7: run `dfs cluster upgrade`")]
    Level,
    #[error("it takes only ciphertext, and this data is not encrypted yet")]
    Plaintext,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl CacheError {
    /// Whether the process lacks descriptors or memory, which says nothing about a file.
    pub(super) fn is_shortage(&self) -> bool {
        let Self::Io(error) = self else { return false };
        matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
    }
}

impl From<Errno> for CacheError {
    fn from(errno: Errno) -> Self {
        Self::Io(errno.into())
    }
}
