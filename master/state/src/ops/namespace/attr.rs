//! Setattr: chmod, chown, truncate, utimensat and chattr, checked in the order of the kernel's
//! notify_change() and setattr_prepare().

use crate::context::{ApplyContext, Caller, entry};
use crate::kv::Tx;
use crate::ops::attr_rules::{
    check_flags, check_owner, check_times, chowns, drop_privileges_unless_root, set_mode_and_owner, set_times,
};
use crate::ops::chunks::forms;
use crate::ops::data::{self, replication_factor};
use crate::ops::object_lock;
use crate::permissions::{self, WRITE};
use crate::rows::{FLAGS_MODIFIABLE, Inode, OpResult, refused};
use dfs_proto::InodeNo;
use dfs_proto::limits::{CHUNK_SIZE_MAX, CHUNK_SIZE_MIN, REPLICAS_MAX};
use dfs_proto::object_lock::FLAG_PINNED;
use dfs_proto::posix::attr::{FLAG_APPEND, FLAG_IMMUTABLE};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, Cred, ErrorCode, Kind};

pub fn set_attr(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::SetAttr) -> OpResult<Body> {
    let mut inode = s.tx.inode(InodeNo(op.ino))?;
    let op = &v1::SetAttr { flags: op.flags.map(|flags| flags | inode.attr.flags & FLAG_PINNED), ..*op };
    if !object_lock::spares_policy(s, &inode, op) {
        object_lock::before_set_attr(s, by, &mut inode, op)?;
        if !by.begun {
            by.expects_unchanged(&inode)?;
            check_flags(&inode, op)?;
        }
    }

    check_size(&s.tx, by, &inode, op)?;
    check_owner(by.cred, &inode, op)?;
    check_times(&s.tx, by.cred, &inode, op)?;
    check_policy(by.cred, &inode, op)?;

    if let Some(size) = op.size {
        // An intermediate step must not extend a file that another operation has truncated further.
        let size = if by.goes_on { size.min(inode.attr.size) } else { size };
        data::resize(s, &mut inode, size)?;
        inode.attr.mtime = Some(s.now);
    }

    if op.size.is_some() && !op.kill_priv && !chowns(op) {
        drop_privileges_unless_root(s, by, &mut inode)?;
    }
    set_mode_and_owner(s, by, &mut inode, op)?;
    set_times(s, &mut inode, op)?;
    inode.attr.flags = op.flags.unwrap_or(inode.attr.flags);
    inode.attr.replicas = op.replicas.unwrap_or(inode.attr.replicas);
    inode.attr.min_replicas = op.min_replicas.unwrap_or(inode.attr.min_replicas);
    inode.attr.chunk_size = op.chunk_size.unwrap_or(inode.attr.chunk_size);
    forms::set_policy(s, &mut inode.attr, op)?;
    inode.changed(s.now);

    let changes_redundancy = op.replicas.is_some() || op.sets_form();
    if changes_redundancy && inode.mapped.get() > 0 {
        replication_factor::note(s, &inode);
    }
    s.tx.put_inode(&inode);
    Ok(entry(&inode, false))
}

fn check_size(tx: &Tx<'_>, by: &Caller<'_>, inode: &Inode, op: &v1::SetAttr) -> OpResult<()> {
    if op.size.is_none() {
        return Ok(());
    }
    match inode.kind() {
        Kind::File => {}
        Kind::Dir => return Err(ErrorCode::ErrorIsDir.into()),
        Kind::Unspecified | Kind::Symlink | Kind::Char | Kind::Block | Kind::Fifo | Kind::Socket => {
            return refused(ErrorCode::ErrorInvalid, "only files have a size to set");
        }
    }
    if op.by_handle || by.begun { Ok(()) } else { permissions::require(tx, by.cred, inode, WRITE) }
}

/// Checks a change of the chattr(1) flags or the storage policy.
fn check_policy(cred: &Cred, inode: &Inode, op: &v1::SetAttr) -> OpResult<()> {
    let needs_owner = op.flags.is_some() || op.sets_policy();
    if needs_owner && !permissions::owns(cred, &inode.attr) {
        return refused(ErrorCode::ErrorNotPermitted, "only the owner may change this");
    }

    if let Some(flags) = op.flags {
        let changed = flags ^ inode.attr.flags;
        let supports_flags = inode.is_file() || inode.is_dir();
        if !supports_flags || changed & !FLAGS_MODIFIABLE != 0 {
            return refused(ErrorCode::ErrorNotSupported, "this inode cannot have these flags");
        }
        if changed & (FLAG_APPEND | FLAG_IMMUTABLE) != 0 && !permissions::is_root(cred) {
            return refused(ErrorCode::ErrorNotPermitted, "these flags are for root");
        }
    }

    let sizes = CHUNK_SIZE_MIN..=CHUNK_SIZE_MAX;
    let has_too_many_replicas =
        op.replicas.max(op.min_replicas).is_some_and(|replicas| replicas > REPLICAS_MAX);
    let has_invalid_chunk_size = op.chunk_size.is_some_and(|size| size != 0 && !sizes.contains(&size));
    if has_too_many_replicas || has_invalid_chunk_size {
        return refused(ErrorCode::ErrorInvalid, "replicas or chunk size out of range");
    }
    Ok(())
}
