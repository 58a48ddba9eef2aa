//! The directory rows of one log entry or query. Each is read and written at most once.

use super::{key, policy, policy_key, row};
use crate::keys::NO_PARENT;
use crate::kv::Tx;
use dfs_proto::InodeNo;
use dfs_proto::v1::DirectoryRow;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;

struct Slot {
    dir: InodeNo,
    row: DirectoryRow,
    is_dirty: bool,
    /// Where its parent was last found. It is checked at each use, so a rename invalidates nothing.
    parent: usize,
    /// The last walk that passed it.
    walk: u64,
}

/// A write-back cache of directory rows. It has no rollback, so a command changes it only once it can no
/// longer be refused.
#[derive(Default)]
pub struct Directories {
    slots: Vec<Slot>,
    index: BTreeMap<InodeNo, usize>,
    walks: u64,
}

impl Directories {
    pub(crate) fn get(&mut self, tx: &Tx<'_>, dir: InodeNo) -> io::Result<&DirectoryRow> {
        let at = self.load(tx, dir)?;
        Ok(&self.slots[at].row)
    }

    pub(crate) fn get_mut(&mut self, tx: &Tx<'_>, dir: InodeNo) -> io::Result<&mut DirectoryRow> {
        let at = self.load(tx, dir)?;
        self.slots[at].is_dirty = true;
        Ok(&mut self.slots[at].row)
    }

    fn load(&mut self, tx: &Tx<'_>, dir: InodeNo) -> io::Result<usize> {
        Ok(match self.index.entry(dir) {
            Entry::Occupied(cached) => *cached.get(),
            Entry::Vacant(vacant) => {
                self.slots.push(Slot { dir, row: row(tx, dir)?, is_dirty: false, parent: 0, walk: 0 });
                *vacant.insert(self.slots.len() - 1)
            }
        })
    }

    pub(crate) fn remove(&mut self, tx: &mut Tx<'_>, dir: InodeNo) {
        let cached = self.index.remove(&dir).map(|at| {
            let slot = &mut self.slots[at];
            slot.dir = NO_PARENT;
            slot.is_dirty = false;
            std::mem::take(&mut slot.row)
        });
        if cached.is_none_or(|row| policy::is_listed(&row)) {
            tx.delete(policy_key(dir));
        }
        tx.delete(key(dir));
    }

    /// A directory and its ancestors, nearest first.
    pub(crate) fn chain(&mut self, tx: &Tx<'_>, dir: InodeNo) -> io::Result<Vec<(InodeNo, &DirectoryRow)>> {
        self.ancestry(tx, [dir])
    }

    /// Some directories and their ancestors, each once and before its parent.
    pub(crate) fn ancestry(
        &mut self,
        tx: &Tx<'_>,
        starts: impl IntoIterator<Item = InodeNo>,
    ) -> io::Result<Vec<(InodeNo, &DirectoryRow)>> {
        self.walks += 1;
        let mut top_down = SmallVec::<usize, 16>::new();
        for dir in starts.into_iter().filter(|dir| *dir != NO_PARENT) {
            let known = top_down.len();
            let mut next = Some(self.load(tx, dir)?);
            while let Some(at) = next.filter(|at| self.slots[*at].walk != self.walks) {
                self.slots[at].walk = self.walks;
                top_down.push(at);
                next = self.parent_of(tx, at)?;
            }
            top_down[known..].reverse();
        }

        let slots = &self.slots;
        Ok(top_down.into_iter().rev().map(|at| (slots[at].dir, &slots[at].row)).collect())
    }

    fn parent_of(&mut self, tx: &Tx<'_>, at: usize) -> io::Result<Option<usize>> {
        let parent = InodeNo(self.slots[at].row.parent);
        if parent == NO_PARENT {
            return Ok(None);
        }
        if self.slots[self.slots[at].parent].dir != parent {
            self.slots[at].parent = self.load(tx, parent)?;
        }
        Ok(Some(self.slots[at].parent))
    }

    /// The trash retention in a directory: the nearest setting at or above it.
    pub(crate) fn trash_seconds(&mut self, tx: &Tx<'_>, dir: InodeNo) -> io::Result<u64> {
        Ok(self.chain(tx, dir)?.iter().find_map(|(_, row)| row.trash_s).unwrap_or(0))
    }

    pub(crate) fn flush(&mut self, tx: &mut Tx<'_>) {
        for slot in &mut self.slots {
            if std::mem::take(&mut slot.is_dirty) {
                tx.put_row(key(slot.dir), &slot.row);
            }
        }
    }
}
