//! Access times: decides whether a read counts, by `O_NOATIME` and the current flags of the reader's mount.
//!
//! The kernel leaves access times to a FUSE file system, but sends it neither the mount flags nor a remount.
//! They are read from `/proc`, and only when a read would otherwise update the time.

use super::state::MountState;
use crate::procfs::{self, MountFlags};
use dfs_client::OpenFile;
use fuser::FileHandle;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashSet;

/// What the mount table does not show about access times.
#[derive(Default)]
pub struct AtimePolicy {
    /// Applies to a reader for which the table shows no mount.
    noatime: bool,
    /// Applies to every reader.
    nodiratime: bool,
    /// The directory handles that were opened with `O_NOATIME`.
    noatime_dirs: Mutex<HashSet<u64>>,
}

impl AtimePolicy {
    #[must_use]
    pub fn new(noatime: bool, nodiratime: bool) -> Self {
        Self { noatime, nodiratime, ..Self::default() }
    }

    fn noatime_dirs(&self) -> MutexGuard<'_, HashSet<u64>> {
        self.noatime_dirs.lock()
    }

    pub fn dir_opened(&self, handle: FileHandle, flags: i32) {
        if flags & libc::O_NOATIME != 0 {
            self.noatime_dirs().insert(handle.0);
        }
    }

    pub fn is_noatime_dir(&self, handle: FileHandle) -> bool {
        self.noatime_dirs().contains(&handle.0)
    }

    pub fn dir_closed(&self, handle: FileHandle) {
        self.noatime_dirs().remove(&handle.0);
    }
}

impl MountState {
    /// Whether any mount that a thread can use updates the access times of files.
    pub fn may_update_atimes(&self, thread: u32) -> bool {
        let mounts = self.mounts.seen_by(thread);
        if mounts.is_empty() { !self.atime.noatime } else { mounts.iter().any(|mount| !mount.noatime) }
    }

    /// Call before a read. If the reader's mount does not update access times, no later read through this
    /// file does.
    pub fn check_atime_flags(&self, thread: u32, node: fuser::INodeNo, file: &OpenFile) {
        if self.client.read_may_update_atime(file) && self.mount_has(thread, node, |mount| mount.noatime) {
            file.leave_atime();
        }
    }

    /// Call when a thread begins to read a directory.
    pub fn record_listing(&self, thread: u32, node: fuser::INodeNo, handle: FileHandle) {
        self.client.record_listing(self.inodes.inode(node), || {
            !self.atime.nodiratime
                && !self.atime.noatime_dirs().contains(&handle.0)
                && !self.mount_has(thread, node, |mount| mount.noatime || mount.nodiratime)
        });
    }

    /// Whether the mount through which a thread reads an inode has a flag. False if that cannot be
    /// determined.
    fn mount_has(&self, thread: u32, node: fuser::INodeNo, flag: impl Fn(&MountFlags) -> bool) -> bool {
        let mounts = self.mounts.seen_by(thread);
        match mounts.iter().filter(|mount| flag(mount)).count() {
            0 => mounts.is_empty() && self.atime.noatime,
            with_flag if with_flag == mounts.len() => true,
            _ => procfs::opened_through(thread, node.0, &mounts).next().is_some_and(|mount| flag(&mount)),
        }
    }
}
