//! Permission checks: mode bits, ACLs, the sticky bit, and the immutable and append-only flags, in the order
//! of Linux (fs/namei.c: inode_permission, may_create, may_delete). Uid 0 has every capability. Other callers
//! have those in their credentials, over the inodes that their user namespace maps.

pub(crate) mod acl;

use super::kv::Tx;
use super::rows::{Inode, OpError, OpResult, refused};
use dfs_proto::v1::{Attr, Cred, ErrorCode};
use std::io;

pub use dfs_proto::posix::attr::{FLAG_APPEND, FLAG_IMMUTABLE, STICKY};
pub use dfs_proto::posix::credentials::SET_GID;
pub use dfs_proto::posix::permissions::{EXEC, READ, WRITE};

pub fn is_root(cred: &Cred) -> bool {
    cred.is_root()
}

pub fn in_group(cred: &Cred, gid: u32) -> bool {
    cred.in_group(gid)
}

/// Whether the caller owns the inode or has `CAP_FOWNER`.
pub fn owns(cred: &Cred, attr: &Attr) -> bool {
    cred.owns_or_capable(attr)
}

/// Whether mode and ACL let the caller do all of `mask`.
pub fn permits(tx: &Tx<'_>, cred: &Cred, inode: &Inode, mask: u32) -> io::Result<bool> {
    let list = if inode.attr.consults_acl(cred) { acl::access_acl(tx, inode)? } else { None };
    Ok(inode.attr.permits(cred, mask, list.as_ref()))
}

/// Refuses what mode, ACL or the immutable flag do not let the caller do.
pub fn require(tx: &Tx<'_>, cred: &Cred, inode: &Inode, mask: u32) -> OpResult<()> {
    if mask & WRITE != 0 && inode.has_flag(FLAG_IMMUTABLE) {
        return refused(ErrorCode::ErrorNotPermitted, "the immutable flag is set");
    }
    if permits(tx, cred, inode, mask)? { Ok(()) } else { Err(ErrorCode::ErrorAccess.into()) }
}

/// As [`require`], but the owner may read and write regardless of the mode, which the owner could change
/// anyway. The kernel's NFS server reopens a file for a writer that has made it read-only and keeps writing.
/// The client's kernel checks the permissions of programs.
pub fn require_or_own(tx: &Tx<'_>, cred: &Cred, inode: &Inode, mask: u32) -> OpResult<()> {
    match require(tx, cred, inode, mask) {
        Err(OpError::Refused(error))
            if error.code == ErrorCode::ErrorAccess && mask & EXEC == 0 && owns(cred, &inode.attr) =>
        {
            Ok(())
        }
        asked => asked,
    }
}

/// Whether an entry may be added to the directory.
pub fn may_add(tx: &Tx<'_>, cred: &Cred, dir: &Inode) -> OpResult<()> {
    if dir.attr.nlink == 0 {
        return refused(ErrorCode::ErrorNotFound, "the directory was removed");
    }
    require(tx, cred, dir, WRITE | EXEC)
}

/// Whether the victim's entry may be taken out of the directory.
pub fn may_remove(tx: &Tx<'_>, cred: &Cred, dir: &Inode, victim: &Inode) -> OpResult<()> {
    require(tx, cred, dir, WRITE | EXEC)?;
    let sticky = dir.attr.is_sticky_for(cred, &victim.attr);
    if sticky || dir.has_flag(FLAG_APPEND) || victim.has_flag(FLAG_APPEND | FLAG_IMMUTABLE) {
        return Err(ErrorCode::ErrorNotPermitted.into());
    }
    Ok(())
}
