//! Helper processes that make the kernel store a file's attributes. No notification lowers a size or sets a
//! mode, and only a process of its own tells the mount when a reply has been applied.
//!
//! ```text
//!   request   waits ······································ continues
//!   writes    wait ················································ continue
//!   helper      └── statx ── stores ── drops the pages after the end ── exits
//!   witness                     └── statx: finds it stored ── exits
//!   lease               pinned ···································· free
//! ```
//!
//! The helper waits for pages that fills keep locked, and those fills wait for the size. So a second helper,
//! the witness, runs if there are any.

use super::FileCache;
use super::open_inodes::OpenInode;
use crate::kernel_cache::inflight_io::{all_pages, page_size};
use crate::kernel_cache::node_ids::InodeHandle;
use crate::kernel_cache::size::KernelSize;
use crate::procfs::MountTable;
use dfs_client::internal::{LeasePin, LeaseTerm};
use dfs_proto::InodeNo;
use dfs_proto::v1::Attr;
use futures::FutureExt;
use futures::future::{BoxFuture, FusedFuture};
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// How long a helper may run, and how long it waits for writes in progress. Its caller may hold a lock that
/// they need.
const HELPER_WAIT: Duration = Duration::from_secs(10);
const QUIET_WAIT: Duration = Duration::from_secs(1);
/// How long writes wait for a helper that has stored the attributes. One of them may hold a page that it needs.
const EXIT_WAIT: Duration = Duration::from_millis(500);
/// How long the reply to a helper waits for fills. New ones may keep coming.
const DRAIN_WAIT: Duration = Duration::from_millis(100);
/// How often the reply to a helper queues for a lease that is recalled before it can be pinned.
const PIN_ATTEMPTS: usize = 4;
const POLL: Duration = Duration::from_millis(2);

/// Resolves paths of this mount in another process.
pub trait PathResolver: Send + Sync {
    /// Resolves a path that is relative to the mount point.
    fn resolve<'a>(&'a self, path: &'a Path, timeout: Duration) -> BoxFuture<'a, io::Result<()>>;
    /// Makes the kernel request an inode's attributes. A process that may not open handles uses the path.
    fn stat<'a>(
        &'a self,
        handle: InodeHandle,
        path: Option<&'a Path>,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<()>>;
    /// Whether a thread belongs to such a process.
    fn owns(&self, thread: u32) -> bool;
}

/// The helper processes of a mount.
pub struct Helpers {
    pub resolver: OnceLock<Box<dyn PathResolver>>,
    mounts: Arc<MountTable>,
    /// For how many files they are storing attributes.
    storing: AtomicUsize,
}

impl Helpers {
    pub fn new(mounts: Arc<MountTable>) -> Self {
        Self { resolver: OnceLock::new(), mounts, storing: AtomicUsize::new(0) }
    }

    pub fn owns(&self, thread: u32) -> bool {
        self.resolver.get().is_some_and(|resolver| resolver.owns(thread))
    }

    /// No thread reads a helper's requests during a takeover's pause. That pause times out, and the next one
    /// waits for the helpers.
    pub fn are_storing(&self) -> bool {
        self.storing.load(Ordering::Relaxed) > 0
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Stored,
    /// The next helper may succeed.
    GaveUp,
    /// It cannot reach the file.
    Impossible,
}

/// What a file's helper has been told.
#[derive(Default)]
pub enum HelperAnswer {
    #[default]
    NoHelper,
    Awaited,
    /// The first reply, and the pin of the last one. That keeps other clients from extending the file until
    /// the helper and the witness have exited.
    Given {
        attr: Box<Attr>,
        term: Option<LeaseTerm>,
        pin: Option<LeasePin>,
    },
}

impl FileCache {
    /// Returns when the kernel has stored the file's current attributes, or the helper has failed.
    pub(super) async fn store(self: &Arc<Self>, open: &Arc<OpenInode>) {
        let cache = Arc::clone(self);
        let open = Arc::clone(open);
        let (stored, is_stored) = oneshot::channel();

        // It outlasts the request, which can be interrupted.
        self.runtime.spawn(async move {
            cache.helpers.storing.fetch_add(1, Ordering::Relaxed);
            cache.store_once(&open, stored).await;
            cache.helpers.storing.fetch_sub(1, Ordering::Relaxed);
        });
        let _dropped = is_stored.await;
    }

    /// Drops `stored` as soon as the waiting request may continue.
    async fn store_once(self: &Arc<Self>, open: &Arc<OpenInode>, stored: oneshot::Sender<()>) {
        let ino = open.ino;
        let storing = open.storing.lock().await;
        // The last helper has stored a size just now, and may be waiting for the caller's page.
        if open.is_helper_exiting.load(Ordering::SeqCst) && self.requests.has_any(ino) {
            return;
        }

        let Ok(attr) = self.client.getattr(ino).await else { return };
        if !self.may_lack(open, &attr) {
            return;
        }

        let quiet = timeout(QUIET_WAIT, open.quiet.write()).await;
        if quiet.is_err() && self.mapped_for_writing(ino).is_some() {
            return;
        }

        *open.helper_answer.lock() = HelperAnswer::Awaited;
        open.asking_helpers.lock().clear();
        let mut helper = pin!(self.run_helper(&attr).fuse());
        let has_witness = AtomicBool::new(false);
        let mut witness = pin!(self.run_witness(open, &attr, &has_witness).fuse());
        let outcome = tokio::select! {
            outcome = &mut helper => outcome,
            Outcome::Stored = &mut witness => Outcome::Stored,
        };

        let answer = std::mem::take(&mut *open.helper_answer.lock());
        self.record_outcome(ino, &answer, outcome);

        // Either process may be the one that has stored the size, and has yet to zero the last page.
        let is_witness_running = has_witness.load(Ordering::SeqCst) && !witness.is_terminated();
        let is_exiting = is_witness_running || !helper.is_terminated();
        open.is_helper_exiting.store(is_exiting, Ordering::SeqCst);
        drop(storing);
        drop(stored);

        if is_exiting {
            let other = if is_witness_running { witness.left_future() } else { helper.right_future() };
            let _in_time = timeout(EXIT_WAIT, other).await;
            open.is_helper_exiting.store(false, Ordering::SeqCst);
        }

        // The helper may have zeroed what a cached write or another client has put after the end.
        let is_leased = matches!(answer, HelperAnswer::Given { term, .. } if self.lease_lasts(ino, term));
        if open.has_pages() && (open.has_cached_writers() || !is_leased) {
            self.invalidate_page_range(ino, &(attr.size / page_size()..all_pages().end)).await;
        }
    }

    fn record_outcome(&self, ino: InodeNo, answer: &HelperAnswer, outcome: Outcome) {
        match answer {
            HelperAnswer::Given { attr, term, .. } if outcome == Outcome::Stored => {
                let is_unchanged =
                    self.lease_lasts(ino, *term) && self.client.leased_size(ino) == Some(attr.size);
                self.inodes.kernel_size(ino, |size| size.stored(attr, is_unchanged));
                if !self.lease_lasts(ino, *term) {
                    self.inodes.kernel_size(ino, KernelSize::mark_stale);
                }
            }
            _ if outcome == Outcome::GaveUp => {}
            _ => self.inodes.kernel_size(ino, KernelSize::not_stored),
        }
    }

    async fn run_witness(&self, open: &OpenInode, attr: &Attr, has_started: &AtomicBool) -> Outcome {
        let is_answered = || matches!(*open.helper_answer.lock(), HelperAnswer::Given { .. });
        while !(is_answered() && self.requests.has_any(open.ino)) {
            sleep(POLL).await;
        }

        has_started.store(true, Ordering::SeqCst);
        self.run_helper(attr).await
    }

    /// Has a process request the attributes until the kernel has stored them.
    async fn run_helper(&self, attr: &Attr) -> Outcome {
        let ino = InodeNo(attr.ino);
        let Ok(node) = self.inodes.node(ino) else { return Outcome::Impossible };
        let Some((resolver, device)) = self.helpers.resolver.get().zip(self.helpers.mounts.device()) else {
            return Outcome::Impossible;
        };
        let handle = InodeHandle { device, node: node.0, generation: self.inodes.ids.generation(attr) };
        let path = self.inodes.aliases.path(self.inodes.root(), ino);

        match resolver.stat(handle, path.as_deref(), HELPER_WAIT).await {
            Ok(()) => Outcome::Stored,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Outcome::GaveUp,
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                tracing::warn!(%ino, "the refresh of the kernel's attributes timed out");
                Outcome::GaveUp
            }
            Err(error) => {
                tracing::debug!(%ino, %error, "cannot refresh the kernel's attributes");
                Outcome::Impossible
            }
        }
    }

    /// Call before a change that can extend a file. A helper could drop the new pages.
    pub async fn wait_for_helper(&self, ino: InodeNo) {
        if self.helpers.are_storing()
            && let Some(open) = self.open.get(ino)
        {
            // The request counts as waiting for as long as it holds this reference.
            let _waiting = Arc::clone(&open.waiting_resizes);
            drop(open.quiet.read().await);
        }
    }

    /// Whether a GETATTR must fail with EAGAIN, which ends a helper. The kernel stores nothing during a
    /// change of the size (`FUSE_I_SIZE_UNSTABLE`), so the two would wait for each other.
    ///
    /// A helper's first request passes. Only the witness can free a helper that waits for a page.
    pub fn must_stop_helper(&self, thread: u32, ino: InodeNo) -> bool {
        if !self.is_helper(thread) {
            return false;
        }
        let Some(open) = self.open.get(ino) else { return false };

        let is_repeated = !open.asking_helpers.lock().insert(thread);
        is_repeated && Arc::strong_count(&open.waiting_resizes) > 1
    }

    /// Whether a notification must raise the kernel's size before a helper receives this one. Beside a direct
    /// write, Linux 7.3 waits for the locked pages before it stores a larger size. The helper and the witness
    /// would both wait for a fill that waits for them.
    ///
    /// The notification makes the kernel discard the reply, so a repeated request gets none for the same size.
    pub(super) fn must_raise_for_helper(&self, open: &OpenInode, size: u64) -> bool {
        let is_repeated =
            matches!(&*open.helper_answer.lock(), HelperAnswer::Given { attr, .. } if attr.size >= size);
        let may_be_below = self.inodes.kernel_size(open.ino, |known| known.may_be_below(size));
        open.has_pages() && may_be_below && !is_repeated
    }

    /// Call before the reply to a helper. Without a pin, a fill could bring another client's append, which the
    /// helper then zeroes.
    pub(super) async fn prepare_helper_answer(&self, open: &OpenInode) -> Option<LeasePin> {
        if open.may_be_mapped_for_writing() {
            return self.pin_and_drain(open.ino).await;
        }

        for _ in 0..PIN_ATTEMPTS {
            if let Some(pin) = self.client.pin_read_lease(open.ino).await {
                return Some(pin);
            }
        }
        None
    }

    /// If a helper waited for a fill beyond its pin, a mapping could store those zeroes. So fills get the lease
    /// that they need, and those in flight end first.
    async fn pin_and_drain(&self, ino: InodeNo) -> Option<LeasePin> {
        let pin = self.client.pin_write_lease(ino).await.ok();
        let drained = async {
            while self.requests.has_any(ino) {
                sleep(POLL).await;
            }
        };
        let _in_time = timeout(DRAIN_WAIT, drained).await;
        pin
    }

    /// Call before any thread receives a file's attributes.
    pub(super) fn record_helper_answer(&self, thread: u32, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        if !self.helpers.are_storing() {
            return;
        }
        let Some(open) = self.open.get(ino) else { return };

        let mut answer = open.helper_answer.lock();
        if matches!(*answer, HelperAnswer::NoHelper) || !self.helpers.owns(thread) {
            return;
        }

        if matches!(*answer, HelperAnswer::Awaited) {
            let term = self.client.lease_term(ino);
            *answer = HelperAnswer::Given { attr: Box::new(*attr), term, pin: None };
        }
        if let HelperAnswer::Given { pin, .. } = &mut *answer {
            *pin = self.client.pin_lease(ino);
        }
    }
}
