//! Advisory locks (flock and fcntl).
//!
//! Both kinds are byte-range locks at the master, on ranges that never overlap (`convert.rs`). Here they
//! differ only in how a blocking request converts an existing lock.
//!
//! Locks on directories never arrive here: `fuse_dir_operations` in fs/fuse/dir.c has neither `.flock` nor
//! `.lock`, so the kernel keeps them locally.

use crate::fuse::convert::{kernel_lock_end, kernel_lock_type};
use crate::fuse::file_cache::write_queue::EarlierWrites;
use crate::fuse::interrupt::InterruptPolicy;
use crate::fuse::reply::Responder;
use crate::fuse::state::{Dfs, MountState};
use crate::procfs;
use dfs_proto::takeover::LockWait;
use dfs_proto::v1::{self, ErrorCode, lock};
use dfs_proto::{FsResult, InodeNo};
use fuser::{FileHandle, LockOwner, LockType, ReplyEmpty, ReplyLock, Request};
use std::time::Duration;

/// How often, and at which interval, a thread is polled until it sleeps in its request.
const POLLS_MAX: u32 = 100;
const PAUSE: Duration = Duration::from_millis(1);
const KILL_POLL: Duration = Duration::from_millis(200);

/// The system call that requested a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// fcntl(2).
    Range,
    /// flock(2).
    Flock,
}

impl Dfs {
    /// Serves SETLK and SETLKW.
    pub fn serve_lock(
        &self,
        request: &Request,
        node: fuser::INodeNo,
        handle: FileHandle,
        lock: v1::Lock,
        kind: LockKind,
        reply: ReplyEmpty,
    ) {
        let ino = self.inode(node);
        let acquires = lock.r#type() != lock::Type::Unlock;
        if acquires && self.0.is_fenced(handle) {
            return reply.error(fuser::Errno::EIO);
        }

        let file = if acquires { self.0.files.get(handle) } else { None };
        let _call = file.and_then(|file| {
            file.lockers.add(LockOwner(lock.owner));
            self.0.begin_lock(request, &file, lock.owner)
        });

        let lock = v1::Lock { wait: lock.wait && acquires, ..lock };
        let policy = if lock.wait { InterruptPolicy::AnySignal } else { InterruptPolicy::Killed };
        let wait = lock.wait.then(|| LockWait {
            unique: request.request_id().0,
            node: node.0,
            handle: handle.0,
            lock: Some(lock),
            flock: kind == LockKind::Flock,
        });

        // A read lock may replace a write lock.
        let only_acquires = lock.r#type() == lock::Type::Write;
        let earlier =
            if only_acquires { EarlierWrites::default() } else { self.0.writes_before(request, ino) };
        let thread = request.pid();
        self.0.serve(request, reply, policy, move |fs, answer| async move {
            earlier.wait().await;
            let acquire = fs.take_unless_interrupted(ino, lock, kind, &answer);
            let taken = match wait {
                Some(wait) => fs.lock_waits.run(wait, acquire).await,
                None => acquire.await,
            };

            // The lock's last holder may have changed or extended the file, and a mapping would not ask.
            if acquires
                && taken.is_ok()
                && let Some(open) = fs.cache.open.get(ino)
            {
                if open.has_pages() {
                    fs.wait_for_old_pages(ino, thread).await;
                }
                fs.cache.catch_up(&open).await;
            }
            fs.reply_to_setlk(ino, lock, taken, &answer).await;
        });
    }
}

impl MountState {
    /// Replies with the conflicting lock, if any.
    pub async fn getlk(&self, ino: InodeNo, lock: v1::Lock, answer: Responder<ReplyLock>) {
        match self.client.getlk(ino, lock).await {
            Ok(state) if state.held => {
                let typ = kernel_lock_type(state.r#type());
                let end = kernel_lock_end(state.end);
                answer.send(|reply| reply.locked(state.start, end, typ, state.pid));
            }
            Ok(_) => {
                answer.send(|reply| reply.locked(lock.start, kernel_lock_end(lock.end), LockType::Unlock, 0));
            }
            Err(error) => answer.fail(&error),
        }
    }

    /// Takes or gives up a lock, waiting for it when `lock.wait` says so, until a signal comes or the masters
    /// have been silent for too long.
    async fn take_unless_interrupted(
        &self,
        ino: InodeNo,
        lock: v1::Lock,
        kind: LockKind,
        answer: &Responder<ReplyEmpty>,
    ) -> FsResult<()> {
        tokio::select! {
            biased;
            taken = self.take(ino, lock, kind) => taken,
            // Dropping the wait cancels it at the master, even if the lock is being granted: the owner keeps
            // what it had. The reply follows the drop, so a restarted call cannot overtake the cancellation.
            () = answer.interrupted(), if lock.wait => Err(ErrorCode::ErrorInterrupted.into()),
        }
    }

    /// Waits until the kernel has dropped the pages of a lost lease. The caller has its lock, so only a kill ends
    /// the wait.
    async fn wait_for_old_pages(&self, ino: InodeNo, thread: u32) {
        while tokio::time::timeout(KILL_POLL, self.client.until_no_stale_pages(ino)).await.is_err() {
            if procfs::is_killed(thread) {
                return;
            }
        }
    }

    async fn reply_to_setlk(
        &self,
        ino: InodeNo,
        lock: v1::Lock,
        taken: FsResult<()>,
        answer: &Responder<ReplyEmpty>,
    ) {
        match taken {
            Ok(()) => {
                if lock.r#type() != lock::Type::Unlock {
                    self.crash.locked(ino, lock.pid);
                }
                if !answer.send(ReplyEmpty::ok) && lock.r#type() != lock::Type::Unlock {
                    // A non-blocking request was killed or timed out, so its caller will not release the
                    // lock.
                    let back = v1::Lock { r#type: lock::Type::Unlock.into(), wait: false, ..lock };
                    if let Err(error) = self.client.setlk(ino, back).await {
                        tracing::warn!(%ino, %error, "a lock could not be released");
                    }
                }
            }
            Err(error) => answer.fail(&error),
        }
    }

    async fn take(&self, ino: InodeNo, lock: v1::Lock, kind: LockKind) -> FsResult<()> {
        if lock.wait && kind == LockKind::Flock && self.client.may_have_locks(ino, lock.owner) {
            // flock(2) releases the old lock before it waits, so two holders of a shared lock can both
            // upgrade.
            match self.client.setlk(ino, v1::Lock { wait: false, ..lock }).await {
                Err(error) if error.code == ErrorCode::ErrorWouldBlock => {}
                decided => return decided,
            }
            let old = v1::Lock { r#type: lock::Type::Unlock.into(), wait: false, ..lock };
            self.client.setlk(ino, old).await?;
        }
        self.client.setlk(ino, lock).await
    }
}

/// Whether a thread whose request is here has made one of these system calls.
pub async fn in_call(thread: u32, calls: &[libc::c_long]) -> bool {
    for _ in 0..POLLS_MAX {
        if let Some(known) = procfs::in_call(thread, calls) {
            return known;
        }
        tokio::time::sleep(PAUSE).await;
    }
    false
}
