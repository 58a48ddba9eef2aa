//! FUSE_SYNCFS: `sync` and `syncfs`, on the kernels that pass them on.
//!
//! `sync` waits for every file system of the machine. So the wait is bounded also on a hard mount, and a mount
//! with `recover` does not ask for these requests: its connection stays open while no process answers.

use crate::fuse::state::MountState;
use dfs_proto::v1::ErrorCode;
use dfs_proto::{FsError, FsResult, limits};
use std::time::Duration;

/// As long as `dfs-mount --unmount` waits, which calls `syncfs`.
const LIMIT: Duration = Duration::from_millis(limits::OPERATION_MS);

impl MountState {
    /// Write-back errors stay for `fsync` and `dfs sync`, because `sync` would discard them.
    pub async fn sync_fs(&self) -> FsResult<()> {
        let in_time = tokio::time::timeout(LIMIT, self.client.write_back_all()).await.is_ok();

        // On a soft mount, write-back may have given up by itself.
        if in_time && self.client.is_connected() {
            return Ok(());
        }
        Err(FsError::new(ErrorCode::ErrorTimedOut, "a sync gave up waiting for the cluster"))
    }
}
