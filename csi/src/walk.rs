//! Changing everything in a volume.

use crate::error::found;
use dfs_client::tree::{Page, Walk};
use dfs_client::{FsResult, Inode};
use futures::{StreamExt, TryStreamExt};

const AT_ONCE: usize = 64;

/// Visits all that is below `top`. What disappears meanwhile is skipped.
pub async fn walk<V: Future<Output = FsResult<()>>>(top: &Inode, visit: impl Fn(Inode) -> V) -> FsResult<()> {
    let mut walk = Walk::of(top.clone(), ());
    while let Some(Page { dir, entries, .. }) = walk.next_page().await {
        let visits = futures::stream::iter(found(entries)?.unwrap_or_default()).map(|entry| async {
            let name = entry.name;
            let inode = dir.child(&name).await?;
            visit(inode.clone()).await.map(|()| inode)
        });

        let visited: Vec<_> = visits.buffer_unordered(AT_ONCE).map(found).try_collect().await?;
        for below in visited.into_iter().flatten().filter(Inode::is_dir) {
            walk.descend(below, ());
        }
    }
    Ok(())
}
