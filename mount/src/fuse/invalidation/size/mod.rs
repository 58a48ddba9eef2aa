//! Size correction: makes the kernel store the size of a file that another client has changed.
//!
//! The kernel learns a size from a GETATTR or a short READ. It discards either if the inode was invalidated
//! or written between the request and the moment at which it applies the reply (`attr_version` in fs/fuse/).
//! Beside a busy writer on another mount, that is common.
//!
//! * With too small a size, a read ends early. A notification raises it before the reply to its GETATTR.
//! * With too large a size, a read returns zeroes after the end. No notification lowers a size, so a helper
//!   process calls statx(2) while the lease is pinned.

mod lowering;
pub mod truncations;

use crate::fuse::state::MountState;
use crate::kernel_cache::node_ids::InodeHandle;
use crate::kernel_cache::size::{Helper, KernelSize, RightsState};
use crate::procfs;
use dfs_client::leases::{LeasePin, Term};
use dfs_proto::InodeNo;
use dfs_proto::v1::{Attr, Kind};
pub use lowering::Waiter;
use std::sync::Arc;
use std::time::Duration;

/// How long a request waits for the helper. Its caller may hold a lock that the helper needs.
const HELPER_WAIT: Duration = Duration::from_secs(10);
/// The same for lowering a size, which also takes this long if `/proc` does not show the helper.
const STORE_WAIT: Duration = Duration::from_secs(2);
/// How often a read or a correction is tried while other clients take its lease away.
pub const ATTEMPTS: usize = 4;
/// The first attempts give the lease up soon. Their helper may wait for the change that needs it, such as a
/// rename in a directory on its path.
const SHORT_ATTEMPTS: usize = 2;

impl MountState {
    /// Records that a thread is about to receive a size.
    pub fn record_size(&self, thread: u32, attr: &Attr, ttl: Duration) {
        if attr.kind() != Kind::File {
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

        // The request of an earlier helper, which the mount has killed, may still get its reply.
        if helper == Helper::Starting && self.relocations.is_helper(thread) && !procfs::is_killed(thread) {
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
        let mut attr = *attr;
        for attempt in 0..ATTEMPTS {
            let pin = self.pin_for_attempt(ino, attempt);
            let term = self.client.lease_term(ino);
            attr = self.client.attr_at_once(ino).map_or(attr, |(current, _)| current);
            let was_in_the_way =
                self.must_lower_size(&attr) && !self.lower_size(&attr, term, Waiter::Getattr, || ()).await;

            let lost_lease = was_in_the_way && !self.lease_lasts(ino, term);
            if lost_lease && attempt + 1 < ATTEMPTS {
                drop(pin);
                if let Some(current) = self.attr_under_new_lease(ino).await {
                    attr = current;
                    continue;
                }
            }
            return self.correct_rights_and_growth(&attr, term).await;
        }
    }

    async fn attr_under_new_lease(&self, ino: InodeNo) -> Option<Attr> {
        self.client.read_lease(ino).await?;
        Box::pin(self.client.getattr(ino)).await.ok()
    }

    async fn correct_rights_and_growth(self: &Arc<Self>, attr: &Attr, term: Option<Term>) {
        let ino = InodeNo(attr.ino);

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

    /// Pins the lease, for longer in a late attempt on a file that has shrunk. Beside a busy writer, a slow
    /// helper would otherwise lose the lease every time.
    pub fn pin_for_attempt(&self, ino: InodeNo, attempt: usize) -> Option<LeasePin> {
        let mut pin = self.client.pin_lease(ino)?;
        let has_shrunk =
            || self.client.attr_at_once(ino).is_some_and(|(attr, _)| self.must_lower_size(&attr));
        if attempt >= SHORT_ATTEMPTS && has_shrunk() {
            pin.extend();
        }
        Some(pin)
    }

    fn has_new_rights(&self, attr: &Attr) -> bool {
        self.inodes.kernel_size(InodeNo(attr.ino), |size| {
            size.report(attr);
            size.rights_state == RightsState::New
        })
    }

    /// Whether the kernel may still have other rights than these, or a larger size.
    pub fn kernel_may_lack(&self, attr: &Attr) -> bool {
        self.inodes.kernel_size(InodeNo(attr.ino), |size| {
            size.report(attr);
            size.rights_state != RightsState::Stored || size.may_exceed(attr.size)
        })
    }

    /// Records that a helper, which began under `term`, has made the kernel store these attributes.
    pub fn record_stored(&self, attr: &Attr, term: Option<Term>) {
        let ino = InodeNo(attr.ino);
        self.inodes.kernel_size(ino, |size| size.stored_rights(attr));

        let may_have_grown = !self.lease_lasts(ino, term) || self.client.is_written(ino);
        if !may_have_grown {
            self.record_lowered(attr, term);
        }
    }

    /// Whether a local write may make the kernel discard another client's new mode or owner. A permission
    /// check would then use the old ones.
    pub fn writes_may_hide_rights(&self, thread: u32, attr: &Attr) -> bool {
        attr.kind() == Kind::File
            && self.has_new_rights(attr)
            && self.client.is_written(InodeNo(attr.ino))
            && !self.relocations.is_helper(thread)
    }

    /// Waits for as long as the helper may run: an earlier reply would leave the check with the old rights.
    pub async fn store_rights(&self, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        let _pin = self.client.pin_lease(ino);
        self.force_stat(attr).await;
        self.inodes.kernel_size(ino, |size| size.stored_rights(attr));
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
