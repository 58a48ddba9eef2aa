//! Keeps the places of versions right; `access/version_scope.rs` reads them.

use super::versions;
use crate::access::version_scope;
use crate::context::ApplyContext;
use crate::history::content;
use crate::history::keys::snapshot;
use crate::rows::{Inode, decode};
use dfs_proto::InodeNo;
use dfs_proto::v1::{SnapshotRow, TreeState};
use std::io;

/// The snapshots and versions that one command examines.
const PAGE: usize = if cfg!(test) { 3 } else { 128 };
/// The directories after which it stops early.
const ANCESTORS_MAX: usize = 4096;
const ALL_PLACED: u64 = u64::MAX;

/// Whether versions from before level 7 may lack their places.
#[must_use]
pub const fn is_pending(tree: &TreeState) -> bool {
    tree.snapshots > 0 && tree.placed_below != ALL_PLACED
}

/// Gives a version the present places of its file. Returns how many directories they have.
pub(super) fn update(
    s: &mut ApplyContext<'_>,
    version: SnapshotRow,
    file: &Inode,
    left: Option<InodeNo>,
) -> io::Result<usize> {
    let mut places = version_scope::places(&s.tx, file, left)?;
    if places.is_empty() {
        places.push(version_scope::last_place(&s.tx, file.ino())?);
    }

    let ancestors = places.iter().map(|place| place.ancestors.len()).sum();
    if places != version.places {
        s.tx.put_row(snapshot(version.id), &SnapshotRow { places, ..version });
    }
    Ok(ancestors)
}

/// A file's data is about to change. It may have moved since its newest version, with a directory too, and
/// whoever could read it here must be able to undo the change.
pub(super) fn before_overwrite(s: &mut ApplyContext<'_>, file: &Inode) -> io::Result<()> {
    let is_versioned = s.contains_tenants() && file.attr.versions > 0 && file.attr.nlink > 0;
    if is_versioned
        && !content::has_preserved_slices(&s.tx, file.coverage.snapshot, file.ino())?
        && let Some(newest) = versions::newest(s, file)?
        && content::is_current(&s.tx, &newest, file)?
    {
        update(s, newest, file, None)?;
    }
    Ok(())
}

/// A file is about to get a name in another directory, and the job may not have reached its versions.
pub(crate) fn before_move(s: &mut ApplyContext<'_>, file: &Inode) -> io::Result<()> {
    let may_lack_places = s.contains_tenants() && s.cluster.tree.as_ref().is_some_and(is_pending);
    if !may_lack_places || file.attr.versions == 0 {
        return Ok(());
    }

    let places = version_scope::places(&s.tx, file, None)?;
    for row in versions::list(s, file)?.into_iter().filter(|row| row.places.is_empty()) {
        s.tx.put_row(snapshot(row.id), &SnapshotRow { places: places.clone(), ..row });
    }
    Ok(())
}

pub(crate) fn step(s: &mut ApplyContext<'_>) -> io::Result<()> {
    let rest = (snapshot(s.tree().placed_below), snapshot(ALL_PLACED));
    let page: Vec<SnapshotRow> = s.tx.collect(&rest, PAGE, decode)?;
    let mut next = page.get(PAGE - 1).map_or(ALL_PLACED, |last| last.id + 1);

    let mut ancestors = 0;
    for row in page.into_iter().filter(|row| row.name.is_empty() && row.places.is_empty()) {
        if ancestors >= ANCESTORS_MAX {
            next = row.id;
            break;
        }
        if let Some(file) = s.tx.find_inode(InodeNo(row.owner))? {
            ancestors += update(s, row, &file, None)?;
        }
    }

    s.tree().placed_below = next;
    Ok(())
}
