//! Coverage: which snapshots contain an inode, across renames and hard links.
//!
//! The parent index has history too, so each link of an inode existed for known ranges of ids. A snapshot
//! contains the inode if a chain of links that all existed at its id leads to its root. A link belongs to its
//! directory, so the links into a snapshot's tree are exact, and no chain from outside can enter it.
//!
//! The result never changes for an existing snapshot. The inode's row therefore caches it for one *epoch*,
//! which lasts until the next snapshot of a directory.

use super::as_of::NOW;
use super::keys::{history_in, snapshot, snapshot_root, split_history};
use crate::keys::{self, NO_PARENT};
use crate::kv::Tx;
use crate::rows::{decode, number};
use dfs_proto::InodeNo;
use dfs_proto::v1::{Coverage, HistoryRow, TreeState};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

/// The most links that one search reads. Beyond them, every snapshot counts as containing the inode, which
/// only keeps too much.
const LINKS_MAX: usize = 4096;
/// An inode with this many gets one search for all of them.
const FEW_LINKS: usize = 4;

pub const fn epoch(tree: &TreeState) -> u64 {
    tree.last_snapshot >> 32
}

/// The coverage of an inode that is created now.
pub fn of_new_inode(tree: Option<&TreeState>) -> Coverage {
    Coverage { epoch: tree.map_or(0, epoch), ..Coverage::default() }
}

/// Whether a cached result still holds.
pub fn is_current(tx: &Tx<'_>, epoch: u64, cached: Coverage) -> io::Result<bool> {
    Ok(cached.epoch == epoch && (cached.snapshot == 0 || tx.get(&snapshot(cached.snapshot))?.is_some()))
}

/// The newest snapshot among `ids` that contains an inode.
pub fn newest(tx: &Tx<'_>, ino: InodeNo, ids: Range<u64>) -> io::Result<Option<u64>> {
    let Some((any, _)) = tx.last(&snapshot(ids.start), &snapshot(ids.end))? else { return Ok(None) };
    let any = number(&any, 0)?;
    let mut best = None;
    let mut budget = LINKS_MAX;
    let mut pending = vec![(ino, ids.start..any + 1)];
    let mut visited = BTreeSet::new();

    while let Some((ino, ids)) = pending.pop() {
        let ids = best.map_or(ids.start, |best: u64| ids.start.max(best + 1))..ids.end;
        if ids.is_empty() || !visited.insert((ino, ids.start, ids.end)) {
            continue;
        }

        if let Some((own, _)) = tx.last(&snapshot_root(ino, ids.start), &snapshot_root(ino, ids.end))? {
            best = Some(number(&own, 1)?);
        }

        let links = if best == Some(any) { Vec::new() } else { links(tx, ino, &mut budget)? };
        if budget == 0 {
            return Ok(Some(any));
        }

        pending.extend(
            links.into_iter().map(|(dir, link)| (dir, link.start.max(ids.start)..link.end.min(ids.end))),
        );
    }

    Ok(best)
}

/// The searches of one log entry above directories, so that the files in each share one.
#[derive(Default)]
pub struct Searches {
    /// The newest id and the number of the snapshots for which the results hold.
    snapshots: (u64, u64),
    found: BTreeMap<(InodeNo, u64, u64), Option<u64>>,
}

impl Searches {
    /// The newest snapshot that contains an inode.
    pub fn newest(&mut self, tx: &Tx<'_>, tree: &TreeState, ino: InodeNo) -> io::Result<Option<u64>> {
        let snapshots = (tree.last_snapshot, tree.snapshots);
        if std::mem::replace(&mut self.snapshots, snapshots) != snapshots {
            self.found.clear();
        }

        let mut budget = FEW_LINKS;
        let links = links(tx, ino, &mut budget)?;
        if budget == 0 {
            return newest(tx, ino, 0..NOW);
        }

        let own = tx.last(&snapshot_root(ino, 0), &snapshot_root(ino, NOW))?;
        let mut best = own.map(|(key, _)| number(&key, 1)).transpose()?;
        for (dir, ids) in links {
            best = best.max(match self.found.entry((dir, ids.start, ids.end)) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(vacant) => *vacant.insert(newest(tx, dir, ids)?),
            });
        }
        Ok(best)
    }
}

/// The directories in which an inode has had names, each with the ids that see the name. Incomplete if the
/// budget runs out.
fn links(tx: &Tx<'_>, ino: InodeNo, budget: &mut usize) -> io::Result<Vec<(InodeNo, Range<u64>)>> {
    let range = keys::parents_after(ino, NO_PARENT);
    let mut states = tx.collect(&history_in(&range.0, &range.1), *budget, |key, value| {
        let (link, id) = split_history(key)?;
        Ok((link.to_vec(), id.saturating_add(1), decode::<HistoryRow>(key, value)?.old.is_some()))
    })?;
    states.extend(tx.collect(&range, *budget - states.len(), |key, _| Ok((key.to_vec(), NOW, true)))?);
    *budget -= states.len();

    let mut links = Vec::new();
    let mut starts = BTreeMap::new();
    for (link, end, exists) in states {
        let dir = InodeNo(number(&link, 1)?);
        let start = starts.insert(link, end).unwrap_or(0);
        links.extend(exists.then_some((dir, start..end)));
    }
    Ok(links)
}
