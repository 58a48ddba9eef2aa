//! The recount: builds a ledger link by link, in key order, while the cluster runs.
//!
//! Until it ends, the new ledger is exact for the forest that the counted links form, and quotas are checked
//! against the old one. Below level 7 there is only one ledger, which starts again from zero.

use super::accounting::set_parent;
use super::charges;
use super::deltas::{Deltas, Rule};
use super::ledger::{self, Ledger};
use super::links::{self, survey};
use super::totals::Weight;
use crate::access::parent_index;
use crate::context::ApplyContext;
use crate::keys::{self, NO_PARENT, tag};
use crate::kv::{Kv, Tx};
use crate::rows::{Inode, OpResult, number};
use dfs_proto::v1::{ClusterRow, CountUsage, LinkState, Recount, TreeState};
use dfs_proto::{FeatureLevel, InodeNo};
use std::io;

/// The links that one command counts.
const PAGE: usize = if cfg!(test) { 3 } else { 1024 };
/// From level 7, a command also ends once it has changed this many counters, or read as many KiB of xattrs.
const WORK_MAX: usize = 16 * PAGE;

/// Whether the leader has to propose `step`.
///
/// # Errors
/// The store's.
pub fn is_pending(kv: &dyn Kv, cluster: &ClusterRow) -> io::Result<bool> {
    let level = FeatureLevel::of(cluster.format);
    let Some(tree) = &cluster.tree else { return Ok(level >= FeatureLevel::V4) };

    let is_outdated = (tree.ledger == 0 && level >= FeatureLevel::V7)
        || (tree.links.is_none() && level >= FeatureLevel::V8);
    let is_running = tree.uncounted.is_some() || tree.recount.is_some();
    let tx = Tx::new(kv);
    Ok(is_outdated
        || is_running
        || !replaced_rows(&tx, tree.ledger, 1)?.is_empty()
        || survey::is_pending(&tx, tree)?)
}

/// Whether the counters in force are complete, and not known to be wrong.
#[must_use]
pub fn is_exact(tree: &TreeState) -> bool {
    tree.uncounted.is_none() && !tree.recount.as_ref().is_some_and(|recount| recount.is_repair)
}

/// Has the leader count every link again.
pub(crate) fn restart(tree: &mut TreeState) {
    if tree.ledger > 0 || tree.recount.is_some() {
        begin_ledger(tree, true);
    } else {
        tree.generation += 1;
        tree.uncounted = Some(keys::table(tag::PARENT).0.into());
    }
}

/// Returns its number.
fn begin_ledger(tree: &mut TreeState, is_repair: bool) -> u64 {
    let ledger = tree.recount.as_ref().map_or(tree.ledger, |abandoned| abandoned.ledger) + 1;
    tree.recount = Some(Recount { ledger, uncounted: keys::table(tag::PARENT).0.into(), is_repair });
    ledger
}

fn replaced_rows(tx: &Tx<'_>, in_force: u64, limit: usize) -> io::Result<Vec<Vec<u8>>> {
    let range = (keys::table(tag::COUNTER).0, ledger::spilled_key(in_force, NO_PARENT, 0));
    tx.collect(&range, limit, |key, _| Ok(key.to_vec()))
}

/// Completes the parent index, then counts the links, and then deletes the replaced ledger and counts guests.
pub(crate) fn step(s: &mut ApplyContext<'_>, op: CountUsage) -> OpResult<()> {
    if !s.cluster.parent_index.as_ref().is_some_and(|index| index.complete) {
        return parent_index::extend(s).map(drop);
    }

    if s.cluster.tree.is_none() {
        restart(s.tree());
    }
    if s.contains_tenants() && s.level() >= FeatureLevel::V8 && s.tree().links.is_none() {
        let tree = s.tree();
        let is_repair = tree.recount.as_ref().is_some_and(|recount| recount.is_repair);
        let first_ledger = begin_ledger(tree, is_repair);
        tree.links = Some(LinkState { first_ledger, key: op.link_key, ..LinkState::default() });
    }
    if s.contains_tenants() && s.tree().ledger == 0 && s.tree().recount.is_none() {
        begin_ledger(s.tree(), false);
    }

    let in_force = s.tree().ledger;
    if let Some(first) = cursor(s.tree()).cloned() {
        return count_page(s, first.into());
    }
    for key in replaced_rows(&s.tx, in_force, PAGE)? {
        s.tx.delete(key);
    }
    Ok(survey::step(s)?)
}

fn cursor(tree: &mut TreeState) -> Option<&mut bytes::Bytes> {
    tree.recount.as_mut().map(|recount| &mut recount.uncounted).or(tree.uncounted.as_mut())
}

fn count_page(s: &mut ApplyContext<'_>, first: Vec<u8>) -> OpResult<()> {
    let builds_ledger = s.tree().recount.is_some();
    let mut previous = keys::number(&first, 0);
    let links = s.tx.collect(&(first, keys::table(tag::PARENT).1), PAGE, |key, _| Ok(key.to_vec()))?;

    let mut work = 0;
    for link in &links {
        if builds_ledger && work >= WORK_MAX {
            return Ok(());
        }
        if let Some(cursor) = cursor(s.tree()) {
            *cursor = keys::successor(link).into();
        }

        let ino = number(link, 0)?;
        let Some(mut inode) = s.tx.find_inode(InodeNo(ino))? else { continue };
        let is_first_link = previous.replace(ino) != Some(ino);
        if builds_ledger && is_first_link {
            work += measure_xattrs(&mut s.tx, &mut inode)? / 1024;
        }
        work += count_link(s, link, &inode)?;
    }

    if links.len() < PAGE {
        let tree = s.tree();
        if let (Some(links), Some(recount)) = (&mut tree.links, &tree.recount) {
            survey::begin(links, recount.is_repair);
        }
        tree.ledger = tree.recount.take().map_or(tree.ledger, |recount| recount.ledger);
        tree.uncounted = None;
        tree.ready = true;
    }
    Ok(())
}

fn measure_xattrs(tx: &mut Tx<'_>, inode: &mut Inode) -> io::Result<usize> {
    let sizes =
        tx.collect(&keys::xattrs(inode.ino()), usize::MAX, |key, value| Ok(key.len() + value.len()))?;
    let bytes: usize = sizes.iter().sum();
    if inode.xattr_bytes != bytes as u64 {
        inode.xattr_bytes = bytes as u64;
        tx.put_inode(inode);
    }
    Ok(bytes)
}

/// Returns how many counters it has changed.
fn count_link(s: &mut ApplyContext<'_>, link: &[u8], inode: &Inode) -> OpResult<usize> {
    let ledger = Ledger::of_recount(s.tree()).unwrap_or_else(|| Ledger::in_force(s.tree()));
    let mut deltas = Deltas::new(ledger, Rule::Exempt);
    let dir = InodeNo(number(link, 1)?);
    let is_subdirectory = dir != NO_PARENT && inode.is_dir();

    if dir != NO_PARENT {
        deltas.add(dir, links::weight_at(&s.tx, s.cluster.tree.get_or_insert_default(), inode, link)?);
    } else if charges::is_orphan(inode)
        && let Some(home) = charges::current(&s.tx, inode.ino())?
    {
        deltas.add(home, Weight::of(inode).unnamed());
    }
    if is_subdirectory {
        deltas.add_contents(s, dir, inode.ino(), true)?;
    }

    deltas.propagate(s)?;
    let changed = deltas.apply(s)?;
    if is_subdirectory {
        set_parent(s, inode.ino(), link)?;
    }
    Ok(changed)
}
