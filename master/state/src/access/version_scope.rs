//! The scope of versions: a caller sees one only if it could reach the file while that had this content
//! (I13). A rename, a hard link or a moved directory thus discloses the current content and no earlier one.
//!
//! A version records its *places*: the directories above the file's names, with the permissions of those that
//! not every user could search. They are recorded again at a rename and just before the content is
//! overwritten, so moving a directory costs nothing.

use super::former_roots;
use super::parent_index::{self, DEPTH_MAX, NO_PARENT};
use crate::history::content;
use crate::kv::Tx;
use crate::permissions::acl::{self, Acl, Verdict};
use crate::permissions::{self, EXEC};
use crate::rows::Inode;
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Attr, ClosedDirectory, Cred, Kind, SnapshotRow, VersionPlace};
use std::collections::BTreeSet;
use std::io;

/// The most directories of one file's names that a version records.
const PLACES_MAX: usize = 8;
/// The most bytes of ACLs in one place.
const ACL_BYTES_MAX: usize = 2048;
const SEARCH_BY_ALL: u32 = 0o111;

/// Where a file is now. `left`: a directory that it has just left, which counts too.
pub fn places(tx: &Tx<'_>, file: &Inode, left: Option<InodeNo>) -> io::Result<Vec<VersionPlace>> {
    let mut dirs = BTreeSet::from_iter(left);
    let mut last = NO_PARENT;
    for _ in 0..PLACES_MAX.min(file.attr.nlink as usize) {
        let Some(dir) = parent_index::next_parent(tx, file.ino(), last)? else { break };
        dirs.insert(dir);
        last = dir;
    }
    dirs.into_iter().map(|dir| place_in(tx, dir)).collect()
}

/// Where a removed file was.
pub fn last_place(tx: &Tx<'_>, file: InodeNo) -> io::Result<VersionPlace> {
    let mut place = VersionPlace::default();
    for dir in parent_index::last_ancestors(tx, file)? {
        add_ancestor(tx, &mut place, dir)?;
    }
    Ok(place)
}

fn place_in(tx: &Tx<'_>, mut dir: InodeNo) -> io::Result<VersionPlace> {
    let mut place = VersionPlace::default();
    while let Some(parent) = add_ancestor(tx, &mut place, dir)?
        && place.ancestors.len() < DEPTH_MAX
    {
        dir = parent;
    }
    Ok(place)
}

/// Returns the directory's parent.
fn add_ancestor(tx: &Tx<'_>, place: &mut VersionPlace, dir: InodeNo) -> io::Result<Option<InodeNo>> {
    place.ancestors.push(dir.get());
    let Some(Inode { attr, .. }) = tx.find_inode(dir)? else { return Ok(None) };

    let Attr { ino, uid, gid, mode, has_acl, .. } = attr;
    let mut closed = ClosedDirectory { ino, uid, gid, mode, acl: Bytes::new() };
    if has_acl {
        let used: usize = place.closed.iter().map(|below| below.acl.len()).sum();
        match tx.xattr(dir, acl::ACCESS)? {
            Some(acl) if used + acl.len() <= ACL_BYTES_MAX => closed.acl = acl.into(),
            _ => closed.mode &= 0o700,
        }
    }

    if has_acl || mode & SEARCH_BY_ALL != SEARCH_BY_ALL {
        place.closed.push(closed);
    }
    Ok((dir != InodeNo::ROOT).then_some(InodeNo(attr.parent)))
}

/// Whether a caller that is confined to `root`, and reaches `owner`, sees one of its snapshots or versions.
pub fn is_visible(
    tx: &Tx<'_>,
    root: InodeNo,
    user: Option<&Cred>,
    owner: &Inode,
    row: &SnapshotRow,
) -> io::Result<bool> {
    for place in &row.places {
        if reaches(tx, root, user, place)? {
            return Ok(true);
        }
    }
    Ok(row.places.is_empty() || content::is_current(tx, row, owner)?)
}

/// Whether a caller that is confined to `root` could get to a place, or can now.
pub fn reaches(tx: &Tx<'_>, root: InodeNo, user: Option<&Cred>, place: &VersionPlace) -> io::Result<bool> {
    let root = former_roots::on_path(tx, root, &place.ancestors)?;
    let mut closed = place.closed.iter().peekable();
    for ancestor in &place.ancestors {
        if let Some(dir) = closed.next_if(|dir| dir.ino == *ancestor)
            && let Some(user) = user
            && !may_search(tx, user, dir)?
        {
            return Ok(false);
        }
        if *ancestor == root.get() {
            return Ok(true);
        }
    }
    Ok(root == InodeNo::ROOT)
}

/// Whether a user could search a directory then, or can now.
fn may_search(tx: &Tx<'_>, user: &Cred, dir: &ClosedDirectory) -> io::Result<bool> {
    let ClosedDirectory { ino, uid, gid, mode, .. } = *dir;
    let then = Attr { ino, uid, gid, mode, kind: Kind::Dir.into(), ..Attr::default() };
    let could_search = match Acl::parse(&dir.acl) {
        Ok(Some(acl)) if !user.is_root() && user.uid != uid => {
            matches!(acl.check(user, &then, EXEC), Verdict::Granted)
        }
        _ => permissions::permits(tx, user, &Inode::new(then, Bytes::new()), EXEC)?,
    };
    if could_search {
        return Ok(true);
    }
    tx.find_inode(InodeNo(ino))?.map_or(Ok(false), |now| permissions::permits(tx, user, &now, EXEC))
}
