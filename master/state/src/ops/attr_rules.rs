//! Attribute rules that setattr and commit share: who may change mode, owner and times, and which privileges
//! a write clears.

use super::edits;
use crate::context::{ApplyContext, Caller};
use crate::kv::Tx;
use crate::permissions::{self, SET_GID, WRITE, acl};
use crate::rows::{Inode, OpResult, refused};
use dfs_proto::posix::attr::{CAPABILITY, FLAG_APPEND, FLAG_IMMUTABLE};
use dfs_proto::v1::{self, Cred, ErrorCode, Kind};

/// Sets the mode, owner and times that the client buffered with a file's data, as part of the commit.
pub fn set_with_bytes(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    inode: &mut Inode,
    op: &v1::SetAttr,
) -> OpResult<()> {
    let sets_more = op.size.is_some() || op.flags.is_some() || op.sets_policy();
    if op.by_handle || sets_more {
        return refused(ErrorCode::ErrorInvalid, "only mode, owner and times are set together with bytes");
    }
    check_flags(inode, op)?;
    check_owner(by.cred, inode, op)?;
    check_times(&s.tx, by.cred, inode, op)?;
    set_mode_and_owner(s, by, inode, op)?;
    set_times(s, inode, op)
}

pub(super) fn chowns(op: &v1::SetAttr) -> bool {
    op.uid.is_some() || op.gid.is_some()
}

pub(super) fn set_mode_and_owner(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    inode: &mut Inode,
    op: &v1::SetAttr,
) -> OpResult<()> {
    if (op.kill_priv || chowns(op)) && !inode.is_dir() {
        drop_privileges(s, by.cred, inode)?;
    }
    inode.attr.uid = op.uid.unwrap_or(inode.attr.uid);
    inode.attr.gid = op.gid.unwrap_or(inode.attr.gid);

    let Some(mode) = op.mode else { return Ok(()) };
    if op.removes_acl && inode.attr.has_acl {
        s.tx.delete_xattr(inode.ino(), acl::ACCESS)?;
        inode.attr.has_acl = false;
    }
    chmod(s, by.cred, inode, mode)
}

/// Sets the permission bits and updates the ACL to match.
fn chmod(s: &mut ApplyContext<'_>, cred: &Cred, inode: &mut Inode, mode: u32) -> OpResult<()> {
    let foreign = !cred.in_group_or_capable(&inode.attr);
    inode.attr.mode = mode & 0o7777 & if foreign { !SET_GID } else { !0 };
    if let Some(mut list) = acl::access_acl(&s.tx, inode)? {
        list.chmod(mode);
        s.tx.put_xattr(inode.ino(), acl::ACCESS, &list.encode())?;
    }
    Ok(())
}

pub(super) fn set_times(s: &mut ApplyContext<'_>, inode: &mut Inode, op: &v1::SetAttr) -> OpResult<()> {
    if op.atime_now {
        inode.attr.atime = Some(s.now);
    } else if op.atime.is_some() {
        inode.attr.atime = op.atime;
    }
    if op.mtime_now {
        inode.attr.mtime = Some(s.now);
    } else if op.mtime.is_some() {
        inode.attr.mtime = op.mtime;
        edits::note_explicit_time(s, inode)?;
    }
    Ok(())
}

/// Clears setuid, setgid and capabilities on a write or chown. See the kernel's
/// `setattr_should_drop_suidgid()`.
pub fn drop_privileges(s: &mut ApplyContext<'_>, writer: &Cred, inode: &mut Inode) -> OpResult<()> {
    drop_capability(s, inode)?;
    inode.attr.mode = writer.mode_without_privileges(&inode.attr);
    Ok(())
}

/// The same for a write or truncate: root keeps setuid and setgid, but capabilities are always cleared.
pub fn drop_privileges_unless_root(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    inode: &mut Inode,
) -> OpResult<()> {
    if permissions::is_root(by.cred) { drop_capability(s, inode) } else { drop_privileges(s, by.cred, inode) }
}

fn drop_capability(s: &mut ApplyContext<'_>, inode: &mut Inode) -> OpResult<()> {
    if inode.attr.has_capability {
        s.tx.delete_xattr(inode.ino(), CAPABILITY)?;
        inode.attr.has_capability = false;
    }
    Ok(())
}

fn times_set(op: &v1::SetAttr) -> bool {
    let atime = op.atime.is_some() && !op.atime_now;
    let mtime = op.mtime.is_some() && !op.mtime_now;
    // utimensat(2): if one time is omitted, "now" counts as an explicit time. A truncate sets only mtime to
    // "now".
    let one_now = op.atime_now != op.mtime_now && op.size.is_none();
    atime || mtime || one_now
}

pub(super) fn check_flags(inode: &Inode, op: &v1::SetAttr) -> OpResult<()> {
    let changes =
        op.mode.is_some() || op.uid.is_some() || op.gid.is_some() || op.sets_policy() || times_set(op);
    let touches = op.atime_now || op.mtime_now;
    let is_forbidden = (changes && inode.has_flag(FLAG_IMMUTABLE | FLAG_APPEND))
        || (touches && inode.has_flag(FLAG_IMMUTABLE))
        || (op.size.is_some() && inode.has_flag(FLAG_APPEND));
    if is_forbidden {
        return refused(ErrorCode::ErrorNotPermitted, "the immutable or append-only flag is set");
    }
    Ok(())
}

pub(super) fn check_owner(cred: &Cred, inode: &Inode, op: &v1::SetAttr) -> OpResult<()> {
    let attr = &inode.attr;
    let owner = cred.uid == attr.uid;
    let may_uid = op.uid.is_none_or(|uid| owner && uid == attr.uid);
    let may_gid = op.gid.is_none_or(|gid| owner && (gid == attr.gid || permissions::in_group(cred, gid)));
    let may_chown = may_uid && may_gid || cred.is_capable_of_chown(attr, op.uid, op.gid);
    if !may_chown {
        return refused(ErrorCode::ErrorNotPermitted, "chown is not allowed");
    }
    if op.uid == Some(u32::MAX) || op.gid == Some(u32::MAX) {
        return refused(ErrorCode::ErrorInvalid, "-1 is nobody's number");
    }

    // Any user may call chown(2) with neither uid nor gid, but it still clears privileges.
    let drops = op.kill_priv
        && op.size.is_none()
        && !inode.is_dir()
        && cred.mode_without_privileges(attr) != attr.mode;
    let changes_mode = op.mode.is_some() || drops;
    if changes_mode && !permissions::owns(cred, attr) {
        return refused(ErrorCode::ErrorNotPermitted, "the mode is the owner's to change");
    }
    if op.mode.is_some() && inode.kind() == Kind::Symlink {
        return refused(ErrorCode::ErrorNotSupported, "symlinks have no mode of their own");
    }
    Ok(())
}

pub(super) fn check_times(tx: &Tx<'_>, cred: &Cred, inode: &Inode, op: &v1::SetAttr) -> OpResult<()> {
    let mut given = [op.atime, op.mtime].into_iter().flatten();
    if given.any(|time| time.nanos >= 1_000_000_000) {
        return refused(ErrorCode::ErrorInvalid, "nanoseconds of a second or more");
    }
    if permissions::owns(cred, &inode.attr) {
        return Ok(());
    }
    if times_set(op) {
        return refused(ErrorCode::ErrorNotPermitted, "setting times is for the owner");
    }

    let authorised = op.size.is_some() || op.by_handle || op.uid.is_some() || op.gid.is_some();
    if (op.atime_now || op.mtime_now) && !authorised {
        return permissions::require(tx, cred, inode, WRITE);
    }
    Ok(())
}
