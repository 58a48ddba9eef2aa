//! Keeps data that is in two files from counting twice in quotas (`docs/design/quotas.md`).

use crate::tenants::Tenants;
use dfs_client::v1::SetUncounted;
use dfs_client::v1::tree_change::Op;
use dfs_client::{Attr, ErrorCode, FileSystem, FsResult, InodeNo};
use futures::StreamExt;

const PARALLEL_CHANGES: usize = 32;

/// A failure only leaves the file as it counted before, as on a cluster below feature level 8.
async fn set(own: &FileSystem, ino: u64, change: SetUncounted) {
    let outcome =
        async { own.inode_by_number(InodeNo(ino)).await?.change_tree(Op::SetUncounted(change)).await };
    if let Err(error) = outcome.await
        && !matches!(
            error.code,
            ErrorCode::ErrorStale | ErrorCode::ErrorNotSupported | ErrorCode::ErrorExists
        )
    {
        tracing::warn!(%error, ino, "cannot change how a file counts in quotas");
    }
}

/// Lets the file that has a key count for its twin too, until either changes.
pub async fn pair(tenants: &Tenants, file: &Attr, twin: &Attr) -> FsResult<()> {
    // Otherwise the twin's owner would pay nothing.
    if (file.uid, file.gid) == (twin.uid, twin.gid) {
        set(tenants.own_fs().await?, twin.ino, SetUncounted { on: true, original: file.ino }).await;
    }
    Ok(())
}

async fn set_all(own: &FileSystem, inos: &[u64], on: bool) {
    let change = |ino| set(own, ino, SetUncounted { on, original: 0 });
    futures::stream::iter(inos.iter().copied()).for_each_concurrent(PARALLEL_CHANGES, change).await;
}

/// The parts of an upload, while their object takes their place. Those that still exist count again when
/// this is dropped, also if the request is cancelled.
pub struct UncountedParts {
    own: FileSystem,
    inos: Vec<u64>,
}

impl UncountedParts {
    pub async fn new(tenants: &Tenants, inos: Vec<u64>) -> FsResult<Self> {
        let parts = Self { own: tenants.own_fs().await?.clone(), inos };
        set_all(&parts.own, &parts.inos, true).await;
        Ok(parts)
    }

    /// Returns when they count again.
    pub async fn restore(mut self) {
        set_all(&self.own, &self.inos, false).await;
        self.inos.clear();
    }
}

impl Drop for UncountedParts {
    fn drop(&mut self) {
        let own = self.own.clone();
        let inos = std::mem::take(&mut self.inos);
        if !inos.is_empty() {
            tokio::spawn(async move { set_all(&own, &inos, false).await });
        }
    }
}
