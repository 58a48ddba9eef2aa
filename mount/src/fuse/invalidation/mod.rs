//! Kernel cache invalidation: the kernel's caches are valid only under the client's leases, so this runs
//! before a lease is returned.
//!
//! * Names: those of the inode itself are invalidated ([`names`]). The names in a directory belong to their
//!   own inodes.
//! * Attributes: invalidated at once. If the inode's first reply is still in flight, the kernel does not know
//!   the inode yet; the notification is repeated until the kernel knows or has forgotten it.
//! * Pages: the kernel waits for reads in flight, and for partial writes to pages that it had not cached.
//!   Both may be waiting for the client that is waiting for this lease. Such pages, which no program can read
//!   before the reply, are skipped. A write invalidates its own pages. A skipped read restarts
//!   under a new lease, so it returns no stale data.

mod barrier;
mod names;
pub mod refused_write;
pub mod relocation;
pub mod shared_dirs;
pub mod size;
mod syscall;

pub use names::LeasedName;

use super::state::MountState;
use crate::kernel_cache::inflight_io::{all_pages, page_size, without};
use crate::kernel_cache::notify::NotifyOutcome;
use crate::kernel_cache::size::KernelSize;
use crate::procfs;
use dfs_client::leases::Term;
use dfs_proto::{InodeNo, acl};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// How long an inode may be on its way to the kernel.
const FIRST_REPLY_WAIT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_micros(200);
/// How long the kernel may take to store a listing after the reply.
pub const LISTING: Duration = Duration::from_millis(20);
/// How long a thread that is to drop a page may take to begin.
const SCHEDULING_WAIT: Duration = Duration::from_secs(5);
/// How long that thread gets after it has begun, if `/proc` does not show whether it sleeps.
const BLIND_WAIT: Duration = Duration::from_millis(20);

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
}

impl MountState {
    async fn invalidate(self: &Arc<Self>, ino: InodeNo) {
        let (Some(kernel), Ok(node)) = (self.kernel.get(), self.inodes.node(ino)) else { return };
        let Some(known) = self.inodes.known(ino) else { return };
        let began = Instant::now();
        self.inodes.attr_dropped(ino);
        self.inodes.rights_changed(ino);
        self.inodes.kernel_size(ino, KernelSize::mark_stale);

        let invalidate_attr = || {
            let _barrier = known.is_dir.then(|| self.lock_barrier());
            self.inodes.set_has_attr(ino, false);
            self.log_failure(kernel.invalidate_attr(node))
        };

        while invalidate_attr() == Some(NotifyOutcome::Unknown) {
            if self.inodes.known(ino).is_none() || began.elapsed() > FIRST_REPLY_WAIT {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }

        self.invalidate_names(ino, known.is_dir);
        if known.is_dir
            && let Some(listed) = self.dirs.latest(|handle| handle.listed(ino))
            && let Some(left) = LISTING.checked_sub(listed.elapsed())
        {
            tokio::time::sleep(left).await;
        }

        let listed = known.is_dir && self.listings.dropped(ino);
        if known.has_pages || listed {
            self.inodes.pages_dropped(ino);
            self.requests.pages_dropped(ino);
            self.invalidate_pages(ino, node).await;
        }
    }

    pub(super) fn lease_lasts(&self, ino: InodeNo, term: Option<Term>) -> bool {
        term.is_some() && self.client.lease_term(ino) == term
    }

    /// Invalidates an inode's attributes after a change that the kernel does not know of.
    pub(super) fn invalidate_attr(&self, ino: InodeNo) {
        if let (Some(kernel), Ok(node)) = (self.kernel.get(), self.inodes.node(ino)) {
            self.inodes.attr_dropped(ino);
            self.log_failure(kernel.invalidate_attr(node));
        }
    }

    /// [`MountState::invalidate_attr`] of a file that may have lost set-user-id or set-group-id.
    pub(super) fn invalidate_privileges(&self, ino: InodeNo) {
        // The next exec requests the mode. That reply must not be discarded because the file gets another
        // link meanwhile.
        self.inodes.rights_changed(ino);
        self.invalidate_attr(ino);
    }

    /// A thread has changed these inodes, and the kernel will invalidate their attributes on the reply. But
    /// it would still cache an older reply that another thread stores afterwards. After this call it discards
    /// replies to all earlier requests.
    pub fn changed_by(&self, thread: u32, inos: impl IntoIterator<Item = InodeNo>) {
        let has_pages = |ino| self.inodes.known(ino).is_some_and(|known| known.has_pages);
        // A program that reads to the end of the file may be requesting the size now, and uses what the
        // kernel has stored.
        let is_open = |ino| has_pages(ino) && self.files.any(|file| file.open.ino == ino);
        self.crash.names_changed();
        for ino in inos {
            self.crash.changed(ino);
            if self.inodes.changed(ino, thread) && !is_open(ino) {
                self.invalidate_attr(ino);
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

    /// Drops the kernel's pages of a file; those that were changed through a mapping are written back.
    pub(super) async fn invalidate_pages(self: &Arc<Self>, ino: InodeNo, node: fuser::INodeNo) {
        self.invalidate_page_range(ino, node, &all_pages()).await;
    }

    /// The same of some pages.
    async fn invalidate_page_range(self: &Arc<Self>, ino: InodeNo, node: fuser::INodeNo, pages: &Range<u64>) {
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

            let fs = Arc::clone(self);
            let ranges = without(pages, &left_out);
            let mut pass = tokio::task::spawn_blocking(move || {
                for (offset, length) in ranges {
                    fs.drop_now(node, offset, length);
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

    /// Call before the reply to a write whose cached pages may hold older data. Programs would otherwise read
    /// that for as long as the lease lasts. `id`: the write, which must be registered as in flight.
    pub(super) async fn invalidate_written_pages(
        self: &Arc<Self>,
        ino: InodeNo,
        id: u64,
        range: &Range<u64>,
    ) {
        let Ok(node) = self.inodes.node(ino) else { return };
        let last = range.end.saturating_sub(1) / page_size();
        // If the page is locked for this write, no program has read it. If it is locked for a read, that read
        // restarts.
        let holds = !self.drop_unless_held(node, last * page_size()).await;
        self.requests.record_probe(ino, id, holds);
        if range.start / page_size() < last {
            // Without waiting for reads: they may wait for a lease, and that for this write.
            self.invalidate_page_range(ino, node, &(range.start / page_size()..last)).await;
        }
    }

    /// Call before the reply to an append that the kernel has cached at `assumed`, while the file ended at
    /// `offset`. No program has read those bytes yet, because the kernel raises its size after the reply.
    pub(super) async fn invalidate_misplaced_append(
        self: &Arc<Self>,
        ino: InodeNo,
        id: u64,
        assumed: &Range<u64>,
        offset: u64,
    ) {
        let Ok(node) = self.inodes.node(ino) else { return };
        self.invalidate_written_pages(ino, id, assumed).await;

        // The page with the former end has zeroes behind it.
        let from_former_end = offset / page_size()..all_pages().end;
        self.invalidate_page_range(ino, node, &from_former_end).await;
    }

    /// Invalidates the page at `offset` unless the kernel has it locked for a request; returns whether it
    /// did.
    async fn drop_unless_held(self: &Arc<Self>, node: fuser::INodeNo, offset: u64) -> bool {
        self.notify_until_blocked(move |fs| fs.drop_now(node, offset, page_size())).await
    }

    /// Sends a notification from another thread. False: it waits for a page. Only trying reveals the lock:
    /// the thread then sleeps harmlessly in the kernel until the request that holds it ends.
    async fn notify_until_blocked(self: &Arc<Self>, notify: impl FnOnce(&Self) + Send + 'static) -> bool {
        let fs = Arc::clone(self);
        let thread = Arc::new(AtomicU32::new(0));
        let own = Arc::clone(&thread);
        let mut sending = tokio::task::spawn_blocking(move || {
            own.store(procfs::own_thread(), Ordering::Relaxed);
            notify(&fs);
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
        let fs = Arc::clone(self);
        if let Err(error) = tokio::task::spawn_blocking(move || fs.drop_now(node, offset, length)).await {
            tracing::warn!(%node, %error, "page cache invalidation did not complete");
        }
    }

    /// The same on this thread, which sleeps as long as the kernel holds one of the pages.
    fn drop_now(&self, node: fuser::INodeNo, offset: u64, length: u64) {
        if let Some(kernel) = self.kernel.get() {
            self.log_failure(kernel.invalidate_pages(node, offset, length));
        }
    }

    fn log_failure(&self, answer: std::io::Result<NotifyOutcome>) -> Option<NotifyOutcome> {
        match answer {
            Ok(outcome) => Some(outcome),
            // The mount is gone, and its caches with it.
            Err(error) => {
                tracing::debug!(%error, "kernel cache invalidation failed");
                None
            }
        }
    }
}
