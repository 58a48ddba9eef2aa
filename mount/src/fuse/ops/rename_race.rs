//! Rename race detection: handles a file that this mount and another one rename to the same name concurrently.
//!
//! ```text
//!   program     rename("new/7", "taken/7")          another mount has just done the same
//!   kernel      new/7: inode 5, from its cache      taken/7: inode 5, from a fresh lookup
//!               two names of one file: there is nothing to do, and POSIX requires success
//! ```
//!
//! Both programs would conclude that they own the file. So a lookup for rename(2) returns ESTALE if it finds a file
//! with a single link that the kernel has cached under another name. The kernel then looks up both names again, and the
//! program learns that the old one is gone.

use super::locks::in_call;
use crate::fuse::state::MountState;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Attr, Kind};
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The system calls that rename, as this machine has them.
const RENAMES: &[libc::c_long] = &[
    libc::SYS_renameat2,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_renameat,
];
/// The most threads that are tracked. A thread that is evicted between its two lookups gets a second ESTALE.
const MOST: usize = 1024;

/// Threads whose rename(2) is repeating its lookups. The kernel retries only once: a second ESTALE would reach the
/// program.
#[derive(Default)]
pub struct RenameRetries(Mutex<VecDeque<u32>>);

impl RenameRetries {
    fn again(&self) -> MutexGuard<'_, VecDeque<u32>> {
        // Every change is a single step: a poisoned list is whole.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a thread is in rename(2) and is to look its names up again.
    pub async fn begin_again(&self, thread: u32) -> bool {
        !self.again().contains(&thread) && in_call(thread, RENAMES).await && {
            let mut again = self.again();
            again.truncate(MOST - 1);
            again.push_front(thread);
            true
        }
    }

    /// A thread has found nothing under a name, or renames.
    pub fn end(&self, thread: u32) {
        self.again().retain(|other| *other != thread);
    }
}

impl MountState {
    /// Whether a file that was found has no other name than this, and the kernel knows it by another one.
    pub fn is_moved(&self, found: &Attr, dir: InodeNo, name: &[u8]) -> bool {
        // overlayfs does not look again, and keeps the error.
        let looks_again = self.kernel.get().is_some_and(|kernel| !kernel.options.overlay);
        let one_name = found.kind() != Kind::Dir && found.nlink == 1;
        looks_again && one_name && self.inodes.is_called_otherwise(InodeNo(found.ino), dir, name)
    }
}
