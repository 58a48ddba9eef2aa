//! Creation of inodes and names: create, mknod, mkdir, symlink, O_TMPFILE and link.

use super::adoption;
use super::orphan::{self, Orphan};
use crate::access::parent_index;
use crate::context::{ApplyContext, Caller, check_name, directory, entry, is_dots};
use crate::history::coverage;
use crate::keys;
use crate::ops::session;
use crate::permissions::acl::{self, Acls};
use crate::permissions::{self, EXEC};
use crate::rows::{Inode, OpResult, refused};
use crate::usage::depth;
use bytes::Bytes;
use dfs_proto::limits::{LINK_MAX, PATH_MAX};
use dfs_proto::posix::attr::{FLAG_APPEND, FLAG_IMMUTABLE, FLAG_NOATIME};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, ErrorCode, Kind};
use dfs_proto::{FeatureLevel, InodeNo};

pub fn create(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::Create) -> OpResult<Body> {
    let mut parent = directory(&s.tx, InodeNo(op.parent))?;
    permissions::require(&s.tx, by.cred, &parent, EXEC)?;
    if !op.anonymous {
        check_new_name(&op.name)?;
        if let Some(dentry) = s.find(parent.ino(), &op.name)? {
            // The client has already reported an asynchronous create as successful.
            by.expects(Some(&dentry), |_| 0)?;
            return existing(s, op, &dentry);
        }
    }

    permissions::may_add(&s.tx, by.cred, &parent)?;
    check_kind(by, op)?;
    if op.kind() == Kind::Dir {
        depth::check_mkdir(s, parent.ino())?;
    }

    let inode = create_unnamed(s, by, &parent, op)?;
    if op.anonymous {
        orphan::put(s, inode.ino(), Orphan::Anonymous);
        parent_index::orphaned(s, inode.ino(), parent.ino())?;
    } else {
        s.put_dentry(parent.ino(), &op.name, &inode);
        parent.attr.gains_entry(inode.is_dir(), s.now);
        s.tx.put_inode(&parent);
    }

    let dir_version = if op.anonymous { 0 } else { parent.attr.version };
    Ok(Body::Entry(v1::Entry { attr: Some(inode.attr), created: true, dir_version }))
}

fn check_new_name(name: &[u8]) -> OpResult<()> {
    check_name(name)?;
    if is_dots(name) { Err(ErrorCode::ErrorExists.into()) } else { Ok(()) }
}

/// Handles an existing name: `O_CREAT` without `O_EXCL` returns the regular file, and everything else fails.
fn existing(s: &ApplyContext<'_>, op: &v1::Create, dentry: &v1::DentryRow) -> OpResult<Body> {
    if op.exclusive || op.kind() != Kind::File {
        return Err(ErrorCode::ErrorExists.into());
    }
    let inode = s.named(dentry)?;
    match inode.kind() {
        Kind::File => Ok(entry(&inode, false)),
        Kind::Dir => Err(ErrorCode::ErrorIsDir.into()),
        Kind::Unspecified | Kind::Symlink | Kind::Char | Kind::Block | Kind::Fifo | Kind::Socket => {
            Err(ErrorCode::ErrorExists.into())
        }
    }
}

fn check_kind(by: &Caller<'_>, op: &v1::Create) -> OpResult<()> {
    match op.kind() {
        Kind::Unspecified => return refused(ErrorCode::ErrorInvalid, "no kind of file is named"),
        Kind::Symlink if op.target.is_empty() => {
            return refused(ErrorCode::ErrorNotFound, "an empty symlink");
        }
        Kind::Symlink if op.target.len() >= PATH_MAX => return Err(ErrorCode::ErrorNameTooLong.into()),
        Kind::Symlink if op.target.contains(&0) => {
            return refused(ErrorCode::ErrorInvalid, "a symlink with a zero byte");
        }
        // A character device 0:0 is an overlayfs whiteout. It gives access to no device, so any user may
        // create it.
        Kind::Char if op.rdev != 0 && !permissions::is_root(by.cred) => {
            return Err(ErrorCode::ErrorNotPermitted.into());
        }
        Kind::Block if !permissions::is_root(by.cred) => return Err(ErrorCode::ErrorNotPermitted.into()),
        Kind::File | Kind::Dir | Kind::Symlink | Kind::Char | Kind::Block | Kind::Fifo | Kind::Socket => {}
    }

    if op.anonymous && op.kind() != Kind::File {
        return refused(ErrorCode::ErrorInvalid, "only a file can go without a name");
    }
    Ok(())
}

/// Creates an overlayfs whiteout, a character device 0:0. The caller adds the directory entry.
pub fn whiteout(s: &mut ApplyContext<'_>, by: &Caller<'_>, parent: &Inode) -> OpResult<Inode> {
    create_unnamed(s, by, parent, &v1::Create { kind: Kind::Char.into(), ..v1::Create::default() })
}

/// Creates an inode with its ACLs. It has no name yet.
fn create_unnamed(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    parent: &Inode,
    op: &v1::Create,
) -> OpResult<Inode> {
    let (inode, acls) = new_inode(s, by, parent, op)?;
    for (name, list) in acls.iter() {
        s.tx.put_xattr(inode.ino(), name, &list.encode())?;
    }
    s.tx.put_inode(&inode);
    s.cluster.files += 1;
    Ok(inode)
}

/// Builds the new inode and its ACLs, and allocates its number.
fn new_inode(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    parent: &Inode,
    op: &v1::Create,
) -> OpResult<(Inode, Acls)> {
    let ino = session::number_for(s, by)?;
    let mut attr = parent.attr.newborn(by.cred, op, ino.get(), s.now);
    // Clients do not predict this: they create synchronously in a directory with flags.
    if s.level() >= FeatureLevel::V2 && matches!(op.kind(), Kind::File | Kind::Dir) {
        attr.flags = parent.attr.flags & FLAG_NOATIME;
    }

    let inherited = if op.kind() == Kind::Symlink { None } else { acl::default_acl(&s.tx, parent)? };
    let acls = match inherited {
        Some(default) => parent.attr.bequeath_acl(&default, by.cred, op, &mut attr),
        None => Acls::default(),
    };

    let target = if op.kind() == Kind::Symlink { op.target.clone() } else { Bytes::new() };
    Ok((
        Inode { coverage: coverage::of_new_inode(s.cluster.tree.as_ref()), ..Inode::new(attr, target) },
        acls,
    ))
}

pub fn link(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::Link) -> OpResult<Body> {
    let mut inode = s.tx.inode(InodeNo(op.ino))?;
    let mut parent = directory(&s.tx, InodeNo(op.new_parent))?;
    permissions::require(&s.tx, by.cred, &parent, EXEC)?;
    check_new_name(&op.new_name)?;
    if s.find(parent.ino(), &op.new_name)?.is_some() {
        return Err(ErrorCode::ErrorExists.into());
    }

    permissions::may_add(&s.tx, by.cred, &parent)?;
    // An upload is locked before it gets its name.
    let is_locked_upload = inode.attr.nlink == 0 && inode.object_lock.is_some();
    if (inode.has_flag(FLAG_APPEND | FLAG_IMMUTABLE) && !is_locked_upload) || inode.is_dir() {
        return Err(ErrorCode::ErrorNotPermitted.into());
    }

    if inode.attr.nlink == 0 {
        // Only an O_TMPFILE inode may get a name; an unlinked one may not.
        if orphan::find(s, inode.ino())? != Some(Orphan::Anonymous) {
            return Err(ErrorCode::ErrorNotFound.into());
        }
        orphan::delete(s, inode.ino());
    }

    // A mirror gives a file one more name during a pass.
    if inode.attr.nlink >= LINK_MAX + u32::from(s.tx.is_mirroring) {
        return Err(ErrorCode::ErrorTooManyLinks.into());
    }

    // A file without a name was made for its place, with the settings that its maker has chosen.
    let may_adopt = inode.attr.nlink > 0 && !inode.attr.has_protection_of(&parent.attr);
    let names_there = keys::all_with(keys::parent(inode.ino(), parent.ino(), &[]));
    let is_from_elsewhere = may_adopt && s.tx.collect(&names_there, 1, |_, _| Ok(()))?.is_empty();

    inode.attr.nlink += 1;
    inode.changed(s.now);
    s.put_dentry(parent.ino(), &op.new_name, &inode);
    if may_adopt {
        adoption::arrived(s, &mut inode, &parent.attr, !is_from_elsewhere)?;
    }
    s.tx.put_inode(&inode);
    parent.attr.gains_entry(false, s.now);
    s.tx.put_inode(&parent);
    Ok(entry(&inode, false))
}
