//! The mark of a volume that is being created or deleted. The controller locks it, because a second one
//! can run beside that of a node that Kubernetes has lost.

use super::store::{DELETING, Store};
use crate::error::{Result, found, refuse, unless};
use crate::id::Id;
use dfs_client::{ErrorCode, FileLock, FsError, FsResult, Inode};

pub struct Mark {
    pub path: String,
    file: Inode,
    lock: FileLock,
}

impl Store {
    /// None: the volume is not marked.
    pub async fn lock_mark(&self, id: &Id) -> Result<Option<Mark>> {
        let path = self.path(DELETING, id);
        let Some(file) = found(self.fs.inode(&path).await)? else { return Ok(None) };
        let lock = unless(&[ErrorCode::ErrorWouldBlock, ErrorCode::ErrorStale], file.try_lock(false).await)?;

        let is_current = found(self.fs.stat(&path).await)?.is_some_and(|now| now.ino == file.attr().ino);
        let Some(lock) = lock.filter(|_| is_current) else {
            refuse!(Aborted, "another controller is working on volume {id}")
        };
        Ok(Some(Mark { path, file, lock }))
    }

    pub async fn remove_mark(&self, mark: Mark) -> Result<()> {
        mark.check()?;
        self.fs.remove(&mark.path).await?;
        // The removal may have waited for a new session.
        Ok(mark.check()?)
    }
}

impl Mark {
    pub fn check(&self) -> FsResult<()> {
        if self.lock.holds(&self.file) {
            return Ok(());
        }
        Err(FsError::new(ErrorCode::ErrorUnavailable, "another controller has taken the volume over"))
    }
}
