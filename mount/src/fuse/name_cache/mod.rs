//! The kernel's directory entries: decides how long the kernel may cache a name, and invalidates the names of a recalled
//! inode.
//!
//! The notification takes the directory's lock. The kernel may hold that lock for a request that waits,
//! through the master, for this very recall. So a task sends the notification, and the recall does not wait
//! for it: [the barrier](barrier) keeps programs from the stale names meanwhile.
//!
//! With `FUSE_EXPIRE_ONLY` the kernel only repeats the lookup. Without it, the notification also detaches
//! whatever is mounted on the name, so it is sent only for a name that the barrier has found changed.
//!
//! Absent names are never cached: Linux 6.19 ignores the notification for them.

mod barrier;
mod relocation;
mod rename_race;
mod shared_dirs;
mod syscall;

use crate::fuse::errno::is_fault;
use crate::fuse::file_cache::helper::Helpers;
use crate::fuse::reply::Responder;
use crate::kernel_cache::aliases::NameKey;
use crate::kernel_cache::inodes::InodeTable;
use crate::kernel_cache::names::{
    DELIVERY_MAX, Delivery, NameReply, NameTable, Progress, Recalled, StaleName, Task,
};
use crate::kernel_cache::notify::{KernelNotifier, NotifyOutcome};
use crate::kernel_cache::walks::Walks;
use crate::procfs::{self, ThreadActivity};
use bytes::Bytes;
use dfs_client::Client;
use dfs_proto::v1::{Attr, Kind};
use dfs_proto::{FsResult, InodeNo};
use fuser::ReplyEmpty;
use parking_lot::{Mutex, MutexGuard};
use relocation::Relocations;
use shared_dirs::SharedDirs;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// How long the kernel may cache a name if the barrier may have to stay up until its time-out: that of anything
/// but a regular file, and any name without `FUSE_EXPIRE_ONLY` or if callers cannot be inspected.
const SHORT_TTL: Duration = Duration::from_secs(1);
/// How long a thread of another pid namespace, which cannot be observed, gets to store a reply.
const UNOBSERVED: Duration = Duration::from_millis(20);
/// A thread that has used this much CPU time has stored its reply.
const RAN: Duration = Duration::from_millis(1);
/// How long other programs may see a name while its removal is in progress.
const UNANSWERED: Duration = Duration::from_millis(100);
const PAUSE: Duration = Duration::from_micros(200);
/// How often the task checks a notification that is known to be blocked.
const BLOCKED_PAUSE: Duration = Duration::from_millis(20);

/// A name that the client's cache has just resolved, and how long that stays valid.
#[derive(Clone, Copy)]
pub struct LeasedName<'n> {
    pub dir: InodeNo,
    pub name: &'n [u8],
    pub left: Duration,
}

impl<'n> LeasedName<'n> {
    /// A name that the kernel must not cache.
    pub fn uncached(dir: InodeNo, name: &'n [u8]) -> Self {
        Self { dir, name, left: Duration::ZERO }
    }
}

/// Keeps the kernel's names coherent with the client's leases.
pub struct NameCache {
    client: Client,
    inodes: Arc<InodeTable>,
    kernel: Arc<OnceLock<KernelNotifier>>,
    runtime: Handle,
    helpers: Arc<Helpers>,
    /// The recent lookups of each thread, to detect rename races.
    pub walks: Walks,
    /// Directories that another client has moved, until the kernel has followed.
    relocations: Relocations,
    /// Recent attributes of directories on which the master grants no lease.
    shared_dirs: SharedDirs,
    /// Held from the moment that names become stale until their barrier is up.
    barrier: Mutex<()>,
    /// Whether the kernel offers `FUSE_EXPIRE_ONLY`.
    pub has_expire_only: AtomicBool,
    /// Whether `/proc` shows the system call of each caller.
    sees_callers: AtomicBool,
}

impl NameCache {
    pub fn new(
        client: Client,
        inodes: Arc<InodeTable>,
        kernel: Arc<OnceLock<KernelNotifier>>,
        runtime: Handle,
        helpers: Arc<Helpers>,
    ) -> Self {
        Self {
            client,
            inodes,
            kernel,
            runtime,
            helpers,
            walks: Walks::default(),
            relocations: Relocations::default(),
            shared_dirs: SharedDirs::default(),
            barrier: Mutex::default(),
            has_expire_only: AtomicBool::new(false),
            sees_callers: AtomicBool::new(procfs::shows_syscalls()),
        }
    }

    /// The name of an inode that was just created. It is cacheable if the client has cached it.
    pub fn created_name<'n>(&self, dir: InodeNo, name: &'n [u8], attr: &Attr) -> LeasedName<'n> {
        let cached = self.client.cached_name(dir, name).filter(|(ino, _)| ino.get() == attr.ino);
        LeasedName { dir, name, left: cached.map_or(Duration::ZERO, |(_, left)| left) }
    }

    /// Records a name of `attr`'s inode before a reply gives it to the kernel. Returns its time-out.
    pub fn name_ttl(&self, reply: &NameReply, name: LeasedName<'_>, attr: &Attr) -> Duration {
        let ttl = if name.left.is_zero() { Duration::ZERO } else { self.admit_name(reply, name, attr) };
        self.inodes.aliases.record((name.dir, name.name), attr, ttl, reply.thread());
        ttl
    }

    /// How long the kernel may cache a name. Records the name for a recall.
    fn admit_name(&self, reply: &NameReply, name: LeasedName<'_>, attr: &Attr) -> Duration {
        let LeasedName { dir, name, left } = name;
        let ino = InodeNo(attr.ino);
        let names = &self.inodes.names;
        let can_expire = self.can_expire();

        // A lookup costs less than an invalidation. But paths lead through the subdirectories of a busy
        // directory.
        let is_on_paths = attr.kind() == Kind::Dir && can_expire;
        // A program that keeps listing a busy directory walks through it to each file.
        let is_listed = |dir| can_expire && self.client.is_being_listed(dir);
        let is_busy = |ino| names.is_contended(ino) && !is_listed(ino);
        if is_busy(ino) || (!is_on_paths && (is_busy(dir) || names.has_contended_files(dir))) {
            return Duration::ZERO;
        }
        let Some(term) = self.client.lease_term(ino) else { return Duration::ZERO };

        if reply.thread() == 0 {
            self.sees_callers.store(false, Ordering::Relaxed);
        }

        let can_invalidate =
            attr.kind() == Kind::File && can_expire && self.sees_callers.load(Ordering::Relaxed);
        let ttl = if can_invalidate { left } else { left.min(SHORT_TTL) };
        // Checked after the record: a recall or a rename that begins later finds it.
        let is_valid = names.record((dir, name), (ino, attr.uid), ttl, reply)
            && self.client.is_name_of(dir, name, attr, term);
        if is_valid { ttl } else { Duration::ZERO }
    }

    fn can_expire(&self) -> bool {
        self.has_expire_only.load(Ordering::Relaxed)
            && self.kernel.get().is_some_and(|kernel| !kernel.options.noexpire)
    }

    /// No path resolution that begins after this call uses a cached name of the inode.
    pub fn invalidate_names(self: &Arc<Self>, ino: InodeNo, is_dir: bool) {
        if is_dir {
            self.inodes.names.mark_contended(ino);
        }
        for dir in self.recall_names(ino).into_iter().filter(|_| !is_dir) {
            self.inodes.names.mark_contended(dir);
            self.inodes.names.mark_files_contended(dir);
        }
    }

    fn recall_names(self: &Arc<Self>, ino: InodeNo) -> Vec<InodeNo> {
        self.inodes.name_dropped(ino);
        self.make_stale(|names| names.recall(ino))
    }

    /// Raises the barriers and starts the tasks for the names that `change` makes stale. Returns their
    /// directories.
    fn make_stale(self: &Arc<Self>, change: impl FnOnce(&NameTable) -> Vec<Recalled>) -> Vec<InodeNo> {
        let _barrier = self.lock_barrier();
        let begin = |Recalled { dir, new_task }| {
            self.raise_barrier(dir);
            if let Some(task) = new_task {
                self.runtime.spawn(Arc::clone(self).invalidate_stale(dir, task));
            }
            dir
        };
        change(&self.inodes.names).into_iter().map(begin).collect()
    }

    pub fn lock_barrier(&self) -> MutexGuard<'_, ()> {
        self.barrier.lock()
    }

    /// Runs a change that removes or replaces these names, calls `record` if it succeeds, and replies. The
    /// names become stale if the change may take effect without the kernel's knowledge: it is slow, fails or
    /// is interrupted.
    pub async fn replace_names(
        self: &Arc<Self>,
        names: &[(InodeNo, &[u8])],
        answer: &Responder<ReplyEmpty>,
        change: impl Future<Output = FsResult<()>>,
        record: impl FnOnce(),
    ) {
        let recall = || {
            for ino in names.iter().filter_map(|(dir, name)| self.inodes.names.inode_of(*dir, name)) {
                self.recall_names(ino);
            }
        };

        let _locked: Vec<_> = names.iter().map(|(dir, _)| self.inodes.names.request_in(*dir)).collect();
        let mut change = pin!(change);
        let result = match tokio::time::timeout(UNANSWERED, &mut change).await {
            Ok(result) => result,
            Err(_) => {
                recall();
                change.await
            }
        };

        match result {
            Ok(()) => {
                let is_sent = answer.send(|reply| {
                    record();
                    reply.ok();
                });
                if !is_sent {
                    recall();
                }
            }
            Err(error) => {
                if is_fault(error.code) {
                    recall();
                }
                answer.fail(&error);
            }
        }
    }

    /// Records a rename before its reply.
    pub fn name_moved(self: &Arc<Self>, old: (InodeNo, &Bytes), new: (InodeNo, &Bytes), exchange: bool) {
        self.inodes.aliases.renamed((old.0, old.1), (new.0, new.1), exchange);
        self.make_stale(|names| names.renamed(old, new, exchange));
    }

    /// The task of one directory. It ends when the directory has no stale names.
    async fn invalidate_stale(self: Arc<Self>, dir: InodeNo, task: Arc<Task>) {
        let names = &self.inodes.names;
        let mut invalidated = Vec::new();
        let mut awaited = None;
        loop {
            let mut stale = names.remaining(dir, &std::mem::take(&mut invalidated));
            let Some(first_timeout) = stale.iter().map(|stale| stale.cached.until).min() else {
                task.progress.send_replace(Progress::Running);
                return;
            };

            stale.retain(|stale| stale.is_changed || self.can_expire());
            // A thread that waits for the lock cannot be killed, and delays the exit of dfs-mount. So the
            // task first waits for the requests that may hold the lock now, but not for later ones.
            let is_locked = !stale.is_empty()
                && names
                    .requests_in(dir)
                    .is_some_and(|(oldest, newest)| oldest <= *awaited.get_or_insert(newest));
            if stale.is_empty() || is_locked {
                task.progress.send_replace(Progress::Deferred);
                let _woken = tokio::time::timeout_at(first_timeout.into(), task.wake.notified()).await;
                continue;
            }

            awaited = None;
            task.progress.send_replace(Progress::Running);
            for name in &stale {
                for delivery in &name.cached.deliveries {
                    wait_until_stored(delivery).await;
                }
            }

            self.notify(dir, &stale, &task).await;
            invalidated = stale;
        }
    }

    /// Sends the notifications from another thread, and reports whether that thread waits for the lock.
    async fn notify(self: &Arc<Self>, dir: InodeNo, stale: &[StaleName], task: &Task) {
        let Ok(node) = self.inodes.node(dir) else { return };
        let names = stale.to_vec();
        let fs = Arc::clone(self);
        let thread = Arc::new(AtomicU32::new(0));
        let own = Arc::clone(&thread);

        let mut sending = tokio::task::spawn_blocking(move || {
            own.store(procfs::own_thread(), Ordering::Relaxed);
            let Some(kernel) = fs.kernel.get() else { return };
            for stale in &names {
                let took_lock = invalidate_name(kernel, node, &stale.name, fs.can_expire());
                let is_renewed = || fs.inodes.names.is_renewed(dir, stale);
                let key = NameKey::of(dir, &stale.name);
                fs.inodes.aliases.invalidated(stale.cached.ino, key, took_lock, is_renewed);
            }
            own.store(0, Ordering::Relaxed);
        });

        let began = Instant::now();
        let mut pause = PAUSE;
        while tokio::time::timeout(pause, &mut sending).await.is_err() {
            let thread = thread.load(Ordering::Relaxed);
            // The time limit applies if /proc does not show the thread.
            let is_blocked = began.elapsed() > 2 * DELIVERY_MAX
                || (thread != 0 && procfs::in_call(thread, &[libc::SYS_write]) == Some(true));
            pause = if is_blocked { BLOCKED_PAUSE } else { PAUSE };
            task.progress.send_replace(if is_blocked { Progress::Blocked } else { Progress::Running });
        }
    }
}

/// Returns whether the kernel had the name.
fn invalidate_name(kernel: &KernelNotifier, dir: fuser::INodeNo, name: &[u8], expire_only: bool) -> bool {
    // Linux 6.19 finds the entry before it takes the lock, and so misses one that a rename has put there
    // meanwhile.
    for _ in 0..2 {
        match kernel.invalidate_name(dir, name, expire_only) {
            Ok(NotifyOutcome::Done) => return true,
            Ok(NotifyOutcome::Unknown) => {}
            Err(error) => tracing::debug!(%dir, %error, "a name could not be invalidated"),
        }
    }
    false
}

/// Returns when a reply's thread has stored it. A revalidation holds no lock, so a thread that stored its
/// reply after the notification would renew the time-out (`fuse_dentry_revalidate` in fs/fuse/dir.c).
async fn wait_until_stored(delivery: &Delivery) {
    let began = Instant::now();
    let mut ran_before = None;
    while began.elapsed() < DELIVERY_MAX {
        if let Some(age) = delivery.sent.get().map(Instant::elapsed)
            && (age >= DELIVERY_MAX || has_run(delivery.thread, age, &mut ran_before))
        {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Whether a thread that a reply woke up `age` ago has run since.
fn has_run(thread: u32, age: Duration, ran_before: &mut Option<Duration>) -> bool {
    if thread == 0 {
        return age >= UNOBSERVED;
    }
    match procfs::activity(thread) {
        ThreadActivity::Runs { ran: Some(ran) } => ran.saturating_sub(*ran_before.get_or_insert(ran)) >= RAN,
        ThreadActivity::Runs { ran: None } | ThreadActivity::Blocked => age >= UNOBSERVED,
        ThreadActivity::Other => true,
    }
}
