//! Page invalidation.
//!
//! The kernel waits for fills in flight, and for partial writes to pages that it had not cached. Both may be
//! waiting for the client that is waiting for this invalidation. Such pages, which no program can read before
//! the reply, are skipped. A cached write invalidates its own pages. A skipped fill restarts, so it returns no
//! stale data.

use super::FileCache;
use super::open_inodes::OpenInode;
use crate::kernel_cache::inflight_io::{all_pages, page_size, without};
use crate::kernel_cache::notify::log_failure;
use crate::procfs;
use dfs_proto::InodeNo;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_micros(200);
/// How long a thread that is to drop a page may take to begin.
const SCHEDULING_WAIT: Duration = Duration::from_secs(5);
/// How long that thread gets after it has begun, if `/proc` does not show whether it sleeps.
const BLIND_WAIT: Duration = Duration::from_millis(20);
/// How long a direct write waits for the write-back of its pages. A truncation that follows an AIO write
/// blocks that write-back, and waits for the write.
const WRITE_BACK_WAIT: Duration = Duration::from_secs(10);

/// Counts a direct write when it ends. It may be cancelled when a part of it is buffered.
struct Counted<'o>(&'o OpenInode);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.buffered.fetch_add(1, Ordering::SeqCst);
    }
}

impl OpenInode {
    /// Runs `buffer` for a direct write at `offset`, if no page is in its way. None: it has to wait.
    pub fn try_write<T>(&self, offset: u64, buffer: impl FnOnce() -> Option<T>) -> Option<T> {
        let _quiet = self.quiet.try_read().ok()?;
        let shared = self.fills.try_read().ok()?;
        if !self.has_pages() {
            return buffer();
        }
        drop(shared);

        let _no_fills = self.fills.try_write().ok()?;
        if self.may_have_page_at(offset) {
            return None;
        }
        let _counted = Counted(self);
        buffer()
    }

    fn may_have_page_at(&self, offset: u64) -> bool {
        offset - offset % page_size() < self.pages_end.load(Ordering::SeqCst)
    }
}

impl FileCache {
    /// Runs `buffer` for a direct write to a range, or to the end of the file.
    ///
    /// The kernel drops the range before it sends the write, but a program can fault a page in again at once.
    /// If it changed that page too, the write-back would undo the write.
    pub async fn write<T>(
        self: &Arc<Self>,
        open: &OpenInode,
        range: Option<Range<u64>>,
        buffer: impl Future<Output = T>,
    ) -> T {
        let _quiet = open.quiet.read().await;
        let shared = open.fills.read().await;
        if !open.has_pages() {
            return buffer.await;
        }
        drop(shared);

        let _no_fills = open.fills.write().await;
        let _counted = Counted(open);

        let range = range.unwrap_or_else(|| self.client.leased_size(open.ino).unwrap_or(0)..u64::MAX);
        if open.may_have_page_at(range.start) {
            let pages = range.start / page_size()..range.end.div_ceil(page_size()).min(all_pages().end);
            let dropping = self.invalidate_page_range(open.ino, &pages);
            let is_dropped = tokio::time::timeout(WRITE_BACK_WAIT, dropping).await.is_ok();
            if is_dropped && range.end >= open.pages_end.load(Ordering::SeqCst) {
                open.pages_end.store(pages.start * page_size(), Ordering::SeqCst);
            }
        }

        buffer.await
    }

    /// Makes the kernel write back and drop the pages that programs may have changed through mappings.
    pub async fn write_back_mapped_pages(self: &Arc<Self>, ino: InodeNo) {
        if self.mapped_for_writing(ino).is_some() {
            self.invalidate_pages(ino).await;
        }
    }

    /// Drops the kernel's pages of a file; those that were changed through a mapping are written back.
    pub async fn invalidate_pages(self: &Arc<Self>, ino: InodeNo) {
        self.invalidate_page_range(ino, &all_pages()).await;
    }

    /// The same of some pages.
    pub async fn invalidate_page_range(self: &Arc<Self>, ino: InodeNo, pages: &Range<u64>) {
        let Ok(node) = self.inodes.node(ino) else { return };
        self.requests.pages_dropped(ino);

        loop {
            let mut begun = pin!(self.requests.next_begin());
            let left_out = match self.requests.locked_pages(ino) {
                Ok(left_out) => left_out,
                Err(untried) => {
                    for (id, offset) in untried {
                        let holds = !self.drop_unless_held(node, offset).await;
                        self.requests.record_probe(ino, id, holds);
                    }
                    continue;
                }
            };

            let cache = Arc::clone(self);
            let ranges = without(pages, &left_out);
            let mut pass = tokio::task::spawn_blocking(move || {
                for (offset, length) in ranges {
                    cache.drop_now(node, offset, length);
                }
            });

            loop {
                tokio::select! {
                    biased;
                    ended = &mut pass => {
                        if let Err(error) = ended {
                            tracing::warn!(%ino, %error, "page cache invalidation did not complete");
                        }
                        return;
                    }
                    () = &mut begun => begun.set(self.requests.next_begin()),
                }

                if self.requests.locked_pages(ino).as_ref() != Ok(&left_out) {
                    // A request that began since may hold it up. The thread ends with that, and has done no
                    // harm.
                    break;
                }
            }
        }
    }

    /// Invalidates the page at `offset` unless the kernel has it locked for a request; returns whether it
    /// did.
    pub(super) async fn drop_unless_held(self: &Arc<Self>, node: fuser::INodeNo, offset: u64) -> bool {
        self.notify_until_blocked(move |cache| cache.drop_now(node, offset, page_size())).await
    }

    /// Sends a notification from another thread. False: it waits for a page. Only trying reveals the lock:
    /// the thread then sleeps harmlessly in the kernel until the request that holds it ends.
    pub(super) async fn notify_until_blocked(
        self: &Arc<Self>,
        notify: impl FnOnce(&Self) + Send + 'static,
    ) -> bool {
        let cache = Arc::clone(self);
        let thread = Arc::new(AtomicU32::new(0));
        let own = Arc::clone(&thread);
        let mut sending = tokio::task::spawn_blocking(move || {
            own.store(procfs::own_thread(), Ordering::Relaxed);
            notify(&cache);
        });
        let began = Instant::now();

        // A thread that is neither asleep nor done is waiting for a CPU.
        while began.elapsed() < SCHEDULING_WAIT {
            if tokio::time::timeout(PAUSE, &mut sending).await.is_ok() {
                return true;
            }

            let thread = thread.load(Ordering::Relaxed);
            if thread == 0 {
                continue;
            }
            let Some(call) = procfs::syscall(thread) else {
                return tokio::time::timeout(BLIND_WAIT, sending).await.is_ok();
            };
            if procfs::parse_in_call(&call, &[libc::SYS_write, libc::SYS_writev]) == Some(true) {
                return false;
            }
        }
        false
    }

    /// Drops the kernel's pages of a range (length 0: to the end), on a thread of its own.
    pub async fn drop_pages(self: &Arc<Self>, node: fuser::INodeNo, offset: u64, length: u64) {
        let cache = Arc::clone(self);
        if let Err(error) = tokio::task::spawn_blocking(move || cache.drop_now(node, offset, length)).await {
            tracing::warn!(%node, %error, "page cache invalidation did not complete");
        }
    }

    /// The same on this thread, which sleeps as long as the kernel holds one of the pages.
    fn drop_now(&self, node: fuser::INodeNo, offset: u64, length: u64) {
        if let Some(kernel) = self.kernel.get() {
            log_failure(kernel.invalidate_pages(node, offset, length));
        }
    }
}
