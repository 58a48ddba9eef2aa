//! Marks the copies of an object's data, so that a quota counts it once (`docs/design/history.md`).

use crate::tenants::Tenants;
use dfs_client::v1::MarkCopy;
use dfs_client::v1::tree_change::Op;
use dfs_client::{Attr, ErrorCode, FileSystem, FsResult, InodeNo};
use futures::StreamExt;

const PARALLEL_MARKS: usize = 32;

/// A failure only leaves both files counting, as on a cluster below feature level 8.
async fn mark(own: &FileSystem, ino: u64, change: MarkCopy) {
    let outcome = async { own.inode_by_number(InodeNo(ino)).await?.change_tree(Op::MarkCopy(change)).await };
    if let Err(error) = outcome.await
        && !matches!(
            error.code,
            ErrorCode::ErrorStale | ErrorCode::ErrorNotSupported | ErrorCode::ErrorExists
        )
    {
        tracing::warn!(%error, ino, "cannot mark a copy, so it counts in quotas");
    }
}

/// `file` has the key, or is about to.
pub async fn mark_twin(tenants: &Tenants, file: &Attr, twin: &Attr) -> FsResult<()> {
    let change = MarkCopy { original: file.ino, ..MarkCopy::default() };
    mark(tenants.own_fs().await?, twin.ino, change).await;
    Ok(())
}

/// Call it before they are cloned, so that any change of a part after that ends its mark. They count in full
/// until the draft has its name, so a completion that fails has nothing to undo.
pub async fn mark_parts(tenants: &Tenants, draft: &Attr, parts: Vec<u64>) -> FsResult<()> {
    let own = tenants.own_fs().await?;
    let change = MarkCopy { original: draft.ino, is_part: true, ..MarkCopy::default() };
    futures::stream::iter(parts).for_each_concurrent(PARALLEL_MARKS, |ino| mark(own, ino, change)).await;
    Ok(())
}
