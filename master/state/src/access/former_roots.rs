//! The earlier roots of a restored home, from level 8.
//!
//! Trash entries and versions record the directories above them by number, and a restored directory has a new
//! one. Its row therefore lists those whose identities it has got, and what was below them counts as below it.

use crate::keys::{self, tag};
use crate::kv::Tx;
use dfs_proto::InodeNo;
use dfs_proto::v1::DirectoryRow;
use std::io;

pub(crate) fn of(tx: &Tx<'_>, root: InodeNo) -> io::Result<Vec<u64>> {
    let row: Option<DirectoryRow> = tx.row(&keys::key(tag::DIRECTORY, &[root.get()], &[]))?;
    Ok(row.unwrap_or_default().former_roots)
}

/// The directory that stands for `root` on a recorded path: a former root if the path has one in its place.
pub(crate) fn on_path(tx: &Tx<'_>, root: InodeNo, ancestors: &[u64]) -> io::Result<InodeNo> {
    if root == InodeNo::ROOT || ancestors.contains(&root.get()) {
        return Ok(root);
    }

    let former = of(tx, root)?.into_iter().find(|dir| ancestors.contains(dir));
    Ok(former.map_or(root, InodeNo))
}
