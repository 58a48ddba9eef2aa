//! Set-id programs beside asynchronous I/O, whose completions make the kernel discard a new mode.
//!
//! A file whose set-id bits or owner have changed cannot be executed (ETXTBSY) while it is open for direct
//! I/O on this mount, and for 5 s afterwards.

use crate::fuse::ops::files::File;
use crate::fuse::state::MountState;
use dfs_proto::InodeNo;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long execve(2) may take from its request for attributes to its open.
const EXEC_DELAY: Duration = Duration::from_secs(5);

impl MountState {
    /// Whether the kernel might run a program with privileges that its file has lost. A helper can fail.
    pub async fn may_keep_privileges(&self, ino: InodeNo) -> bool {
        self.cache.open.get(ino).is_some_and(|open| open.is_asynchronous.load(Ordering::SeqCst))
            && self.inodes.gave_rights(ino)
            && self.client.getattr(ino).await.is_ok_and(|attr| self.inodes.gave_other_rights(&attr))
    }

    /// Call at the last close, so that [`MountState::may_keep_privileges`] covers an execve(2) in progress.
    pub fn remember_direct_reads(&self, file: &File) {
        let ino = file.open.ino;
        if file.inode.is_asynchronous.load(Ordering::SeqCst) && self.inodes.gave_rights(ino) {
            let kept = self.cache.open.add(ino, dfs_client::OpenFlags::default(), false);
            self.runtime.spawn(async move {
                tokio::time::sleep(EXEC_DELAY).await;
                drop(kept);
            });
        }
    }
}
