//! Restoring from the trash: rebuilds removed paths, overwrites nothing, and purges the entries that it has
//! restored.

use super::{History, PARALLEL, Restored, Target, is_dir};
use bytes::Bytes;
use dfs_proto::tree::PURGE_MAX;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{Attr, ErrorCode, Kind, TrashEntry, TrashKey, TrashKeys, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo};
use futures::StreamExt;
use std::collections::BTreeMap;

/// A longer pause, in seconds, separates two removals of a tree's files.
const GAP_SECONDS: i64 = 60;

/// Which entries at and below a path to restore. Of several with one path, the newest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
    /// The last series of removals, without the files that were deleted on purpose before it.
    Latest,
    /// Every path, whenever it was removed.
    All,
    /// The entry with this number.
    One(u64),
}

/// Selects among entries that are sorted by age. Also returns how many paths it has left out.
fn select(entries: &[TrashEntry], selection: Selection) -> (BTreeMap<&[u8], &TrashEntry>, usize) {
    fn by_path(entries: &[TrashEntry]) -> BTreeMap<&[u8], &TrashEntry> {
        entries.iter().map(|entry| (&entry.path[..], entry)).collect()
    }

    let seconds = |entry: &TrashEntry| entry.deleted.map_or(0, |time| time.seconds);
    let selected = match selection {
        Selection::All => Some(entries),
        Selection::Latest => {
            entries.chunk_by(|older, newer| seconds(newer) - seconds(older) <= GAP_SECONDS).next_back()
        }
        Selection::One(number) => {
            entries.chunks(1).find(|one| one[0].key.is_some_and(|key| key.number == number))
        }
    };

    let selected = by_path(selected.unwrap_or_default());
    let left_out = by_path(entries).len() - selected.len();
    (selected, left_out)
}

/// The directories of a restore.
struct Directories<'c> {
    history: History<'c>,
    known: BTreeMap<Vec<u8>, InodeNo>,
    /// Those that it has created, top-down.
    created: Vec<(Vec<u8>, Attr)>,
}

impl Directories<'_> {
    /// Creates the missing directories of a path. Symlinks are not followed.
    async fn ensure(&mut self, path: &[u8], sources: &BTreeMap<Vec<u8>, Attr>) -> FsResult<InodeNo> {
        let history = self.history;
        let mut dir = InodeNo::ROOT;
        let mut walked = b"/".to_vec();
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            let target = Target::below(dir, &walked, Bytes::copy_from_slice(name));
            if !self.known.contains_key(&target.path) {
                let attr = match history.find(&target).await? {
                    Some(attr) if is_dir(&attr) => {
                        if let Some(source) = sources.get(&target.path) {
                            history.check_owner(source, &attr)?;
                        }
                        attr
                    }
                    Some(_) => return Err(ErrorCode::ErrorNotDir.into()),
                    None => {
                        let new = history.client.create(history.cred, target.create(Kind::Dir)).await?.attr;
                        self.created.push((target.path.clone(), new));
                        new
                    }
                };
                self.known.insert(target.path.clone(), InodeNo(attr.ino));
            }

            dir = self.known[&target.path];
            walked = target.path;
        }

        Ok(dir)
    }
}

impl History<'_> {
    /// The user's trash entries at and below a path, oldest first. Paths are absolute and normalised; that of
    /// the root is empty.
    ///
    /// # Errors
    /// As [`crate::Client::query_tree`].
    pub async fn trash(self, path: &[u8]) -> FsResult<Vec<TrashEntry>> {
        Ok(self.client.query_tree(self.cred, InodeNo::ROOT, Topic::Trash, path).await?.trash)
    }

    /// Deletes trash entries for good.
    ///
    /// # Errors
    /// As [`crate::Client::change_tree`].
    pub async fn purge(self, keys: &[TrashKey]) -> FsResult<()> {
        for keys in keys.chunks(PURGE_MAX) {
            let purge = tree_change::Op::PurgeTrash(TrashKeys { keys: keys.to_vec() });
            self.client.change_tree(self.cred, InodeNo::ROOT, purge).await?;
        }
        Ok(())
    }

    /// Restores what was removed at and below `path`, at and below `to`.
    ///
    /// # Errors
    /// `ErrorNotFound` if no entry matches, and the session's. The outcome lists the paths that failed; their
    /// entries stay.
    pub async fn restore_trash(self, path: &[u8], to: &[u8], selection: Selection) -> FsResult<Restored> {
        let entries = self.trash(path).await?;
        let (selected, older) = select(&entries, selection);
        if selected.is_empty() {
            return Err(FsError::new(
                ErrorCode::ErrorNotFound,
                "the trash has nothing of yours at this path",
            ));
        }

        let mut outcome = Restored { older: older as u64, ..Restored::default() };
        let mut directories = Directories { history: self, known: BTreeMap::new(), created: Vec::new() };
        let mut files = BTreeMap::<u64, Vec<_>>::new();
        let mut sources = BTreeMap::new();
        let mut done = Vec::new();

        for entry in selected.into_values() {
            let attr = entry.attr.unwrap_or_default();
            let path = [to, entry.path.get(path.len()..).unwrap_or_default()].concat();
            let name =
                path.rsplit(|byte| *byte == b'/').next().filter(|_| !is_dir(&attr)).unwrap_or_default();
            if is_dir(&attr) {
                sources.insert(path.clone(), attr);
            }

            let dir = directories.ensure(&path[..path.len() - name.len()], &sources).await;
            let Some(dir) = outcome.record(&path, dir)? else { continue };

            if is_dir(&attr) {
                done.extend(entry.key);
            } else {
                let target = Target { dir, name: Bytes::copy_from_slice(name), path };
                files.entry(attr.ino).or_default().push((target, entry.clone()));
            }
        }

        let mut results = futures::stream::iter(files.into_values())
            .map(|names| self.restore_names(names))
            .buffer_unordered(PARALLEL);
        while let Some(names) = results.next().await {
            for (path, result) in names {
                done.extend(outcome.record(&path, result)?.flatten());
            }
        }

        // The directories above the path may be in the trash too. Their entries stay for the rest of their
        // trees.
        if let Some((top, _)) = directories.created.first().filter(|(top, _)| !sources.contains_key(top)) {
            for entry in self.trash(top).await?.iter().rev() {
                if let Some(attr) = entry.attr.filter(is_dir) {
                    sources.entry(entry.path.to_vec()).or_insert(attr);
                }
            }
        }

        for (path, live) in directories.created.iter().rev() {
            if let Some(source) = sources.get(path) {
                outcome.record(path, self.clone_attrs(source, live).await)?;
            }
        }

        self.client.sync().await?;
        self.purge(&done).await?;
        Ok(Restored { restored: done.len() as u64, ..outcome })
    }

    /// Restores the names of one inode as hard links.
    async fn restore_names(
        self,
        names: Vec<(Target, TrashEntry)>,
    ) -> Vec<(Vec<u8>, FsResult<Option<TrashKey>>)> {
        let mut clone = None;
        let mut results = Vec::new();
        for (target, entry) in names {
            let result = match clone {
                Some(ino) => self.link_to(ino, &target, false).await,
                None => self
                    .clone_to(&entry.attr.unwrap_or_default(), &target, false)
                    .await
                    .map(|ino| clone = Some(ino)),
            };
            results.push((target.path, result.map(|()| entry.key)));
        }
        results
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Timestamp;

    #[test]
    fn a_restore_leaves_out_what_was_deleted_long_before() {
        let entries = [("/d/lock", 0_u32), ("/d/a", 10), ("/d/a", 100), ("/d/b", 150), ("/d", 200)].map(
            |(path, time)| TrashEntry {
                key: Some(TrashKey { retention_s: 1, number: time.into() }),
                path: path.into(),
                deleted: Some(Timestamp { seconds: time.into(), nanos: 0 }),
                attr: None,
            },
        );

        let numbers = |selection| {
            select(&entries, selection).0.values().map(|entry| entry.key.unwrap().number).collect::<Vec<_>>()
        };
        assert_eq!(numbers(Selection::Latest), [200, 100, 150]);
        assert_eq!(numbers(Selection::All), [200, 100, 150, 0]);
        assert_eq!(numbers(Selection::One(10)), [10]);
    }
}
