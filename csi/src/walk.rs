//! A walk over a tree of any size. It follows no symlink, and keeps one page for each level.

use crate::error::found;
use bytes::Bytes;
use dfs_client::v1::Kind;
use dfs_client::{FsResult, Inode};
use futures::{StreamExt, TryStreamExt};

const AT_ONCE: usize = 64;

pub struct Entry {
    pub parent: Inode,
    pub name: Bytes,
    pub inode: Inode,
}

enum Step {
    List(Inode, u64),
    Enter(Inode, Bytes),
    Leave(Box<Entry>),
}

async fn entry(parent: Inode, name: Bytes) -> FsResult<Option<Entry>> {
    Ok(found(parent.child(&name).await)?.map(|inode| Entry { parent, name, inode }))
}

/// Visits all that is below `top`, each directory after its entries. What disappears meanwhile is skipped.
pub async fn walk<V: Future<Output = FsResult<()>>>(top: &Inode, visit: impl Fn(Entry) -> V) -> FsResult<()> {
    let mut pending = vec![Step::List(top.clone(), 0)];
    while let Some(step) = pending.pop() {
        match step {
            Step::Leave(dir) => drop(found(visit(*dir).await)?),
            Step::Enter(parent, name) => {
                if let Some(dir) = entry(parent, name).await? {
                    let list = Step::List(dir.inode.clone(), 0);
                    pending.extend([Step::Leave(Box::new(dir)), list]);
                }
            }
            Step::List(dir, cookie) => {
                let Some(page) = found(dir.entries(cookie).await)? else { continue };
                pending.extend(
                    page.entries
                        .last()
                        .filter(|_| !page.end)
                        .map(|last| Step::List(dir.clone(), last.cookie)),
                );

                let (dirs, files): (Vec<_>, Vec<_>) =
                    page.entries.into_iter().partition(|one| one.kind() == Kind::Dir);
                pending.extend(dirs.into_iter().map(|below| Step::Enter(dir.clone(), below.name)));
                let names = futures::stream::iter(files).map(|file| Ok(file.name));
                names
                    .try_for_each_concurrent(AT_ONCE, |name| async {
                        let Some(file) = entry(dir.clone(), name).await? else { return Ok(()) };
                        found(visit(file).await).map(drop)
                    })
                    .await?;
            }
        }
    }
    Ok(())
}
