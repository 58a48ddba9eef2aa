//! The differences between two states of a directory tree.

use super::{History, is_dir, join};
use crate::OpenFlags;
use dfs_proto::v1::{Attr, ErrorCode, Kind, Slice};
use dfs_proto::{FsResult, InodeNo};
use std::collections::{BTreeMap, BTreeSet};

/// How a path differs. A rename is a removal and an addition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// Only the newer state has it.
    Added,
    /// Only the older state has it.
    Removed,
    /// A file's content or attributes, or a directory's permissions or xattrs.
    Modified,
}

pub(super) fn shown(path: &[u8]) -> Vec<u8> {
    if path.is_empty() { b".".to_vec() } else { path.to_vec() }
}

/// Whether two inodes differ in what a listing shows, apart from a directory's size and time.
pub(super) fn attrs_differ(old: &Attr, new: &Attr) -> bool {
    let summary = |attr: &Attr| {
        (
            attr.kind,
            attr.mode,
            attr.uid,
            attr.gid,
            attr.rdev,
            (!is_dir(attr)).then_some((attr.size, attr.mtime)),
        )
    };
    summary(old) != summary(new)
}

/// Snapshots keep the lower half of an inode's number.
pub(super) fn is_same_inode(old: &Attr, new: &Attr) -> bool {
    (old.ino << 32, old.btime) == (new.ino << 32, new.btime)
}

impl History<'_> {
    /// Compares two snapshots of a directory, or one with the directory. Returns relative paths in order.
    /// Between two snapshots, its cost follows the differences.
    ///
    /// # Errors
    /// `ErrorAccess` for a directory that the user cannot read, and the session's.
    pub async fn diff(self, old: Attr, new: Attr) -> FsResult<Vec<(Vec<u8>, Difference)>> {
        if !InodeNo(old.ino).is_live() && !InodeNo(new.ino).is_live() {
            match self.diff_by_change_list(old, new).await {
                Err(error) if error.code == ErrorCode::ErrorNotSupported => {}
                found => return found,
            }
        }

        self.diff_by_walk(Vec::new(), Some(old), Some(new)).await
    }

    /// Compares everything at and below a path.
    pub(super) async fn diff_by_walk(
        self,
        path: Vec<u8>,
        old: Option<Attr>,
        new: Option<Attr>,
    ) -> FsResult<Vec<(Vec<u8>, Difference)>> {
        let mut pending = vec![(path, old, new)];
        let mut found = Vec::new();
        while let Some((path, old, new)) = pending.pop() {
            let difference = match (&old, &new) {
                (None, _) => Some(Difference::Added),
                (_, None) => Some(Difference::Removed),
                (Some(old), Some(new)) => self.differs(old, new).await?.then_some(Difference::Modified),
            };

            let old = self.entries_if_dir(old).await?;
            let new = self.entries_if_dir(new).await?;
            let names: BTreeSet<_> = old.keys().chain(new.keys()).collect();
            for name in names {
                pending.push((join(&path, name), old.get(name).copied(), new.get(name).copied()));
            }

            if let Some(difference) = difference {
                found.push((shown(&path), difference));
            }
        }

        found.sort();
        Ok(found)
    }

    async fn entries_if_dir(self, attr: Option<Attr>) -> FsResult<BTreeMap<bytes::Bytes, Attr>> {
        match attr.filter(is_dir) {
            Some(dir) => self.entries(&dir).await,
            None => Ok(BTreeMap::new()),
        }
    }

    pub(super) async fn differs(self, old: &Attr, new: &Attr) -> FsResult<bool> {
        if attrs_differ(old, new) {
            return Ok(true);
        }

        if is_same_inode(old, new) && (old.version, old.ctime) == (new.version, new.ctime) {
            return Ok(false);
        }

        match self.contents_differ(old, new).await {
            Err(error) if error.code == ErrorCode::ErrorAccess => Ok(true),
            compared => compared,
        }
    }

    /// Compares the xattrs, and the data or the target.
    async fn contents_differ(self, old: &Attr, new: &Attr) -> FsResult<bool> {
        if self.xattrs(old).await? != self.xattrs(new).await? {
            return Ok(true);
        }
        self.data_differs(old, new).await
    }

    pub(crate) async fn data_differs(self, old: &Attr, new: &Attr) -> FsResult<bool> {
        let target_of = |link: &Attr| self.client.readlink(InodeNo(link.ino));
        match old.kind() {
            Kind::File => Ok(self.slices(old).await? != self.slices(new).await?),
            Kind::Symlink => Ok(target_of(old).await? != target_of(new).await?),
            _ => Ok(false),
        }
    }

    /// Files with equal slices have equal content, as a restored file and its source do.
    async fn slices(self, attr: &Attr) -> FsResult<Vec<Slice>> {
        let file = self
            .client
            .open(self.cred, InodeNo(attr.ino), OpenFlags { read: true, ..OpenFlags::default() })
            .await?;
        let read = async {
            let mut slices = Vec::new();
            let mut at = 0;
            while at < attr.size {
                let layout = self.client.layout(file.ino, at, attr.size - at).await?;
                slices.extend(layout.slices);
                at = layout.complete_to.max(at + 1);
            }
            Ok(slices)
        };

        let slices = read.await;
        self.client.release(file).await.and(slices)
    }
}
