//! The trash index: finds the entries below a path or a directory, in the order of their removal.
//!
//! A row is a bitmap of the entries that belong to one subject, among a block of 64 consecutive numbers. A
//! removal only sets its bit under `Subject::ALL`. A background step later adds whole blocks to the other
//! subjects, so that the entries of a directory share the rows of its ancestors. A search reads every entry
//! of the few blocks that are newer than that.
//!
//! A confined session gives paths from its root, which may have had other paths before. So the step also
//! notes in each directory's row since which block its entries agree on its path. Only older ones need a
//! search of the whole directory.
//!
//! A row for each entry and ancestor would multiply the writes of an unlink by its depth, and an index sorted
//! by path could not list a subtree by age.

use super::read_row;
use crate::context::ApplyContext;
use crate::history::keys::trash;
use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::rows::{corrupt, number};
use dfs_proto::InodeNo;
use dfs_proto::posix::dir_cookie;
use dfs_proto::v1::{DirectoryRow, TrashIndex, TrashKey, TrashRow, TreeState};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

const BLOCK: u64 = if cfg!(test) { 2 } else { 64 };
/// The blocks that one step indexes.
const STEP_BLOCKS: u64 = 4;
/// The entries that one search or step reads, apart from the rest of a block.
pub(crate) const PAGE: usize = if cfg!(test) { 3 } else { 256 };
/// The levels of a path that are indexed.
const DEPTH_MAX: usize = if cfg!(test) { 3 } else { 32 };
pub(crate) const ALL_BLOCKS: Range<u64> = 0..u64::MAX;

/// What entries are indexed by. A search may also return entries of other subjects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Subject(u64);

impl Subject {
    const ALL: Self = Self(0);
    /// The entries with more ancestors than are indexed. The root directory needs no subject.
    const DEEP: Self = Self(InodeNo::ROOT.0);
    const PATH_BIT: u64 = 1 << 63;

    pub fn directory(dir: InodeNo) -> Self {
        if dir == InodeNo::ROOT { Self::ALL } else { Self(dir.get()) }
    }

    /// Unlike a directory's number, a path also finds what earlier directories of that name held.
    pub fn path(hash_key: &[u8; 16], path: &[u8]) -> Self {
        Self::prefixes(hash_key, path).last().unwrap_or(Self::ALL)
    }

    fn prefixes(hash_key: &[u8; 16], path: &[u8]) -> impl Iterator<Item = Self> {
        let ends = (1..=path.len()).filter(move |end| path.get(*end).is_none_or(|byte| *byte == b'/'));
        ends.take(DEPTH_MAX)
            .map(move |end| Self(Self::PATH_BIT | dir_cookie::of_name(hash_key, &path[..end])))
    }

    fn is_directory(self) -> bool {
        self != Self::ALL && self.0 < Self::PATH_BIT
    }

    fn key(self, block: u64, retention_s: u64) -> Vec<u8> {
        keys::key(tag::TRASH_INDEX, &[self.0, block, retention_s], &[])
    }
}

/// What to search for the entries at and below the path `top`, which starts in `dir`. `dir_path`: where that
/// is now.
pub(crate) fn subjects_below(
    hash_key: &[u8; 16],
    (dir, row): (InodeNo, &DirectoryRow),
    dir_path: &[u8],
    top: &[u8],
) -> Vec<(Subject, Range<u64>)> {
    let has_kept_path = row.trash_path != 0 && Subject(row.trash_path) == Subject::path(hash_key, dir_path);
    if top.is_empty() || !has_kept_path {
        return vec![(Subject::directory(dir), ALL_BLOCKS)];
    }

    vec![
        (Subject::directory(dir), 0..row.trash_path_block),
        (Subject::path(hash_key, &[dir_path, top].concat()), row.trash_path_block..u64::MAX),
    ]
}

pub(crate) fn read_bitmap(key: &[u8], value: &[u8]) -> io::Result<u64> {
    value.try_into().map(u64::from_be_bytes).map_err(|_| corrupt(key, "a bitmap of the wrong length"))
}

fn write_bitmap(tx: &mut Tx<'_>, key: Vec<u8>, bitmap: u64) {
    if bitmap == 0 {
        tx.delete(key);
    } else {
        tx.put(key, bitmap.to_be_bytes().to_vec());
    }
}

/// The bits of some entries, by subject, block and retention.
#[derive(Default)]
pub(crate) struct Bits(BTreeMap<(Subject, u64, u64), u64>);

impl Bits {
    /// Adds the bits that an entry has in an index that has come this far.
    pub fn add(&mut self, index: &TrashIndex, hash_key: &[u8; 16], key: TrashKey, row: &TrashRow) {
        let block = key.number / BLOCK;
        let bit: u64 = 1 << (key.number % BLOCK);
        let mut add = |subject| *self.0.entry((subject, block, key.retention_s)).or_default() |= bit;
        add(Subject::ALL);
        if block >= index.indexed_blocks {
            return;
        }

        for dir in row.ancestors.iter().take(DEPTH_MAX) {
            add(Subject::directory(InodeNo(*dir)));
        }
        if row.ancestors.len() > DEPTH_MAX {
            add(Subject::DEEP);
        }
        Subject::prefixes(hash_key, &row.path).for_each(add);
    }

    pub fn into_rows(self) -> impl Iterator<Item = (Vec<u8>, u64)> {
        self.0
            .into_iter()
            .map(|((subject, block, retention_s), bits)| (subject.key(block, retention_s), bits))
    }

    fn set(self, tx: &mut Tx<'_>) -> io::Result<()> {
        self.merge(tx, |stored, bits| stored | bits)
    }

    pub fn clear(self, tx: &mut Tx<'_>) -> io::Result<()> {
        self.merge(tx, |stored, bits| stored & !bits)
    }

    fn merge(self, tx: &mut Tx<'_>, merge: fn(u64, u64) -> u64) -> io::Result<()> {
        for (key, bits) in self.into_rows() {
            let stored = tx.read(&key, |value| read_bitmap(&key, value))?.transpose()?;
            write_bitmap(tx, key, merge(stored.unwrap_or(0), bits));
        }
        Ok(())
    }
}

/// The index, once it has the entries that are older than itself.
pub(crate) fn usable(tree: &TreeState) -> Option<TrashIndex> {
    tree.trash_index.filter(|index| index.missing_from.is_none())
}

/// Indexes a new entry, which the cluster row counts already.
pub(crate) fn insert(s: &mut ApplyContext<'_>, key: TrashKey, row: &TrashRow) -> io::Result<()> {
    let is_only_entry = s.tree().trash_entries == 1;
    if is_only_entry && s.contains_tenants() {
        s.tree().trash_index = Some(TrashIndex { missing_from: None, indexed_blocks: key.number / BLOCK });
    }
    let Some(index) = s.tree().trash_index else { return Ok(()) };

    let mut bits = Bits::default();
    bits.add(&index, &s.hash_key, key, row);
    bits.set(&mut s.tx)
}

/// Whether a step has enough to do.
#[must_use]
pub fn is_behind(tree: &TreeState) -> bool {
    let has_new_blocks = |index: TrashIndex| index.indexed_blocks + STEP_BLOCKS <= tree.last_trash / BLOCK;
    tree.trash_entries > 0 && usable(tree).is_none_or(has_new_blocks)
}

/// Adds a page of the entries that are older than the index, or else indexes the next complete blocks.
pub(crate) fn step(s: &mut ApplyContext<'_>, notes_paths: bool) -> io::Result<()> {
    let new = TrashIndex { missing_from: Some(TrashKey::default()), indexed_blocks: 0 };
    let mut index = s.tree().trash_index.unwrap_or(new);

    let entries = if let Some(from) = index.missing_from {
        let page = s.tx.collect(&(trash(from), keys::table(tag::TRASH).1), PAGE + 1, read_row)?;
        index.missing_from = page.get(PAGE).map(|(key, _)| *key);
        page
    } else {
        let numbers = index.indexed_blocks * BLOCK..s.tree().last_trash / BLOCK * BLOCK;
        let search =
            Search { tx: &s.tx, index, subjects: &[(Subject::ALL, ALL_BLOCKS)], newest_first: false };
        let (page, rest) = search.page(numbers)?;
        index.indexed_blocks = rest.start / BLOCK;
        if notes_paths {
            note_paths(s, &page)?;
        }
        page
    };

    let mut bits = Bits::default();
    for (key, row) in &entries {
        bits.add(&index, &s.hash_key, *key, row);
    }
    s.tree().trash_index = Some(index);
    bits.set(&mut s.tx)
}

/// Notes the paths that the next entries, oldest first, record for their directories. A directory that is too
/// deep for that has its entries under `Subject::DEEP`.
fn note_paths(s: &mut ApplyContext<'_>, entries: &[(TrashKey, TrashRow)]) -> io::Result<()> {
    let hash_key = s.hash_key;
    for (key, entry) in entries {
        let below_root = entry.ancestors.iter().take(DEPTH_MAX).skip(1);
        for (dir, path) in below_root.zip(Subject::prefixes(&hash_key, &entry.path)) {
            let known = s.directories.get(&s.tx, InodeNo(*dir))?;
            let is_removed = known.parent == keys::NO_PARENT.get();
            if is_removed || known.trash_path == path.0 {
                continue;
            }

            // The earlier entries of this block may have another path.
            let row = s.directories.get_mut(&s.tx, InodeNo(*dir))?;
            row.trash_path = path.0;
            row.trash_path_block = key.number / BLOCK + 1;
        }
    }
    Ok(())
}

/// Computes one row again from the entries of its block.
pub(crate) fn repair(s: &mut ApplyContext<'_>, key: &[u8]) -> io::Result<()> {
    let mut bits = Bits::default();
    if let Some(index) = s.tree().trash_index
        && let Some(block) = keys::number(key, 1)
        && let Some(retention_s) = keys::number(key, 2)
    {
        let start = |block: u64| trash(TrashKey { retention_s, number: block.saturating_mul(BLOCK) });
        let range = (start(block), start(block.saturating_add(1)));
        for (entry, row) in s.tx.collect(&range, usize::MAX, read_row)? {
            bits.add(&index, &s.hash_key, entry, &row);
        }
    }

    let bitmap = bits.into_rows().find(|(row, _)| row == key).map_or(0, |(_, bitmap)| bitmap);
    write_bitmap(&mut s.tx, key.to_vec(), bitmap);
    Ok(())
}

type Entries = Vec<(TrashKey, TrashRow)>;

pub(crate) struct Search<'s> {
    pub tx: &'s Tx<'s>,
    pub index: TrashIndex,
    /// Each with the blocks in which to look for it.
    pub subjects: &'s [(Subject, Range<u64>)],
    pub newest_first: bool,
}

impl Search<'_> {
    /// The first entries with these numbers, and the numbers that are left to search.
    pub fn page(&self, mut numbers: Range<u64>) -> io::Result<(Entries, Range<u64>)> {
        let mut found = Vec::new();
        while found.len() < PAGE && !numbers.is_empty() {
            let Some(block) = self.next_block(&(numbers.start / BLOCK..numbers.end.div_ceil(BLOCK)))? else {
                numbers.start = numbers.end;
                break;
            };

            let in_block = self.keys_in(block)?.into_values().filter(|key| numbers.contains(&key.number));
            if self.newest_first {
                found.extend(in_block.rev());
                numbers.end = block * BLOCK;
            } else {
                found.extend(in_block);
                numbers.start = (block + 1) * BLOCK;
            }
        }

        let mut entries = Vec::new();
        for key in found {
            entries.extend(self.tx.row::<TrashRow>(&trash(key))?.map(|row| (key, row)));
        }
        Ok((entries, numbers))
    }

    /// The rows that have the subjects' entries of some blocks.
    fn ranges(&self, blocks: &Range<u64>) -> Vec<keys::KeyRange> {
        let indexed = blocks.start..blocks.end.min(self.index.indexed_blocks);
        let newer = blocks.start.max(self.index.indexed_blocks)..blocks.end;
        let deep =
            self.subjects.iter().any(|(one, _)| one.is_directory()).then(|| (Subject::DEEP, indexed.clone()));

        self.subjects
            .iter()
            .map(|(subject, own)| (*subject, indexed.start.max(own.start)..indexed.end.min(own.end)))
            .chain([(Subject::ALL, newer)])
            .chain(deep)
            .filter(|(_, blocks)| !blocks.is_empty())
            .map(|(subject, blocks)| (subject.key(blocks.start, 0), subject.key(blocks.end, 0)))
            .collect()
    }

    fn next_block(&self, blocks: &Range<u64>) -> io::Result<Option<u64>> {
        let mut found = Vec::new();
        for range in self.ranges(blocks) {
            if self.newest_first {
                found.extend(self.tx.last(&range.0, &range.1)?.map(|(key, _)| number(&key, 1)).transpose()?);
            } else {
                found.extend(self.tx.collect(&range, 1, |key, _| number(key, 1))?);
            }
        }
        Ok(if self.newest_first { found.into_iter().max() } else { found.into_iter().min() })
    }

    /// By number.
    fn keys_in(&self, block: u64) -> io::Result<BTreeMap<u64, TrashKey>> {
        let mut found = BTreeMap::new();
        for range in self.ranges(&(block..block + 1)) {
            let rows = self
                .tx
                .collect(&range, usize::MAX, |key, value| Ok((number(key, 2)?, read_bitmap(key, value)?)))?;
            for (retention_s, bitmap) in rows {
                let numbers =
                    (0..BLOCK).filter(|bit| (bitmap >> bit) & 1 == 1).map(|bit| block * BLOCK + bit);
                found.extend(numbers.map(|number| (number, TrashKey { retention_s, number })));
            }
        }
        Ok(found)
    }
}
