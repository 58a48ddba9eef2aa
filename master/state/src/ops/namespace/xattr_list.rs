//! The list of an inode's xattr names, and the limit on its length.
//!
//! To measure the list for each new name would take quadratic time. So from level 8, an inode with many names
//! stores an upper bound of its length. The bound leaves out ACLs that were set since the last measurement,
//! and may include names that other operations have removed. It only ever saves a measurement: a name is
//! refused by the rows alone.

use crate::context::ApplyContext;
use crate::keys;
use crate::kv::Tx;
use crate::permissions::acl;
use crate::rows::{Inode, OpResult, corrupt, refused};
use dfs_proto::limits::{XATTR_LIST_MAX, XATTR_NAME_MAX};
use dfs_proto::v1::ErrorCode;
use dfs_proto::{FeatureLevel, InodeNo};
use std::io;

/// Fewer names are cheap to measure, so the rows of ordinary inodes have no bound.
const MANY_NAMES: usize = 8;
/// Up to this bound, both ACLs and any further name fit.
const ROOMY: usize = XATTR_LIST_MAX - length_of(acl::ACCESS) - length_of(acl::DEFAULT) - (XATTR_NAME_MAX + 1);

/// A name is listed with a zero byte after it.
const fn length_of(name: &[u8]) -> usize {
    name.len() + 1
}

/// The names of an inode's xattrs, in order.
pub fn names(tx: &Tx<'_>, ino: InodeNo) -> io::Result<Vec<Vec<u8>>> {
    let mut names = Vec::new();
    for key in tx.keys(&keys::xattrs(ino), usize::MAX)? {
        match keys::xattr_name(&key) {
            Some((name, 0)) => names.push(name.to_vec()),
            Some(_) => {}
            None => return Err(corrupt(&key, "an attribute's key without a part")),
        }
    }
    Ok(names)
}

/// Whether a name can be added without a measurement.
pub fn surely_has_room(inode: &Inode) -> bool {
    (1..=ROOMY).contains(&(inode.xattr_list_bound as usize))
}

/// Counts a name that is about to be added, or refuses it. The caller stores the inode.
pub fn add(s: &ApplyContext<'_>, inode: &mut Inode, name: &[u8]) -> OpResult<()> {
    if surely_has_room(inode) {
        inode.xattr_list_bound += length_of(name) as u32;
        return Ok(());
    }

    let names = names(&s.tx, inode.ino())?;
    let length = length_of(name) + names.iter().map(|name| length_of(name)).sum::<usize>();
    if length > XATTR_LIST_MAX {
        return refused(ErrorCode::ErrorNoSpace, "the inode has too many attributes");
    }

    let is_stored = names.len() >= MANY_NAMES && s.level() >= FeatureLevel::V8;
    inode.xattr_list_bound = if is_stored { length as u32 } else { 0 };
    Ok(())
}

/// Counts the removal of a name that is no ACL's.
pub const fn remove(inode: &mut Inode, name: &[u8]) {
    inode.xattr_list_bound = inode.xattr_list_bound.saturating_sub(length_of(name) as u32);
}
