//! Refused writes: removes their bytes from the page cache before the program gets the error.
//!
//! The kernel copies a program's data into its pages before it sends the write. After an error, mappings
//! still show those pages, and on recent kernels reads do too. The error can also be that of an earlier
//! write, whose buffered data the client has dropped.

use crate::fuse::state::MountState;
use dfs_proto::InodeNo;
use fuser::Errno;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// How long the error waits for the invalidation, which may need the cluster to take dirty mapped pages.
const INVALIDATION_WAIT: Duration = Duration::from_secs(1);

/// The part of the page cache that the kernel has changed for a write.
pub struct WrittenPages {
    pub fs: Arc<MountState>,
    pub ino: InodeNo,
    /// The request's id.
    pub id: u64,
    pub range: Range<u64>,
}

impl WrittenPages {
    /// Invalidates the pages in a task, which then calls `reply`.
    pub fn discard(self, errno: Errno, reply: impl FnOnce() + Send + 'static) {
        let Self { fs, ino, id, range } = self;
        // The write's own registration may end at any time. The kernel's ids are even.
        let id = id | 1;
        fs.requests.begin_write(ino, id, range.clone());

        fs.runtime.clone().spawn(async move {
            let invalidation = async {
                fs.invalidate_written_pages(ino, id, &range).await;
                fs.invalidate_dropped_data(ino, errno).await;
            };
            let end = || {
                fs.requests.end(ino, id);
                reply();
            };
            reply_after(invalidation, end).await;
        });
    }
}

impl MountState {
    /// As [`WrittenPages::discard`], for the error of an fsync or a close.
    pub fn discard_unstored(
        self: &Arc<Self>,
        ino: InodeNo,
        errno: Errno,
        reply: impl FnOnce() + Send + 'static,
    ) {
        let fs = Arc::clone(self);
        self.runtime.spawn(async move { reply_after(fs.invalidate_dropped_data(ino, errno), reply).await });
    }

    async fn invalidate_dropped_data(self: &Arc<Self>, ino: InodeNo, errno: Errno) {
        let is_still_buffered = errno == Errno::EINTR || errno == Errno::ETIMEDOUT;
        if !is_still_buffered && let Ok(node) = self.inodes.node(ino) {
            self.inodes.attr_dropped(ino);
            self.requests.pages_dropped(ino);
            self.invalidate_pages(ino, node).await;
        }
    }
}

async fn reply_after(invalidation: impl Future<Output = ()>, reply: impl FnOnce()) {
    let mut invalidation = pin!(invalidation);
    let is_late = tokio::time::timeout(INVALIDATION_WAIT, &mut invalidation).await.is_err();
    reply();

    if is_late {
        invalidation.await;
    }
}
