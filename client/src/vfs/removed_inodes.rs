//! Attributes of removed directories, FIFOs, sockets and devices.
//!
//! The kernel opens these without calling the file system, so the master cannot know that a program still
//! holds one. This client keeps the attributes, and nothing else, for its own programs' `fstat`, `fchmod` and
//! similar calls.

use crate::data::write::attrs::AttrSet;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Attr, Cred, Kind, SetAttr, Timestamp};
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use std::num::NonZeroUsize;

/// The least recently used are evicted; a call on one of them then gets ESTALE.
const INODES: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// The last attributes of removed inodes, with LRU eviction.
pub struct RemovedInodes(Mutex<LruCache<InodeNo, Attr>>);

impl Default for RemovedInodes {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(INODES)))
    }
}

impl RemovedInodes {
    fn lock(&self) -> MutexGuard<'_, LruCache<InodeNo, Attr>> {
        self.0.lock()
    }

    /// An inode may have lost its last name.
    pub fn keep(&self, attr: &Attr) {
        if attr.nlink == 0 && attr.kind != Kind::File as i32 {
            self.lock().put(InodeNo(attr.ino), *attr);
        }
    }

    pub fn attr(&self, ino: InodeNo) -> Option<Attr> {
        self.lock().get(&ino).copied()
    }

    /// All attributes, the least recently used first.
    pub fn all(&self) -> Vec<Attr> {
        self.lock().iter().rev().map(|(_, attr)| *attr).collect()
    }

    /// Changes the attributes of a removed inode. The kernel has checked the permission.
    pub fn change(&self, cred: &Cred, change: &SetAttr, now: Timestamp) -> Option<Attr> {
        let mut inodes = self.lock();
        let attr = inodes.get_mut(&InodeNo(change.ino))?;
        let mut change = *change;
        let chowned = std::mem::take(&mut change.kill_priv) || change.uid.is_some() || change.gid.is_some();
        let set = AttrSet::of(&change, now)?;
        if chowned && attr.kind != Kind::Dir as i32 {
            attr.mode = cred.end_privileges(attr.mode, attr.gid);
        }
        set.show(attr);
        attr.ctime = Some(now);
        Some(*attr)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_directories_keep_their_attributes_while_referenced() {
        let remains = RemovedInodes::default();
        let root = Cred::default();
        let now = Timestamp { seconds: 9, nanos: 0 };
        let dir = Attr { ino: 7, kind: Kind::Dir.into(), mode: 0o755, ..Attr::default() };
        remains.keep(&Attr { nlink: 1, ..dir });
        remains.keep(&Attr { kind: Kind::File.into(), ..dir });
        assert_eq!(remains.attr(InodeNo(7)), None);

        remains.keep(&dir);
        let change = SetAttr { ino: 7, mode: Some(0o700), mtime_now: true, ..SetAttr::default() };
        let changed = remains.change(&root, &change, now).expect("kept");
        assert_eq!((changed.mode, changed.mtime, changed.ctime), (0o700, Some(now), Some(now)));
        assert_eq!(remains.attr(InodeNo(7)), Some(changed));
        assert_eq!(remains.change(&root, &SetAttr { size: Some(1), ..change }, now), None);
        assert_eq!(remains.change(&root, &SetAttr { ino: 8, ..change }, now), None);

        // A chown clears set-user-id, which the new owner did not set.
        remains.keep(&Attr { ino: 9, kind: Kind::Fifo.into(), mode: 0o6755, ..Attr::default() });
        let chown = SetAttr { ino: 9, uid: Some(5), ..SetAttr::default() };
        assert_eq!(remains.change(&root, &chown, now).map(|attr| attr.mode), Some(0o755));
    }
}
