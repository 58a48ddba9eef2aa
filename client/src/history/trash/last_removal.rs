//! Decides which trash entries make up the last removal at or below a path.
//!
//! A removal that followed a listing is known exactly by its mark. For names that were removed one by one, or
//! without a mark, the times must tell. In doubt they restore a file too many rather than one too few.
//!
//! A series also ends at an earlier directory with the path of one that it has taken, and at an entry that
//! was removed before all taken files were created. A `-journal` file without a mark counts as committed if
//! it went before its database, and either just after its last write or a second before the next entry.

use crate::history::exposure::Permissions;
use crate::history::is_dir;
use bytes::Bytes;
use dfs_proto::tree::is_within;
use dfs_proto::v1::removal::Cause;
use dfs_proto::v1::{Attr, RemovalTally, Timestamp, TrashItem, TrashKey, TrashLoss};
use std::collections::{BTreeMap, BTreeSet};

/// A longer pause always ends a series.
pub(super) const GAP_MS: u64 = 60_000;
/// A longer pause ends a series if there is further evidence.
const PAUSE_MS: u64 = 1000;
/// How long after its last write a commit usually removes a journal.
const COMMIT_MS: u64 = 2000;

/// A trash entry with its fields unwrapped.
#[derive(Clone, Debug, Default)]
pub(super) struct Removed {
    pub key: TrashKey,
    pub path: Bytes,
    pub attr: Attr,
    pub directory_mtime: Option<Timestamp>,
    pub has_settings: bool,
    pub has_permissions: bool,
    pub deleted_ms: u64,
    /// 0: unknown.
    pub removal: u64,
    pub cause: Cause,
    pub empties_directory: bool,
    pub tally: Option<RemovalTally>,
    /// The tallies of a removed directory.
    pub contents: Vec<RemovalTally>,
    /// It was removed together with an entry that the user cannot list.
    pub is_shared: bool,
    /// The directories of its path that keep some users out, each with its depth.
    pub closed: Vec<(usize, Permissions)>,
    /// What the trash has lost below the listed path.
    pub losses: Vec<TrashLoss>,
    /// The inode numbers of the directories of its path, top-down and without the root.
    pub ancestors: Vec<u64>,
}

pub(super) fn millis(time: Option<Timestamp>) -> u64 {
    time.map_or(0, Timestamp::millis)
}

impl From<TrashItem> for Removed {
    fn from(item: TrashItem) -> Self {
        let entry = item.entry.unwrap_or_default();
        let removal = item.removal.unwrap_or_default();
        let closed =
            item.closed.iter().filter_map(|dir| Some((dir.depth as usize, dir.permissions.as_ref()?.into())));
        Self {
            key: entry.key.unwrap_or_default(),
            path: entry.path,
            attr: entry.attr.unwrap_or_default(),
            directory_mtime: item.directory_mtime,
            has_settings: item.has_settings,
            has_permissions: item.has_permissions,
            deleted_ms: millis(entry.deleted),
            removal: removal.id,
            cause: removal.cause(),
            empties_directory: removal.empties_directory,
            tally: item.tally,
            contents: item.contents,
            is_shared: item.is_shared,
            closed: closed.collect(),
            losses: item.losses,
            ancestors: item.ancestors,
        }
    }
}

impl Removed {
    pub fn is_dir(&self) -> bool {
        is_dir(&self.attr)
    }

    pub fn born_ms(&self) -> u64 {
        millis(self.attr.btime)
    }

    fn ms_until(&self, later: &Self) -> u64 {
        later.deleted_ms.saturating_sub(self.deleted_ms)
    }

    pub fn contains(&self, other: &Self) -> bool {
        is_within(&other.path, &self.path)
    }
}

/// Selects among the entries at and below `top`. Both lists have the oldest first.
pub(super) fn select<'e>(entries: &'e [Removed], top: &[u8]) -> Vec<&'e Removed> {
    let mut candidates = without_committed_journals(entries, top);
    let is_deletion = |entry: &&Removed| entry.cause != Cause::Replaced || entry.path == top;
    if candidates.iter().any(is_deletion) {
        candidates.retain(is_deletion);
    }

    let Some((&last, earlier)) = candidates.split_last() else { return Vec::new() };
    if last.path == top && !last.is_dir() {
        return vec![last];
    }

    // What precedes an earlier entry of the path itself was in another directory of that name.
    let start = earlier.iter().rposition(|entry| entry.path == top).map_or(0, |at| at + 1);
    let candidates = &candidates[start..];

    let marked = marked_removals(candidates);
    if marked.contains_key(&last.removal) {
        last_step(candidates, &marked).1
    } else {
        series(candidates, &marked)
    }
}

/// SQLite would roll a committed transaction back if its journal returned.
fn without_committed_journals<'e>(entries: &'e [Removed], top: &[u8]) -> Vec<&'e Removed> {
    let mut removed_at = BTreeMap::<&[u8], u64>::new();
    let mut kept = Vec::new();
    for (at, entry) in entries.iter().enumerate() {
        let is_unmarked_file = entry.removal == 0 && !entry.is_dir();
        let database = entry.path.strip_suffix(b"-journal").filter(|_| is_unmarked_file);
        let looks_committed = database.is_some_and(|database| {
            let outlived_database = removed_at.get(database).is_some_and(|time| *time >= entry.born_ms());
            let was_in_use = entry.deleted_ms.saturating_sub(millis(entry.attr.mtime)) < COMMIT_MS;
            let went_alone = entries.get(at + 1).is_some_and(|next| entry.ms_until(next) > PAUSE_MS);
            !outlived_database && (was_in_use || went_alone)
        });

        let is_committed = entry.cause == Cause::Committed || looks_committed;
        if !is_committed || entry.path == top {
            kept.push(entry);
        }
        removed_at.insert(&entry.path, entry.deleted_ms);
    }
    kept
}

/// The removals that took listed files, each with the position of its first entry.
fn marked_removals(entries: &[&Removed]) -> BTreeMap<u64, usize> {
    let listed = entries.iter().filter(|entry| entry.cause == Cause::Listed && !entry.is_dir());
    let ids: BTreeSet<_> = listed.map(|entry| entry.removal).collect();

    let mut firsts = BTreeMap::new();
    for (at, entry) in entries.iter().enumerate().filter(|(_, entry)| ids.contains(&entry.removal)) {
        firsts.entry(entry.removal).or_insert(at);
    }
    firsts
}

/// The last entry with the rest of its marked removal, and the position at which that began. Trees that were
/// being removed at the same time count whole, and other names if they were there at the start.
fn last_step<'e>(entries: &[&'e Removed], marked: &BTreeMap<u64, usize>) -> (usize, Vec<&'e Removed>) {
    let mut start = entries.len() - 1;
    let mut removals = BTreeSet::new();
    let mut following = entries[start];
    let mut concurrent = Vec::new();

    for (at, &entry) in entries.iter().enumerate().rev() {
        if at < start {
            break;
        }

        let is_concurrent = entry.ms_until(following) <= GAP_MS;
        let first = marked.get(&entry.removal).copied();
        let is_other_tree = is_concurrent && entry.is_dir() && first.is_some();
        if removals.is_empty() || is_other_tree {
            removals.insert(entry.removal);
            start = start.min(first.unwrap_or(at));
        }

        if removals.contains(&entry.removal) {
            following = entry;
        } else if !is_concurrent {
            continue;
        }
        concurrent.push(entry);
    }

    let began_ms = entries[start].deleted_ms;
    let belongs = |entry: &&Removed| removals.contains(&entry.removal) || entry.born_ms() < began_ms;
    (start, concurrent.into_iter().rev().filter(belongs).collect())
}

/// The last series of single deletions.
fn series<'e>(mut rest: &[&'e Removed], marked: &BTreeMap<u64, usize>) -> Vec<&'e Removed> {
    let mut series = Series::default();
    while let Some((&entry, earlier)) = rest.split_last() {
        if series.began_after(entry, earlier.last().copied()) {
            break;
        }

        // A whole subtree is one step. Another marked removal counts only as in `rm dir/*; rmdir dir`.
        let (first, step) = last_step(rest, marked);
        let is_outside = |member: &&Removed| member.removal == entry.removal && !entry.contains(member);
        let is_subtree = entry.is_dir() && !step.iter().any(is_outside);
        let is_step = is_subtree || !marked.contains_key(&entry.removal);
        if is_step || series.files == 0 {
            for member in step.into_iter().rev() {
                series.add(member);
            }
        }
        if !is_step {
            break;
        }
        rest = &rest[..first];
    }

    series.entries.reverse();
    series.entries
}

/// A series, as it grows backwards in time.
#[derive(Default)]
struct Series<'e> {
    entries: Vec<&'e Removed>,
    directories: BTreeSet<&'e [u8]>,
    files: usize,
    /// When its oldest and its youngest file were created.
    births: Option<(u64, u64)>,
}

impl<'e> Series<'e> {
    fn add(&mut self, entry: &'e Removed) {
        self.entries.push(entry);
        if entry.is_dir() {
            self.directories.insert(&entry.path);
            return;
        }

        let born = entry.born_ms();
        let (oldest, youngest) = self.births.unwrap_or((born, born));
        self.births = Some((oldest.min(born), youngest.max(born)));
        self.files += 1;
    }

    /// Whether `entry` is an earlier deletion. `previous` is the entry before it.
    fn began_after(&self, entry: &Removed, previous: Option<&Removed>) -> bool {
        let (Some(last), Some(first)) = (self.entries.first(), self.entries.last()) else { return false };
        let pause = entry.ms_until(first);
        if pause > GAP_MS || self.directories.contains(&entry.path[..]) {
            return true;
        }

        let Some((oldest, youngest)) = self.births else { return false };
        let is_pause = pause > PAUSE_MS;
        let work_went_on = oldest > entry.deleted_ms || (is_pause && youngest > entry.deleted_ms);

        // An election also interrupts `rm -r`, but leaves old files in quick succession on both sides.
        let is_unmarked_tree = last.removal == 0 && last.is_dir() && last.contains(entry);
        let is_burst = self.files > 1 && is_pause && pause / 10 > first.ms_until(last);
        let was_temporary = entry.deleted_ms.saturating_sub(entry.born_ms()) < pause;
        let went_alone = previous.is_none_or(|previous| previous.ms_until(entry) > PAUSE_MS);
        work_went_on || (is_unmarked_tree && is_burst && (was_temporary || went_alone))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Kind;

    const START_MS: u64 = 1_000_000;

    /// An old, unmarked entry. A directory's path ends in a slash.
    fn gone(path: &'static str, at_ms: u64) -> Removed {
        let kind = if path.ends_with('/') { Kind::Dir } else { Kind::File };
        Removed {
            path: path.trim_end_matches('/').into(),
            attr: Attr { kind: kind.into(), ..Attr::default() },
            deleted_ms: START_MS + at_ms,
            ..Removed::default()
        }
    }

    impl Removed {
        fn listed(self, removal: u64) -> Self {
            Self { removal, cause: Cause::Listed, ..self }
        }

        fn written(self, at_ms: u64) -> Self {
            let time = Some(Timestamp::from_millis(START_MS + at_ms));
            Self { attr: Attr { btime: time, mtime: time, ..self.attr }, ..self }
        }
    }

    /// The times of the entries that a restore of /d takes.
    fn restored(entries: &[Removed]) -> Vec<u64> {
        select(entries, b"/d").iter().map(|entry| entry.deleted_ms - START_MS).collect()
    }

    #[test]
    fn a_marked_removal_is_exact_however_slow() {
        let entries = [
            gone("/d/old", 0).listed(1),
            gone("/d/a", 1).listed(2),
            gone("/d/by another", 2),
            gone("/d/temporary", 4).written(3),
            gone("/d/b", 5).listed(2),
            gone("/d/unrelated", 400_000),
            gone("/d/", 900_000).listed(2),
        ];
        assert_eq!(restored(&entries), [1, 2, 5, 900_000]);
    }

    #[test]
    fn trees_that_were_removed_at_once_come_back_whole() {
        let entries = [
            gone("/d/a/f", 0).listed(1),
            gone("/d/b/f", 1).listed(2),
            gone("/d/a/", 2).listed(1),
            gone("/d/b/", 3).listed(2),
            gone("/d/", 4),
        ];
        assert_eq!(restored(&entries), [0, 1, 2, 3, 4]);
        assert_eq!(restored(&entries[..4]), [0, 1, 2, 3]);
    }

    #[test]
    fn later_saves_and_commits_do_not_hide_a_removal() {
        let saved = Removed { cause: Cause::Replaced, ..gone("/d/b", 1) };
        let committed = Removed { cause: Cause::Committed, ..gone("/d/db-journal", 2) };
        let entries = [gone("/d/a", 0).listed(1), saved, committed];
        assert_eq!(restored(&entries), [0]);
        assert_eq!(restored(&entries[1..]), [1]);
        assert!(restored(&entries[2..]).is_empty());
    }

    #[test]
    fn an_emptied_directory_comes_back_with_its_contents() {
        assert_eq!(restored(&[gone("/d/old", 0), gone("/d/a", 1).listed(1), gone("/d/", 2)]), [1, 2]);

        let in_steps =
            [gone("/d/a", 0), gone("/d/s/b", 1).listed(1), gone("/d/s/", 2).listed(1), gone("/d/", 3)];
        assert_eq!(restored(&in_steps), [0, 1, 2, 3]);
    }

    #[test]
    fn a_restore_leaves_out_what_was_deleted_long_before() {
        let entries =
            [gone("/d/lock", 0), gone("/d/a", 100_000), gone("/d/b", 150_000), gone("/d/", 200_000)];
        assert_eq!(restored(&entries), [100_000, 150_000, 200_000]);
    }

    #[test]
    fn a_series_ends_where_the_tree_was_still_in_use() {
        assert_eq!(restored(&[gone("/d/a", 0), gone("/d/", 1), gone("/d/b", 2), gone("/d/", 3)]), [2, 3]);
        assert_eq!(restored(&[gone("/d/a", 0), gone("/d/b", 2).written(1)]), [2]);
    }

    #[test]
    fn a_pause_separates_a_single_deletion_but_not_the_halves_of_a_removal() {
        let entries =
            [gone("/d/a", 0), gone("/d/b", 1), gone("/d/c", 5000), gone("/d/e", 5001), gone("/d/", 5002)];
        assert_eq!(restored(&entries).len(), 5);
        assert_eq!(restored(&entries[1..]), [5000, 5001, 5002]);
    }

    #[test]
    fn an_unmarked_journal_returns_only_if_it_was_not_committed() {
        let journal = |at_ms| gone("/d/db-journal", at_ms);
        assert_eq!(restored(&[journal(1).written(0), gone("/d/db", 2)]), [2]);
        assert_eq!(restored(&[journal(1), gone("/d/db", 2)]), [1, 2]);
        assert_eq!(restored(&[gone("/d/db", 1), journal(2).written(0)]), [1, 2]);
    }
}
