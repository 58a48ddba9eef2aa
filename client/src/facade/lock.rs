//! Advisory locks on whole files. They conflict with both the flock and the fcntl locks of a mount.

use super::{File, Inode, to_completion};
use dfs_proto::v1::{ErrorCode, Lock, lock};
use dfs_proto::{FsError, FsResult};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// It outlasts the session of a holder that was killed.
const LOCK_WAIT: Duration = Duration::from_secs(60);
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// A held lock. Dropping it releases it in the background.
pub struct FileLock {
    file: Option<File>,
    owner: u64,
    runtime: Handle,
}

fn whole_file(kind: lock::Type) -> Lock {
    static NEXT_OWNER: AtomicU64 = AtomicU64::new(1);
    Lock {
        owner: NEXT_OWNER.fetch_add(1, Ordering::Relaxed),
        end: u64::MAX,
        r#type: kind.into(),
        ..Lock::default()
    }
}

impl Inode {
    /// Locks a file that the user may read and write. `ErrorWouldBlock`: another lock conflicts.
    pub async fn try_lock(&self, shared: bool) -> FsResult<FileLock> {
        let file = self.edit().await?;
        let lock = whole_file(if shared { lock::Type::Read } else { lock::Type::Write });
        to_completion(async move {
            file.fs.client.setlk(file.open.ino, lock).await?;
            Ok(FileLock { file: Some(file), owner: lock.owner, runtime: Handle::current() })
        })
        .await
    }

    /// Runs `work` under an exclusive lock, which a directory can have too. It must not be cancelled.
    pub(crate) async fn while_locked<T>(&self, work: impl Future<Output = T>) -> FsResult<T> {
        let client = &self.fs.client;
        let lock = whole_file(lock::Type::Write);
        let deadline = Instant::now() + LOCK_WAIT;
        while let Err(error) = client.setlk(self.ino(), lock).await {
            if error.code != ErrorCode::ErrorWouldBlock {
                return Err(error);
            }
            if Instant::now() >= deadline {
                return Err(FsError::new(ErrorCode::ErrorBusy, "another client keeps the directory locked"));
            }
            tokio::time::sleep(LOCK_PAUSE).await;
        }

        let result = Box::pin(work).await;
        // The result must not be lost, and the lock ends with the session.
        if let Err(error) = client.release_locks(self.ino(), lock.owner).await {
            tracing::warn!(%error, "cannot unlock a directory");
        }
        Ok(result)
    }

    /// Whether any client, this one included, holds a lock on the file.
    pub async fn is_locked(&self) -> FsResult<bool> {
        Ok(self.fs.client.getlk(self.ino(), whole_file(lock::Type::Write)).await?.held)
    }
}

impl FileLock {
    /// Whether it is held on this inode. A silent client loses a lock that another one asks for.
    #[must_use]
    pub fn holds(&self, inode: &Inode) -> bool {
        self.file.as_ref().is_some_and(|file| file.fs.client.may_have_locks(inode.ino(), self.owner))
    }

    /// Returns when other clients can take the lock.
    ///
    /// # Errors
    /// The session's.
    pub async fn unlock(mut self) -> FsResult<()> {
        to_completion(release(self.file.take(), self.owner)).await
    }
}

async fn release(file: Option<File>, owner: u64) -> FsResult<()> {
    let Some(file) = file else { return Ok(()) };
    file.fs.client.release_locks(file.open.ino, owner).await
}

impl Drop for FileLock {
    fn drop(&mut self) {
        self.runtime.spawn(release(self.file.take(), self.owner));
    }
}
