//! The depth limit (`docs/design/sessions.md`).
//!
//! A rename must know the *height* of the tree that it moves: the most directories on a path down from its
//! top. Each directory's row counts its subdirectories by their heights, so the height also falls exactly
//! when the deepest branch goes. Heights belong to the newest ledger, and a recount builds them anew.

use super::row;
use crate::context::ApplyContext;
use crate::keys::NO_PARENT;
use crate::kv::{Kv, Tx};
use crate::rows::{OpResult, refused};
use dfs_proto::InodeNo;
use dfs_proto::limits::DEPTH_MAX;
use dfs_proto::v1::{DirectoryRow, ErrorCode, Height, HeightCount, TreeState};
use std::io;

/// Stands for all greater heights. That bounds a row, and the ancestors that a change reaches.
const TOO_HIGH: u32 = DEPTH_MAX + 1;

/// 0: heights are not kept.
fn newest_ledger(tree: &TreeState) -> u64 {
    tree.recount.as_ref().map_or(tree.ledger, |recount| recount.ledger)
}

fn of_children(children: &[HeightCount]) -> u32 {
    children.last().map_or(1, |highest| highest.height.saturating_add(1).min(TOO_HIGH))
}

/// During a recount it may be too low.
fn height_of(row: &DirectoryRow) -> u32 {
    row.height.as_ref().map_or(1, |height| of_children(&height.children))
}

/// Moves one subdirectory from one height to another. 0: none.
fn recount_child(children: &mut Vec<HeightCount>, old: u32, new: u32) {
    if let Some(class) = children.iter_mut().find(|class| class.height == old) {
        class.count = class.count.saturating_sub(1);
    }
    match children.binary_search_by_key(&new, |class| class.height) {
        _ if new == 0 => {}
        Ok(at) => children[at].count += 1,
        Err(at) => children.insert(at, HeightCount { height: new, count: 1 }),
    }
    children.retain(|class| class.count > 0);
}

fn current(row: &mut DirectoryRow, ledger: u64) -> &mut Height {
    row.height.take_if(|height| height.ledger != ledger);
    row.height.get_or_insert_with(|| Height { ledger, ..Height::default() })
}

/// Counts a directory in the parent that its row names, or ends that.
pub(super) fn set_counted(s: &mut ApplyContext<'_>, dir: InodeNo, is_counted: bool) -> io::Result<()> {
    let ledger = newest_ledger(s.tree());
    if ledger == 0 {
        return Ok(());
    }

    let mut row = s.directories.get_mut(&s.tx, dir)?;
    let mut new = if is_counted { of_children(&current(row, ledger).children) } else { 0 };
    loop {
        let old = std::mem::replace(&mut current(row, ledger).counted, new);
        let parent = InodeNo(row.parent);
        if old == new || parent == NO_PARENT {
            return Ok(());
        }

        row = s.directories.get_mut(&s.tx, parent)?;
        let height = current(row, ledger);
        recount_child(&mut height.children, old, new);
        new = if height.counted == 0 { 0 } else { of_children(&height.children) };
    }
}

fn depth_of(s: &mut ApplyContext<'_>, dir: InodeNo) -> io::Result<usize> {
    Ok(s.directories.chain(&s.tx, dir)?.len().saturating_sub(1))
}

fn too_deep() -> OpResult<()> {
    refused(ErrorCode::ErrorNameTooLong, format!("directories nest at most {DEPTH_MAX} deep"))
}

pub(crate) fn check_mkdir(s: &mut ApplyContext<'_>, parent: InodeNo) -> OpResult<()> {
    if s.contains_tenants() && depth_of(s, parent)? >= DEPTH_MAX as usize { too_deep() } else { Ok(()) }
}

/// A tree that is beyond the limit may still move, but not downwards.
pub(crate) fn check_move(s: &mut ApplyContext<'_>, dir: InodeNo, from: InodeNo, to: InodeNo) -> OpResult<()> {
    if !s.contains_tenants() || from == to {
        return Ok(());
    }
    let depth = depth_of(s, to)?;
    let deepest = depth + height_of(s.directories.get(&s.tx, dir)?) as usize;
    if deepest > DEPTH_MAX as usize && depth > depth_of(s, from)? { too_deep() } else { Ok(()) }
}

/// The depth of a directory, or a number above the limit.
///
/// # Errors
/// The store's.
pub fn of(kv: &dyn Kv, mut dir: InodeNo) -> io::Result<u32> {
    let tx = Tx::new(kv);
    let mut depth = 0;
    while dir != InodeNo::ROOT && dir != NO_PARENT && depth < TOO_HIGH {
        dir = InodeNo(row(&tx, dir)?.parent);
        depth += 1;
    }
    Ok(depth)
}

/// The same for the deepest directory at or below this one.
///
/// # Errors
/// The store's.
pub fn deepest(kv: &dyn Kv, dir: InodeNo) -> io::Result<u32> {
    Ok(of(kv, dir)? + height_of(&row(&Tx::new(kv), dir)?) - 1)
}

/// A row's heights in the newest ledger.
pub(crate) fn stored(row: &DirectoryRow, tree: &TreeState) -> Height {
    row.height.clone().filter(|height| height.ledger == newest_ledger(tree)).unwrap_or_default()
}

/// Whether a directory's heights disagree with those at which its subdirectories are counted.
pub(crate) fn is_miscounted(
    row: &DirectoryRow,
    tree: &TreeState,
    subdirs: impl Iterator<Item = u32>,
) -> bool {
    let mut children = Vec::new();
    subdirs.for_each(|counted| recount_child(&mut children, 0, counted));

    let height = stored(row, tree);
    let is_complete = tree.ledger > 0 && tree.recount.is_none();
    let is_counted = height.counted > 0 || (is_complete && row.parent != 0);
    height.children != children || (is_counted && height.counted != of_children(&height.children))
}
