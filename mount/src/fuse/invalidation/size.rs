//! Size correction: makes the kernel store the size of a file that another client has changed.
//!
//! The kernel learns a size from a GETATTR or a short READ. It discards either if the inode was invalidated or
//! written between the request and the moment at which it applies the reply (`attr_version` in fs/fuse/).
//! Beside a busy writer on another mount, that is common.
//!
//! * With too small a size, a read ends early. A notification raises it before the read's GETATTR is answered.
//! * With too large a size, a read returns zeroes after the end. No notification lowers a size, so a helper
//!   process calls statx(2) while the lease is pinned.

use crate::fuse::state::MountState;
use crate::kernel_cache::inflight_io::{all_pages, page_size};
use crate::kernel_cache::node_ids::InodeHandle;
use crate::kernel_cache::size::{Helper, KernelSize};
use crate::procfs::{self, ThreadActivity};
use dfs_client::leases::Term;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Attr, Kind};
use futures::FutureExt;
use futures::future::FusedFuture;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How long a request waits for the helper. Its caller may hold a lock that the helper needs.
const HELPER_WAIT: Duration = Duration::from_secs(10);
/// The same for a read or a seek, which also waits this long if `/proc` does not show the helper.
const STORE_WAIT: Duration = Duration::from_secs(2);
/// How long recalls and writes wait for a helper that has stored the size.
const EXIT_WAIT: Duration = Duration::from_millis(500);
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

/// How a wait for the helper has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lowering {
    Stored,
    Failed,
    /// A recall or an append waits for the caller's pages, and the helper would wait for them.
    InTheWay,
}

impl MountState {
    /// Records that a thread is about to receive a size.
    pub fn record_size(&self, thread: u32, attr: &Attr, ttl: Duration) {
        if attr.kind != Kind::File as i32 {
            return;
        }

        let ino = InodeNo(attr.ino);
        let is_unleased = ttl.is_zero() && self.client.lease_term(ino).is_none();
        let helper = self.inodes.kernel_size(ino, |size| {
            if is_unleased {
                size.mark_stale();
            }
            size.report(attr);
            size.helper
        });

        if helper == Helper::Starting && self.relocations.is_helper(thread) {
            self.inodes.kernel_size(ino, |size| {
                if size.helper == Helper::Starting {
                    size.helper = Helper::Answered(thread);
                }
            });
        }
    }

    /// Whether a GETATTR through a descriptor needs [`MountState::correct_size`].
    pub fn is_size_stale(&self, ino: InodeNo) -> bool {
        self.inodes.kernel_size(ino, |size| size.may_be_smaller())
    }

    /// Call before the reply to a GETATTR through a descriptor. A read or a seek uses the kernel's size, not
    /// the reply.
    pub async fn correct_size(self: &Arc<Self>, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        let _pin = self.client.pin_lease(ino);
        let term = self.client.lease_term(ino);
        let current = self.client.attr_at_once(ino);
        let attr = current.as_ref().map_or(attr, |(current, _)| current);
        if self.must_lower_size(attr) {
            self.lower_size(attr, term, || ()).await;
        }

        // The raise also discards the replies for permission checks in progress.
        if self.has_new_rights(attr) {
            self.store_rights(attr).await;
        }

        // An append has not invalidated the last page yet.
        if !self.requests.is_growing(ino) {
            self.raise_size(attr).await;
            self.record_correction(ino, term, KernelSize::raised);
        }
    }

    fn has_new_rights(&self, attr: &Attr) -> bool {
        self.inodes.kernel_size(InodeNo(attr.ino), |size| {
            size.report(attr);
            size.has_new_rights
        })
    }

    /// Whether a local write may make the kernel discard another client's new mode or owner. A permission
    /// check would then use the old ones.
    pub fn writes_may_hide_rights(&self, thread: u32, attr: &Attr) -> bool {
        attr.kind() == Kind::File
            && self.has_new_rights(attr)
            && self.client.is_written(InodeNo(attr.ino))
            && !self.relocations.is_helper(thread)
    }

    pub async fn store_rights(&self, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        let _pin = self.client.pin_lease(ino);
        let _in_time = timeout(STORE_WAIT, self.force_stat(attr)).await;
        self.inodes.kernel_size(ino, |size| size.stored_rights(attr));
    }

    /// Call for a read that has reached the end. Returns attributes if it needs [`MountState::lower_size`].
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

    /// Whether the kernel's size may exceed the file's, and a short read may fail to correct it.
    fn must_lower_size(&self, attr: &Attr) -> bool {
        let ino = InodeNo(attr.ino);
        let is_quiet = || self.inodes.has_settled_at(ino, attr.size) && !self.client.is_written(ino);
        self.inodes.kernel_size(ino, |size| size.may_exceed(attr.size)) && !is_quiet()
    }

    /// Calls `reply` once the kernel has the size, or the helper has failed. False: it was not called, and
    /// the read must begin again. The lease should be pinned.
    pub async fn lower_size(self: &Arc<Self>, attr: &Attr, term: Option<Term>, reply: impl FnOnce()) -> bool {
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
                }

                if claim.is_none() {
                    sleep(POLL).await;
                } else if let Ok(is_stored) = timeout(POLL, &mut helper).await {
                    return if is_stored { Lowering::Stored } else { Lowering::Failed };
                }
            }
        };

        match timeout(STORE_WAIT, wait).await.unwrap_or(Lowering::Failed) {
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
            if self.client.is_written(ino)
                && let Ok(node) = self.inodes.node(ino)
            {
                self.requests.pages_dropped(ino);
                self.invalidate_page_range(ino, node, &(attr.size / page_size()..all_pages().end)).await;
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

        // It stores the size first, and then waits for the pages that reads keep locked. It would zero the data
        // of a read that began again.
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

    /// Whether a helper is about to zero the pages after the file's end.
    pub fn is_helper_truncating(&self, ino: InodeNo) -> bool {
        self.inodes.kernel_size(ino, |size| size.helper == Helper::Truncating)
    }

    /// Call before a change that can extend a file.
    pub async fn wait_for_size_helper(&self, ino: InodeNo) {
        let began = Instant::now();
        while self.is_helper_truncating(ino) && began.elapsed() < EXIT_WAIT {
            sleep(POLL).await;
        }
    }

    /// Local writes may have extended the file since `attr` was read.
    fn record_lowered(&self, attr: &Attr, term: Option<Term>) {
        let ino = InodeNo(attr.ino);
        let end = self.client.attr_at_once(ino).map_or(attr.size, |(now, _)| now.size.max(attr.size));
        self.record_correction(ino, term, |size| size.lowered(end));
    }

    /// A correction counts only under the lease in which the size was read.
    fn record_correction(&self, ino: InodeNo, term: Option<Term>, correct: impl FnOnce(&mut KernelSize)) {
        self.inodes.kernel_size(ino, correct);
        if !self.lease_lasts(ino, term) {
            self.inodes.kernel_size(ino, KernelSize::mark_stale);
        }
    }

    /// Has a helper process request the attributes until the kernel has stored them. False: it has failed.
    pub async fn force_stat(&self, attr: &Attr) -> bool {
        let ino = InodeNo(attr.ino);
        let Ok(node) = self.inodes.node(ino) else { return false };
        let Some((resolver, device)) = self.relocations.resolver.get().zip(self.mounts.device()) else {
            return false;
        };
        let handle = InodeHandle { device, node: node.0, generation: self.inodes.ids.generation(attr) };
        let path = self.inodes.aliases.path(self.inodes.root(), ino);

        match resolver.stat(handle, path.as_deref(), HELPER_WAIT).await {
            Ok(()) => return true,
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => {
                tracing::warn!(%ino, "the refresh of the kernel's attributes timed out");
            }
            Err(error) => tracing::debug!(%ino, %error, "cannot refresh the kernel's attributes"),
        }
        false
    }

    /// The kernel raises the size first, and may then wait for a page that a request keeps locked.
    pub async fn raise_size(self: &Arc<Self>, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        let size = attr.size;
        let Ok(node) = self.inodes.node(ino) else { return };

        let raise = move |fs: &Self| {
            // It may have been truncated since the attributes were read.
            let size = fs.client.attr_at_once(ino).map_or(size, |(now, _)| now.size.min(size));
            if let Some(Err(error)) = fs.kernel.get().map(|kernel| kernel.raise_size(node, size)) {
                tracing::debug!(%ino, %error, "the kernel's size was not raised");
            }
        };
        self.notify_until_blocked(raise).await;

        // It was truncated meanwhile. The next read of the last page shows the kernel the end.
        if let Some((now, _)) = self.client.attr_at_once(ino)
            && now.size < size
        {
            self.drop_pages_of(ino, now.size..size).await;
        }
    }
}
