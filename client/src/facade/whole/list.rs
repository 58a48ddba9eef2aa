//! Listings and attributes that show what a symlink leads to.

use crate::facade::links::unless_missing;
use crate::facade::path::{at, split_last};
use crate::facade::{FileSystem, tree};
use bytes::Bytes;
use dfs_proto::limits::DIR_PAGE_MAX;
use dfs_proto::v1::{Attr, DirEntry, ErrorCode, Kind};
use dfs_proto::{FsResult, InodeNo};
use futures::future::try_join_all;

/// What is at a path.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Described {
    /// The path.
    pub path: Vec<u8>,
    /// The type. That of a symlink's target, if it can be followed.
    pub kind: Kind,
    /// The attributes, likewise. None: they were not asked for.
    pub attr: Option<Attr>,
    /// A symlink's text.
    pub link: Option<Bytes>,
}

impl FileSystem {
    /// Describes a path, and follows a symlink there if this handle [follows](Self::following_symlinks) them.
    ///
    /// # Errors
    /// As [`stat`](Self::stat).
    pub async fn describe(&self, path: impl AsRef<[u8]>) -> FsResult<Described> {
        let path = path.as_ref();
        let mut attr = self.stat_link(path).await?;
        let mut link = None;
        if attr.kind() == Kind::Symlink {
            link = Some(self.client.readlink(InodeNo(attr.ino)).await.map_err(at(path))?);
            attr = self.stat(path).await?;
        }
        Ok(Described { path: path.to_vec(), kind: attr.kind(), attr: Some(attr), link })
    }

    /// Describes all entries of a directory, sorted by name, or a file itself. Without `with_attrs` it waits for no
    /// client that writes one of the files.
    ///
    /// A symlink to a directory on this very path is not followed, so a recursion over such listings ends.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    pub async fn describe_entries(
        &self,
        path: impl AsRef<[u8]>,
        with_attrs: bool,
    ) -> FsResult<Vec<Described>> {
        let path = path.as_ref();
        let dir = self.inode(path).await?;
        if !dir.is_dir() {
            return Ok(vec![self.describe(path).await?]);
        }
        dir.check_listable().await.map_err(at(path))?;

        let mut all = Vec::new();
        let mut next = Some(0);
        while let Some(cookie) = next {
            let page = self.client.read_dir(&self.cred, dir.ino(), cookie, DIR_PAGE_MAX, with_attrs).await;
            let page = page.map_err(at(path))?;
            next = if page.end { None } else { page.entries.last().map(|last| last.cookie) };

            let is_there = |entry: &DirEntry| !with_attrs || entry.attr.is_some();
            let entries = page.entries.into_iter().filter(is_there);
            let described: Vec<_> = entries.map(|entry| self.describe_entry(path, entry)).collect();
            all.extend(try_join_all(described).await?.into_iter().flatten());
        }

        all.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(all)
    }

    /// None: it was removed meanwhile.
    async fn describe_entry(&self, dir: &[u8], entry: DirEntry) -> FsResult<Option<Described>> {
        let path = tree::join(dir, &entry.name);
        let mut described = Described { path, kind: entry.kind(), attr: entry.attr, link: None };
        if described.kind != Kind::Symlink {
            return Ok(Some(described));
        }

        described.link = match self.client.readlink(InodeNo(entry.ino)).await {
            Err(error) if error.code == ErrorCode::ErrorStale => return Ok(None),
            link => Some(link?),
        };
        if let Some(target) = Box::pin(self.link_target(&described.path)).await? {
            described.kind = target.kind();
            described.attr = Some(target);
        }
        Ok(Some(described))
    }

    /// None: the link leads nowhere, or to a directory above itself.
    async fn link_target(&self, link: &[u8]) -> FsResult<Option<Attr>> {
        use ErrorCode::{ErrorAccess, ErrorLoop, ErrorNameTooLong, ErrorNotDir, ErrorNotFound};

        let target = match self.stat(link).await {
            Err(error)
                if matches!(
                    error.code,
                    ErrorNotFound | ErrorNotDir | ErrorLoop | ErrorAccess | ErrorNameTooLong
                ) =>
            {
                return Ok(None);
            }
            target => target?,
        };

        let mut below = link;
        while target.kind() == Kind::Dir
            && let Some((dir, _)) = split_last(below)
        {
            if unless_missing(self.stat(dir).await)?.is_none_or(|above| above.ino == target.ino) {
                return Ok(None);
            }
            below = dir;
        }
        Ok(Some(target))
    }
}
