//! Whether a selection of trash entries is all that was there: it may lack an interrupted first run of its
//! removal, and names that have left the trash or are another user's.

use super::last_removal::{GAP_MS, Removed, millis};
use super::listing::{ancestors_of, parent_path};
use crate::history::is_dir;
use dfs_proto::tree::is_within;
use dfs_proto::v1::removal::Cause;
use dfs_proto::v1::{Attr, RemovalTally};
use std::collections::{BTreeMap, BTreeSet};

/// After a longer pause, the first run may have been deliberate, as with `rm -ri`.
const RERUN_MS: u64 = 3_600_000;

/// When one of these files was last created or written.
fn last_use_ms(selected: &[&Removed]) -> u64 {
    let of_file = |file: &&Removed| {
        let written = Some(millis(file.attr.mtime)).filter(|time| *time <= file.deleted_ms);
        file.born_ms().max(written.unwrap_or(0))
    };
    selected.iter().filter(|entry| !entry.is_dir()).map(of_file).max().unwrap_or(0)
}

/// Adds the interrupted removals that the selection has continued. Returns whether one stays out, because it
/// is old or the tree was written to after it. Both lists have the oldest first.
pub(super) fn add_interrupted<'e>(
    entries: &'e [Removed],
    selected: &mut Vec<&'e Removed>,
    top: &[u8],
) -> bool {
    while let Some(last) = last_interrupted(entries, selected, top) {
        let is_old = selected.first().is_some_and(|next| next.deleted_ms > last.deleted_ms + RERUN_MS);
        if is_old || last_use_ms(selected) > last.deleted_ms {
            return true;
        }

        selected.extend(entries.iter().filter(|entry| entry.removal == last.removal));
        selected.sort_by_key(|entry| entry.key.number);
        selected.dedup_by_key(|entry| entry.key.number);
    }
    false
}

/// The newest other entry whose removal failed to remove its directory, and left that to the selection.
fn last_interrupted<'e>(entries: &'e [Removed], selected: &[&Removed], top: &[u8]) -> Option<&'e Removed> {
    // The directories that the selection removes or empties, each with a time at which it existed.
    let mut continued = BTreeMap::new();
    for entry in selected {
        let above =
            ancestors_of(&entry.path).take_while(|dir| entry.empties_directory && is_within(dir, top));
        for dir in above.chain(entry.is_dir().then_some(&entry.path[..])) {
            let since = continued.entry(dir).or_insert(u64::MAX);
            *since = entry.born_ms().min(*since);
        }
    }

    let numbers: BTreeSet<_> = selected.iter().map(|entry| entry.key.number).collect();
    let paths: BTreeSet<_> = selected.iter().map(|entry| &entry.path[..]).collect();
    for entry in entries.iter().rev().filter(|entry| !numbers.contains(&entry.key.number)) {
        let is_continued =
            continued.get(parent_path(&entry.path)).is_some_and(|since| *since <= entry.deleted_ms);
        if entry.empties_directory && is_continued && !paths.contains(&entry.path[..]) {
            return Some(entry);
        }

        // Earlier entries below this path were in another directory.
        continued.remove(&entry.path[..]);
    }
    None
}

/// Names that were removed from one directory and have no entry.
#[derive(Clone, Copy)]
pub(super) struct Shortfall {
    pub names: u64,
    began_ms: u64,
}

impl Shortfall {
    /// Whether a live inode can be one of them, from an earlier restore. Such a clone keeps its modification
    /// time, except a directory that `is_being_filled` by several restores.
    pub fn may_include(&self, live: &Attr, is_being_filled: bool) -> bool {
        let born_ms = millis(live.btime);
        born_ms >= self.began_ms && (millis(live.mtime) < born_ms || (is_dir(live) && is_being_filled))
    }
}

/// The tallies that the selection should match, by directory and removal.
fn expected<'e>(selected: &[&'e Removed], top: &[u8]) -> BTreeMap<(&'e [u8], u64), RemovalTally> {
    let removals: BTreeSet<_> = selected.iter().map(|entry| entry.removal).collect();
    let last_use = last_use_ms(selected);

    let mut tallies = Vec::new();
    for &entry in selected {
        let dir = parent_path(&entry.path);
        tallies.extend(entry.tally.filter(|_| is_within(dir, top)).map(|tally| (dir, tally)));

        // As in `rm dir/*; rmdir dir`.
        let was_just_emptied =
            selected.len() == 1 && entry.deleted_ms.saturating_sub(millis(entry.attr.mtime)) <= GAP_MS;
        for tally in &entry.contents {
            let was_interrupted = tally.empties_directory && last_use <= tally.began_ms;
            let has_emptied = was_just_emptied && entry.contents.last() == Some(tally);
            if removals.contains(&tally.removal) || was_interrupted || has_emptied {
                tallies.push((&entry.path[..], *tally));
            }
        }
    }

    let mut highest = BTreeMap::new();
    for (dir, tally) in tallies {
        let known = highest.entry((dir, tally.removal)).or_insert(tally);
        known.names = known.names.max(tally.names);
    }
    highest
}

/// The directories at and below `top` from which the selected removals took more than `entries` has.
pub(super) fn shortfalls<'e>(
    entries: &'e [Removed],
    selected: &[&'e Removed],
    top: &[u8],
) -> BTreeMap<&'e [u8], Shortfall> {
    let mut unmatched = expected(selected, top);
    for entry in entries.iter().filter(|entry| entry.tally.is_some()) {
        if let Some(tally) = unmatched.get_mut(&(parent_path(&entry.path), entry.removal)) {
            tally.names = tally.names.saturating_sub(1);
        }
    }

    let mut shortfalls = BTreeMap::new();
    for ((dir, _), tally) in unmatched.into_iter().filter(|(_, tally)| tally.names > 0) {
        let shortfall = shortfalls.entry(dir).or_insert(Shortfall { names: 0, began_ms: u64::MAX });
        shortfall.names += tally.names;
        shortfall.began_ms = shortfall.began_ms.min(tally.began_ms);
    }
    shortfalls
}

/// Whether an entry that belongs with the selection, which has the oldest first, has expired or given way. A
/// removal that followed a listing is known by its mark. Of a series, only the times can tell.
pub(super) fn has_lost_entries(selected: &[&Removed], top: &[u8]) -> bool {
    let Some(first) = selected.first() else { return false };
    if first.path == top && !first.is_dir() {
        return false;
    }

    let removals: BTreeSet<_> = selected.iter().map(|entry| entry.removal).filter(|id| *id != 0).collect();
    let is_series = selected.iter().all(|entry| entry.cause != Cause::Listed);
    let is_replaced = first.cause == Cause::Replaced;

    let mut losses =
        selected.iter().flat_map(|entry| &entry.losses).filter(|loss| loss.is_replaced == is_replaced);
    losses.any(|loss| {
        removals.contains(&loss.removal) || (is_series && loss.deleted_ms + GAP_MS >= first.deleted_ms)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::{Kind, Timestamp, TrashKey, TrashLoss};

    /// Entries of `rm -r`, each with its removal, one a millisecond. A directory's path ends in a slash.
    fn trash(names: &[(&'static str, u64)]) -> Vec<Removed> {
        let mut entries = Vec::new();
        for (&(path, removal), number) in names.iter().zip(1..) {
            let kind = if path.ends_with('/') { Kind::Dir } else { Kind::File };
            entries.push(Removed {
                key: TrashKey { retention_s: 1, number },
                path: path.trim_end_matches('/').into(),
                attr: Attr { kind: kind.into(), ..Attr::default() },
                deleted_ms: number,
                removal,
                empties_directory: kind == Kind::File,
                ..Removed::default()
            });
        }
        entries
    }

    /// How many entries removal 9 grows to, and whether an interrupted one stays out.
    fn joined(entries: &[Removed]) -> (usize, bool) {
        let mut selected: Vec<_> = entries.iter().filter(|entry| entry.removal == 9).collect();
        let stays_out = add_interrupted(entries, &mut selected, b"/d");
        (selected.len(), stays_out)
    }

    #[test]
    fn interrupted_runs_are_joined_unless_the_tree_was_used_between_them() {
        let mut entries = trash(&[("/d/s/a", 1), ("/d/s/", 2), ("/d/b", 2), ("/d/c", 9), ("/d/", 9)]);
        assert_eq!(joined(&entries), (5, false));
        assert_eq!(joined(&entries[..4]), (4, false));

        entries[3].attr.mtime = Some(Timestamp::from_millis(4));
        assert_eq!(joined(&entries), (2, true));
    }

    #[test]
    fn an_old_run_is_only_reported() {
        let mut entries = trash(&[("/d/a", 1), ("/d/", 9)]);
        entries[1].deleted_ms += RERUN_MS;
        assert_eq!(joined(&entries), (1, true));
    }

    #[test]
    fn a_series_misses_what_was_removed_just_before_it_and_a_marked_removal_its_own() {
        let has_lost = |cause, deleted_ms, removal| {
            let losses = vec![TrashLoss { deleted_ms, removal, is_replaced: false }];
            let entry = Removed { cause, losses, deleted_ms: 2 * GAP_MS, ..trash(&[("/d/a", 9)]).remove(0) };
            has_lost_entries(&[&entry], b"/d")
        };

        assert!(has_lost(Cause::Named, GAP_MS, 1));
        assert!(!has_lost(Cause::Named, GAP_MS - 1, 1));
        assert!(has_lost(Cause::Listed, 0, 9));
        assert!(!has_lost(Cause::Listed, 2 * GAP_MS, 1));
    }

    #[test]
    fn a_finished_removal_is_not_joined() {
        let entries = trash(&[("/d/s/a", 1), ("/d/s/", 1), ("/d/s/b", 9), ("/d/s/", 9), ("/d/", 9)]);
        assert_eq!(joined(&entries), (3, false));
    }

    #[test]
    fn an_earlier_removal_is_missed_only_if_it_was_interrupted() {
        for (empties_directory, missing) in [(false, 1), (true, 11)] {
            let own = RemovalTally { removal: 9, names: 2, ..RemovalTally::default() };
            let mut entries = trash(&[("/d/a", 9), ("/d/", 9)]);
            entries[0].tally = Some(own);
            entries[1].contents = vec![RemovalTally { removal: 1, names: 10, empties_directory, ..own }, own];

            let selected: Vec<_> = entries.iter().collect();
            assert_eq!(shortfalls(&entries, &selected, b"/d")[&b"/d"[..]].names, missing);
        }
    }
}
