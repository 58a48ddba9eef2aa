//! Lowers the kernel's size of a file, with one helper process for all requests that wait for it.

use super::STORE_WAIT;
use crate::fuse::state::MountState;
use crate::kernel_cache::inflight_io::{all_pages, page_size};
use crate::kernel_cache::size::{Helper, KernelSize};
use crate::procfs::{self, ThreadActivity};
use dfs_client::leases::Term;
use dfs_proto::InodeNo;
use dfs_proto::v1::Attr;
use fuser::FileHandle;
use futures::FutureExt;
use futures::future::FusedFuture;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How long recalls and writes wait for a helper that has stored the size.
const EXIT_WAIT: Duration = Duration::from_millis(500);
/// How long a reader gets to apply the end of a file. An earlier invalidation would make it ignore that end.
const APPLY_WAIT: Duration = Duration::from_millis(200);
const POLL: Duration = Duration::from_millis(1);

/// Makes its holder the only one that runs a helper for a file.
struct HelperClaim<'a> {
    fs: &'a MountState,
    ino: InodeNo,
}

impl<'a> HelperClaim<'a> {
    fn take(fs: &'a MountState, ino: InodeNo) -> Option<Self> {
        let is_free = fs.inodes.kernel_size(ino, |size| {
            let is_free = size.helper == Helper::None;
            if is_free {
                size.helper = Helper::Starting;
            }
            is_free
        });

        is_free.then(|| {
            fs.size_helpers.fetch_add(1, Ordering::Relaxed);
            Self { fs, ino }
        })
    }
}

impl Drop for HelperClaim<'_> {
    fn drop(&mut self) {
        self.fs.inodes.kernel_size(self.ino, |size| size.helper = Helper::None);
        self.fs.size_helpers.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The request that waits for the helper.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Waiter {
    Getattr,
    /// It keeps its pages locked.
    Read,
}

/// How a wait for the helper has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lowering {
    Stored,
    Failed,
    /// A recall or a write may wait for the caller's pages, and the helper would wait for them.
    InTheWay,
}

impl MountState {
    /// Call for a read that has reached the end. Returns attributes if the kernel's size may be too large.
    pub async fn attr_if_shrunk(&self, ino: InodeNo, term: Option<Term>) -> Option<Attr> {
        if !self.inodes.kernel_size(ino, |size| size.may_exceed(0)) || !self.lease_lasts(ino, term) {
            return None;
        }

        let attr = Box::pin(self.client.getattr(ino)).await.ok()?;
        self.record_correction(ino, term, |size| {
            if !size.may_exceed(attr.size) {
                size.lowered(attr.size);
            }
        });
        self.must_lower_size(&attr).then_some(attr)
    }

    /// Call after a read has shown the end without a helper. If a write has made the kernel ignore that end,
    /// it has cached zeroes after it. Without those pages, the next read shows it the end again.
    pub async fn expire_last_pages(self: &Arc<Self>, attr: &Attr, term: Option<Term>) {
        let ino = InodeNo(attr.ino);
        // Each invalidation restarts the file's reads, so one serves all reads under a lease.
        let is_scheduled = self.expiring_pages.lock().insert(ino, term) == Some(term);
        if is_scheduled {
            return;
        }
        sleep(APPLY_WAIT).await;
        self.expiring_pages.lock().remove(&ino);

        // A recall drops the pages too, and this invalidation could hide the next truncation.
        let _pin = self.client.pin_lease(ino);
        if self.lease_lasts(ino, term) && self.inodes.kernel_size(ino, |size| size.may_exceed(attr.size)) {
            self.invalidate_last_pages(attr).await;
        }
    }

    async fn invalidate_last_pages(self: &Arc<Self>, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        if let Ok(node) = self.inodes.node(ino) {
            self.requests.pages_dropped(ino);
            self.invalidate_page_range(ino, node, &(attr.size / page_size()..all_pages().end)).await;
        }
    }

    /// Whether a helper must not run while a read keeps the last page locked. A write that waits for that
    /// page unlocks it before the mount has read the data (`fuse_fill_write_pages` in fs/fuse/file.c). The
    /// helper would be next, and zero that data.
    pub fn helper_may_zero_a_write(&self, attr: &Attr) -> bool {
        let ino = InodeNo(attr.ino);
        !attr.size.is_multiple_of(page_size())
            && self.client.is_written(ino)
            && self.files.any(|file| file.open.ino == ino && file.may_write_pages())
    }

    /// Call before the reply that opens a file: a helper that is running has not seen this writer.
    pub async fn wait_for_earlier_helper(&self, handle: FileHandle) {
        if !self.has_size_helpers() {
            return;
        }
        let Some(file) = self.files.get(handle).filter(|file| file.may_write_pages()) else { return };

        self.wait_while_helper(file.open.ino, STORE_WAIT + EXIT_WAIT, |helper| helper != Helper::None).await;
    }

    /// Whether the kernel's size may exceed the file's, and a short read may fail to correct it.
    pub(super) fn must_lower_size(&self, attr: &Attr) -> bool {
        let ino = InodeNo(attr.ino);
        let is_quiet = || self.inodes.has_settled_at(ino, attr.size) && !self.client.is_written(ino);
        self.inodes.kernel_size(ino, |size| size.may_exceed(attr.size)) && !is_quiet()
    }

    /// Calls `reply` once the kernel has the size, or the helper has failed. False: it was not called, and
    /// the read must begin again. The lease should be pinned.
    pub async fn lower_size(
        self: &Arc<Self>,
        attr: &Attr,
        term: Option<Term>,
        waiter: Waiter,
        reply: impl FnOnce(),
    ) -> bool {
        let ino = InodeNo(attr.ino);
        let mut claim = None;
        let mut helper = pin!(self.force_stat(attr).fuse());
        let wait = async {
            loop {
                if let Some(outcome) = self.lowering_outcome(attr, term) {
                    return outcome;
                }
                if claim.is_none() {
                    claim = HelperClaim::take(self, ino);
                    // A writer that has opened the file before the claim does not wait for the helper.
                    if claim.is_some() && waiter == Waiter::Read && self.helper_may_zero_a_write(attr) {
                        return Lowering::InTheWay;
                    }
                }

                if claim.is_none() {
                    sleep(POLL).await;
                } else if let Ok(is_stored) = timeout(POLL, &mut helper).await {
                    return if is_stored { Lowering::Stored } else { Lowering::Failed };
                }
            }
        };

        let outcome = timeout(STORE_WAIT, wait).await.unwrap_or_else(|_| {
            tracing::warn!(%ino, "the correction of the kernel's size timed out");
            Lowering::Failed
        });
        match outcome {
            Lowering::InTheWay => return false,
            Lowering::Failed => self.record_correction(ino, term, KernelSize::not_lowered),
            Lowering::Stored => self.record_lowered(attr, term),
        }
        self.inodes.kernel_size(ino, |size| {
            if matches!(size.helper, Helper::Answered(_)) {
                size.helper = Helper::Truncating;
            }
        });
        reply();

        if claim.is_some() && !helper.is_terminated() {
            let _in_time = timeout(EXIT_WAIT, helper).await;
            // The kernel may have copied a write into the pages just before the helper zeroed them.
            if self.client.is_written(ino) {
                self.invalidate_last_pages(attr).await;
            }
        }
        true
    }

    /// None: the caller must keep waiting.
    fn lowering_outcome(&self, attr: &Attr, term: Option<Term>) -> Option<Lowering> {
        let ino = InodeNo(attr.ino);
        let size = self.inodes.kernel_size(ino, |size| *size);
        if !size.may_exceed(attr.size) {
            return Some(Lowering::Stored);
        }

        // It stores the size first, and then waits for the pages that reads keep locked. It would zero the
        // data of a read that began again.
        if let Helper::Answered(thread) = size.helper {
            let waits =
                matches!(procfs::activity(thread), ThreadActivity::WaitsForPage | ThreadActivity::Blocked);
            return waits.then_some(Lowering::Stored);
        }
        (!self.lease_lasts(ino, term) || self.requests.is_growing(ino)).then_some(Lowering::InTheWay)
    }

    /// No thread reads a helper's requests during a takeover's pause. That pause times out, and the next one
    /// waits for the helpers.
    pub fn has_size_helpers(&self) -> bool {
        self.size_helpers.load(Ordering::Relaxed) > 0
    }

    /// Call for each GETATTR. A helper that asks again is done with its last reply.
    pub fn record_helper_request(&self, ino: InodeNo, thread: u32) {
        if self.has_size_helpers() {
            self.inodes.kernel_size(ino, |size| size.asked_by(thread));
        }
    }

    /// Whether a helper is about to zero the pages after the file's end.
    pub fn is_helper_truncating(&self, ino: InodeNo) -> bool {
        self.inodes.kernel_size(ino, |size| size.helper == Helper::Truncating)
    }

    /// Call before a change that can extend a file.
    pub async fn wait_for_size_helper(&self, ino: InodeNo) {
        self.wait_while_helper(ino, EXIT_WAIT, |helper| helper == Helper::Truncating).await;
    }

    async fn wait_while_helper(&self, ino: InodeNo, limit: Duration, is_busy: fn(Helper) -> bool) {
        let began = Instant::now();
        while self.inodes.kernel_size(ino, |size| is_busy(size.helper)) && began.elapsed() < limit {
            sleep(POLL).await;
        }
    }

    /// Local writes may have extended the file since `attr` was read.
    pub(super) fn record_lowered(&self, attr: &Attr, term: Option<Term>) {
        let ino = InodeNo(attr.ino);
        let end = self.client.attr_at_once(ino).map_or(attr.size, |(now, _)| now.size.max(attr.size));
        self.record_correction(ino, term, |size| size.lowered(end));
    }
}
