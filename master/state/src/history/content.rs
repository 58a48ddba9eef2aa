//! What a version contains: its attributes, and whether its data is still that of its file.

use super::keys::{history_by_id, history_in, split_history};
use super::views::Views;
use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::rows::Inode;
use dfs_proto::InodeNo;
use dfs_proto::tree::{InodeClass, S3_XATTR};
use dfs_proto::v1::{Attr, SnapshotRow};
use std::io;

/// The most history rows that one comparison reads. With more, the file counts as changed.
const ROWS_MAX: usize = 2048;

/// The attributes that the file had when the version was kept.
pub fn attr(tx: &Tx<'_>, version: &SnapshotRow) -> io::Result<Attr> {
    let shown = Tx::new(&Views(tx)).find_inode(InodeClass::Version(version.id).number())?;
    Ok(shown.map(|inode| inode.attr).unwrap_or_default())
}

/// Whether a file, or the view of a version, was stored through S3.
pub fn is_s3_object(tx: &Tx<'_>, ino: InodeNo) -> io::Result<bool> {
    Ok(Tx::new(&Views(tx)).get(&keys::xattr(ino, S3_XATTR, 0))?.is_some())
}

/// Whether a slice of a file has been preserved for exactly this snapshot.
pub fn has_preserved_slices(tx: &Tx<'_>, id: u64, file: InodeNo) -> io::Result<bool> {
    let range = keys::all_with(history_by_id(id, &slice_prefix(file)));
    Ok(!tx.collect(&range, 1, |_, _| Ok(()))?.is_empty())
}

fn slice_prefix(file: InodeNo) -> Vec<u8> {
    keys::key(tag::SLICE, &[file.get()], &[])
}

/// Whether the file certainly has the data of a version. Times prove nothing, because programs set them.
pub fn is_current(tx: &Tx<'_>, version: &SnapshotRow, file: &Inode) -> io::Result<bool> {
    if version.root != file.attr.ino {
        return Ok(false);
    }

    let kept = attr(tx, version)?;
    if (kept.version, kept.ctime) == (file.attr.version, file.attr.ctime) {
        return Ok(true);
    }
    if kept.size != file.attr.size || has_preserved_slices(tx, version.id, file.ino())? {
        return Ok(false);
    }

    let (from, to) = keys::all_with(slice_prefix(file.ino()));
    let ids = tx.collect(&history_in(&from, &to), ROWS_MAX, |key, _| Ok(split_history(key)?.1))?;
    Ok(ids.len() < ROWS_MAX && ids.iter().all(|id| *id < version.id))
}

/// Whether a file is a restored copy of a version: it has its size, its time and its slices.
pub fn is_clone(tx: &Tx<'_>, version: &SnapshotRow, file: &Attr) -> io::Result<bool> {
    let kept = attr(tx, version)?;
    if (kept.size, kept.mtime) != (file.size, file.mtime) {
        return Ok(false);
    }

    let slices = |ino| {
        let range = keys::all_with(slice_prefix(InodeNo(ino)));
        Tx::new(&Views(tx)).collect(&range, ROWS_MAX, |key, value| Ok((keys::number(key, 1), value.to_vec())))
    };
    let copied = slices(file.ino)?;
    Ok(copied.len() < ROWS_MAX && copied == slices(kept.ino)?)
}
