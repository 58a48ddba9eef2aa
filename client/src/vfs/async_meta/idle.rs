//! Idle leases: when a closed file keeps its write lease, and when other clients get to share it.

use crate::vfs::ClientState;
use crate::vfs::open_files::FileState;
use dfs_proto::InodeNo;
use dfs_proto::v1::Attr;
use std::sync::atomic::Ordering;

/// A directory that has not changed for this long is idle.
const IDLE_MS: u64 = 100;

impl ClientState {
    /// Whether a file keeps its write lease after the last close. It does while its directory is leased, so
    /// that it can be renamed and removed asynchronously. Otherwise other clients should be able to read its
    /// attributes without a callback.
    pub(in crate::vfs) fn keeps_lease(&self, file: &FileState) -> bool {
        if !file.written.load(Ordering::Relaxed) {
            return true;
        }
        // Its unused credit returns with the lease.
        if file.is_near_quota() {
            return false;
        }

        let is_leased = |ino| self.session.leases().may_write(ino);
        let mut order = self.async_meta.order();
        // An earlier open may have created it (dpkg reopens what it has unpacked), or it may have moved
        // since.
        let home = order.0.idle_leases.home(file.ino).or_else(|| file.home());
        home.is_some_and(|dir| is_leased(dir) && order.0.idle_leases.add(dir, file.ino, is_leased))
    }

    /// The masters have moved a file to another directory. A client that reads that directory should need no
    /// callback for it.
    pub(in crate::vfs) fn moved(&self, dir: InodeNo, ino: InodeNo) {
        let is_leased = |ino| self.session.leases().may_write(ino);
        // Even if the directory is not leased: the next close must know where the file is.
        let added = self.async_meta.order().0.idle_leases.add(dir, ino, is_leased);
        let stays = (added && is_leased(dir)) || self.files.is_open(ino);
        if !stays {
            self.session.downgrade_if_clean(ino, || self.data.dirty(ino).is_none());
        }
    }

    /// Another client asks for a directory's attributes, as it does for every path through it. Downgrades the
    /// lease if this client no longer changes the directory, so that they can be cached there.
    pub(in crate::vfs) fn share_idle_dir(&self, dir: InodeNo) {
        let now_ms = crate::Master::now(&*self.session).millis();
        let is_idle = |attr: Attr| attr.ctime.is_some_and(|changed| changed.millis() + IDLE_MS < now_ms);
        if self.write_leased_attr(dir).is_ok_and(is_idle) {
            self.share_names(dir);
            self.session.downgrade_if_clean(dir, || true);
        }
    }

    /// Another client wants to read or change a directory: downgrades the idle leases on its entries, so that
    /// it can read them too.
    pub(in crate::vfs) fn share_names(&self, dir: InodeNo) {
        let others = {
            let mut order = self.async_meta.order();
            order.0.taken.remove(&dir);
            let idle_leases = &mut order.0.idle_leases;
            let (dirs, others): (Vec<InodeNo>, Vec<InodeNo>) =
                idle_leases.take(dir).into_iter().partition(|ino| idle_leases.has_in(*ino));
            // Subdirectories that contain idle leases stay write-leased. They are shared when another client
            // reads them.
            dirs.into_iter().all(|ino| idle_leases.add(dir, ino, |_| true));
            others
        };

        for ino in others {
            if !self.files.is_open(ino) {
                self.session.downgrade_if_clean(ino, || self.data.dirty(ino).is_none());
            }
        }
    }
}
