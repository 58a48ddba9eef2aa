//! The leader's estimate of the work of applying a command (`docs/design/sessions.md`).
//!
//! The unit is one visit of a directory that the log entry has already read. The estimate decides only
//! where entries end and whose turn it is, so it may change without a feature level.
//!
//! A meter in the state machine would be a frozen format, and the next entry in flight would overtake the
//! commands that it defers.

use super::keys::{self, NO_PARENT};
use super::kv::{Kv, Tx};
use super::ops::namespace::xattr_list;
use super::rows::number;
use super::usage;
use dfs_proto::limits::{BATCH_COMMANDS_MAX, REAP_ROWS_MAX};
use dfs_proto::operation::Cost;
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, command, tree_change};
use dfs_proto::{ByteOffset, InodeNo};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

/// Reading and writing one row.
const ROW: u64 = 16;
/// A plain command.
const COMMAND: u64 = 4 * ROW;
/// The budget of a log entry. A full batch of plain commands in ordinary directories fits.
pub const ENTRY: u64 = 2 * COMMAND * BATCH_COMMANDS_MAX as u64;
/// A step of a background job, which bounds it.
const STEP: u64 = ENTRY / 8;
/// A directory with more owners than its row holds adds this much to a depth.
const SPILLED_LEVELS: u64 = 8;
/// The estimate counts the slices that a new one of this length replaces.
const LARGE_SLICE: u64 = 64 << 10;
/// The estimate reads about this many rows at most. The command then exceeds the budget in any case.
const ROWS_MAX: usize = (ENTRY / ROW) as usize;
/// The depths of new inodes are kept for at least this many commands, which is more than are in flight.
const REMEMBERED: usize = 4 * BATCH_COMMANDS_MAX;

/// Estimates commands in the order of the log.
#[derive(Default)]
pub struct Estimator {
    /// The directories that the current entry reads.
    depths: BTreeMap<InodeNo, u64>,
    /// The depths of inodes that the applied state may still lack, in two generations.
    created: [BTreeMap<InodeNo, u64>; 2],
    commands: usize,
}

impl Estimator {
    pub fn begin_entry(&mut self) {
        self.depths.clear();
    }

    /// The work that a command adds to the current entry.
    ///
    /// # Errors
    /// The store's.
    pub fn estimate(&mut self, kv: &dyn Kv, command: &v1::Command) -> io::Result<u64> {
        let Some(command::Body::Mutation(v1::Mutation { op: Some(op) })) = &command.body else {
            return Ok(if command.execution().cost == Cost::ManyRows { STEP } else { COMMAND });
        };

        self.commands += 1;
        if self.commands.is_multiple_of(REMEMBERED) {
            self.created = [BTreeMap::new(), std::mem::take(&mut self.created[0])];
        }

        let tx = Tx::new(kv);
        let ancestors = self.ancestors(kv, op, command.behind.as_ref())?;
        let versions = super::history::version_work::rows(&tx, op, command.behind.as_ref(), ancestors)?;
        Ok(COMMAND + ROW * (own_rows(&tx, op)? as u64 + versions) + ancestors)
    }

    /// The work in the directories above what a mutation changes.
    fn ancestors(&mut self, kv: &dyn Kv, op: &Op, behind: Option<&v1::Behind>) -> io::Result<u64> {
        let tx = &Tx::new(kv);
        match op {
            Op::Create(create) => {
                let parent = InodeNo(create.parent);
                let work = self.directory(tx, parent, 1)?;
                self.created[0].extend(behind.map(|new| (InodeNo(new.ino), self.depths[&parent] + 1)));
                Ok(work)
            }
            // The trash and the orphan record each ancestor.
            Op::Unlink(unlink) => self.directory(tx, InodeNo(unlink.parent), 2),
            Op::Rename(rename) => {
                let from = InodeNo(rename.parent);
                let to = InodeNo(rename.new_parent);
                let work = self.directory(tx, from, 1)? + self.directory(tx, to, 2)?;
                if from == to || behind.is_some() {
                    return Ok(work);
                }

                // It may move a tree, with a counter for each owner, and then checks for a loop.
                let mut rows = 1;
                let mut walk = 0;
                for moved in
                    super::footprint::touched(kv, op)?.into_iter().filter(|ino| ![from, to].contains(ino))
                {
                    let row = usage::row(tx, moved)?;
                    rows += spilled_counters(&row);
                    walk += walked_rows(&row);
                }
                Ok(work + ENTRY.min(ROW * (walk + rows * (self.depths[&from] + self.depths[&to]))))
            }
            Op::Link(link) => {
                for created in &mut self.created {
                    created.remove(&InodeNo(link.ino));
                }
                self.directory(tx, InodeNo(link.new_parent), 1)
            }
            Op::Tree(change) => self.links(tx, InodeNo(change.ino)),
            _ => op.describe().changes.map_or(Ok(0), |ino| self.links(tx, ino)),
        }
    }

    /// A change of an inode counts at each of its names.
    fn links(&mut self, tx: &Tx<'_>, ino: InodeNo) -> io::Result<u64> {
        if let Some(depth) = self.depth_of_new(ino) {
            return Ok(depth);
        }

        let mut dirs = tx.collect(&keys::parents_after(ino, NO_PARENT), ROWS_MAX, |key, _| number(key, 1))?;
        if dirs.is_empty() {
            // An orphan's row lists its ancestors.
            let depth = tx.read(&keys::parent(ino, NO_PARENT, &[]), |row| row.len() / size_of::<u64>())?;
            return Ok(depth.unwrap_or(0) as u64);
        }

        let mut work = ROW * dirs.len() as u64;
        dirs.dedup();
        for dir in dirs {
            if work <= ENTRY {
                work += self.directory(tx, InodeNo(dir), 1)?;
            }
        }
        Ok(work)
    }

    fn depth_of_new(&self, ino: InodeNo) -> Option<u64> {
        self.created.iter().find_map(|created| created.get(&ino)).copied()
    }

    /// `per_ancestor` for each command, and the rows of the ancestors once for each directory in an entry.
    fn directory(&mut self, tx: &Tx<'_>, dir: InodeNo, per_ancestor: u64) -> io::Result<u64> {
        if let Some(depth) = self.depths.get(&dir) {
            return Ok(depth * per_ancestor);
        }

        let mut unknown = Vec::new();
        let mut at = dir;
        let mut depth = loop {
            if let Some(depth) = self.depths.get(&at) {
                break *depth;
            }
            if at == InodeNo::ROOT || unknown.len() == ROWS_MAX {
                break 0;
            }
            let row = usage::row(tx, at)?;
            let levels = if spilled_counters(&row) > 0 { SPILLED_LEVELS } else { 1 };
            match InodeNo(row.parent) {
                NO_PARENT => break self.depth_of_new(at).unwrap_or(0),
                parent => unknown.push((std::mem::replace(&mut at, parent), levels)),
            }
        };

        self.depths.insert(at, depth);
        for (dir, levels) in unknown.into_iter().rev() {
            depth += levels;
            self.depths.insert(dir, depth);
        }
        Ok(depth * (ROW + per_ancestor))
    }
}

fn spilled_counters(row: &v1::DirectoryRow) -> u64 {
    row.ledgers.iter().map(|ledger| ledger.spilled).sum()
}

/// A tree with outside links is walked if it enters or leaves a quota.
fn walked_rows(row: &v1::DirectoryRow) -> u64 {
    let counters = row.ledgers.iter().flat_map(|ledger| &ledger.counters);
    let names = counters.filter(|counter| counter.balance != 0).map(|all| all.files + all.directories);
    names.max().unwrap_or(0).min(ROWS_MAX as u64)
}

/// The slices and other items that a mutation changes.
fn own_rows(tx: &Tx<'_>, op: &Op) -> io::Result<usize> {
    let span = |offset: u64, length: u64| offset..offset.saturating_add(length);
    Ok(match op {
        Op::Commit(commit) => {
            let mut rows = commit.slices.len();
            for new in commit.slices.iter().filter(|new| new.length >= LARGE_SLICE) {
                if rows < ROWS_MAX {
                    rows += slices(tx, commit.ino, span(new.file_offset, new.length))?;
                }
            }
            rows
        }
        Op::Touch(touch) => touch.items.len(),
        Op::AllocChunks(alloc) => alloc.placements.len(),
        Op::SetXattr(set) => {
            let measured =
                tx.find_inode(InodeNo(set.ino))?.filter(|inode| !xattr_list::surely_has_room(inode));
            let stored = measured.map_or(0, |inode| inode.xattr_bytes);
            (set.value.len() + stored as usize) >> 10
        }
        Op::SetAttr(v1::SetAttr { ino, size: Some(size), .. }) => slices(tx, *ino, *size..u64::MAX)?,
        Op::Fallocate(range) => slices(tx, range.ino, span(range.offset, range.length))?,
        Op::CopyRange(copy) => {
            slices(tx, copy.from, span(copy.from_offset, copy.length))?
                + slices(tx, copy.to, span(copy.to_offset, copy.length))?
        }
        Op::Tree(v1::TreeChange { op: Some(tree_change::Op::PurgeTrash(purge)), .. }) => 4 * purge.keys.len(),
        _ => 0,
    })
}

fn slices(tx: &Tx<'_>, ino: u64, range: Range<u64>) -> io::Result<usize> {
    let rows = keys::slices(InodeNo(ino), ByteOffset(range.start), ByteOffset(range.end));
    Ok(tx.collect(&rows, REAP_ROWS_MAX, |_, _| Ok(()))?.len())
}
