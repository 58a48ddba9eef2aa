//! Advisory locks: fcntl and flock. The master holds them, or the session does while no other client uses the
//! file (`session/delegation/locks.rs`). The session reclaims them after a failover.

use crate::vfs::{Client, ClientState, own_cred, unexpected};
use dfs_proto::v1::{self, ErrorCode, answer, hold};
use dfs_proto::{FsResult, InodeNo};
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// How long a close that the kernel sent before this attempt may take to pass through this process.
const CLOSE_DELAY_MAX: Duration = Duration::from_millis(1);
/// The retry interval of a blocking lock request while too many requests wait for locks.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often an attempt is repeated because files were closed meanwhile.
const ATTEMPTS: u32 = 10;

/// Closes that release locks. The kernel does not wait for them, but a program that closed a file and then
/// requests its lock must find the lock free.
#[derive(Default)]
pub(in crate::vfs) struct Closings {
    state: Mutex<ClosingState>,
    ended: Notify,
}

#[derive(Default)]
struct ClosingState {
    in_progress: HashMap<InodeNo, u32>,
    /// How many have ended so far.
    ended: u64,
}

impl Closings {
    fn state(&self) -> MutexGuard<'_, ClosingState> {
        self.state.lock()
    }

    fn ended(&self) -> u64 {
        self.state().ended
    }

    /// Waits for the closes in progress on an inode. Returns whether any close has ended since `ended` was
    /// read.
    async fn settle(&self, ino: InodeNo, ended: u64) -> bool {
        loop {
            let notified = self.ended.notified();
            {
                let state = self.state();
                if !state.in_progress.contains_key(&ino) {
                    return state.ended != ended;
                }
            }
            notified.await;
        }
    }
}

/// A close that releases locks. It ends when this is dropped.
pub struct Closing {
    closings: Arc<Closings>,
    ino: InodeNo,
    owner: u64,
}

impl Drop for Closing {
    fn drop(&mut self) {
        let mut state = self.closings.state();
        if let Some(count) = state.in_progress.get_mut(&self.ino) {
            *count -= 1;
            if *count == 0 {
                state.in_progress.remove(&self.ino);
            }
        }
        state.ended += 1;
        drop(state);
        self.closings.ended.notify_waiters();
    }
}

impl Client {
    /// How many locks were acquired or released locally, because no other client used the file.
    #[must_use]
    pub fn local_lock_count(&self) -> u64 {
        self.inner.session.local_lock_count()
    }

    /// The lock that conflicts with `lock`, if any (`held`).
    ///
    /// # Errors
    /// The session's.
    pub async fn getlk(&self, ino: InodeNo, lock: v1::Lock) -> FsResult<v1::LockState> {
        let lock = v1::Lock { ino: ino.get(), ..lock };
        for _ in 1..ATTEMPTS {
            let ended = self.inner.closings.ended();
            let found = self.inner.conflict(&lock).await?;
            if !found.held || !self.inner.has_freed(ino, ended).await {
                return Ok(found);
            }
        }
        self.inner.conflict(&lock).await
    }

    /// Whether an owner has locks on an inode, or a pending request may grant some.
    #[must_use]
    pub fn may_have_locks(&self, ino: InodeNo, owner: u64) -> bool {
        self.inner.session.has_locks(ino, owner)
    }

    /// Acquires or releases a lock. With `wait` it blocks indefinitely; dropping the future cancels the wait.
    ///
    /// # Errors
    /// ErrorWouldBlock, ErrorDeadlock, ErrorNoLocks, ErrorIo for an owner that has lost a lock on the file,
    /// and the session's.
    pub async fn setlk(&self, ino: InodeNo, lock: v1::Lock) -> FsResult<()> {
        let lock = v1::Lock { ino: ino.get(), ..lock };
        if lock.r#type() == v1::lock::Type::Unlock {
            if self.has_lost_locks_on(ino) {
                self.inner.session.unlock_lost(&lock);
            }
            let is_deferred = self.inner.defers_unlock(&lock, hold::Op::Lock(lock));
            return if is_deferred { Ok(()) } else { self.inner.lock(lock).await };
        }
        self.fence(ino).guard(pin!(self.acquire(ino, lock))).await
    }

    async fn acquire(&self, ino: InodeNo, lock: v1::Lock) -> FsResult<()> {
        for _ in 1..ATTEMPTS {
            self.admit_lock(&lock).await?;
            let ended = self.inner.closings.ended();
            match self.inner.lock(lock).await {
                Err(error) if error.code == ErrorCode::ErrorWouldBlock => {
                    if !self.inner.session.defers_unlocks(ino) && !self.inner.has_freed(ino, ended).await {
                        return Err(error);
                    }
                }
                other => return other,
            }
        }
        self.inner.lock(lock).await
    }

    /// Announces a close that will release this owner's locks on a file. Call it in the order of the closes
    /// and lock requests; [`Client::close_locks`] does the release.
    #[must_use]
    pub fn closing(&self, ino: InodeNo, owner: u64) -> Closing {
        self.inner.fences.holders.release_file(ino, Some(owner));
        *self.inner.closings.state().in_progress.entry(ino).or_default() += 1;
        Closing { closings: Arc::clone(&self.inner.closings), ino, owner }
    }

    /// Releases the locks of a file that is being closed.
    ///
    /// # Errors
    /// The session's.
    pub async fn close_locks(&self, closing: Closing) -> FsResult<()> {
        self.release_locks(closing.ino, closing.owner).await
    }

    /// Releases all of an owner's locks on an inode, as close(2) does.
    ///
    /// # Errors
    /// The session's.
    pub async fn release_locks(&self, ino: InodeNo, owner: u64) -> FsResult<()> {
        self.inner.fences.holders.release_file(ino, Some(owner));
        self.release_owner(ino, owner).await
    }

    /// The same when the process that took an open file's lost locks closes it. Processes that have inherited
    /// the descriptor stay stopped until [`Client::closing`].
    ///
    /// # Errors
    /// The session's.
    pub async fn leave_lost_locks(&self, ino: InodeNo, owner: u64, process: u32) -> FsResult<()> {
        self.inner.fences.holders.leave_file(ino, owner, process);
        self.release_owner(ino, owner).await
    }

    async fn release_owner(&self, ino: InodeNo, owner: u64) -> FsResult<()> {
        let session = &self.inner.session;
        let has_locks = session.has_locks(ino, owner);
        if self.has_lost_locks_on(ino) {
            session.forget_former_holder(ino, owner);
        }
        if !has_locks {
            return Ok(());
        }

        let r#type = v1::lock::Type::Unlock.into();
        let all = v1::Lock { ino: ino.get(), owner, end: u64::MAX, r#type, ..v1::Lock::default() };
        let release = || hold::Op::ReleaseLocks(v1::ReleaseLocks { ino: ino.get(), owner });
        if self.inner.defers_unlock(&all, release()) || session.release_locally(ino, owner) {
            return Ok(());
        }
        self.inner.master.hold(&own_cred(), release()).await.map(drop)
    }
}

impl ClientState {
    /// After a lock conflict, waits for closes that may release the lock. Returns whether any has ended since
    /// `ended` was read.
    async fn has_freed(&self, ino: InodeNo, ended: u64) -> bool {
        let freed = self.closings.settle(ino, ended).await;
        if freed || !self.session.has_locks_on(ino) {
            return freed;
        }
        tokio::time::sleep(CLOSE_DELAY_MAX).await;
        self.closings.settle(ino, ended).await
    }

    async fn conflict(&self, lock: &v1::Lock) -> FsResult<v1::LockState> {
        if let Some(known) = self.session.local_conflict(lock) {
            return Ok(known);
        }
        let v1::Lock { ino, owner, start, end, r#type, .. } = *lock;
        let query = v1::GetLock { ino, owner, start, end, r#type };
        match self.master.hold(&own_cred(), hold::Op::GetLock(query)).await? {
            answer::Body::Lock(state) => Ok(state),
            other => Err(unexpected(&other)),
        }
    }

    async fn lock(&self, lock: v1::Lock) -> FsResult<()> {
        if let Some(decided) = self.session.lock_locally(&lock) {
            return decided;
        }
        loop {
            match self.master.hold(&own_cred(), hold::Op::Lock(lock)).await {
                // The session has no slot for another blocking request.
                Err(error) if lock.wait && error.code == ErrorCode::ErrorWouldBlock => {
                    tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
                }
                decided => return decided.map(drop),
            }
        }
    }
}
