//! The differences between two snapshots, from the masters' change list.

use super::diff::{attrs_differ, shown};
use super::{Difference, History, is_dir};
use bytes::Bytes;
use dfs_proto::mirror::INODES_MAX;
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::snapshot_change::Action;
use dfs_proto::v1::{Attr, ChangesQuery, ErrorCode, SnapshotChange};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A difference between two snapshots that follows the inode, and not the path.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// Relative to the directory: in the old snapshot for a removal, else in the new one.
    pub path: Vec<u8>,
    /// A rename counts as an addition.
    pub difference: Difference,
    /// The path that a renamed file or directory had.
    pub renamed_from: Option<Vec<u8>>,
    /// The bytes of a modified file that were written or became a hole.
    pub ranges: Vec<Range<u64>>,
}

impl Change {
    fn new(path: &[u8], difference: Difference) -> Self {
        Self { path: shown(path), difference, renamed_from: None, ranges: Vec::new() }
    }
}

/// The directory of which both are snapshots.
fn directory_of(old: &Attr, new: &Attr) -> FsResult<InodeNo> {
    match InodeNo(old.parent).class() {
        InodeClass::Listing(dir) if old.parent == new.parent => Ok(dir),
        _ => Err(FsError::new(ErrorCode::ErrorNotSupported, "these are not two snapshots of one directory")),
    }
}

fn is_below_any(path: &[u8], dirs: &BTreeSet<Bytes>) -> bool {
    (0..path.len()).any(|end| path[end] == b'/' && dirs.contains(&path[..end]))
}

/// Sorts ranges, and joins those that touch.
fn merged(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        if touches {
            last.end = last.end.max(next.end);
        }
        touches
    });
    ranges
}

impl History<'_> {
    async fn each_change(
        self,
        dir: InodeNo,
        query: ChangesQuery,
        mut each: impl FnMut(SnapshotChange),
    ) -> FsResult<()> {
        let mut cursor = Bytes::new();
        loop {
            let page = self.client.snapshot_changes(self.cred, dir, query.clone(), cursor).await?;
            page.changes.into_iter().for_each(&mut each);
            if page.next.is_empty() {
                return Ok(());
            }
            cursor = page.next;
        }
    }

    /// Compares two snapshots of a directory, with renames as renames. Returns the changes in the order of
    /// their paths. A modified file with several names appears under one.
    ///
    /// # Errors
    /// `ErrorAccess` for a change in a directory that the user cannot read, and the session's.
    pub async fn changes(self, old: Attr, new: Attr) -> FsResult<Vec<Change>> {
        let mut removed = BTreeSet::new();
        let mut added = BTreeSet::new();
        let mut updated = BTreeMap::new();
        let query = ChangesQuery { old: old.ino, new: new.ino, bytes_max: u64::MAX, inodes: Vec::new() };
        let collect = |change: SnapshotChange| match (change.action(), change.old_attr.zip(change.attr)) {
            (Action::Removed, _) => drop(removed.insert((change.ino, change.path))),
            (Action::Added, _) => drop(added.insert((change.ino, change.path))),
            (Action::Updated, Some(attrs)) => {
                let ranges = change.contents.map(|contents| contents.ranges);
                let (_, _, all) = updated.entry(change.path).or_insert((attrs, ranges.is_some(), Vec::new()));
                all.extend(ranges.into_iter().flatten().map(|range| range.start..range.end));
            }
            _ => {}
        };
        self.each_change(directory_of(&old, &new)?, query, collect).await?;

        let mut found = Vec::new();
        for (ino, path) in added {
            let old_name = removed.range((ino, Bytes::new())..(ino + 1, Bytes::new())).next().cloned();
            let renamed_from = old_name.and_then(|name| removed.take(&name)).map(|(_, path)| path.to_vec());
            found.push(Change { renamed_from, ..Change::new(&path, Difference::Added) });
        }
        found.extend(removed.iter().map(|(_, path)| Change::new(path, Difference::Removed)));

        for (path, ((old, new), is_readable, ranges)) in updated {
            let is_plainly_modified =
                !is_readable || !ranges.is_empty() || old.flags != new.flags || attrs_differ(&old, &new);
            if old.version != new.version
                && (is_plainly_modified || self.xattrs(&old).await? != self.xattrs(&new).await?)
            {
                found.push(Change { ranges: merged(ranges), ..Change::new(&path, Difference::Modified) });
            }
        }

        // A name is removed before another inode takes it.
        found.sort_by_cached_key(|change| (change.path.clone(), change.difference != Difference::Removed));
        Ok(found)
    }

    /// The result of a walk over both snapshots, from the paths that the change list names.
    pub(super) async fn diff_by_change_list(
        self,
        old: Attr,
        new: Attr,
    ) -> FsResult<Vec<(Vec<u8>, Difference)>> {
        let dir = directory_of(&old, &new)?;
        let mut names = BTreeSet::new();
        let mut updated = BTreeMap::new();
        let query = ChangesQuery { old: old.ino, new: new.ino, ..ChangesQuery::default() };
        let collect = |change: SnapshotChange| match (change.action(), change.old_attr.zip(change.attr)) {
            (Action::Removed | Action::Added, _) => drop(names.insert(change.path)),
            (Action::Updated, Some(attrs)) => drop(updated.insert(change.ino, (change.path, attrs))),
            _ => {}
        };
        self.each_change(dir, query, collect).await?;

        let mut modified = BTreeSet::new();
        let mut linked = Vec::new();
        for (ino, (path, (old, new))) in updated {
            if self.differs(&old, &new).await? {
                modified.insert(path);
                linked.extend((!is_dir(&new) && new.nlink > 1).then_some(ino));
            }
        }
        for inodes in linked.chunks(INODES_MAX) {
            let query = ChangesQuery { new: new.ino, inodes: inodes.to_vec(), ..ChangesQuery::default() };
            let collect =
                |name: SnapshotChange| modified.extend((name.action() == Action::Added).then_some(name.path));
            self.each_change(dir, query, collect).await?;
        }

        let in_place = modified.difference(&names).filter(|path| !is_below_any(path, &names));
        let mut found: Vec<_> = in_place.map(|path| (shown(path), Difference::Modified)).collect();
        for path in &names {
            if !is_below_any(path, &names) {
                let old = self.find_below(old, path).await?;
                let new = self.find_below(new, path).await?;
                found.extend(self.diff_by_walk(path.to_vec(), old, new).await?);
            }
        }

        found.sort();
        Ok(found)
    }

    /// What a relative path leads to. It follows no symlink.
    ///
    /// # Errors
    /// `ErrorAccess`, and the session's.
    pub async fn find_below(self, mut attr: Attr, path: &[u8]) -> FsResult<Option<Attr>> {
        for name in path.split(|byte| *byte == b'/') {
            if name.is_empty() {
                continue;
            }
            attr = match self.client.lookup(self.cred, InodeNo(attr.ino), name).await {
                Err(error) if matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorNotDir) => {
                    return Ok(None);
                }
                found => found?,
            };
        }
        Ok(Some(attr))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_that_are_listed_twice_or_in_parts_are_merged() {
        assert_eq!(merged(vec![0..4, 9..12, 0..2, 4..6]), [0..6, 9..12]);
    }
}
