//! Fills: reads whose data stays in the kernel's pages.
//!
//! The kernel writes a mapped page back whole, and does not say when a program changes it. So while a file is
//! open for reading and writing, its pages are filled only under the write lease. One kernel holds them at a
//! time, and they move between machines as cache lines do between processors.

use super::FileCache;
use super::cached_writes::InflightGuard;
use super::open_inodes::OpenInode;
use crate::kernel_cache::inflight_io::{all_pages, page_size};
use bytes::Bytes;
use dfs_client::OpenFile;
use dfs_client::internal::{LeasePin, LeaseTerm};
use dfs_proto::FsResult;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::sync::RwLockReadGuard;

/// How often a fill tries to get a read lease, and to lower the size, before it does without.
const ATTEMPTS: usize = 4;
/// The same beside truncations on this mount. Each waits for the helper, and so often overtakes the next attempt.
const TRUNCATION_ATTEMPTS: usize = 64;
/// How long a write lease that a fill had to wait for stays after the reply, so that the program gets to use
/// the page. Only progress depends on it.
const FIRST_USE: Duration = Duration::from_millis(2);
/// How long a reader gets to apply the end of a file. An earlier invalidation would make it ignore that end.
const APPLY_WAIT: Duration = Duration::from_millis(200);

/// The lease under which one attempt reads.
struct FillLease {
    term: Option<LeaseTerm>,
    pin: Option<LeasePin>,
}

impl FileCache {
    /// Reads a range for the kernel's pages, and calls `reply` with it. `id`: the request's.
    pub async fn fill(
        self: &Arc<Self>,
        id: u64,
        (open, file): (&Arc<OpenInode>, &OpenFile),
        range: Range<u64>,
        reply: impl FnOnce(FsResult<Bytes>),
    ) {
        let ino = open.ino;
        let length = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        self.requests.begin_read(ino, id, range.clone());
        let waiting = InflightGuard { cache: Arc::clone(self), ino, id };

        self.inodes.reads_pages(ino);
        if !open.has_pages() {
            let _no_writes = open.fills.write().await;
            open.has_pages.store(true, SeqCst);
        }

        for attempt in 0.. {
            let is_patient = attempt < ATTEMPTS;
            let may_lower = || is_patient || (attempt < TRUNCATION_ATTEMPTS && self.is_being_truncated(open));
            let mut lease = match self.lease_for_fill(open, attempt).await {
                Ok(lease) => lease,
                Err(error) => return reply(Err(error)),
            };
            self.prepare_size(open, range.end, may_lower()).await;

            // A first attempt delays no write while it waits for the data.
            let early_gate =
                if attempt > 0 { Some(self.wait_for_writes(open, &mut lease).await) } else { None };
            self.requests.restart_read(ino, id);
            let writes_before = open.buffered.load(SeqCst);
            let read = self.client.read_pages(file, range.start, length).await;
            let gate = match early_gate {
                Some(gate) => gate,
                None => self.wait_for_writes(open, &mut lease).await,
            };
            self.client.has_read(ino);
            let Ok(bytes) = read else { return reply(read) };

            let end = range.start + bytes.len() as u64;
            let is_short = end < range.end;
            if is_short && may_lower() && self.must_lower_for_fill(open, self.size_at_most(open, end)) {
                continue;
            }

            let is_exclusive = || open.may_be_mapped_for_writing();
            let is_valid = || {
                open.buffered.load(SeqCst) == writes_before
                    && self.lease_lasts(ino, lease.term)
                    && (!is_exclusive() || self.client.has_write_lease(ino))
            };
            let stays = self.requests.end_read_if(ino, id, is_valid);
            if !stays && (is_patient || is_exclusive()) {
                continue;
            }

            drop(waiting);
            open.may_have_pages_to(range.end);
            if is_short {
                self.inodes.kernel_size(ino, |size| size.may_fall_to(end));
            }
            reply(Ok(bytes));
            drop(gate);

            if !stays {
                self.inodes.pages_dropped(ino);
                self.invalidate_page_range(
                    ino,
                    &(range.start / page_size()..range.end.div_ceil(page_size())),
                )
                .await;
            } else if is_short {
                self.expire_padding(open);
            }
            if stays && is_exclusive() && lease.pin.is_some() {
                tokio::time::sleep(FIRST_USE).await;
            }
            return;
        }
    }

    fn is_being_truncated(&self, open: &OpenInode) -> bool {
        self.inodes.kernel_size(open.ino, |known| known.truncating_thread().is_some())
    }

    async fn lease_for_fill(&self, open: &OpenInode, attempt: usize) -> FsResult<FillLease> {
        let ino = open.ino;
        if open.may_be_mapped_for_writing() {
            // A write-back does not tell old pages from new ones.
            self.client.until_no_stale_pages(ino).await;
        }

        let mut pin = None;
        if open.may_be_mapped_for_writing() && !self.client.has_write_lease(ino) {
            match Box::pin(self.client.pin_write_lease(ino)).await {
                Ok(taken) => pin = Some(taken),
                Err(error) if open.may_be_mapped_for_writing() => return Err(error),
                // The writer has closed the file.
                Err(_) => {}
            }
        }

        let term = self.client.read_lease(ino).await;
        if pin.is_none() && attempt > 0 {
            // Or a busy writer could make each attempt fail.
            pin = self.client.pin_lease(ino);
        }
        Ok(FillLease { term, pin })
    }

    async fn wait_for_writes<'o>(
        &self,
        open: &'o OpenInode,
        lease: &mut FillLease,
    ) -> RwLockReadGuard<'o, ()> {
        if let Ok(gate) = open.fills.try_read() {
            return gate;
        }

        if !self.client.has_write_lease(open.ino) {
            // The write may be queued for the lease, behind a client that waits for this pin.
            lease.pin = None;
        }
        open.fills.read().await
    }

    /// Gives the kernel the file's size before it gets pages up to `end`. It pads a short fill with zeroes
    /// up to its own size, and cuts a write-back there.
    async fn prepare_size(self: &Arc<Self>, open: &Arc<OpenInode>, end: u64, may_lower: bool) {
        if !self.inodes.kernel_size(open.ino, |size| size.is_in_doubt()) {
            return;
        }
        let Ok(attr) = Box::pin(self.client.getattr(open.ino)).await else { return };

        if may_lower && attr.size < end && self.must_lower_for_fill(open, attr.size) {
            Box::pin(self.store(open)).await;
        }
        if attr.size < end && self.relies_on_short_fill(open, attr.size) {
            self.follow(open);
        } else if self.is_size_stale(open.ino) {
            Box::pin(self.raise_size(open, &attr)).await;
        }
    }

    /// Whether only a short fill may keep a cached read from running past the end. The kernel ignores that end
    /// if a notification overlaps the fill, even one that leaves its size alone.
    pub(super) fn relies_on_short_fill(&self, open: &OpenInode, size: u64) -> bool {
        open.has_cached_descriptors() && self.must_lower_size(open, size)
    }

    /// Whether a short fill of a file of this size must wait for a helper to lower the kernel's size.
    ///
    /// A cached write that waits for the last page unlocks it before the mount has read the data
    /// (`fuse_fill_write_pages` in fs/fuse/file.c). The helper would be next, and zero that data. Such a file
    /// relies on the short reply and on [`FileCache::expire_padding`].
    fn must_lower_for_fill(&self, open: &OpenInode, size: u64) -> bool {
        let known = self.inodes.kernel_size(open.ino, |known| *known);
        if !open.has_cached_descriptors() {
            // The short reply usually suffices, and a write-back is cut at the file's end. A truncating thread
            // drops the pages itself, and may be waiting for this one.
            let is_read_only = !open.may_be_mapped_for_writing() && known.truncating_thread().is_none();
            return is_read_only && self.must_lower_size(open, size);
        }

        let may_zero_a_write =
            open.has_cached_writers() && !size.is_multiple_of(page_size()) && known.may_be_larger();
        self.must_lower_size(open, size) && !may_zero_a_write
    }

    /// The size of a file whose read has ended at `end`. The read may have begun after the file's end.
    fn size_at_most(&self, open: &OpenInode, end: u64) -> u64 {
        self.client.leased_size(open.ino).map_or(end, |size| size.min(end))
    }

    /// Call after a short fill. If a cached write has made the kernel ignore that end, it has zeroes after it.
    /// Without those pages, the next fill shows it the end again.
    fn expire_padding(self: &Arc<Self>, open: &Arc<OpenInode>) {
        if !open.has_cached_descriptors() {
            return;
        }

        let is_padded =
            self.client.leased_size(open.ino).is_some_and(|size| self.must_lower_size(open, size));
        let term = self.client.lease_term(open.ino);
        // Each invalidation restarts the file's fills, so one serves them all.
        if is_padded && std::mem::replace(&mut *open.padded_in.lock(), term) != term {
            let cache = Arc::clone(self);
            let open = Arc::clone(open);
            self.runtime.spawn(async move {
                tokio::time::sleep(APPLY_WAIT).await;
                open.padded_in.lock().take_if(|padded_in| Some(*padded_in) == term);

                // A recall drops the pages too. After it, this invalidation could hide the next truncation.
                let _pin = cache.client.pin_lease(open.ino);
                if !cache.lease_lasts(open.ino, term) {
                    return;
                }
                if let Some(size) = cache.client.leased_size(open.ino) {
                    cache.invalidate_page_range(open.ino, &(size / page_size()..all_pages().end)).await;
                }
            });
        }
    }
}
