//! Accounting: derives the changes of the usage counters from the inode rows and links that a command has
//! changed, and enforces quotas.
//!
//! A *link* is a row of the parent index. An existing cluster is counted link by link in key order while it
//! runs. Until that ends, the counters are exact for the forest that the counted links form.

use super::Totals;
use crate::state::access::parent_index::{self, NO_PARENT};
use crate::state::context::ApplyContext;
use crate::state::keys::{self, tag};
use crate::state::kv::Changes;
use crate::state::rows::{Inode, OpResult, decode, number, refused};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::v1::{ErrorCode, ParentIndex, TreeState};
use std::collections::BTreeMap;
use std::io;

/// The links that one command counts.
const PAGE: usize = if cfg!(test) { 3 } else { 1024 };

pub fn is_counted(tree: &TreeState, link: &[u8]) -> bool {
    tree.uncounted.as_ref().is_none_or(|first| link < &first[..])
}

/// The changes that one command makes to the directories' totals.
struct Deltas {
    tree: TreeState,
    by_dir: BTreeMap<InodeNo, Totals>,
}

impl Deltas {
    fn new(s: &mut ApplyContext<'_>) -> Self {
        Self { tree: s.tree().clone(), by_dir: BTreeMap::new() }
    }

    /// Adds to the directory of a link.
    fn add(&mut self, link: &[u8], delta: Totals) -> io::Result<()> {
        if is_counted(&self.tree, link) {
            let sum = self.by_dir.entry(InodeNo(number(link, 1)?)).or_default();
            *sum = *sum + delta;
        }
        Ok(())
    }

    /// Adds each directory's change to its ancestors.
    fn propagate(&mut self, s: &mut ApplyContext<'_>) -> io::Result<()> {
        self.by_dir.retain(|_, delta| *delta != Totals::default());
        for (dir, row) in s.directories.ancestry(&s.tx, self.by_dir.keys().copied())? {
            let parent = InodeNo(row.parent);
            let is_linked = self.tree.uncounted.is_none()
                || is_counted(&self.tree, &keys::parent(dir, parent, &row.name));
            if let Some(&delta) = self.by_dir.get(&dir).filter(|_| parent != NO_PARENT && is_linked) {
                let sum = self.by_dir.entry(parent).or_default();
                *sum = *sum + delta;
            }
        }
        Ok(())
    }

    /// Adds a file's growth at each link that the command has left alone.
    fn grow(
        &mut self,
        s: &mut ApplyContext<'_>,
        file: &Inode,
        delta: Totals,
        changes: &Changes,
    ) -> io::Result<()> {
        let links =
            s.tx.collect(&keys::parents_after(file.ino(), NO_PARENT), file.attr.nlink as usize, |key, _| {
                Ok(key.to_vec())
            })?;
        links
            .iter()
            .filter(|link| !changes.contains_key(&link[..]))
            .try_for_each(|link| self.add(link, delta))
    }

    /// What a link to an inode counts, with a directory's contents.
    fn weight(&self, s: &mut ApplyContext<'_>, ino: InodeNo, own: Totals) -> io::Result<Totals> {
        Ok(if own.directories == 0 {
            own
        } else {
            own + Totals::of_row(s.directories.get(&s.tx, ino)?, &self.tree)
        })
    }

    /// Refuses growth beyond a quota. A directory that is over its quota can still shrink and be rearranged.
    fn check_quotas(&self, s: &mut ApplyContext<'_>) -> OpResult<()> {
        for (dir, delta) in &self.by_dir {
            let row = s.directories.get(&s.tx, *dir)?;
            let Some(quota) = row.quota else { continue };
            let total = Totals::of_row(row, &self.tree) + *delta;
            for (limit, growth, total, unit) in [
                (quota.bytes, delta.bytes, total.bytes, "bytes"),
                (quota.files, delta.names(), total.names(), "files"),
            ] {
                if let Some(limit) = limit.filter(|limit| growth > 0 && total > i128::from(*limit)) {
                    return refused(
                        ErrorCode::ErrorQuota,
                        format!("a directory's quota of {limit} {unit} would be exceeded"),
                    );
                }
            }
        }

        Ok(())
    }

    fn apply(self, s: &mut ApplyContext<'_>) -> io::Result<()> {
        for (dir, delta) in self.by_dir.into_iter().filter(|(_, delta)| *delta != Totals::default()) {
            let row = s.directories.get_mut(&s.tx, dir)?;
            (Totals::of_row(row, &self.tree) + delta).store(row, &self.tree);
        }
        Ok(())
    }
}

/// Updates the counters after an operation. It is the last step of a command.
pub fn account(s: &mut ApplyContext<'_>, changes: &Changes, obeys_quotas: bool) -> OpResult<()> {
    if changes.is_empty() {
        return Ok(());
    }

    let mut deltas = Deltas::new(s);
    let mut inodes = BTreeMap::new();
    let mut moved_dirs = BTreeMap::new();

    // Inode rows sort before links.
    for (key, before) in changes.iter().filter(|(key, _)| matches!(key[0], tag::INODE | tag::PARENT)) {
        let ino = InodeNo(number(key, 0)?);
        if key[0] == tag::INODE {
            let Some(inode) = s.tx.find_inode(ino)? else { continue };
            let new = Totals::of_inode(&inode);
            let old = match before.as_ref().filter(|_| inode.is_file()) {
                Some(before) => Totals::of_inode(&Inode::from_row(key, decode(key, before)?)?),
                None => new,
            };
            if old != new {
                deltas.grow(s, &inode, new + -old, changes)?;
            }

            inodes.insert(ino, (old, new));
            continue;
        }

        // A link changes without its inode only when fsck repairs the index. The counters never followed that
        // fault.
        let Some(&(old, new)) = inodes.get(&ino) else { continue };

        let delta =
            if before.is_some() { -deltas.weight(s, ino, old)? } else { deltas.weight(s, ino, new)? };
        deltas.add(key, delta)?;
        if new.directories > 0 {
            let link = moved_dirs.entry(ino).or_insert(None);
            *link = before.is_none().then_some(key).or(*link);
        }
    }

    deltas.propagate(s)?;
    if obeys_quotas && deltas.tree.uses_quotas {
        deltas.check_quotas(s)?;
    }
    deltas.apply(s)?;

    for (dir, link) in moved_dirs {
        match link {
            Some(link) => set_parent(s, dir, link)?,
            None => s.directories.remove(&mut s.tx, dir),
        }
    }
    Ok(())
}

fn set_parent(s: &mut ApplyContext<'_>, dir: InodeNo, link: &[u8]) -> io::Result<()> {
    let row = s.directories.get_mut(&s.tx, dir)?;
    row.parent = number(link, 1)?;
    row.name = Bytes::copy_from_slice(keys::tail(link, 2).unwrap_or_default());
    Ok(())
}

/// Starts the counters of a new cluster, which has nothing to count.
pub fn init(s: &mut ApplyContext<'_>, trash_s: u64) {
    s.cluster.parent_index = Some(ParentIndex { complete: true, ..ParentIndex::default() });
    s.cluster.tree = Some(TreeState { ready: true, uses_trash: trash_s > 0, ..TreeState::default() });
    s.tx.put_row(
        super::key(InodeNo::ROOT),
        &dfs_proto::v1::DirectoryRow { trash_s: Some(trash_s), ..Default::default() },
    );
}

/// Resets all counters to zero. The leader then counts every link.
pub fn restart(tree: &mut TreeState) {
    tree.generation += 1;
    tree.uncounted = Some(keys::table(tag::PARENT).0.into());
}

/// Counts the next links, once the parent index is complete.
pub fn count_page(s: &mut ApplyContext<'_>) -> OpResult<()> {
    if !s.cluster.parent_index.as_ref().is_some_and(|index| index.complete) {
        return parent_index::extend(s).map(drop);
    }

    if s.cluster.tree.is_none() {
        restart(s.tree());
    }

    let Some(first) = s.tree().uncounted.clone() else { return Ok(()) };
    let links = s.tx.collect(&(first.into(), keys::table(tag::PARENT).1), PAGE, |key, _| Ok(key.to_vec()))?;
    for link in &links {
        s.tree().uncounted = Some(keys::successor(link).into());
        let ino = InodeNo(number(link, 0)?);
        let dir = InodeNo(number(link, 1)?);
        let Some(inode) = s.tx.find_inode(ino)?.filter(|_| dir != NO_PARENT) else { continue };

        let mut deltas = Deltas::new(s);
        let weight = deltas.weight(s, ino, Totals::of_inode(&inode))?;
        deltas.add(link, weight)?;
        deltas.propagate(s)?;
        deltas.apply(s)?;
        if inode.is_dir() {
            set_parent(s, ino, link)?;
        }
    }

    if links.len() < PAGE {
        let tree = s.tree();
        tree.uncounted = None;
        tree.ready = true;
    }
    Ok(())
}
