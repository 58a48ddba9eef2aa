//! Truncation and allocation on this mount.
//!
//! After the reply, the calling thread zeroes the part of a page between the old and the new end, and first
//! waits for any fill of that page. Another client may have written there by then, and a mapping would store
//! the zeroes. So a file that other clients use, and that may be mapped for writing here, never shows that
//! thread an end within a page.

use super::FileCache;
use super::open_inodes::OpenInode;
use crate::kernel_cache::inflight_io::page_size;
use crate::kernel_cache::size::KernelSize;
use dfs_proto::limits::FILE_SIZE_MAX;
use dfs_proto::v1::Attr;
use dfs_proto::{FsResult, InodeNo};
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl FileCache {
    /// Runs a thread's request that sets the size, after which the kernel stores it unconditionally.
    pub async fn truncate<T>(
        &self,
        ino: InodeNo,
        thread: u32,
        size: u64,
        truncation: impl Future<Output = FsResult<T>>,
    ) -> FsResult<T> {
        self.wait_for_helper(ino).await;
        self.inodes.kernel_size(ino, |known| {
            known.begin_truncation(thread, size);
            known.begin_growth(thread, size);
        });

        let result = truncation.await;
        if result.is_err() {
            self.inodes.kernel_size(ino, KernelSize::truncation_failed);
        }

        // A notification of the old size must not follow the reply. No helper could lower it again while the
        // truncating thread waits for a page, so a fill would be padded with zeroes.
        if let Some(open) = self.open.get(ino) {
            drop(open.raises.write().await);
        }
        result
    }

    /// The attributes for the reply to a truncation. The kernel sees a mapped file shrink to a whole number of
    /// pages, so it drops them all. A helper gives it the exact size before anything depends on that.
    pub async fn truncation_reply(self: &Arc<Self>, attr: Attr) -> Attr {
        let ino = InodeNo(attr.ino);
        // Beside cached descriptors, reads and writes would use the larger size.
        let is_exposed =
            |open: Arc<OpenInode>| open.is_shared.load(Ordering::SeqCst) && !open.has_cached_descriptors();
        let size = attr.size.next_multiple_of(page_size());
        if !self.mapped_for_writing(ino).is_some_and(is_exposed) || size >= FILE_SIZE_MAX {
            return attr;
        }

        self.notify_size(ino, size + 1).await;
        self.inodes.kernel_size(ino, |known| known.truncated_to(size));
        if size != attr.size {
            self.inodes.kernel_size(ino, KernelSize::mark_stale);
        }
        Attr { size, ..attr }
    }

    /// Call before the reply to any other SETATTR. The kernel stores its size unconditionally too.
    pub fn record_setattr(&self, thread: u32, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        if self.open.get(ino).is_some_and(|open| open.has_pages()) {
            self.inodes.kernel_size(ino, |known| known.begin_truncation(thread, attr.size));
        }
    }

    /// Call before the reply to an allocation that may have extended the file to `end`.
    pub async fn allocated(self: &Arc<Self>, ino: InodeNo, end: u64) {
        if self.mapped_for_writing(ino).is_some() {
            self.notify_size(ino, end).await;
        }
    }

    pub(super) fn mapped_for_writing(&self, ino: InodeNo) -> Option<Arc<OpenInode>> {
        self.open.get(ino).filter(|open| open.has_pages() && open.may_be_mapped_for_writing())
    }
}
