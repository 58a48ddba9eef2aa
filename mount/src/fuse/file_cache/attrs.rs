//! The size, mode and owner of an open file in the kernel.
//!
//! `stat` returns the values of its reply, [with one exception](KernelSize::may_cap_stat). But `lseek`, page
//! faults, cached reads and permission checks use what the kernel has stored, and a reply is a poor way to
//! change that (`fuse_change_attributes` in fs/fuse/inode.c):
//!
//! * The kernel discards it if the inode was invalidated or written since the request.
//! * A thread that stores a new size then drops and zeroes the pages after it, whenever it next runs. By then
//!   they may hold appended data, or a mapping's changes.
//!
//! So where it matters, the kernel gets the values before the reply. A notification raises the size, and
//! changes no data. Only a [helper process](super::helper) can lower it, or store a mode and an owner. If the
//! kernel may still have another size for a file with pages, it is made to discard the reply.

use super::FileCache;
use super::open_inodes::OpenInode;
use crate::kernel_cache::notify::log_failure;
use crate::kernel_cache::size::{KernelSize, RightsState};
use crate::procfs;
use dfs_client::internal::LeasePin;
use dfs_proto::v1::{Attr, Kind};
use dfs_proto::{FsResult, InodeNo};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

/// How long the size stays unraised for a cached append, whose pages may be at the wrong place.
const WRITE_WAIT: Duration = Duration::from_secs(1);

/// What the caller of a request does with the attributes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// `stat`, or a permission check.
    Attributes,
    /// A seek or a cached read, which uses the stored size.
    StoredSize,
}

/// Ends the reservation of the lease that a reply has waited for. It must live until the reply is sent.
pub struct Settled {
    cache: Arc<FileCache>,
    ino: InodeNo,
    _pin: Option<LeasePin>,
}

impl Drop for Settled {
    fn drop(&mut self) {
        self.cache.client.has_read(self.ino);
    }
}

impl FileCache {
    /// Whether the reply to a thread needs [`FileCache::settle`] first.
    pub fn is_unsettled(&self, thread: u32, attr: &Attr, purpose: Use) -> bool {
        let Some(open) = self.open_file(attr) else { return false };
        if self.is_helper(thread) {
            return open.may_be_mapped_for_writing() || open.has_pages();
        }

        let lacks_size = || self.is_size_stale(open.ino) || self.must_lower_size(&open, attr.size);
        (purpose == Use::StoredSize && lacks_size())
            || self.may_cut_pages(&open, attr.size)
            || self.may_cap_stat(thread, attr)
            || self.may_discard_rights(&open, attr)
    }

    /// Call before a thread receives the attributes of an inode. Returns those to report. None: the inode is
    /// not open, and the reply needs no preparation.
    pub async fn settle(
        self: &Arc<Self>,
        thread: u32,
        ino: InodeNo,
        purpose: Use,
    ) -> Option<(FsResult<Attr>, Settled)> {
        let open = self.open.get(ino)?;
        let is_helper = self.is_helper(thread);
        let pin = if is_helper { Box::pin(self.prepare_helper_answer(&open)).await } else { None };
        let settled = Settled { cache: Arc::clone(self), ino, _pin: pin };

        // Under a lease, no size that the kernel stores predates the last write elsewhere.
        self.client.read_lease(ino).await;
        let mut result = self.client.getattr(ino).await;

        match &result {
            Ok(attr) if is_helper && self.must_raise_for_helper(&open, attr.size) => {
                Box::pin(self.raise_size(&open, attr)).await;
            }
            Ok(attr) if !is_helper && self.is_unsettled(thread, attr, purpose) => {
                result = Box::pin(self.correct(thread, &open, *attr, purpose)).await;
            }
            _ => {}
        }
        Some((result, settled))
    }

    async fn correct(
        self: &Arc<Self>,
        thread: u32,
        open: &Arc<OpenInode>,
        mut attr: Attr,
        purpose: Use,
    ) -> FsResult<Attr> {
        let uses_size = purpose == Use::StoredSize;
        if uses_size {
            // A seek holds the inode's lock.
            self.inodes.kernel_size(open.ino, KernelSize::appends_completed);
        }

        let must_lower =
            (uses_size || open.has_cached_descriptors()) && self.must_lower_size(open, attr.size);
        // A discarded reply would leave a permission check with the old rights.
        if must_lower || self.has_new_rights(&attr) {
            self.store(open).await;
            attr = self.client.getattr(open.ino).await?;
        }
        if uses_size || open.has_pages() || self.may_cap_stat(thread, &attr) {
            self.raise_size(open, &attr).await;
        }

        // A seek and a cached read have nothing but this reply if the helper has failed.
        let needs_reply = uses_size && !open.may_be_mapped_for_writing();
        if !needs_reply && !open.has_cached_descriptors() && self.may_cut_pages(open, attr.size) {
            self.invalidate_attr(open.ino);
        }
        Ok(attr)
    }

    /// Whether a reply with this size could make its thread drop or zero pages.
    fn may_cut_pages(&self, open: &OpenInode, size: u64) -> bool {
        let may_be_below = || self.inodes.kernel_size(open.ino, |known| known.may_be_below(size));
        open.has_pages() && (may_be_below() || self.must_lower_size(open, size))
    }

    fn may_cap_stat(&self, thread: u32, attr: &Attr) -> bool {
        self.inodes.kernel_size(InodeNo(attr.ino), |known| known.may_cap_stat(thread, attr.size))
    }

    pub(super) fn is_helper(&self, thread: u32) -> bool {
        self.helpers.are_storing() && self.helpers.owns(thread)
    }

    /// Records that a thread is about to receive attributes, which the kernel may cache for `ttl`.
    pub fn record_reply(&self, thread: u32, attr: &Attr, ttl: Duration) {
        if attr.kind() != Kind::File {
            return;
        }

        let ino = InodeNo(attr.ino);
        let is_unleased = ttl.is_zero() && self.client.lease_term(ino).is_none();
        self.inodes.kernel_size(ino, |size| {
            if is_unleased {
                size.mark_stale();
            }
            size.report(attr);
        });
        self.record_helper_answer(thread, attr);
    }

    /// Whether the kernel may have missed another client's append.
    pub fn is_size_stale(&self, ino: InodeNo) -> bool {
        self.inodes.kernel_size(ino, |size| size.may_be_smaller())
    }

    /// Raises the kernel's size to that of `attr`, unless it has that already.
    pub async fn raise_size(self: &Arc<Self>, open: &OpenInode, attr: &Attr) {
        let ino = open.ino;
        let _raising = open.raises.read().await;
        let term = self.client.lease_term(ino);
        let current = self.client.attr_at_once(ino).map(|(current, _)| current.size);
        let size = current.unwrap_or(attr.size);

        // A thread that has truncated the file by name may never come back.
        let truncating = self.inodes.kernel_size(ino, |known| known.truncating_thread());
        if let Some(thread) =
            truncating.filter(|thread| *thread != 0 && procfs::main_thread(*thread).is_none())
        {
            self.inodes.kernel_size(ino, |known| known.saw_request(thread));
        }

        if self.inodes.kernel_size(ino, |known| known.may_be_below(size)) {
            let _no_appends = if open.has_cached_writers() {
                tokio::time::timeout(WRITE_WAIT, open.fills.read()).await.ok()
            } else {
                None
            };
            self.notify_size(ino, size).await;
        }

        self.inodes.kernel_size(ino, |known| known.raised(size, current.is_some()));
        let was_truncated = self.client.leased_size(ino).is_some_and(|now| now < size);
        if was_truncated {
            self.inodes.kernel_size(ino, |known| {
                known.may_fall_to(0);
                known.may_rise_to(size);
            });
        }
        if was_truncated || !self.lease_lasts(ino, term) {
            self.inodes.kernel_size(ino, KernelSize::mark_stale);
        }
    }

    /// The kernel raises its size first, and may then wait for a page that a request keeps locked.
    pub(super) async fn notify_size(self: &Arc<Self>, ino: InodeNo, size: u64) {
        let Ok(node) = self.inodes.node(ino) else { return };
        self.inodes.kernel_size(ino, |known| known.may_rise_to(size));

        let raise = move |cache: &Self| {
            if let Some(kernel) = cache.kernel.get() {
                log_failure(kernel.raise_size(node, size));
            }
        };
        self.notify_until_blocked(raise).await;
    }

    /// Raises the kernel's size if another client may have extended the file. It recalls no lease.
    pub async fn catch_up(self: &Arc<Self>, open: &Arc<OpenInode>) {
        if open.has_readers()
            && self.is_size_stale(open.ino)
            && let Ok(attr) = Box::pin(self.client.getattr(open.ino)).await
        {
            Box::pin(self.show_growth(open, &attr)).await;
        }
    }

    pub(super) async fn show_growth(self: &Arc<Self>, open: &Arc<OpenInode>, attr: &Attr) {
        let grows = self.inodes.kernel_size(open.ino, |size| size.may_be_below(attr.size));
        // The raise discards the replies to permission checks in progress.
        if grows && self.has_new_rights(attr) {
            self.store(open).await;
        }
        self.raise_size(open, attr).await;
    }

    /// Call before the reply to a request with O_DIRECT. Its completion can make the kernel discard a reply
    /// that was sent before the file had such requests (`fuse_aio_complete` in fs/fuse/file.c).
    pub async fn prepare_completion(self: &Arc<Self>, open: &Arc<OpenInode>) {
        let start = async || -> FsResult<()> {
            if self.inodes.kernel_size(open.ino, |size| size.may_be_stale()) {
                let attr = self.client.getattr(open.ino).await?;
                if self.may_lack(open, &attr) {
                    self.store(open).await;
                }
            }
            Ok(())
        };

        // After an error, the next request tries again.
        let _result = open.started.get_or_try_init(|| Box::pin(start())).await;
    }

    /// Whether the kernel may have other rights than these, or a larger size.
    pub(super) fn may_lack(&self, open: &OpenInode, attr: &Attr) -> bool {
        let has_rights = self.rights_state(attr) == RightsState::Stored;
        !has_rights || self.must_lower_size(open, attr.size)
    }

    /// Whether the kernel's size may exceed the file's.
    pub(super) fn must_lower_size(&self, open: &OpenInode, size: u64) -> bool {
        let known = self.inodes.kernel_size(open.ino, |known| *known);
        let has_had_time = || self.inodes.has_settled_at(open.ino, size) && !self.may_discard_replies(open);
        known.may_exceed(size) && (known.truncating_thread().is_some() || !has_had_time())
    }

    /// Whether a local write may make the kernel discard another client's new mode or owner. A permission
    /// check would then use the old ones.
    fn may_discard_rights(&self, open: &OpenInode, attr: &Attr) -> bool {
        self.has_new_rights(attr) && self.may_discard_replies(open)
    }

    fn may_discard_replies(&self, open: &OpenInode) -> bool {
        open.is_asynchronous.load(SeqCst) || self.client.is_written(open.ino)
    }

    fn has_new_rights(&self, attr: &Attr) -> bool {
        self.rights_state(attr) == RightsState::New
    }

    fn rights_state(&self, attr: &Attr) -> RightsState {
        self.inodes.kernel_size(InodeNo(attr.ino), |size| {
            size.report(attr);
            size.rights_state
        })
    }

    fn open_file(&self, attr: &Attr) -> Option<Arc<OpenInode>> {
        if attr.kind() == Kind::File { self.open.get(InodeNo(attr.ino)) } else { None }
    }

    /// Invalidates an inode's attributes after a change that the kernel does not know of.
    pub fn invalidate_attr(&self, ino: InodeNo) {
        if let (Some(kernel), Ok(node)) = (self.kernel.get(), self.inodes.node(ino)) {
            self.inodes.attr_dropped(ino);
            log_failure(kernel.invalidate_attr(node));
        }
    }
}
