//! Protected hard links: the rule of Linux's `fs.protected_hardlinks`, for clients without a kernel in front.
//!
//! A file counts in the quotas above each of its names. A stranger's link could thus stop its owner's writes.

use crate::kv::{Kv, Tx};
use crate::permissions::{self, READ, WRITE};
use dfs_proto::InodeNo;
use dfs_proto::posix::credentials::{GROUP_EXEC, SET_GID, SET_UID};
use dfs_proto::v1::{Cred, Link};
use std::io;

/// Whether the rule refuses a link.
///
/// # Errors
/// The store's.
pub fn is_protected(kv: &dyn Kv, cred: &Cred, link: &Link) -> io::Result<bool> {
    let tx = Tx::new(kv);
    let Some(file) = tx.find_inode(InodeNo(link.ino))? else { return Ok(false) };

    let mode = file.attr.mode;
    let is_privileged = mode & SET_UID != 0 || mode & (SET_GID | GROUP_EXEC) == SET_GID | GROUP_EXEC;
    let is_plain = file.is_file() && !is_privileged;
    let is_allowed = permissions::owns(cred, &file.attr)
        || (is_plain && permissions::permits(&tx, cred, &file, READ | WRITE)?);
    Ok(!is_allowed)
}
