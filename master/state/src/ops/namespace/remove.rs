//! Unlink and rmdir. An inode that loses its last name becomes an orphan, which `orphan.rs` frees later.

use super::orphan::{self, Orphan};
use crate::access::parent_index;
use crate::context::{ApplyContext, Caller, check_name, directory};
use crate::ops::history::alert_snapshots;
use crate::ops::namespace::trash;
use crate::ops::restore::kept_settings;
use crate::ops::{mirrors, object_lock};
use crate::permissions::{self, EXEC};
use crate::rows::{Inode, OpResult, refused};
use dfs_proto::InodeNo;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, ErrorCode};

pub fn unlink(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::Unlink) -> OpResult<Body> {
    let mut parent = directory(&s.tx, InodeNo(op.parent))?;
    permissions::require(&s.tx, by.cred, &parent, EXEC)?;
    check_name(&op.name)?;

    match (op.name.as_ref(), op.directory) {
        (b"." | b"..", false) => return Err(ErrorCode::ErrorIsDir.into()),
        (b".", true) => return Err(ErrorCode::ErrorInvalid.into()),
        (b"..", true) => return Err(ErrorCode::ErrorNotEmpty.into()),
        _ => {}
    }

    let dentry = s.find(parent.ino(), &op.name)?;
    by.expects(dentry.as_ref(), |behind| behind.ino)?;
    let Some(dentry) = dentry else { return Err(ErrorCode::ErrorNotFound.into()) };

    let mut victim = s.named(&dentry)?;
    by.expects_unchanged(&victim)?;
    check_expected(op.expected, Some(&victim))?;
    object_lock::before_removal(s, &mut victim)?;
    permissions::may_remove(&s.tx, by.cred, &parent, &victim)?;

    match (op.directory, victim.is_dir()) {
        (true, false) => return Err(ErrorCode::ErrorNotDir.into()),
        (false, true) => return Err(ErrorCode::ErrorIsDir.into()),
        (true, true) if victim.attr.size > 0 => return Err(ErrorCode::ErrorNotEmpty.into()),
        _ => {}
    }

    let tally = trash::count(s, &mut parent, &victim, op.removal);
    let deletion =
        trash::Deletion { by: by.cred, removal: op.removal, directory_mtime: parent.attr.mtime, tally };
    let key = s.dentry_key(parent.ino(), &op.name);
    s.tx.delete(key);
    parent.attr.loses_entry(victim.is_dir(), s.now);
    s.tx.put_inode(&parent);
    lose_name(s, &mut victim, parent.ino(), &op.name, &deletion)?;
    s.tx.put_inode(&victim);
    Ok(Body::Unlinked(v1::Unlinked { attr: Some(victim.attr) }))
}

/// Checks the condition of a removal or a replacement against what has the name.
pub fn check_expected(expected: Option<v1::InodeVersion>, found: Option<&Inode>) -> OpResult<()> {
    let found = found.map(|inode| v1::InodeVersion { ino: inode.attr.ino, version: inode.attr.version });
    if expected.is_some() && expected != found {
        return refused(ErrorCode::ErrorConflict, "the file has been changed or replaced");
    }
    Ok(())
}

/// Drops one link of the inode. The caller writes the inode.
pub fn lose_name(
    s: &mut ApplyContext<'_>,
    inode: &mut Inode,
    dir: InodeNo,
    name: &[u8],
    deletion: &trash::Deletion<'_>,
) -> OpResult<()> {
    mirrors::before_removal(s, inode)?;
    if inode.attr.has_snapshots {
        alert_snapshots::pass_up(s, inode, dir)?;
    }
    kept_settings::keep(s, inode)?;
    trash::record(s, inode, dir, name, deletion)?;
    s.unindex(inode.ino(), dir, name);
    inode.attr.loses_name(s.now);
    if inode.attr.nlink == 0 {
        orphan::put(s, inode.ino(), Orphan::Unlinked);
        parent_index::orphaned(s, inode.ino(), dir)?;
    }
    Ok(())
}
