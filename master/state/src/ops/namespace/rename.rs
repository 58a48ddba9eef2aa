//! rename(2) with RENAME_NOREPLACE, RENAME_EXCHANGE and RENAME_WHITEOUT, in the order of do_renameat2() and
//! vfs_rename() of the kernel.

use super::remove::{check_expected, lose_name};
use super::trash::Deletion;
use super::{adoption, create};
use crate::context::{ApplyContext, Caller, check_name, directory, is_dots};
use crate::kv::Tx;
use crate::ops::history::{placement, succession};
use crate::ops::object_lock;
use crate::permissions::{self, EXEC, WRITE};
use crate::rows::{Inode, OpResult, refused};
use crate::usage::depth;
use dfs_proto::InodeNo;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, ErrorCode};

/// Bounds a rename's walk up the directory tree. Far above the depth that `PATH_MAX` allows.
const DEPTH_MAX: usize = 1 << 20;

/// Both ends of a rename, looked up.
struct Ends {
    from: InodeNo,
    to: InodeNo,
    moved: Inode,
    /// The inode that the new name refers to.
    target: Option<Inode>,
}

pub fn rename(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::Rename) -> OpResult<Body> {
    if op.no_replace && op.exchange {
        return refused(ErrorCode::ErrorInvalid, "RENAME_NOREPLACE with RENAME_EXCHANGE");
    }
    if op.whiteout && op.exchange {
        return refused(ErrorCode::ErrorInvalid, "RENAME_WHITEOUT with RENAME_EXCHANGE");
    }

    let from = directory(&s.tx, InodeNo(op.parent))?;
    permissions::require(&s.tx, by.cred, &from, EXEC)?;
    let to =
        if op.new_parent == op.parent { from.clone() } else { directory(&s.tx, InodeNo(op.new_parent))? };
    permissions::require(&s.tx, by.cred, &to, EXEC)?;
    check_name(&op.name)?;
    check_name(&op.new_name)?;

    if is_dots(&op.name) || is_dots(&op.new_name) {
        return Err(ErrorCode::ErrorBusy.into());
    }

    let moved = s.find(from.ino(), &op.name)?;
    let target = s.find(to.ino(), &op.new_name)?;
    by.expects(moved.as_ref(), |behind| behind.ino)?;
    by.expects(target.as_ref(), |behind| behind.replaced)?;

    let Some(moved) = moved else { return Err(ErrorCode::ErrorNotFound.into()) };
    if op.no_replace && target.is_some() {
        return Err(ErrorCode::ErrorExists.into());
    }
    if op.exchange && target.is_none() {
        return Err(ErrorCode::ErrorNotFound.into());
    }

    let moved = s.named(&moved)?;
    let target = target.map(|dentry| s.named(&dentry)).transpose()?;
    if let Some(target) = &target {
        by.expects_unchanged(target)?;
    }
    check_expected(op.expected, target.as_ref())?;
    if let Some(original) = op.original {
        check_expected(op.original, s.tx.find_inode(InodeNo(original.ino))?.as_ref())?;
    }

    let ends = Ends { from: from.ino(), to: to.ino(), moved, target };
    check_loops(&s.tx, &ends, op.exchange)?;
    if ends.target.as_ref().is_some_and(|target| target.ino() == ends.moved.ino()) {
        // Both names refer to one inode: POSIX requires a no-op.
        return Ok(Body::Renamed(v1::Renamed { moved: Some(ends.moved.attr), ..v1::Renamed::default() }));
    }

    check_permissions(s, by, &from, &to, &ends, op.exchange)?;
    for moving in std::iter::once(&ends.moved).chain(ends.target.as_ref().filter(|_| op.exchange)) {
        object_lock::before_move(moving)?;
    }
    if ends.moved.is_dir() {
        depth::check_move(s, ends.moved.ino(), ends.from, ends.to)?;
    }
    if let Some(target) = ends.target.as_ref().filter(|target| op.exchange && target.is_dir()) {
        depth::check_move(s, target.ino(), ends.to, ends.from)?;
    }

    for file in std::iter::once(&ends.moved).chain(&ends.target) {
        placement::before_move(s, file)?;
    }

    if op.exchange {
        return exchange(s, by, op, ends);
    }

    let whiteout = if op.whiteout { Some(create::whiteout(s, by, &from)?) } else { None };
    replace(s, by, op, ends, whiteout.as_ref())
}

/// A directory must not become its own ancestor.
fn check_loops(tx: &Tx<'_>, ends: &Ends, exchange: bool) -> OpResult<()> {
    if ends.from == ends.to {
        return Ok(());
    }
    if ends.moved.is_dir() && is_at_or_above(tx, ends.moved.ino(), ends.to)? {
        return refused(ErrorCode::ErrorInvalid, "a directory cannot move below itself");
    }

    if let Some(target) = &ends.target
        && target.is_dir()
        && target.attr.size > 0
        && is_at_or_above(tx, target.ino(), ends.from)?
    {
        let code = if exchange { ErrorCode::ErrorInvalid } else { ErrorCode::ErrorNotEmpty };
        return refused(code, "the new name is a directory above the old one");
    }
    Ok(())
}

/// Whether `dir` is `below` or one of its ancestors.
fn is_at_or_above(tx: &Tx<'_>, dir: InodeNo, below: InodeNo) -> OpResult<bool> {
    let mut at = below;
    for _ in 0..DEPTH_MAX {
        if at == dir {
            return Ok(true);
        }
        if at == InodeNo::ROOT {
            return Ok(false);
        }

        // A removed directory has no ancestors; its ".." is stale.
        match tx.find_inode(at)? {
            Some(inode) if inode.attr.nlink > 0 => at = InodeNo(inode.attr.parent),
            _ => return Ok(false),
        }
    }

    refused(ErrorCode::ErrorLoop, "the directories are too deep")
}

fn check_permissions(
    s: &ApplyContext<'_>,
    by: &Caller<'_>,
    from: &Inode,
    to: &Inode,
    ends: &Ends,
    exchange: bool,
) -> OpResult<()> {
    permissions::may_remove(&s.tx, by.cred, from, &ends.moved)?;
    match &ends.target {
        None => permissions::may_add(&s.tx, by.cred, to)?,
        Some(target) => {
            permissions::may_remove(&s.tx, by.cred, to, target)?;
            match (ends.moved.is_dir(), target.is_dir()) {
                (true, false) if !exchange => return Err(ErrorCode::ErrorNotDir.into()),
                (false, true) if !exchange => return Err(ErrorCode::ErrorIsDir.into()),
                _ => {}
            }
        }
    }

    if ends.from != ends.to {
        // A directory that changes its parent changes its "..".
        let exchanged = ends.target.as_ref().filter(|_| exchange);
        for dir in [Some(&ends.moved), exchanged].into_iter().flatten().filter(|inode| inode.is_dir()) {
            permissions::require(&s.tx, by.cred, dir, WRITE)?;
        }
    }

    match &ends.target {
        Some(target) if !exchange && target.is_dir() && target.attr.size > 0 => {
            Err(ErrorCode::ErrorNotEmpty.into())
        }
        _ => Ok(()),
    }
}

fn exchange(s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::Rename, ends: Ends) -> OpResult<Body> {
    let Ends { from, to, mut moved, target } = ends;
    let Some(mut target) = target else { return Err(ErrorCode::ErrorNotFound.into()) };
    s.unindex(moved.ino(), from, &op.name);
    s.unindex(target.ino(), to, &op.new_name);
    s.put_dentry(from, &op.name, &target);
    s.put_dentry(to, &op.new_name, &moved);

    let moved_dir = u32::from(moved.is_dir());
    let target_dir = u32::from(target.is_dir());
    let now = s.now;
    s.update(from, |dir| {
        if from != to {
            dir.attr.nlink = dir.attr.nlink + target_dir - moved_dir;
        }
        dir.modified(now);
    })?;

    if from != to {
        s.update(to, |dir| {
            dir.attr.nlink = dir.attr.nlink + moved_dir - target_dir;
            dir.modified(now);
        })?;
    }

    succession::exchanged(s, by, op, &mut moved, &mut target)?;

    // Neither inode is the other's parent, which was refused as a loop. So these rows differ from the
    // parents' rows.
    let is_adopting = arrive(s, &mut moved, from, to)? | arrive(s, &mut target, to, from)?;
    Ok(Body::Renamed(v1::Renamed { moved: Some(moved.attr), replaced: Some(target.attr), is_adopting }))
}

/// Writes an inode that has its new name. Returns whether its entries remain to be adopted.
fn arrive(s: &mut ApplyContext<'_>, inode: &mut Inode, from: InodeNo, to: InodeNo) -> OpResult<bool> {
    if inode.is_dir() {
        inode.attr.parent = to.get();
    }
    inode.attr.renamed(s.now, s.level());

    let dir = s.tx.inode(to)?;
    let is_adopting = adoption::arrived(s, inode, &dir.attr, from == to)?;
    s.tx.put_inode(inode);
    Ok(is_adopting)
}

/// `whiteout`: the inode that takes the old name.
fn replace(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    op: &v1::Rename,
    ends: Ends,
    whiteout: Option<&Inode>,
) -> OpResult<Body> {
    let Ends { from, to, mut moved, target } = ends;
    s.unindex(moved.ino(), from, &op.name);
    if let Some(whiteout) = whiteout {
        s.put_dentry(from, &op.name, whiteout);
    } else {
        let key = s.dentry_key(from, &op.name);
        s.tx.delete(key);
    }

    s.put_dentry(to, &op.new_name, &moved);
    let now = s.now;
    let moved_dir = u32::from(moved.is_dir());
    let replaced_dir = u32::from(target.as_ref().is_some_and(Inode::is_dir));
    let added = u64::from(target.is_none());
    let leaves = |dir: &mut Inode| {
        dir.attr.size -= u64::from(whiteout.is_none());
        dir.attr.nlink -= moved_dir;
        dir.modified(now);
    };

    let arrives = |dir: &mut Inode| {
        dir.attr.size += added;
        dir.attr.nlink = dir.attr.nlink + moved_dir - replaced_dir;
    };
    if from == to {
        s.update(from, |dir| {
            leaves(dir);
            arrives(dir);
        })?;
    } else {
        s.update(from, leaves)?;
        s.update(to, |dir| {
            arrives(dir);
            dir.modified(now);
        })?;
    }

    let mut target = target;
    if let Some(target) = &mut target {
        lose_name(s, target, to, &op.new_name, &Deletion::by_rename(by.cred))?;
        s.tx.put_inode(target);
    }
    succession::renamed(s, by, op, &mut moved, target.as_ref())?;

    let replaced = target.map(|target| target.attr);
    let is_adopting = arrive(s, &mut moved, from, to)?;
    Ok(Body::Renamed(v1::Renamed { moved: Some(moved.attr), replaced, is_adopting }))
}
