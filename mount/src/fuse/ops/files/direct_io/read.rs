//! Direct reads.

use super::table::DirectFile;
use crate::fuse::ops::files::File;
use crate::fuse::reply::Responder;
use crate::fuse::state::MountState;
use dfs_proto::InodeNo;
use fuser::ReplyData;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long execve(2) may take from its request for attributes to its open.
const EXEC_DELAY: Duration = Duration::from_secs(5);

impl MountState {
    /// Reads what does not stay in the kernel, which holds no pages for it. Only a read with O_DIRECT can be
    /// asynchronous.
    pub async fn read_directly(
        &self,
        file: &File,
        offset: u64,
        size: u32,
        has_o_direct: bool,
        answer: Responder<ReplyData>,
    ) {
        let read = self.client.read(&file.open, offset, size as usize);
        let Some(direct) = self.direct_file(file).filter(|_| has_o_direct) else {
            return answer.send_result(read.await, |reply, bytes| reply.data(&bytes));
        };

        direct.has_requests.store(true, Ordering::Relaxed);
        let _slot = tokio::select! {
            biased;
            slot = direct.read_slots.acquire() => slot,
            () = answer.interrupted() => return,
        };

        let read = read.await;
        let _not_paused = self.wait_for_refresh(file.open.ino, direct).await;
        answer.send_result(read, |reply, bytes| reply.data(&bytes));
    }

    pub(super) fn with_direct_requests(&self, ino: InodeNo) -> Option<Arc<DirectFile>> {
        self.direct_files.get(ino).filter(|direct| direct.has_requests.load(Ordering::Relaxed))
    }

    /// Whether the kernel might run a program with privileges that its file has lost. A refresh can fail.
    pub async fn may_keep_privileges(&self, ino: InodeNo) -> bool {
        self.with_direct_requests(ino).is_some()
            && self.inodes.gave_rights(ino)
            && self.client.getattr(ino).await.is_ok_and(|attr| self.inodes.gave_other_rights(&attr))
    }

    /// Call at the last close, so that [`MountState::may_keep_privileges`] covers an execve(2) in progress.
    pub fn remember_direct_reads(&self, file: &File) {
        if let Some(direct) = file.direct.get().filter(|_| self.inodes.gave_rights(file.open.ino)).cloned() {
            self.runtime.spawn(async move {
                tokio::time::sleep(EXEC_DELAY).await;
                drop(direct);
            });
        }
    }
}
