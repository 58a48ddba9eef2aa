//! Shared mode: permission checks in a directory on which the master grants no lease.
//!
//! The kernel requests such a directory's attributes several times for each call. If the call changes names,
//! they only decide a permission check that the master repeats. Recent attributes that allow the change then
//! save the round trips.

use super::NameCache;
use super::syscall::Syscall;
use crate::fuse::caller::Caller;
use crate::id_map::IdMap;
use dfs_proto::InodeNo;
use dfs_proto::posix::attr::STICKY;
use dfs_proto::posix::permissions::Permissions;
use dfs_proto::v1::{Attr, Cred, Kind};
use parking_lot::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How long the attributes are used. The next request then gets a lease if shared mode has ended.
const RECENT: Duration = Duration::from_millis(100);
/// The most directories that are tracked.
const TRACKED_MAX: usize = 1024;

/// The attributes of directories that came without a lease, and when.
#[derive(Default)]
pub struct SharedDirs(Mutex<IdMap<InodeNo, (Attr, Instant)>>);

impl SharedDirs {
    fn lock(&self) -> MutexGuard<'_, IdMap<InodeNo, (Attr, Instant)>> {
        // Every change is a single step.
        self.0.lock()
    }
}

impl NameCache {
    /// Call before a directory's attributes are requested from the master. A quicker reply with the recent
    /// ones would make the kernel discard that reply.
    pub fn forget_shared(&self, dir: InodeNo) {
        self.shared_dirs.lock().remove(&dir);
    }

    /// Records attributes that the master has just returned.
    pub fn record_if_shared(&self, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        if attr.kind() != Kind::Dir || self.client.is_leased(ino) {
            return;
        }
        let mut dirs = self.shared_dirs.lock();
        if dirs.len() >= TRACKED_MAX {
            dirs.clear();
        }
        dirs.insert(ino, (*attr, Instant::now()));
    }

    /// Recent attributes of a shared directory, if they suffice for the caller's system call. They must not
    /// be cached.
    pub fn shared_attr(&self, dir: InodeNo, caller: Caller, cred: impl Fn() -> Cred) -> Option<Attr> {
        let (attr, _) = *self.shared_dirs.lock().get(&dir).filter(|(_, at)| at.elapsed() < RECENT)?;
        // Under a lease, or through a name in the kernel's cache, a lookup would not reach the master.
        // With `idmap`, the master may not repeat the check.
        if !caller.has_ids() || self.client.is_leased(dir) || self.inodes.names.has_names_in(dir) {
            return None;
        }

        let suffices = match Syscall::of_sender(caller.thread)? {
            Syscall::ChangesNames | Syscall::Opens if caller.uid == 0 => true,
            // If the master refused the lookup of a subdirectory, the kernel would detach what is mounted on
            // it.
            Syscall::ChangesNames => {
                let cred = cred();
                let owner_matters = attr.mode & STICKY != 0 && cred.uid != attr.uid;
                attr.nlink == 2 && !owner_matters && Permissions::from(attr).lets_change_names(&cred)
            }
            Syscall::Opens | Syscall::Other | Syscall::Unknown => false,
        };
        suffices.then_some(attr)
    }

    /// The same for a directory that a cached name refers to. In a sticky parent, its current owner would
    /// matter.
    pub fn shared_entry(
        &self,
        parent: InodeNo,
        name: &[u8],
        caller: Caller,
        cred: impl Fn() -> Cred,
    ) -> Option<Attr> {
        let known = self.client.known_name(parent, name).filter(|attr| attr.kind() == Kind::Dir)?;
        self.client.cached_attr(parent).filter(|(parent, _)| parent.mode & libc::S_ISVTX == 0)?;
        self.shared_attr(InodeNo(known.ino), caller, cred)
    }
}
