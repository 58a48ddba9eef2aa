//! Empties a tree before a pass without a base. The directories that the source has too stay, because quotas,
//! policies, identities and mounts refer to them.

use super::AT_ONCE;
use crate::error::{Error, Result, shown};
use crate::site::{ROOT, Site};
use bytes::Bytes;
use dfs_client::tree::{Step, TreeError, TreeRemoval, Walk};
use dfs_client::{FileSystem, Inode};
use dfs_proto::v1::{Attr, DirEntry, Kind, SetAttr};
use dfs_proto::{FsResult, InodeNo};
use futures::{StreamExt, TryStreamExt};

/// `original` is the source's directory at the path of `top`.
pub async fn clear(target: &Site, top: InodeNo, source: &Site, original: Option<Attr>) -> Result {
    let top = FileSystem::from_client(target.client.clone(), ROOT.clone()).inode_by_number(top).await?;
    let Some(original) = original else { return Ok(empty(&top, b".").await?) };

    let mut walk = Walk::of(top, original);
    while let Some(step) = walk.step().await {
        match step {
            Step::Page(page) => {
                let entries = futures::stream::iter(page.entries?);
                let visits = entries.map(|entry| visit(&page.dir, entry, source, page.note));
                let found: Vec<_> = visits.buffered(AT_ONCE).try_collect().await?;

                // One at a time: each removal makes many calls at once.
                for Subdirectory { name, dir, original } in found.into_iter().flatten() {
                    if let Some(original) = original {
                        walk.descend(dir, original);
                    } else {
                        empty(&dir, &name).await?;
                        page.dir.remove_dir(&name).await.map_err(|error| error.during(shown(&name)))?;
                    }
                }
            }
            Step::End(dir, original) => close(target, InodeNo(dir.attr().ino), original).await?,
        }
    }
    Ok(())
}

struct Subdirectory {
    name: Bytes,
    dir: Inode,
    /// The source's directory of that name.
    original: Option<Attr>,
}

/// Removes an entry that is no directory.
async fn visit(
    parent: &Inode,
    entry: DirEntry,
    source: &Site,
    original: Attr,
) -> Result<Option<Subdirectory>> {
    let name = entry.name.clone();
    if entry.kind() != Kind::Dir {
        parent.unlink(&name).await.map_err(|error| error.during(shown(&name)))?;
        return Ok(None);
    }

    let dir = parent.child(&name).await?;
    let found = source.find(original, &name).await.map_err(Error::Source)?;
    Ok(Some(Subdirectory { name, dir, original: found.filter(|found| found.kind() == Kind::Dir) }))
}

async fn empty(dir: &Inode, path: &[u8]) -> FsResult<()> {
    let stop = |error: TreeError| Err(error.cause.during(shown(&error.path)));
    TreeRemoval::new(dir, path).run(stop).await
}

/// A directory that stays is closed until it has the permissions of the source's.
async fn close(target: &Site, dir: InodeNo, original: Attr) -> Result {
    let rights = |attr: Attr| (attr.uid, attr.gid, attr.mode, attr.has_acl);
    if original.has_acl || rights(original) != rights(target.client.getattr(dir).await?) {
        let closed = SetAttr { ino: dir.get(), uid: Some(0), mode: Some(0o700), ..SetAttr::default() };
        target.client.setattr(&ROOT, closed).await?;
    }
    Ok(())
}
