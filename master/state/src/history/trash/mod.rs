//! Finding trash entries. `ops/namespace/trash.rs` adds and purges them, and `docs/design/history.md` has the
//! design.

pub mod index;

use crate::rows::{decode, number};
use dfs_proto::InodeNo;
use dfs_proto::v1::{TrashKey, TrashRow};
use std::io;

pub(crate) fn read_row(key: &[u8], value: &[u8]) -> io::Result<(TrashKey, TrashRow)> {
    Ok((TrashKey { retention_s: number(key, 0)?, number: number(key, 1)? }, decode(key, value)?))
}

/// An entry's path relative to the directory `base`. None: it was not removed from there.
pub(crate) fn path_below(row: &TrashRow, base: InodeNo) -> Option<&[u8]> {
    let depth = row.ancestors.iter().position(|dir| *dir == base.get())?;
    let (start, _) = row.path.iter().enumerate().filter(|(_, byte)| **byte == b'/').nth(depth)?;
    Some(&row.path[start..])
}
