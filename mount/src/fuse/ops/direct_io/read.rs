//! Direct reads.
//!
//! When an asynchronous call completes, the kernel discards the replies to all attribute requests for that
//! file that are in flight (`fuse_aio_complete` in fs/fuse/file.c). Under a deep queue it could keep an old
//! size, and end reads there, or keep a set-user-id bit that another mount has cleared.

use super::table::DirectFile;
use crate::fuse::ops::files::File;
use crate::fuse::reply::Responder;
use crate::fuse::state::MountState;
use dfs_proto::InodeNo;
use fuser::ReplyData;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The kernel raises the size first, and may then wait for a page that a request keeps locked.
const RAISE_WAIT: Duration = Duration::from_secs(1);
/// How long execve(2) may take from its request for attributes to its open.
const EXEC_DELAY: Duration = Duration::from_secs(5);

impl MountState {
    /// Reads what does not stay in the kernel, which holds no pages for it.
    pub async fn read_directly(&self, file: &File, offset: u64, size: u32, answer: Responder<ReplyData>) {
        let _slot = match self.direct_file(file) {
            Some(direct) => {
                direct.is_read.store(true, Ordering::Relaxed);
                tokio::select! {
                    biased;
                    slot = direct.read_slots.acquire() => slot.ok(),
                    () = answer.interrupted() => return,
                }
            }
            None => None,
        };

        let read = self.client.read(&file.open, offset, size as usize).await;
        answer.send_result(read, |reply, bytes| reply.data(&bytes));
    }

    fn directly_read(&self, ino: InodeNo) -> Option<Arc<DirectFile>> {
        self.direct_files.get(ino).filter(|direct| direct.is_read.load(Ordering::Relaxed))
    }

    /// Whether another mount may have extended the file, and the kernel may discard the reply that says so.
    pub fn must_raise_size(&self, ino: InodeNo) -> bool {
        self.directly_read(ino).is_some_and(|direct| {
            let term = self.client.lease_term(ino);
            term.is_none() || *direct.size_term.lock() != term
        })
    }

    /// Call before reporting a size that has just been read.
    pub async fn raise_size(self: &Arc<Self>, ino: InodeNo, size: u64) {
        let Some(direct) = self.directly_read(ino) else { return };
        let Ok(node) = self.inodes.node(ino) else { return };
        let term = self.client.lease_term(ino);

        let fs = Arc::clone(self);
        let raise = tokio::task::spawn_blocking(move || {
            if let Some(Err(error)) = fs.kernel.get().map(|kernel| kernel.raise_size(node, size)) {
                tracing::debug!(%ino, %error, "the kernel's size was not raised");
            }
        });
        let _in_time = tokio::time::timeout(RAISE_WAIT, raise).await;

        match self.client.attr_at_once(ino).map(|(attr, _)| attr.size) {
            // It was truncated meanwhile. The next read of the last page shows the kernel the end.
            Some(now) if now < size => self.drop_pages_of(ino, now..size).await,
            Some(now) if now == size => *direct.size_term.lock() = term,
            _ => {}
        }
    }

    /// Whether the kernel might run a program with privileges that its file has lost.
    pub async fn may_keep_privileges(&self, ino: InodeNo) -> bool {
        self.directly_read(ino).is_some()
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
