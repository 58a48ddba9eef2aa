//! Refused writes: removes their bytes from the page cache before the program gets the error.
//!
//! The kernel copies a program's data into its pages before it sends the write. After an error, mappings
//! still show those pages, and on recent kernels reads do too.

use crate::fuse::state::MountState;
use dfs_proto::InodeNo;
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
    pub fn discard(self, reply: impl FnOnce() + Send + 'static) {
        let Self { fs, ino, id, range } = self;
        // The write's own registration may end at any time. The kernel's ids are even.
        let id = id | 1;
        fs.requests.begin_write(ino, id, range.clone());

        fs.runtime.clone().spawn(async move {
            let mut invalidation = pin!(fs.show_written(ino, id, &range));
            let is_late = tokio::time::timeout(INVALIDATION_WAIT, &mut invalidation).await.is_err();
            fs.requests.end(ino, id);
            reply();

            if is_late {
                invalidation.await;
            }
        });
    }
}
