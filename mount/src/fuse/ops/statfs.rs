//! STATFS: the capacity and free space of the cluster, or of a quota.

use crate::fuse::caller::Caller;
use crate::fuse::interrupt::InterruptPolicy;
use crate::fuse::state::Dfs;
use dfs_proto::limits;
use fuser::{ReplyStatfs, Request};

/// The block of statfs(2), in bytes.
const STATFS_BLOCK: u32 = 4096;

impl Dfs {
    pub fn serve_statfs(&self, request: &Request, node: fuser::INodeNo, reply: ReplyStatfs) {
        let ino = self.inode(node);
        let cred = Caller::of(request).without_groups();
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            answer.send_result(fs.client.statfs_as(&cred, ino).await, |reply, stats| {
                let blocks = |bytes: u64| bytes / u64::from(STATFS_BLOCK);
                let free = blocks(stats.free_bytes);
                let total = blocks(stats.total_bytes).max(1);
                // Inodes are not preallocated: as many are free as there is space for.
                let free_files = stats.free_files.unwrap_or(free);
                let files = stats.files.saturating_add(free_files);
                // The cluster, or an outer quota, may have less available than a quota leaves.
                let unused = if stats.is_quota { blocks(stats.total_bytes - stats.used_bytes) } else { free };
                let name_max = u32::try_from(limits::NAME_MAX).expect("255");
                reply.statfs(total, unused, free, files, free_files, STATFS_BLOCK, name_max, STATFS_BLOCK);
            });
        });

        self.0.readers.pass();
    }
}
