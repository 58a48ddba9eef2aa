//! STATFS: the capacity and free space of the cluster.

use crate::fuse::interrupt::InterruptPolicy;
use crate::fuse::state::Dfs;
use dfs_proto::limits;
use fuser::{ReplyStatfs, Request};

/// The block of statfs(2), in bytes.
const STATFS_BLOCK: u32 = 4096;

impl Dfs {
    pub fn serve_statfs(&self, request: &Request, reply: ReplyStatfs) {
        self.0.serve(request, reply, InterruptPolicy::Killed, |fs, answer| async move {
            answer.give(fs.client.statfs().await, |reply, stats| {
                let blocks = |bytes: u64| bytes / u64::from(STATFS_BLOCK);
                let free = blocks(stats.free_bytes);
                let total = blocks(stats.total_bytes).max(1);
                // Inodes are not preallocated: as many are free as there is space for.
                let files = stats.files.saturating_add(free);
                let name_max = u32::try_from(limits::NAME_MAX).expect("255");
                reply.statfs(total, free, free, files, free, STATFS_BLOCK, name_max, STATFS_BLOCK);
            });
        });
        self.0.readers.pass();
    }
}
