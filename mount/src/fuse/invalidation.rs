//! Kernel cache invalidation: the kernel's caches are valid only under the client's leases, so this runs
//! before a lease is returned.
//!
//! * Names: those of the inode itself are invalidated ([`super::name_cache`]). The names in a directory belong to their
//!   own inodes.
//! * Attributes: invalidated at once. If the inode's first reply is still in flight, the kernel does not know
//!   the inode yet; the notification is repeated until the kernel knows or has forgotten it.
//! * Pages: [invalidated](super::file_cache::pages), and written back if a mapping has changed them.
//!
//! Pages also go for a link or a `chmod` elsewhere: without a lease, the mount would not hear of the next
//! write. The block cache keeps their data, so filling them again needs no chunk daemon.

use super::state::MountState;
use crate::kernel_cache::notify::{NotifyOutcome, log_failure};
use crate::kernel_cache::size::KernelSize;
use dfs_proto::InodeNo;
use dfs_proto::posix::acl;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// How long an inode may be on its way to the kernel.
const FIRST_REPLY_WAIT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_micros(200);
/// How long the kernel may take to store a listing after the reply.
pub const LISTING: Duration = Duration::from_millis(20);

/// Invalidates the kernel's caches at the client's request.
pub struct Invalidator(pub Weak<MountState>);

impl dfs_client::Kernel for Invalidator {
    fn forget(&self, ino: InodeNo) -> BoxFuture<'static, ()> {
        let fs = self.0.upgrade();
        async move {
            if let Some(fs) = fs {
                fs.invalidate(ino).await;
            }
        }
        .boxed()
    }

    fn stop_mapped_writes(&self, ino: InodeNo) -> BoxFuture<'static, ()> {
        let fs = self.0.upgrade();
        async move {
            if let Some(fs) = fs {
                fs.cache.record_recall(ino);
                fs.cache.write_back_mapped_pages(ino).await;
            }
        }
        .boxed()
    }
}

impl MountState {
    async fn invalidate(self: &Arc<Self>, ino: InodeNo) {
        let (Some(kernel), Ok(node)) = (self.kernel.get(), self.inodes.node(ino)) else { return };
        let Some(known) = self.inodes.known(ino) else { return };
        let began = Instant::now();
        self.cache.record_recall(ino);
        self.inodes.attr_dropped(ino);
        self.inodes.rights_changed(ino);
        self.inodes.kernel_size(ino, KernelSize::mark_stale);

        let invalidate_attr = || {
            let _barrier = known.is_dir.then(|| self.names.lock_barrier());
            self.inodes.set_has_attr(ino, false);
            log_failure(kernel.invalidate_attr(node))
        };

        while invalidate_attr() == Some(NotifyOutcome::Unknown) {
            if self.inodes.known(ino).is_none() || began.elapsed() > FIRST_REPLY_WAIT {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }

        self.names.invalidate_names(ino, known.is_dir);
        if known.is_dir
            && let Some(listed) = self.dirs.latest(|handle| handle.listed(ino))
            && let Some(left) = LISTING.checked_sub(listed.elapsed())
        {
            tokio::time::sleep(left).await;
        }

        let listed = known.is_dir && self.listings.dropped(ino);
        if known.has_pages || listed {
            self.inodes.pages_dropped(ino);
            self.cache.invalidate_pages(ino).await;
        }

        if let Some(open) = self.cache.open.get(ino) {
            self.cache.follow(&open);
        }
    }

    /// Invalidates the attributes of a file that may have lost set-user-id or set-group-id.
    pub(super) fn invalidate_privileges(&self, ino: InodeNo) {
        // The next exec requests the mode. That reply must not be discarded because the file gets another
        // link meanwhile.
        self.inodes.rights_changed(ino);
        self.cache.invalidate_attr(ino);
    }

    /// A thread has changed these inodes, and the kernel will invalidate their attributes on the reply. But
    /// it would still cache an older reply that another thread stores afterwards. After this call it discards
    /// replies to all earlier requests.
    pub fn changed_by(&self, thread: u32, inos: impl IntoIterator<Item = InodeNo>) {
        // A program that seeks to the end of the file may be requesting the size now, and uses what the
        // kernel has stored.
        let is_open = |ino| self.cache.open.get(ino).is_some();
        self.crash.names_changed();
        for ino in inos {
            self.crash.changed(ino);
            if self.inodes.changed(ino, thread) && !is_open(ino) {
                self.cache.invalidate_attr(ino);
            }
        }
    }

    /// [`MountState::changed_by`] of an extended attribute. An ACL sets the mode, too.
    pub fn xattr_changed(&self, thread: u32, ino: InodeNo, name: &[u8]) {
        self.changed_by(thread, [ino]);
        if name == acl::ACCESS {
            self.inodes.rights_changed(ino);
        }
    }
}
