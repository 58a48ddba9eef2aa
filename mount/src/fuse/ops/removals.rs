//! Reports listings and unlinks to the tracker that groups them into removals for the trash.

use crate::fuse::state::MountState;
use crate::kernel_cache::aliases::NameKey;
use crate::kernel_cache::dir_cache::{DirCacheMode, DirReader};
use crate::procfs;
use dfs_client::Removal;
use dfs_client::internal::removals::{Process, RemovalTracker};
use dfs_proto::InodeNo;

impl MountState {
    fn tracked_process(&self, thread: u32) -> Option<Process> {
        RemovalTracker::is_needed(&self.client).then(|| procfs::process_of(thread)).flatten()
    }

    /// Decides how the kernel may cache a directory that a thread opens.
    ///
    /// The kernel reads a cached directory without a request, so that open counts as the listing. But `rm`
    /// also opens a directory only to return to it, which must not end its removal: it gets no cache.
    pub fn open_listing(&self, thread: u32, dir: InodeNo) -> (DirReader, DirCacheMode) {
        let process = self.tracked_process(thread);
        let is_removing = process.is_some_and(|process| self.removals.has_removed_below(process, dir));
        let edition = self.client.edition(dir).filter(|_| !is_removing);

        let (reader, mode) = self.listings.open(dir, edition, self.inodes.now());
        if matches!(mode, DirCacheMode::Keep) {
            self.track_listing(thread, dir);
        }
        (reader, mode)
    }

    /// A thread reads a directory from its start.
    pub fn track_listing(&self, thread: u32, dir: InodeNo) {
        let Some(process) = self.tracked_process(thread) else { return };
        self.removals.list(&self.client, process, dir);

        // `rm` lists only what it removes whole. Other programs may pick some of the names.
        if procfs::runs_rm(thread) {
            self.removals.begin_emptying(process, dir);
        }
    }

    /// The removal in which a thread takes a name from `dir`.
    pub fn track_removal(&self, thread: u32, dir: InodeNo, name: &[u8], is_directory: bool) -> Removal {
        let subdirectory =
            is_directory.then(|| self.inodes.aliases.inode_of(NameKey::of(dir, name))).flatten();
        let remove = |process| self.removals.remove(&self.client, process, dir, subdirectory);
        self.tracked_process(thread).map(remove).unwrap_or_default()
    }
}
