//! Advisory locks (flock and fcntl).
//!
//! The FUSE library does not report which kind a lock is, so both share one lock space, as on NFS. Where the kind
//! matters, in the conversion of an flock, the handler looks up the calling thread in `/proc`.

use crate::fuse::convert::{kernel_lock_end, lock_number};
use crate::fuse::reply::Responder;
use crate::fuse::state::MountState;
use crate::procfs;
use dfs_proto::v1::{self, ErrorCode, lock};
use dfs_proto::{FsResult, InodeNo};
use fuser::{ReplyEmpty, ReplyLock};
use std::time::Duration;

/// How often, and after how long, it is looked again at a thread that has not begun to wait for the answer to its request.
const LOOKS: u32 = 100;
const PAUSE: Duration = Duration::from_millis(1);

impl MountState {
    /// Tells which lock is in the way.
    pub async fn getlk(&self, ino: InodeNo, lock: v1::Lock, answer: Responder<ReplyLock>) {
        match self.client.getlk(ino, lock).await {
            Ok(state) if state.held => {
                let typ = lock_number(state.r#type());
                let end = kernel_lock_end(state.end);
                answer.send(|reply| reply.locked(state.start, end, typ, state.pid));
            }
            Ok(_) => {
                answer.send(|reply| reply.locked(lock.start, kernel_lock_end(lock.end), libc::F_UNLCK, 0));
            }
            Err(error) => answer.fail(&error),
        }
    }

    /// Takes or gives up a lock, waiting for it when `lock.wait` says so, until a signal comes or the masters have been silent
    /// for too long. `thread`: who asks.
    pub async fn setlk(&self, ino: InodeNo, lock: v1::Lock, thread: u32, answer: Responder<ReplyEmpty>) {
        let taken = tokio::select! {
            biased;
            // Dropping the wait takes it back at the master, also if the lock comes at this moment: its owner has what it had before.
            () = answer.interrupted(), if lock.wait => return,
            taken = self.take(ino, lock, thread) => taken,
        };
        match taken {
            Ok(()) => {
                if !answer.send(ReplyEmpty::ok) && lock.r#type() != lock::Type::Unlock {
                    // Granted at the moment the signal came: nobody will give it up.
                    let back = v1::Lock { r#type: lock::Type::Unlock.into(), wait: false, ..lock };
                    if let Err(error) = self.client.setlk(ino, back).await {
                        tracing::warn!(%ino, %error, "a lock could not be released");
                    }
                }
            }
            Err(error) => answer.fail(&error),
        }
    }

    async fn take(&self, ino: InodeNo, lock: v1::Lock, thread: u32) -> FsResult<()> {
        let is_whole = lock.start == 0 && lock.end == u64::MAX;
        if lock.wait
            && is_whole
            && self.client.may_have_locks(ino, lock.owner)
            && in_call(thread, &[libc::SYS_flock]).await
        {
            // flock(2) gives the old lock up before it waits for the new one: of two who share one and both want it alone, one gets it.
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
    for _ in 0..LOOKS {
        if let Some(known) = procfs::in_call(thread, calls) {
            return known;
        }
        tokio::time::sleep(PAUSE).await;
    }
    false
}
