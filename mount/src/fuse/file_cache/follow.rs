//! Follows the growth of an open file that another client is writing.
//!
//! A page fault beyond the kernel's size raises SIGBUS without a request, and `sendfile` and AIO end there. So
//! while an open file has no lease, the mount polls its size. A poll costs the writer a callback, but neither
//! a flush nor its lease. The first poll after the writer has closed the file brings a lease, and ends this.

use super::FileCache;
use super::open_inodes::OpenInode;
use dfs_proto::v1::ErrorCode;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The pause between two polls doubles from the first to the longest.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

impl FileCache {
    /// Call when an open file has lost its lease, or is opened without one.
    pub fn follow(self: &Arc<Self>, open: &Arc<OpenInode>) {
        if open.ino.is_live() && open.has_readers() && !open.is_followed.swap(true, SeqCst) {
            self.runtime.spawn(poll_size(Arc::downgrade(self), Arc::clone(open)));
        }
    }
}

/// It holds the cache only while it notifies the kernel, because a takeover waits for all references.
async fn poll_size(weak: Weak<FileCache>, open: Arc<OpenInode>) {
    let mut pause = FIRST_PAUSE;
    loop {
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(LONGEST_PAUSE);

        let Some(client) = weak.upgrade().map(|cache| cache.client.clone()) else { return };
        if open.has_readers() {
            match client.getattr(open.ino).await {
                Ok(attr) => {
                    let Some(cache) = weak.upgrade() else { return };
                    let could_hide_end =
                        cache.requests.has_any(open.ino) && cache.relies_on_short_fill(&open, attr.size);
                    if !could_hide_end {
                        cache.show_growth(&open, &attr).await;
                    }
                }
                Err(error) if error.code == ErrorCode::ErrorStale => return,
                Err(_) => {}
            }
        }

        // Cleared before the check: a later recall starts a new task.
        open.is_followed.store(false, SeqCst);
        let is_behind = weak.upgrade().is_some_and(|cache| cache.is_size_stale(open.ino));
        if !is_behind || !open.has_readers() || open.is_followed.swap(true, SeqCst) {
            return;
        }
    }
}
