//! The barrier: keeps path resolution out of a directory until its stale names are invalidated.
//!
//! The kernel checks the search permission before it uses a cached name, and requests the directory's
//! attributes for that if it has none (`fuse_permission` in fs/fuse/dir.c). Attributes can be invalidated
//! without a lock. So the barrier invalidates them, lets no reply make them cacheable, and delays each
//! GETATTR until the stale names have been invalidated or found unchanged.
//!
//! The kernel also checks permissions while it holds the directory's lock, which the invalidation needs. So if
//! that is blocked, a caller that changes names may pass the stale names of regular files. It either holds the
//! lock, or resolves its last name under it. Only open(2) and link(2) may use such a name without the lock,
//! and their request is then refused with ESTALE, on which the kernel resolves the path again. Any other
//! stale name times out within a second.
//!
//! A recall cannot simply wait for FUSE_NOTIFY_INVAL_ENTRY: that takes the directory's lock, so two mounts
//! could deadlock. FUSE_NOTIFY_INC_EPOCH takes no lock, but detaches whatever is mounted on dfs directories.
//! ESTALE cannot replace the barrier, because the kernel repeats a path walk only once, and fstat and
//! overlayfs not at all.

use super::NameCache;
use super::SHORT_TTL;
use super::syscall::Syscall;
use crate::kernel_cache::names::{DELIVERY_MAX, Progress, StaleName};
use crate::kernel_cache::notify::log_failure;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Cred, ErrorCode};
use futures::future::join_all;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The most stale names that a GETATTR looks up. With more, it waits for their invalidation.
const LOOKUPS_MAX: usize = 256;
/// How often a waiting GETATTR checks whether its own thread blocks the notification.
const PAUSE: Duration = Duration::from_millis(5);
/// How long it waits then, if its system call changes no names. Few such calls take the lock.
const BLOCKED_MAX: Duration = Duration::from_secs(1);

impl NameCache {
    /// Makes the kernel request a directory's attributes before it resolves another name in it. The caller
    /// holds the barrier lock.
    pub(super) fn raise_barrier(&self, dir: InodeNo) {
        // An invalidation also discards the replies in flight, and their threads would check the previous
        // mode.
        if self.inodes.set_has_attr(dir, false)
            && let (Some(kernel), Ok(node)) = (self.kernel.get(), self.inodes.node(dir))
        {
            self.inodes.attr_dropped(dir);
            log_failure(kernel.invalidate_attr(node));
        }
    }

    /// Call when a directory has become watched. Each walk through it then sends a GETATTR.
    pub fn expose_walks(&self, dir: InodeNo) {
        let _barrier = self.lock_barrier();
        self.raise_barrier(dir);
    }

    /// Whether a reply may make a directory's attributes cacheable.
    pub fn admit_dir_attr(&self, dir: InodeNo) -> bool {
        // Checked again after the flag is set: a barrier that is raised later sees it.
        let is_admitted = || !self.has_barrier(dir) && !self.walks.is_watched(dir);
        is_admitted() && {
            self.inodes.set_has_attr(dir, true);
            is_admitted()
        }
    }

    /// Whether a GETATTR must call [`NameCache::pass_barrier`].
    pub fn has_barrier(&self, dir: InodeNo) -> bool {
        self.inodes.names.has_stale(dir)
    }

    /// Waits until the caller can use none of the directory's names that are stale now and have changed. The
    /// names' time-outs bound the wait.
    pub async fn pass_barrier(&self, dir: InodeNo, thread: u32, cred: impl Fn() -> Cred) {
        let names = &self.inodes.names;
        let Some((mut awaited, task)) = names.stale_in(dir) else { return };
        let mut progress = task.progress.subscribe();
        let mut is_checked = awaited.len() > LOOKUPS_MAX;
        let mut blocked_since = None;

        loop {
            let state = *progress.borrow_and_update();
            awaited.retain(|stale| names.is_pending(dir, stale));
            let Some(last_timeout) = awaited.iter().map(|stale| stale.cached.until).max() else { return };

            if state != Progress::Running && !is_checked {
                is_checked = true;
                let cred = cred();
                let checks = join_all(awaited.iter().map(|stale| self.is_unchanged(dir, stale, &cred)));
                let Ok(unchanged) = tokio::time::timeout_at(last_timeout.into(), checks).await else {
                    return;
                };
                let mut unchanged = unchanged.into_iter();
                awaited.retain(|_| unchanged.next() != Some(true));
                continue;
            }

            // If no request holds the lock, this caller may.
            if state == Progress::Blocked && names.requests_in(dir).is_none() {
                let wait_max = match Syscall::of(thread) {
                    Some(Syscall::ChangesNames) => {
                        let inos: Vec<_> = awaited.iter().map(|stale| stale.cached.ino).collect();
                        if inos.iter().all(|ino| self.inodes.is_file(*ino)) {
                            return self.walks.let_pass(thread, inos);
                        }
                        SHORT_TTL + DELIVERY_MAX
                    }
                    Some(Syscall::Opens | Syscall::Other) | None => BLOCKED_MAX,
                    // It may be about to use a stale name, so it waits for the names' time-outs.
                    Some(Syscall::Unknown) => {
                        self.sees_callers.store(false, Ordering::Relaxed);
                        SHORT_TTL + DELIVERY_MAX
                    }
                };
                if blocked_since.get_or_insert_with(Instant::now).elapsed() > wait_max {
                    return;
                }
            } else {
                blocked_since = None;
            }

            let _in_time = tokio::time::timeout(PAUSE, progress.changed()).await;
        }
    }

    /// Whether a stale name still refers to its inode. The owner must be the same too: the kernel decides by
    /// the owner from the last lookup who may change the inode.
    async fn is_unchanged(&self, dir: InodeNo, stale: &StaleName, cred: &Cred) -> bool {
        if stale.is_changed {
            return false;
        }
        match self.client.lookup(cred, dir, &stale.name).await {
            Ok(attr) if attr.ino == stale.cached.ino.get() => return attr.uid == stale.cached.owner,
            Ok(_) => {}
            Err(error) if matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorStale) => {}
            Err(_) => return false,
        }
        self.inodes.names.mark_changed(dir, &stale.name);
        false
    }
}
