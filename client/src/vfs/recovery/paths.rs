//! The last known paths of inodes, for log lines and saved copies. They come from the name cache, so they
//! need no master, and may be stale or incomplete.

use crate::vfs::{Client, ClientState};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::limits::BEHIND_MAX;
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use std::num::NonZeroUsize;
use std::sync::OnceLock;

pub(super) struct Paths {
    root: OnceLock<InodeNo>,
    /// The names from refused creates, which the cache has dropped.
    refused: Mutex<LruCache<InodeNo, (InodeNo, Bytes)>>,
}

impl Default for Paths {
    fn default() -> Self {
        let refused = LruCache::sparse(NonZeroUsize::MIN.saturating_add(BEHIND_MAX));
        Self { root: OnceLock::new(), refused: Mutex::new(refused) }
    }
}

impl Paths {
    pub fn root(&self) -> InodeNo {
        self.root.get().copied().unwrap_or(InodeNo::ROOT)
    }

    pub fn refused(&self) -> MutexGuard<'_, LruCache<InodeNo, (InodeNo, Bytes)>> {
        self.refused.lock()
    }
}

impl Client {
    /// Sets the directory that programs see as the root, once. Logged paths start there, and conflicting data
    /// is saved below it.
    pub fn set_root(&self, root: InodeNo) {
        self.inner.recovery.paths.root.get_or_init(|| root);
    }
}

impl ClientState {
    /// The directory entries that lead to an inode, the topmost first, as far up as they are known.
    pub(super) fn entries_to(&self, mut ino: InodeNo) -> Vec<(InodeNo, Bytes)> {
        let paths = &self.recovery.paths;
        let mut entries: Vec<(InodeNo, Bytes)> = Vec::new();
        while ino != paths.root() {
            let refused = paths.refused().peek(&ino).cloned();
            let Some((parent, name)) = refused.or_else(|| self.cache.last_name(ino)) else { break };
            // Stale names can form a cycle.
            if entries.iter().any(|(dir, _)| *dir == parent) {
                break;
            }
            entries.push((parent, name));
            ino = parent;
        }

        entries.reverse();
        entries
    }

    /// An inode's path, for the log. An unknown beginning is shown as `<inode N>`.
    pub(in crate::vfs) fn path_of(&self, ino: InodeNo) -> String {
        let entries = self.entries_to(ino);
        let top = entries.first().map_or(ino, |(dir, _)| *dir);
        let mut path =
            if top == self.recovery.paths.root() { String::new() } else { format!("<inode {top}>") };
        for (_, name) in &entries {
            path.push('/');
            path.push_str(&String::from_utf8_lossy(name));
        }
        if path.is_empty() { "/".to_owned() } else { path }
    }
}
