//! POSIX ACL storage: an ACL is kept in an xattr if it says more than the mode.

use crate::kv::Tx;
use crate::rows::Inode;
use std::io;

pub use dfs_proto::posix::acl::{ACCESS, Acl, Acls, DEFAULT, Verdict};

/// The inode's access ACL, if it says more than the mode.
pub fn access_acl(tx: &Tx<'_>, inode: &Inode) -> io::Result<Option<Acl>> {
    load(tx, inode, inode.attr.has_acl, ACCESS)
}

/// The default ACL, which new entries of the directory inherit.
pub fn default_acl(tx: &Tx<'_>, inode: &Inode) -> io::Result<Option<Acl>> {
    load(tx, inode, inode.attr.has_default_acl, DEFAULT)
}

fn load(tx: &Tx<'_>, inode: &Inode, present: bool, name: &[u8]) -> io::Result<Option<Acl>> {
    if !present {
        return Ok(None);
    }
    let value = tx.xattr(inode.ino(), name)?.unwrap_or_default();
    match Acl::parse(&value) {
        Ok(Some(acl)) => Ok(Some(acl)),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("inode {} has an ACL that cannot be read", inode.ino()),
        )),
    }
}
