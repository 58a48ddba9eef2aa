//! Where the inodes of a snapshot are now. A restore needs that to keep closed what has moved into a closed
//! directory.

use crate::access::{former_roots, scope, version_scope};
use crate::history::views;
use crate::kv::Tx;
use crate::rows::{Inode, OpResult};
use dfs_proto::InodeNo;
use dfs_proto::v1::{Cred, Scope, SnapshotRow, TreeReport, VersionPlace};

/// The snapshot that shows `view` to the caller, and the live number of that inode. `tx` includes the views.
pub(super) fn origin(
    tx: &Tx<'_>,
    (cred, base): (&Cred, InodeNo),
    view: InodeNo,
) -> OpResult<(SnapshotRow, InodeNo)> {
    let scope = Scope { root: base.get(), user: Some(cred.clone()) };
    match views::origin(tx, view)? {
        Some(origin) if scope::contains(tx, &scope, &tx.inode(view)?)? => Ok(origin),
        _ => Err(scope::refusal(view).into()),
    }
}

/// The places of the live inode of `source`, or without one those of `inode`.
pub(crate) fn report(
    tx: &Tx<'_>,
    (cred, base): (&Cred, InodeNo),
    inode: &Inode,
    source: u64,
) -> OpResult<TreeReport> {
    let ino = if source == 0 { inode.ino() } else { origin(tx, (cred, base), InodeNo(source))?.1 };
    let all = match tx.find_inode(ino)? {
        Some(_) if ino == base => Vec::new(),
        Some(inode) if inode.attr.nlink > 0 => version_scope::places(tx, &inode, None)?,
        Some(_) => vec![version_scope::last_place(tx, ino)?],
        None => Vec::new(),
    };

    let mut places = Vec::new();
    for place in &all {
        if version_scope::reaches(tx, base, Some(cred), place)? {
            let top = former_roots::on_path(tx, base, &place.ancestors)?;
            let ancestors = place.ancestors.iter().copied().take_while(|dir| *dir != top.get()).collect();
            places.push(VersionPlace { ancestors, closed: Vec::new() });
        }
    }

    let is_out_of_reach = places.is_empty() && !all.is_empty();
    Ok(TreeReport { places, is_out_of_reach, ..TreeReport::default() })
}
