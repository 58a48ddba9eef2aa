//! POSIX ACL storage: an ACL is kept in an xattr if it says more than the mode.

use crate::history::views;
use crate::kv::{Kv, Tx};
use crate::rows::Inode;
use dfs_proto::InodeNo;
use dfs_proto::v1::InodeAcls;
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

/// An inode's ACLs, which anyone who can reach it may read. None: it is gone.
///
/// # Errors
/// The store's.
pub fn acls_of(kv: &dyn Kv, ino: InodeNo) -> io::Result<Option<InodeAcls>> {
    views::read(kv, |kv| {
        let tx = Tx::new(kv);
        let Some(Inode { attr, .. }) = tx.find_inode(ino)? else { return Ok(None) };

        let access = if attr.has_acl { tx.xattr(ino, ACCESS)? } else { None };
        let default = if attr.has_default_acl { tx.xattr(ino, DEFAULT)? } else { None };
        Ok(Some(InodeAcls {
            ino: ino.get(),
            version: attr.version,
            access: access.unwrap_or_default().into(),
            default: default.unwrap_or_default().into(),
        }))
    })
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
