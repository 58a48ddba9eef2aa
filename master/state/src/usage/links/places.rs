//! Finds the directories with quotas above names, and the files that a tree shares with the outside.

use super::has_several_names;
use crate::context::ApplyContext;
use crate::keys::{self, NO_PARENT};
use crate::kv::Key;
use crate::rows::{Inode, decode, number};
use crate::usage::policy;
use crate::usage::totals::Totals;
use dfs_proto::InodeNo;
use dfs_proto::v1::{DentryRow, Kind};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// The most entries and links that a command reads to find the shared files of one tree.
pub const WALK_MAX: usize = if cfg!(test) { 12 } else { 4096 };

/// Directories that have quotas.
pub type QuotaDirs = BTreeSet<InodeNo>;

/// The tree as the directory rows have it, or as it will be after some moves.
#[derive(Default)]
pub struct Places {
    new_parents: BTreeMap<InodeNo, InodeNo>,
    /// For each directory that it has passed, the nearest one with quotas at or above it.
    nearest: BTreeMap<InodeNo, InodeNo>,
}

impl Places {
    pub fn after(new_parents: BTreeMap<InodeNo, InodeNo>) -> Self {
        Self { new_parents, nearest: BTreeMap::new() }
    }

    fn parent(&self, s: &mut ApplyContext<'_>, dir: InodeNo) -> io::Result<InodeNo> {
        let stored = InodeNo(s.directories.get(&s.tx, dir)?.parent);
        Ok(self.new_parents.get(&dir).copied().unwrap_or(stored))
    }

    fn nearest(&mut self, s: &mut ApplyContext<'_>, mut dir: InodeNo) -> io::Result<InodeNo> {
        let mut passed = Vec::new();
        while dir != NO_PARENT && !policy::has_quotas(s.directories.get(&s.tx, dir)?) {
            if let Some(known) = self.nearest.get(&dir) {
                dir = *known;
                break;
            }

            // Until the end is known, this stops a cycle in damaged rows.
            self.nearest.insert(dir, NO_PARENT);
            passed.push(dir);
            dir = self.parent(s, dir)?;
        }

        self.nearest.extend(passed.into_iter().map(|passed| (passed, dir)));
        Ok(dir)
    }

    /// Adds those at and above a directory, to a set that has the ancestors of its members.
    pub fn add(&mut self, s: &mut ApplyContext<'_>, dir: InodeNo, found: &mut QuotaDirs) -> io::Result<()> {
        let mut next = self.nearest(s, dir)?;
        while next != NO_PARENT && found.insert(next) {
            let parent = self.parent(s, next)?;
            next = self.nearest(s, parent)?;
        }
        Ok(())
    }

    /// Those above any of the links.
    pub fn above<'l>(
        &mut self,
        s: &mut ApplyContext<'_>,
        links: impl IntoIterator<Item = &'l Key>,
    ) -> io::Result<QuotaDirs> {
        let mut found = QuotaDirs::new();
        for link in links {
            self.add(s, InodeNo(number(link, 1)?), &mut found)?;
        }
        Ok(found)
    }

    /// Those of which an inode is a guest.
    pub fn hosts(&mut self, s: &mut ApplyContext<'_>, inode: &Inode) -> io::Result<QuotaDirs> {
        let links = super::of(&s.tx, inode.ino(), inode.attr.nlink as usize)?;
        Ok(&self.above(s, &links)? - &self.above(s, links.first())?)
    }
}

/// Whether a file has names both below a directory and elsewhere.
fn has_outside_links(s: &mut ApplyContext<'_>, dir: InodeNo) -> io::Result<bool> {
    let row = s.directories.get(&s.tx, dir)?;
    Ok(s.cluster.tree.as_ref().is_some_and(|tree| Totals::of_row(row, tree).balance != 0))
}

/// Includes all files that have names both below `top` and elsewhere. It enters only the directories that
/// hold such a file. None: they are too large.
pub fn shared_files(s: &mut ApplyContext<'_>, top: InodeNo) -> io::Result<Option<Vec<Inode>>> {
    let mut files = BTreeMap::new();
    let mut pending = vec![top];
    let mut rows = 0;

    while let Some(dir) = pending.pop() {
        if !has_outside_links(s, dir)? {
            continue;
        }

        for entry in s.tx.collect(&keys::dentries_after(dir, 0), WALK_MAX + 1 - rows, decode::<DentryRow>)? {
            rows += 1;
            if entry.kind() == Kind::Dir {
                pending.push(InodeNo(entry.ino));
            } else if !files.contains_key(&entry.ino)
                && let Some(inode) = s.tx.find_inode(InodeNo(entry.ino))?.filter(has_several_names)
            {
                rows += inode.attr.nlink as usize;
                files.insert(entry.ino, inode);
            }

            if rows > WALK_MAX {
                return Ok(None);
            }
        }
    }
    Ok(Some(files.into_values().collect()))
}
