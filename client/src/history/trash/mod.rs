//! Restoring from the trash: rebuilds removed paths, overwrites nothing, and purges the entries that it has
//! restored.

mod completeness;
mod directories;
mod last_removal;
mod listing;

pub use listing::TrashListing;

use super::clone::{Shortcoming, Turns};
use super::originals::{Originals, Survivors};
use super::{History, PARALLEL, Progress, Restored, Target};
use bytes::Bytes;
use dfs_proto::tree::{PURGE_MAX, S3_SETTINGS};
use dfs_proto::v1::removal::Cause;
use dfs_proto::v1::{Attr, ErrorCode, TrashEntry, TrashKey, TrashKeys, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo};
use directories::Directories;
use futures::StreamExt;
use last_removal::Removed;
use listing::{ancestors_of, parent_path};
use std::collections::{BTreeMap, BTreeSet};

const LOST_ENTRIES: &str = "files that were removed with these have left the trash";

/// Which entries at and below a path to restore. Of several with one path, the newest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
    /// The last removal, without the files that were deleted before it.
    Latest,
    /// Every path, whenever it was removed.
    All,
    /// The entry with this number.
    One(u64),
}

/// The newest of each path, from entries that are sorted by age. A directory gets the modification time that
/// it had before the first of them left it.
fn newest_by_path(entries: Vec<&Removed>) -> BTreeMap<Bytes, Removed> {
    let mut mtimes = BTreeMap::new();
    let mut newest = BTreeMap::new();
    for entry in entries {
        mtimes.entry(parent_path(&entry.path)).or_insert(entry.directory_mtime);

        let mut restored = entry.clone();
        let before_removal = mtimes.remove(&entry.path[..]).flatten().filter(|_| entry.is_dir());
        restored.attr.mtime = before_removal.or(entry.attr.mtime);
        newest.insert(entry.path.clone(), restored);
    }
    newest
}

/// Where an entry at or below `path` is restored.
fn destination(entry: &[u8], path: &[u8], to: &[u8]) -> Vec<u8> {
    [to, entry.get(path.len()..).unwrap_or_default()].concat()
}

/// The failure of a directory that comes back without some of its names.
fn incomplete(dir: Vec<u8>, cause: &str) -> (Vec<u8>, FsError) {
    let dir = if dir.is_empty() { b"/".to_vec() } else { dir };
    (dir, FsError::new(ErrorCode::ErrorNotFound, format!("it is incomplete: {cause}")))
}

/// The directories at and below `top` that held a user's entries and are not among them. A substitute would
/// lock their users out, and keep their owner from restoring them.
fn foreign_directories<'e>(entries: &'e [Removed], top: &[u8]) -> BTreeSet<&'e [u8]> {
    let ancestors = entries.iter().flat_map(|entry| ancestors_of(&entry.path));
    let mut foreign = BTreeSet::new();
    foreign.extend(ancestors.filter(|dir| dir.len() >= top.len()));
    for own in entries.iter().filter(|entry| entry.is_dir()) {
        foreign.remove(&own.path[..]);
    }
    foreign
}

/// The live inode that can get back all these names of it.
async fn find_survivor(
    names: &[(Target, Removed)],
    directories: &Directories<'_>,
    survivors: &Survivors<'_>,
) -> FsResult<Option<InodeNo>> {
    let Some((_, entry)) = names.first() else { return Ok(None) };
    if !directories.is_in_place() {
        return Ok(None);
    }

    let guarded: Vec<_> =
        names.iter().map(|(target, _)| (target, directories.guards_of(&target.path))).collect();
    survivors.find(&entry.attr, &guarded).await
}

impl History<'_> {
    /// The user's trash entries at and below a path, oldest first. Paths are absolute and normalised; that of
    /// the root is empty.
    ///
    /// # Errors
    /// As [`crate::Client::query_tree`].
    pub async fn trash(self, path: &[u8]) -> FsResult<Vec<TrashEntry>> {
        self.list_trash(path).read(usize::MAX).await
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
    /// entries stay. It also lists the directories of which the trash has only a part.
    pub async fn restore_trash(self, path: &[u8], to: &[u8], selection: Selection) -> FsResult<Restored> {
        self.await_removals(path).await;
        let entries = self.list_trash(path).read_removed().await?;
        match selection {
            Selection::Latest => {
                self.restore_tree(path, to, path, &entries, last_removal::select(&entries, path)).await
            }
            Selection::All => self.restore_tree(path, to, path, &entries, entries.iter().collect()).await,
            Selection::One(number) => {
                let selected = entries.iter().filter(|entry| entry.key.number == number).collect();
                self.restore_entries(path, to, &entries, newest_by_path(selected)).await
            }
        }
    }

    /// As [`History::restore_trash`], for the removal that ended with the entry of this number.
    ///
    /// # Errors
    /// As [`History::restore_trash`].
    pub async fn restore_trash_tree(self, path: &[u8], to: &[u8], number: u64) -> FsResult<Restored> {
        let mut entries = self.list_trash(path).before(number.saturating_add(1)).read_removed().await?;
        let top = entries.last().filter(|top| top.key.number == number).cloned();
        entries.retain(|entry| top.as_ref().is_some_and(|top| top.contains(entry)));

        let top = top.unwrap_or_default().path;
        self.restore_tree(path, to, &top, &entries, last_removal::select(&entries, &top)).await
    }

    /// As [`History::restore_trash`], for the last series of files that renames have replaced.
    ///
    /// # Errors
    /// As [`History::restore_trash`].
    pub async fn restore_replaced(self, path: &[u8], to: &[u8]) -> FsResult<Restored> {
        self.await_removals(path).await;
        let entries = self.list_trash(path).read_removed().await?;
        let replaced: Vec<_> =
            entries.iter().filter(|entry| entry.cause == Cause::Replaced).cloned().collect();

        let selected = last_removal::select(&replaced, path);
        let has_lost = completeness::has_lost_entries(&selected, path);

        let mut outcome = self.restore_entries(path, to, &entries, newest_by_path(selected)).await?;
        if has_lost {
            outcome.failures.push(incomplete(to.to_vec(), LOST_ENTRIES));
        }
        Ok(outcome)
    }

    /// Reads a path as far as it exists, which makes other clients send the removals that they buffer there.
    async fn await_removals(self, path: &[u8]) {
        if let Ok(dir) = self.resolve(path).await {
            let _unless_a_file = self.client.read_dir(self.cred, InodeNo(dir.ino), 0, 1, false).await;
        }
    }

    async fn resolve(self, path: &[u8]) -> FsResult<Attr> {
        let mut attr = self.client.getattr(InodeNo::ROOT).await?;
        for name in path.split(|byte| *byte == b'/') {
            if !name.is_empty() {
                attr = self.client.lookup(self.cred, InodeNo(attr.ino), name).await?;
            }
        }
        Ok(attr)
    }

    /// Restores a selection that stands for the tree at `top`, and reports what it lacks.
    async fn restore_tree<'e>(
        self,
        path: &[u8],
        to: &[u8],
        top: &[u8],
        entries: &'e [Removed],
        mut selected: Vec<&'e Removed>,
    ) -> FsResult<Restored> {
        let lacks_first_run = completeness::add_interrupted(entries, &mut selected, top);
        let shortfalls = completeness::shortfalls(entries, &selected, top);
        let has_lost = completeness::has_lost_entries(&selected, top);
        let is_shared = selected.iter().any(|entry| entry.is_shared);
        let selected = newest_by_path(selected);

        let mut gaps = Vec::new();
        for (dir, shortfall) in shortfalls {
            let live = destination(dir, path, to);
            // In doubt, they are missing.
            let back = self.restored_earlier(dir, &live, shortfall, &selected).await.unwrap_or(0);
            if back < shortfall.names {
                let missing = shortfall.names - back;
                let whose = if self.cred.is_root() { "" } else { ", or they are not yours" };
                gaps.push(incomplete(live, &format!("the trash lacks {missing} of its names{whose}")));
            }
        }

        if has_lost && gaps.is_empty() {
            gaps.push(incomplete(destination(top, path, to), LOST_ENTRIES));
        }
        if is_shared && gaps.is_empty() {
            let cause = "some of its files are not yours: have their owners or root restore them";
            gaps.push(incomplete(destination(top, path, to), cause));
        }
        if lacks_first_run {
            let cause = "an earlier, unfinished removal took files too: restore again for those";
            gaps.push(incomplete(destination(top, path, to), cause));
        }

        let mut outcome = self.restore_entries(path, to, entries, selected).await?;
        // Otherwise every path has a failure of its own.
        if outcome.restored > 0 {
            outcome.failures.extend(gaps);
        }
        Ok(outcome)
    }

    /// How many of the names that the trash lacks for `dir` are back in the directory `live`.
    async fn restored_earlier(
        self,
        dir: &[u8],
        live: &[u8],
        shortfall: completeness::Shortfall,
        selected: &BTreeMap<Bytes, Removed>,
    ) -> FsResult<u64> {
        let mut count = 0;
        for (name, attr) in self.entries(&self.resolve(live).await?).await? {
            let path = [dir, b"/", &name[..]].concat();
            let below = Bytes::from([&path[..], b"/"].concat());
            let is_being_filled =
                selected.range(below.clone()..).next().is_some_and(|(next, _)| next.starts_with(&below));
            count +=
                u64::from(!selected.contains_key(&path[..]) && shortfall.may_include(&attr, is_being_filled));
        }
        Ok(count)
    }

    async fn restore_entries(
        self,
        path: &[u8],
        to: &[u8],
        entries: &[Removed],
        selected: BTreeMap<Bytes, Removed>,
    ) -> FsResult<Restored> {
        if selected.is_empty() {
            return Err(FsError::new(
                ErrorCode::ErrorNotFound,
                "the trash has nothing of yours at this path",
            ));
        }

        let paths = entries.iter().map(|entry| &entry.path).collect::<BTreeSet<_>>().len();
        let mut outcome = Restored { older: (paths - selected.len()) as u64, ..Restored::default() };
        let may_displace_others = path == to && !self.cred.is_root();
        let foreign = if may_displace_others { foreign_directories(entries, path) } else { BTreeSet::new() };

        let mut directories = Directories::new(self, path, to, foreign);
        let mut files = BTreeMap::<u64, Vec<_>>::new();
        let mut done = BTreeSet::new();
        let mut settings = Vec::new();

        let progress = Progress::current();
        progress.begin(Some(selected.len() as u64));

        let wanted: BTreeSet<_> = selected.values().map(|entry| entry.key.number).collect();
        let filled: BTreeSet<_> = selected.keys().map(|path| parent_path(path).to_vec()).collect();
        for entry in selected.into_values() {
            let live = destination(&entry.path, path, to);
            let parent = directories.admit(&entry, &live, &mut outcome).await;
            let Some(dir) = outcome.record(&live, parent)?.flatten() else { continue };

            if entry.is_dir() {
                let number = entry.key.number;
                let is_filled = filled.contains(&entry.path[..]);
                let restored = directories.restore(entry, &live, is_filled, &mut outcome).await;
                done.extend(outcome.record(&live, restored)?.flatten().map(|_| number));
                progress.advance(1);
            } else {
                let name =
                    Bytes::copy_from_slice(live.rsplit(|byte| *byte == b'/').next().unwrap_or_default());
                if name == S3_SETTINGS && directories.has_created(dir) {
                    settings.push((dir, live.clone(), entry.clone()));
                }
                files.entry(entry.attr.ino).or_default().push((Target { dir, name, path: live }, entry));
            }
        }

        for dir in std::mem::take(&mut directories.bypassed) {
            let cause = "more users can enter it than the directory that the files were in: \
                         close or rename it, or restore to another path";
            outcome.failures.push((dir, FsError::new(ErrorCode::ErrorExists, cause)));
        }

        let originals = Originals::default();
        let roots = directories.identity_roots().await?;
        let survivors = Survivors { history: self, originals: &originals, roots: &roots };
        let turns = Turns::default();

        let mut results = futures::stream::iter(files.into_values())
            .map(|names| self.restore_names(names, &directories, &survivors, &turns))
            .buffer_unordered(PARALLEL);
        while let Some(names) = results.next().await {
            progress.advance(names.len());
            for (path, result) in names {
                let Some((number, shortcoming)) = outcome.record(&path, result)? else { continue };
                done.insert(number);
                outcome.note(&path, shortcoming);
            }
        }

        for (bucket, path, entry) in settings {
            if done.contains(&entry.key.number) {
                outcome.record(&path, self.renew_bucket_settings(bucket, &entry.attr).await)?;
            }
        }

        directories.finish(&mut outcome).await?;
        self.client.sync().await?;
        self.purge(&self.spent_entries(entries, &wanted, &done)).await?;
        Ok(Restored { restored: done.len() as u64, ..outcome })
    }

    /// The restored entries. Those of directories stay if the user needs them to reach other entries, which
    /// have no record of their path's permissions. They also stay above a `wanted` entry that has failed:
    /// if it leaves the trash before the next attempt, their tallies show that.
    fn spent_entries(
        self,
        entries: &[Removed],
        wanted: &BTreeSet<u64>,
        done: &BTreeSet<u64>,
    ) -> Vec<TrashKey> {
        let (restored, left): (Vec<_>, Vec<_>) =
            entries.iter().partition(|entry| done.contains(&entry.key.number));
        let dependent = left.into_iter().filter(|entry| {
            wanted.contains(&entry.key.number) || (!entry.has_permissions && !self.cred.is_root())
        });
        let needed: BTreeSet<_> = dependent.flat_map(|entry| ancestors_of(&entry.path)).collect();

        restored
            .into_iter()
            .filter(|entry| !needed.contains(&entry.path[..]))
            .map(|entry| entry.key)
            .collect()
    }

    /// Restores the names of one inode as hard links: of that inode if it has kept a name, or else of a clone.
    /// Returns the number of each restored entry.
    async fn restore_names(
        self,
        names: Vec<(Target, Removed)>,
        directories: &Directories<'_>,
        survivors: &Survivors<'_>,
        turns: &Turns,
    ) -> Vec<(Vec<u8>, FsResult<(u64, Option<Shortcoming>)>)> {
        let survivor = find_survivor(&names, directories, survivors).await;

        let mut restored = None;
        let mut results = Vec::new();
        for (target, entry) in names {
            let restore = async {
                if let Some(ino) = restored {
                    return self.link_to(ino, &target, false).await.map(|()| None);
                }
                if let Some(ino) = survivor.clone()?
                    && survivors.link(ino, &target, false).await?
                {
                    restored = Some(ino);
                    return Ok(None);
                }

                let (ino, shortcoming) =
                    self.clone_to(&self.model(&entry.attr).await?, &target, false, turns).await?;
                restored = Some(ino);
                // A file that could be removed has no flag that forbids a link.
                Ok(self.clone_flags(&entry.attr, ino).await?.or(shortcoming))
            };

            let result = restore.await.map(|shortcoming| (entry.key.number, shortcoming));
            results.push((target.path, result));
        }
        results
    }
}
