//! Empties a tree before a pass without a base. The directories that the source has too stay, because quotas,
//! policies, identities and mounts refer to them.

use super::AT_ONCE;
use crate::error::{Error, Result, shown};
use crate::site::{ROOT, Site};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::limits::DIR_PAGE_MAX;
use dfs_proto::v1::{Attr, DirEntry, Kind, SetAttr};
use futures::{StreamExt, TryStreamExt};

struct Directory {
    ino: InodeNo,
    /// The source's directory at its path.
    original: Option<Attr>,
    /// None: it is the top.
    place: Option<(InodeNo, Bytes)>,
    /// None: all its entries were seen.
    cookie: Option<u64>,
}

pub async fn clear(target: &Site, top: InodeNo, source: &Site, original: Option<Attr>) -> Result {
    let client = &target.client;
    let mut pending = vec![Directory { ino: top, original, place: None, cookie: Some(0) }];
    while let Some(dir) = pending.pop() {
        let Some(cookie) = dir.cookie else {
            leave(target, dir).await?;
            continue;
        };

        let page = client.read_dir(&ROOT, dir.ino, cookie, DIR_PAGE_MAX, false).await?;
        let cookie = page.entries.last().filter(|_| !page.end).map(|last| last.cookie);
        let visit = async |entry: DirEntry| -> Result<_> {
            if entry.kind() != Kind::Dir {
                client
                    .unlink(&ROOT, dir.ino, &entry.name)
                    .await
                    .map_err(|error| error.during(shown(&entry.name)))?;
                return Ok(None);
            }

            let found = match dir.original {
                Some(original) => source.find(original, &entry.name).await.map_err(Error::Source)?,
                None => None,
            };
            let original = found.filter(|found| found.kind() == Kind::Dir);
            Ok(Some(Directory {
                ino: InodeNo(entry.ino),
                original,
                place: Some((dir.ino, entry.name)),
                cookie: Some(0),
            }))
        };

        let below: Vec<_> =
            futures::stream::iter(page.entries).map(visit).buffered(AT_ONCE).try_collect().await?;
        pending.push(Directory { cookie, ..dir });
        pending.extend(below.into_iter().flatten());
    }
    Ok(())
}

/// Removes an emptied directory. One that stays is closed until it has the permissions of the source's.
async fn leave(target: &Site, dir: Directory) -> Result {
    let client = &target.client;
    if let Some(original) = dir.original {
        let rights = |attr: Attr| (attr.uid, attr.gid, attr.mode, attr.has_acl);
        if original.has_acl || rights(original) != rights(client.getattr(dir.ino).await?) {
            let closed =
                SetAttr { ino: dir.ino.get(), uid: Some(0), mode: Some(0o700), ..SetAttr::default() };
            client.setattr(&ROOT, closed).await?;
        }
    } else if let Some((parent, name)) = dir.place {
        client.rmdir(&ROOT, parent, &name).await.map_err(|error| error.during(shown(&name)))?;
    }
    Ok(())
}
