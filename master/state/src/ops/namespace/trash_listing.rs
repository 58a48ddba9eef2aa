//! Pages of the trash, as one user sees it.

use crate::access::trash_viewer::Viewer;
use crate::access::{former_roots, removed_paths};
use crate::history::keys::trash;
use crate::history::trash::index::{self, ALL_BLOCKS, PAGE, Search, Subject};
use crate::history::trash::{path_below, read_row};
use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::ops::restore::losses;
use crate::usage::Directories;
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::tree::{InodeClass, is_within};
use dfs_proto::v1::removal::Cause;
use dfs_proto::v1::{self, Cred, TrashItem, TrashKey, TrashPage, TrashRow, TreeState};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::ops::Range;

/// Names that no listing has preceded count as removed together if they are this close.
const TOGETHER_MS: u64 = 1000;

pub struct Listing<'l> {
    /// It includes the views.
    pub tx: &'l Tx<'l>,
    pub tree: &'l TreeState,
    pub hash_key: &'l [u8; 16],
    pub cred: &'l Cred,
    /// The session's root.
    pub base: InodeNo,
    pub query: &'l v1::TreeQuery,
}

impl Listing<'_> {
    /// The cursor of a search is a number, and that of a scan a key. A scan thus continues as one when the
    /// index becomes usable.
    pub fn page(&self) -> io::Result<TrashPage> {
        let cursor = <[u8; 8]>::try_from(&self.query.cursor[..]).ok().map(u64::from_be_bytes);
        let may_search = cursor.is_some() || self.query.cursor.is_empty();
        match index::usable(self.tree).zip(self.query.trash) {
            Some((index, options)) if may_search => self.search(index, options, cursor),
            _ => self.scan(),
        }
    }

    fn search(
        &self,
        index: v1::TrashIndex,
        options: v1::TrashQuery,
        cursor: Option<u64>,
    ) -> io::Result<TrashPage> {
        let subjects = self.subjects()?;
        let newest_first = options.newest_first;
        let mut numbers = options.after.saturating_add(1)..options.before.unwrap_or(u64::MAX);
        match cursor {
            Some(end) if newest_first => numbers.end = end,
            Some(start) => numbers.start = start,
            None => {}
        }

        let (entries, rest) =
            Search { tx: self.tx, index, subjects: &subjects, newest_first }.page(numbers)?;
        let cursor = if newest_first { rest.end } else { rest.start };
        let next = if rest.is_empty() { Bytes::new() } else { Bytes::copy_from_slice(&cursor.to_be_bytes()) };
        Ok(TrashPage { items: self.items(&entries)?, next, is_ordered: true })
    }

    fn subjects(&self) -> io::Result<Vec<(Subject, Range<u64>)>> {
        let top = &self.query.name[..];
        if self.base == InodeNo::ROOT {
            return Ok(vec![(Subject::path(self.hash_key, top), ALL_BLOCKS)]);
        }

        let mut directories = Directories::default();
        let chain = directories.chain(self.tx, self.base)?;
        let names: Vec<&[u8]> = chain.iter().rev().map(|(_, row)| &row.name[..]).collect();
        let base_path = names.join(&b'/');

        let row = directories.get(self.tx, self.base)?;
        let mut subjects = index::subjects_below(self.hash_key, (self.base, row), &base_path, top);
        subjects.extend(row.former_roots.iter().map(|dir| (Subject::directory(InodeNo(*dir)), ALL_BLOCKS)));
        Ok(subjects)
    }

    fn scan(&self) -> io::Result<TrashPage> {
        let (first, end) = keys::table(tag::TRASH);
        let rest = (first.max(keys::successor(&self.query.cursor)), end);
        let entries = self.tx.collect(&rest, PAGE, read_row)?;

        let next = entries.get(PAGE - 1).map(|(key, _)| trash(*key)).unwrap_or_default();
        Ok(TrashPage { items: self.items(&entries)?, next: next.into(), is_ordered: false })
    }

    fn items(&self, entries: &[(TrashKey, TrashRow)]) -> io::Result<Vec<TrashItem>> {
        let top = &self.query.name[..];
        let is_wanted = |path: &&[u8]| is_within(path, top);
        let folds_trees = self.query.trash.is_some_and(|options| options.trees);
        let mut viewer = Viewer::new(self.tx, self.cred, self.base);

        let mut visible = Vec::new();
        let mut hidden = Vec::new();
        for (key, row) in entries {
            let Some(path) = path_below(row, self.base_of(row)?).filter(is_wanted) else { continue };
            if viewer.sees(row)? {
                visible.push((key, row, path));
            } else if path != top {
                hidden.push(row);
            }
        }

        let is_for_restore = self.query.trash.is_some_and(|options| options.for_restore);
        let mut surroundings = BTreeMap::new();
        let mut items = Vec::new();
        for (key, row, path) in visible {
            let may_fold = folds_trees && path != top;
            if may_fold && self.is_inside_tree(row)? {
                continue;
            }

            // The entries of one directory have the same, except for the directory at the top itself.
            let around = match surroundings.entry((&row.ancestors, (path == top).then_some(row.ino))) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) if is_for_restore => new.insert(self.surroundings(row)?),
                Entry::Vacant(new) => new.insert(TrashItem::default()),
            };

            let shown = self.tx.find_inode(InodeClass::Trash(InodeNo(row.ino)).number())?;
            let entry = v1::TrashEntry {
                key: Some(*key),
                path: Bytes::copy_from_slice(path),
                deleted: row.deleted,
                attr: shown.as_ref().map(|shown| shown.attr),
            };
            items.push(TrashItem {
                entry: Some(entry),
                removal: row.removal,
                directory_mtime: row.directory_mtime,
                has_settings: row.settings.is_some(),
                has_permissions: row.permissions.is_some(),
                tally: self.latest_tally(row)?,
                contents: shown.map(|shown| shown.tallies).unwrap_or_default(),
                is_shared: hidden.iter().any(|other| were_removed_together(row, other)),
                ..around.clone()
            });
        }
        Ok(items)
    }

    /// The session's root as it was at an entry's removal.
    fn base_of(&self, row: &TrashRow) -> io::Result<InodeNo> {
        former_roots::on_path(self.tx, self.base, &row.ancestors)
    }

    /// An item with only what it says of the directories above an entry.
    fn surroundings(&self, row: &TrashRow) -> io::Result<TrashItem> {
        let base = self.base_of(row)?;
        let depth = self.query.name.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).count();
        let top = row.ancestors.iter().chain([&row.ino]).skip_while(|dir| **dir != base.get()).nth(depth);
        let losses = match top {
            Some(top) => losses::below(self.tx, InodeNo(*top))?,
            None => Vec::new(),
        };

        let closed = removed_paths::closed_below(self.tx, row, base)?;
        let ancestors = row.ancestors.iter().copied().skip_while(|dir| *dir != base.get()).skip(1).collect();
        Ok(TrashItem { closed, losses, ancestors, ..TrashItem::default() })
    }

    /// The directory's tally also counts the names after this entry, but later removals displace it.
    fn latest_tally(&self, row: &TrashRow) -> io::Result<Option<v1::RemovalTally>> {
        let Some((own, parent)) = row.tally.zip(row.ancestors.last()) else { return Ok(None) };
        let tallies = self.tx.find_inode(InodeNo(*parent))?.map(|dir| dir.tallies).unwrap_or_default();
        let later = tallies.into_iter().find(|tally| tally.removal == own.removal && tally.names > own.names);
        Ok(later.or(row.tally))
    }

    /// Whether the entry of its directory stands for an entry too. It does not for a known earlier deletion.
    fn is_inside_tree(&self, row: &TrashRow) -> io::Result<bool> {
        let Some(parent) = row.ancestors.last() else { return Ok(false) };
        let Some(dir) = self.tx.find_inode(InodeNo(*parent))? else { return Ok(false) };
        let is_listed = dir.trash_entries > 0 && (self.cred.is_root() || self.cred.uid == dir.attr.uid);
        let Some(key) = dir.trash_key.filter(|_| is_listed) else { return Ok(is_listed) };
        let Some(tree) = self.tx.row::<TrashRow>(&trash(key))? else { return Ok(false) };

        let own = row.removal.unwrap_or_default();
        let is_deletion = matches!(own.cause(), Cause::Named | Cause::Listed);
        let is_apart = tree.removal.is_some_and(|tree| tree.cause() == Cause::Listed && tree.id != own.id);
        Ok(row.path.starts_with(&tree.path) && !(is_deletion && is_apart))
    }
}

fn were_removed_together(one: &TrashRow, other: &TrashRow) -> bool {
    let time = |row: &TrashRow| row.deleted.map_or(0, v1::Timestamp::millis);
    let [first, second] = [one, other].map(|row| row.removal.unwrap_or_default());
    let are_named = first.cause() == Cause::Named && second.cause() == Cause::Named;
    (first.id != 0 && first.id == second.id) || (are_named && time(one).abs_diff(time(other)) <= TOGETHER_MS)
}
