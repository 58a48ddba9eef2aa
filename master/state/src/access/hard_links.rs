//! Protected hard links: the rule of Linux's `fs.protected_hardlinks`, for clients without a kernel in front.
//!
//! A file counts in each quota that holds a name of it. A stranger's link could thus stop its owner's writes.

use crate::kv::{Kv, Tx};
use crate::permissions::{self, READ, WRITE};
use dfs_proto::InodeNo;
use dfs_proto::v1::{Cred, Link};
use std::io;

/// Whether the rule refuses a link.
///
/// # Errors
/// The store's.
pub fn is_protected(kv: &dyn Kv, cred: &Cred, link: &Link) -> io::Result<bool> {
    let tx = Tx::new(kv);
    let Some(file) = tx.find_inode(InodeNo(link.ino))? else { return Ok(false) };

    let is_allowed = permissions::owns(cred, &file.attr)
        || (file.attr.is_safe_to_link() && permissions::permits(&tx, cred, &file, READ | WRITE)?);
    Ok(!is_allowed)
}
