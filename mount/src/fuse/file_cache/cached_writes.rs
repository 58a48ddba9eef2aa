//! Writes through the kernel's pages (`cache=kernel`), and refused writes.
//!
//! The kernel copies a program's data into its pages before it sends the write. The pages are invalidated
//! before the reply if they may be wrong: a fill has overtaken the write, an append has landed elsewhere, or
//! the write has failed. The error can also be that of an earlier write, whose data the client has dropped.

use super::FileCache;
use super::open_inodes::OpenInode;
use crate::kernel_cache::inflight_io::{all_pages, page_size};
use dfs_client::internal::LeaseTerm;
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
    pub cache: Arc<FileCache>,
    pub ino: InodeNo,
    /// The request's id.
    pub id: u64,
    pub range: Range<u64>,
}

impl WrittenPages {
    /// Invalidates the pages in a task, which then calls `reply`.
    pub fn discard(self, errno: Errno, reply: impl FnOnce() + Send + 'static) {
        let Self { cache, ino, id, range } = self;
        // The write's own registration may end at any time. The kernel's ids are even.
        let id = id | 1;
        cache.requests.begin_write(ino, id, range.clone());

        cache.runtime.clone().spawn(async move {
            let invalidation = async {
                cache.invalidate_written_pages(ino, id, &range).await;
                cache.invalidate_dropped_data(ino, errno).await;
            };
            let end = || {
                cache.requests.end(ino, id);
                reply();
            };
            reply_after(invalidation, end).await;
        });
    }
}

/// Keeps a request registered as in flight until this is dropped, however the request ends.
pub struct InflightGuard {
    pub(super) cache: Arc<FileCache>,
    pub(super) ino: InodeNo,
    pub(super) id: u64,
}

impl Drop for InflightGuard {
    fn drop(&mut self) {
        self.cache.requests.end(self.ino, self.id);
    }
}

impl OpenInode {
    /// Keeps the kernel's size from rising, which would show an append's pages at the wrong place.
    pub async fn hide_pages(&self) -> tokio::sync::RwLockWriteGuard<'_, ()> {
        self.fills.write().await
    }
}

impl FileCache {
    pub fn register_write(self: &Arc<Self>, ino: InodeNo, id: u64, range: &Range<u64>) -> InflightGuard {
        self.requests.begin_write(ino, id, range.clone());
        InflightGuard { cache: Arc::clone(self), ino, id }
    }

    /// Only a read or a write of all of it makes a page valid.
    pub fn may_have_valid_page(&self, ino: InodeNo, written: &Range<u64>) -> bool {
        written.end - written.start >= page_size() || self.inodes.is_read(ino)
    }

    /// Invalidates the pages of a write if they may be wrong, and returns whether it did. After the reply,
    /// that would make the kernel discard the size which the program's next read requests.
    ///
    /// The kernel has put the data at `assumed`, and the client at `offset`. `term` is from before the write.
    pub async fn invalidate_before_reply(
        self: &Arc<Self>,
        ino: InodeNo,
        id: u64,
        assumed: &Range<u64>,
        offset: u64,
        term: Option<LeaseTerm>,
    ) -> bool {
        let is_overtaken = self.requests.written(ino, id);
        let may_be_stale = is_overtaken || !self.lease_lasts(ino, term);

        if offset != assumed.start && (may_be_stale || self.may_have_valid_page(ino, assumed)) {
            self.invalidate_misplaced_append(ino, id, assumed, offset).await;
            return true;
        }

        if may_be_stale {
            self.invalidate_written_pages(ino, id, assumed).await;
        }
        may_be_stale
    }

    /// Call before the reply to a write whose cached pages may hold older data. Programs would otherwise read
    /// that for as long as the lease lasts. `id`: the write, which must be registered as in flight.
    pub async fn invalidate_written_pages(self: &Arc<Self>, ino: InodeNo, id: u64, range: &Range<u64>) {
        let Ok(node) = self.inodes.node(ino) else { return };
        let last = range.end.saturating_sub(1) / page_size();
        // If the page is locked for this write, no program has read it. If it is locked for a read, that read
        // restarts.
        let holds = !self.drop_unless_held(node, last * page_size()).await;
        self.requests.record_probe(ino, id, holds);
        if range.start / page_size() < last {
            // Without waiting for reads: they may wait for a lease, and that for this write.
            self.invalidate_page_range(ino, &(range.start / page_size()..last)).await;
        }
    }

    /// Call before the reply to an append that the kernel has cached at `assumed`, while the file ended at
    /// `offset`. No program has read those bytes yet, because the kernel raises its size after the reply.
    async fn invalidate_misplaced_append(
        self: &Arc<Self>,
        ino: InodeNo,
        id: u64,
        assumed: &Range<u64>,
        offset: u64,
    ) {
        self.invalidate_written_pages(ino, id, assumed).await;

        // The page with the former end has zeroes behind it.
        let from_former_end = offset / page_size()..all_pages().end;
        self.invalidate_page_range(ino, &from_former_end).await;
    }

    /// As [`WrittenPages::discard`], for the error of an fsync or a close.
    pub fn discard_unstored(
        self: &Arc<Self>,
        ino: InodeNo,
        errno: Errno,
        reply: impl FnOnce() + Send + 'static,
    ) {
        let cache = Arc::clone(self);
        self.runtime
            .spawn(async move { reply_after(cache.invalidate_dropped_data(ino, errno), reply).await });
    }

    async fn invalidate_dropped_data(self: &Arc<Self>, ino: InodeNo, errno: Errno) {
        let is_still_buffered = errno == Errno::EINTR || errno == Errno::ETIMEDOUT;
        if !is_still_buffered {
            self.inodes.attr_dropped(ino);
            self.invalidate_pages(ino).await;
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
