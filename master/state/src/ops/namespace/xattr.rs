//! Extended attributes (xattrs): namespaces and permissions follow the kernel's xattr_permission(), and ACLs
//! stay in step with the mode.

use super::storage_policy::Policy;
use super::xattr_list;
use crate::context::{ApplyContext, Caller, entry};
use crate::keys;
use crate::kv::Tx;
use crate::ops::{edits, object_lock};
use crate::permissions::acl::{self, Acl};
use crate::permissions::{self, READ, SET_GID, STICKY, WRITE};
use crate::rows::{Inode, OpResult, refused};
use dfs_proto::InodeNo;
use dfs_proto::limits::{XATTR_NAME_MAX, XATTR_VALUE_MAX};
use dfs_proto::posix::attr::{CAPABILITY, FLAG_APPEND, FLAG_IMMUTABLE};
use dfs_proto::posix::capabilities::Capability;
use dfs_proto::tree::EDITS_XATTR;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, Cred, ErrorCode, Kind};
use std::io;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Space {
    User,
    Trusted,
    Security,
    AccessAcl,
    DefaultAcl,
}

fn space_of(name: &[u8]) -> OpResult<Space> {
    if name.len() > XATTR_NAME_MAX {
        return refused(ErrorCode::ErrorRange, "the attribute's name is too long");
    }
    if name.contains(&0) {
        return refused(ErrorCode::ErrorInvalid, "an attribute's name with a zero byte");
    }

    let spaces =
        [(b"user.".as_slice(), Space::User), (b"trusted.", Space::Trusted), (b"security.", Space::Security)];
    for (prefix, space) in spaces {
        if let Some(rest) = name.strip_prefix(prefix) {
            return if rest.is_empty() { Err(ErrorCode::ErrorInvalid.into()) } else { Ok(space) };
        }
    }

    match name {
        acl::ACCESS => Ok(Space::AccessAcl),
        acl::DEFAULT => Ok(Space::DefaultAcl),
        _ => refused(ErrorCode::ErrorNotSupported, "attributes are user., trusted., security. or POSIX ACLs"),
    }
}

/// Only files and directories carry user attributes: the permission bits of the others mean something else.
fn carries_user_attributes(inode: &Inode) -> bool {
    inode.is_file() || inode.is_dir()
}

/// Whether the caller may read this attribute.
pub fn may_read(tx: &Tx<'_>, cred: &Cred, inode: &Inode, name: &[u8]) -> OpResult<()> {
    match space_of(name)? {
        Space::User if !carries_user_attributes(inode) => Err(ErrorCode::ErrorNoData.into()),
        Space::User => permissions::require(tx, cred, inode, READ),
        Space::Trusted if !permissions::is_root(cred) => Err(ErrorCode::ErrorNoData.into()),
        Space::Trusted | Space::Security | Space::AccessAcl | Space::DefaultAcl => Ok(()),
    }
}

fn may_write(tx: &Tx<'_>, cred: &Cred, inode: &Inode, space: Space, name: &[u8]) -> OpResult<()> {
    let is_spared = object_lock::spares_xattr(inode, name);
    if inode.has_flag(FLAG_IMMUTABLE | FLAG_APPEND) && !is_spared {
        return refused(ErrorCode::ErrorNotPermitted, "the immutable or append-only flag is set");
    }

    let forbidden = match space {
        Space::User if !carries_user_attributes(inode) => true,
        Space::User if is_spared => !permissions::permits(tx, cred, inode, WRITE)?,
        Space::User => {
            let sticky_dir = inode.is_dir() && inode.attr.mode & STICKY != 0;
            if sticky_dir && !permissions::owns(cred, &inode.attr) {
                return Err(ErrorCode::ErrorNotPermitted.into());
            }
            return permissions::require(tx, cred, inode, WRITE);
        }
        Space::Security if name == CAPABILITY => !cred.is_capable(Capability::Setfcap, &inode.attr),
        Space::Trusted | Space::Security => !permissions::is_root(cred),
        Space::AccessAcl | Space::DefaultAcl if inode.kind() == Kind::Symlink => {
            return refused(ErrorCode::ErrorNotSupported, "symlinks have no ACL");
        }
        Space::AccessAcl | Space::DefaultAcl => !permissions::owns(cred, &inode.attr),
    };
    if forbidden { Err(ErrorCode::ErrorNotPermitted.into()) } else { Ok(()) }
}

pub fn set(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::SetXattr) -> OpResult<Body> {
    if let Some(change) = &op.lock {
        return object_lock::change(s, by, InodeNo(op.ino), change);
    }

    let space = space_of(&op.name)?;
    if op.value.len() > XATTR_VALUE_MAX {
        return Err(ErrorCode::ErrorTooBig.into());
    }

    let mut inode = s.tx.inode(InodeNo(op.ino))?;
    by.expects_unchanged(&inode)?;
    may_write(&s.tx, by.cred, &inode, space, &op.name)?;
    if let Some(policy) = Policy::named(&op.name)? {
        return policy.set(s, by, op);
    }

    match space {
        Space::AccessAcl => set_access_acl(s, by, &mut inode, Acl::parse(&op.value)?)?,
        Space::DefaultAcl => set_default_acl(s, &mut inode, Acl::parse(&op.value)?)?,
        Space::User | Space::Trusted | Space::Security => set_plain(s, &mut inode, op)?,
    }

    inode.changed(s.now);
    s.tx.put_inode(&inode);
    Ok(entry(&inode, false))
}

fn set_plain(s: &mut ApplyContext<'_>, inode: &mut Inode, op: &v1::SetXattr) -> OpResult<()> {
    let exists = s.tx.get(&keys::xattr(inode.ino(), &op.name, 0))?.is_some();
    if op.create && exists {
        return Err(ErrorCode::ErrorExists.into());
    }
    if op.replace && !exists {
        return Err(ErrorCode::ErrorNoData.into());
    }

    if !exists {
        xattr_list::add(s, inode, &op.name)?;
    }

    s.tx.put_xattr(inode.ino(), &op.name, &op.value)?;
    inode.attr.has_capability |= op.name.as_ref() == CAPABILITY;
    inode.attr.bare = false;
    Ok(())
}

/// An access ACL sets the mode, and is not stored if it is equivalent to the mode. See the kernel's
/// `posix_acl_update_mode()`.
fn set_access_acl(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    inode: &mut Inode,
    list: Option<Acl>,
) -> OpResult<()> {
    if let Some(list) = &list {
        inode.attr.mode = inode.attr.mode & !0o777 | list.mode();
        if !by.cred.in_group_or_capable(&inode.attr) {
            inode.attr.mode &= !SET_GID;
        }
    }
    let kept = list.filter(|list| !list.is_minimal());
    inode.attr.has_acl = kept.is_some();
    put_acl(s, inode.ino(), acl::ACCESS, kept)
}

fn set_default_acl(s: &mut ApplyContext<'_>, inode: &mut Inode, list: Option<Acl>) -> OpResult<()> {
    if !inode.is_dir() && list.is_some() {
        return refused(ErrorCode::ErrorAccess, "only directories have a default ACL");
    }
    inode.attr.has_default_acl = list.is_some();
    put_acl(s, inode.ino(), acl::DEFAULT, list)
}

fn put_acl(s: &mut ApplyContext<'_>, ino: InodeNo, name: &[u8], list: Option<Acl>) -> OpResult<()> {
    match list {
        Some(list) => s.tx.put_xattr(ino, name, &list.encode())?,
        None => {
            s.tx.delete_xattr(ino, name)?;
        }
    }
    Ok(())
}

pub fn remove(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::RemoveXattr) -> OpResult<Body> {
    let space = space_of(&op.name)?;
    let mut inode = s.tx.inode(InodeNo(op.ino))?;
    by.expects_unchanged(&inode)?;

    if op.name.as_ref() == CAPABILITY && !inode.has_flag(FLAG_IMMUTABLE | FLAG_APPEND) {
        // The right to write or to chown suffices, since either would clear the capability too.
        let capable = |capability| by.cred.is_capable(capability, &inode.attr);
        if !capable(Capability::Setfcap) && !capable(Capability::Chown) {
            permissions::require(&s.tx, by.cred, &inode, WRITE)?;
        }
    } else {
        may_write(&s.tx, by.cred, &inode, space, &op.name)?;
    }

    if let Some(policy) = Policy::named(&op.name)? {
        return policy.remove(s, by, inode.ino());
    }

    let found = s.tx.delete_xattr(inode.ino(), &op.name)?;
    match space {
        // Linux returns no error, since the mode counts as an ACL. Nothing changes.
        Space::AccessAcl | Space::DefaultAcl if !found => return Ok(entry(&inode, false)),
        Space::AccessAcl => inode.attr.has_acl = false,
        Space::DefaultAcl => inode.attr.has_default_acl = false,
        Space::User | Space::Trusted | Space::Security if !found => return Err(ErrorCode::ErrorNoData.into()),
        Space::User | Space::Trusted | Space::Security => xattr_list::remove(&mut inode, &op.name),
    }

    inode.attr.has_capability &= op.name.as_ref() != CAPABILITY;
    inode.changed(s.now);
    s.tx.put_inode(&inode);
    Ok(entry(&inode, false))
}

/// The value of an attribute.
pub fn value(tx: &Tx<'_>, inode: &Inode, name: &[u8]) -> OpResult<Option<Vec<u8>>> {
    match name {
        dfs_proto::object_lock::XATTR => Ok(object_lock::shown(inode)),
        EDITS_XATTR => Ok(edits::shown(inode)),
        _ => match Policy::named(name)? {
            Some(policy) => Ok(policy.value(&inode.attr)),
            None => Ok(tx.xattr(inode.ino(), name)?),
        },
    }
}

/// The names that the caller may see.
pub fn visible_names(tx: &Tx<'_>, cred: &Cred, ino: InodeNo) -> io::Result<Vec<Vec<u8>>> {
    let mut names = xattr_list::names(tx, ino)?;
    names.retain(|name| permissions::is_root(cred) || !name.starts_with(b"trusted."));
    Ok(names)
}
