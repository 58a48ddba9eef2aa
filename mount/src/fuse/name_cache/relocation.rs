//! Relocation: makes the kernel follow a directory that another client has moved to another parent.
//!
//! The kernel has one entry for a directory, and moves it when a lookup finds the directory elsewhere. That
//! takes the file system's rename lock, and fails with ESTALE if any rename holds it (`__d_unalias` in
//! fs/dcache.c). A rename of the moved directory holds it itself, in its retry too.
//!
//! ```text
//!   rename    LOOKUP, locked ── ESTALE ── GETATTR of the parent, unlocked ············ LOOKUP ── RENAME
//!   helper                                           └── lstat: the kernel moves the entry ──┘
//! ```
//!
//! If the helper fails, the old entry is invalidated instead. That detaches mounts below the directory, and
//! has no effect while a program has a file open there.

use super::NameCache;
use crate::kernel_cache::notify::log_failure;
use crate::kernel_cache::walks::{Lookup, WATCH};
use dfs_proto::InodeNo;
use dfs_proto::v1::{Attr, Kind};
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a call waits for the helper, and then for the invalidation. It may hold a lock that they need.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A reply that gave a thread a directory under a new parent. The kernel may have failed to move the entry.
#[derive(Clone, Copy)]
pub struct Relocation {
    thread: u32,
    ino: InodeNo,
    parent: InodeNo,
    replied_at: Instant,
}

/// The relocations whose outcome is unknown.
#[derive(Default)]
pub struct Relocations {
    pending: Mutex<Vec<Relocation>>,
}

impl Relocations {
    fn pending(&self) -> MutexGuard<'_, Vec<Relocation>> {
        // Every change is a single step.
        let mut pending = self.pending.lock();
        pending.retain(|relocation| relocation.replied_at.elapsed() < WATCH);
        pending
    }
}

impl NameCache {
    /// Whether a lookup has found a directory that the kernel may hold under another parent.
    pub fn has_changed_parent(&self, lookup: &Lookup, found: &Attr) -> bool {
        found.kind() == Kind::Dir
            && !self.inodes.aliases.former(found, lookup.key, |alias| alias.dir != lookup.dir).is_empty()
    }

    /// Call before a lookup's reply. Arranges to see the caller's retry, if it may need one.
    pub fn prepare_relocation(&self, lookup: &Lookup, found: &Attr) {
        let Lookup { thread, dir: parent, .. } = *lookup;
        if !self.has_changed_parent(lookup, found) || self.helpers.owns(thread) {
            return;
        }

        let relocation = Relocation { thread, ino: InodeNo(found.ino), parent, replied_at: Instant::now() };
        self.relocations.pending().push(relocation);
        self.walks.watch(parent);
        self.expose_walks(parent);
    }

    /// Records that a thread's walk has reached an inode. Returns the relocation that it may be retrying.
    pub fn reach(&self, thread: u32, ino: InodeNo) -> Option<Relocation> {
        let mut pending = self.relocations.pending();
        for succeeded in pending.extract_if(.., |other| other.thread == thread && other.ino == ino) {
            self.inodes.aliases.settle_in(ino, succeeded.parent);
        }
        pending.iter().rfind(|other| other.thread == thread && other.parent == ino).copied()
    }

    /// Moves or removes the kernel's entry of a directory.
    pub async fn relocate(self: &Arc<Self>, Relocation { ino, parent, .. }: Relocation) {
        let path = self.inodes.aliases.path(self.inodes.root(), ino);
        let resolved = match self.helpers.resolver.get().zip(path) {
            Some((resolver, path)) => resolver.resolve(&path, TIMEOUT).await,
            None => Err(io::ErrorKind::NotFound.into()),
        };

        let former = self.inodes.aliases.settle_in(ino, parent);
        if let Err(error) = resolved {
            tracing::debug!(%ino, %error, "cannot resolve a moved directory");
            let fs = Arc::clone(self);
            let invalidation = tokio::task::spawn_blocking(move || {
                for alias in former {
                    if let (Some(kernel), Ok(dir)) = (fs.kernel.get(), fs.inodes.node(alias.dir)) {
                        log_failure(kernel.invalidate_name(dir, &alias.name, false));
                    }
                }
            });
            let _in_time = tokio::time::timeout(TIMEOUT, invalidation).await;
        }

        self.relocations.pending().retain(|other| other.ino != ino || other.parent != parent);
    }
}
