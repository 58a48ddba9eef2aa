//! The differences between two states of a directory tree.

use super::{History, is_dir, join};
use dfs_proto::FsResult;
use dfs_proto::v1::Attr;
use std::collections::{BTreeMap, BTreeSet};

/// How a path differs. A rename is a removal and an addition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    Added,
    Removed,
    /// A file's content or attributes, or a directory's permissions or xattrs.
    Modified,
}

/// Whether two attributes show one inode in one state. Snapshots keep the lower half of an inode's number.
pub(super) fn is_unchanged(old: &Attr, new: &Attr) -> bool {
    let state = |attr: &Attr| (attr.ino << 32, attr.btime, attr.version, attr.ctime, attr.mtime, attr.size);
    state(old) == state(new)
}

impl History<'_> {
    /// Compares two snapshots of a directory, or one with the directory. Returns relative paths in order.
    ///
    /// # Errors
    /// `ErrorAccess` for a directory that the user cannot read, and the session's.
    pub async fn diff(self, old: Attr, new: Attr) -> FsResult<Vec<(Vec<u8>, Difference)>> {
        let (mut pending, mut found) = (vec![(Vec::new(), Some(old), Some(new))], Vec::new());
        while let Some((path, old, new)) = pending.pop() {
            let difference = match (&old, &new) {
                (None, _) => Some(Difference::Added),
                (_, None) => Some(Difference::Removed),
                (Some(old), Some(new)) => self.differs(old, new).await?.then_some(Difference::Modified),
            };
            let (old, new) = (self.entries_if_dir(old).await?, self.entries_if_dir(new).await?);
            let names: BTreeSet<_> = old.keys().chain(new.keys()).collect();
            pending.extend(
                names
                    .into_iter()
                    .map(|name| (join(&path, name), old.get(name).copied(), new.get(name).copied())),
            );
            found.extend(
                difference.map(|difference| (if path.is_empty() { b".".to_vec() } else { path }, difference)),
            );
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

    async fn differs(self, old: &Attr, new: &Attr) -> FsResult<bool> {
        let rights = |attr: &Attr| (attr.kind, attr.mode, attr.uid, attr.gid);
        Ok(!is_unchanged(old, new)
            && (!is_dir(old)
                || rights(old) != rights(new)
                || self.xattrs(old).await? != self.xattrs(new).await?))
    }
}
