//! The permissions of directories whose entries this client keeps changing.
//!
//! Each such change makes the directory's size and times uncertain, so the attribute cache never has it. Its
//! owner, mode and policy change only with its lease, or by a mutation of the directory itself.

use super::{Cache, Edition, STAMPS, stamp_of};
use dfs_proto::InodeNo;
use dfs_proto::v1::Attr;
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};

const DIRS_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

pub(super) struct BusyDirs {
    /// For each stamp, how often this client has begun to change an inode itself.
    changes: Vec<AtomicU64>,
    /// A leaf lock.
    attrs: Mutex<LruCache<u64, (Attr, Edition)>>,
}

impl BusyDirs {
    pub fn new() -> Self {
        Self {
            changes: (0..STAMPS).map(|_| AtomicU64::new(0)).collect(),
            attrs: Mutex::new(LruCache::sparse(DIRS_MAX)),
        }
    }

    /// Call it once the change is in flight, or visible in the attribute cache.
    pub fn count_change(&self, ino: InodeNo) {
        self.changes[stamp_of(ino)].fetch_add(1, Ordering::SeqCst);
    }
}

impl Cache {
    /// Permissions that are read after this call hold while it returns the same edition.
    pub(crate) fn permissions_edition(&self, dir: InodeNo) -> Option<Edition> {
        let changes = self.busy_dirs.changes[stamp_of(dir)].load(Ordering::SeqCst);
        let term = self.leases.term(dir).filter(|term| self.leases.lasts(dir, *term))?;
        let is_changing = self.in_flight.changes_itself(dir, self.leases.now());
        (!is_changing).then_some(Edition { term, changes })
    }

    pub(crate) fn put_permissions(&self, dir: Attr, edition: Edition) {
        self.busy_dirs.attrs.lock().put(dir.ino, (dir, edition));
    }

    /// Its size, links, times and version may lack this client's changes of its entries.
    pub(crate) fn permissions(&self, dir: InodeNo) -> Option<Attr> {
        let (attr, edition) = *self.busy_dirs.attrs.lock().get(&dir.get())?;
        (self.permissions_edition(dir) == Some(edition)).then_some(attr)
    }
}
