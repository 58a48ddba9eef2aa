//! The last known space at a hard mount's root, so that the mount can be removed during an outage.
//!
//! Root's umount(8) calls statfs(2) to learn the type of the file system. If that waited for the cluster, the
//! unmount would never begin.

use crate::vfs::{Client, own_cred};
use dfs_proto::v1::{Cred, FsStats};
use dfs_proto::{FsResult, InodeNo};
use std::pin::pin;
use std::time::Duration;

/// Longer than a failover, and than the commands wait that use statfs(2) to see whether a mount responds.
const ANSWER_WAIT: Duration = Duration::from_secs(10);

impl Client {
    /// The first figures, for a mount on which no program asks for them before an outage.
    pub(super) fn learn_root_space(&self) {
        let root = self.inner.recovery.paths.root();
        if self.keeps_space(&own_cred(), root) {
            let client = self.clone();
            tokio::spawn(async move { client.statfs_at(root).await });
        }
    }

    /// The answer to a statfs(2). If it is late, and figures are kept for this user and inode, then those.
    pub(in crate::vfs) async fn or_last_space(
        &self,
        cred: &Cred,
        ino: InodeNo,
        answer: impl Future<Output = FsResult<FsStats>>,
    ) -> FsResult<FsStats> {
        if !self.keeps_space(cred, ino) {
            return answer.await;
        }

        let kept = &self.inner.recovery.root_space;
        let last = *kept.lock();
        let mut answer = pin!(answer);
        let stats = match (tokio::time::timeout(ANSWER_WAIT, &mut answer).await, last) {
            (Ok(in_time), _) => in_time?,
            (Err(_), Some(last)) => return Ok(last),
            (Err(_), None) => answer.await?,
        };

        *kept.lock() = Some(stats);
        Ok(stats)
    }

    fn keeps_space(&self, cred: &Cred, ino: InodeNo) -> bool {
        let inner = &self.inner;
        let is_hard_mount = inner.journal().is_some() && inner.config.operation_timeout.is_none();
        is_hard_mount && cred.uid == 0 && ino == inner.recovery.paths.root()
    }
}
