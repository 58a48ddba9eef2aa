//! The fence of a mirror's target: only the session that has claimed it may change its tree (I24).
//!
//! A mirror's session can change nothing without a claim. So one that was displaced, or has expired, does no
//! harm after a promotion.
//!
//! A mirror's changes ignore the immutable and append-only flags, but not Object Lock. They make no trash
//! entries and raise no alert. For that reason only an admin may claim a directory that has files.

use crate::access::parent_index;
use crate::context::ApplyContext;
use crate::keys::{self, NO_PARENT};
use crate::kv::{Kv, Tx, at_one_moment};
use crate::rows::{OpResult, answered, refused};
use crate::usage::Directories;
use dfs_proto::mirror::{SESSION_NAME, SNAPSHOT_PREFIX};
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, ClusterRow, ErrorCode, MirrorFence, mirror_change, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo, SessionId};
use std::io;

#[must_use]
pub fn refusal() -> FsError {
    FsError::new(ErrorCode::ErrorReadOnly, "a mirror's target is read-only until `dfs mirror promote`")
}

pub(super) fn is_in_use(cluster: &ClusterRow) -> bool {
    cluster.tree.as_ref().is_some_and(|tree| tree.uses_mirrors)
}

pub(super) fn all(cluster: &ClusterRow) -> &[MirrorFence] {
    cluster.tree.as_ref().map_or(&[], |tree| &tree.mirror_fences)
}

/// The fence of the target that contains an inode under any of its names.
fn find(
    tx: &Tx<'_>,
    directories: &mut Directories,
    cluster: &ClusterRow,
    ino: InodeNo,
) -> io::Result<Option<MirrorFence>> {
    let fence_at = |dir: InodeNo| all(cluster).iter().copied().find(|fence| fence.dir == dir.get());
    if all(cluster).is_empty() {
        return Ok(None);
    }

    let mut parents = Vec::new();
    while let Some(dir) = parent_index::next_parent(tx, ino, parents.last().copied().unwrap_or(NO_PARENT))? {
        parents.push(dir);
    }

    // A program must not go on writing to a file that a rollback has removed.
    if parents.is_empty() && ino != InodeNo::ROOT {
        return Ok(parent_index::last_ancestors(tx, ino)?.into_iter().find_map(fence_at));
    }

    let above = directories.ancestry(tx, parents)?;
    Ok(fence_at(ino).or_else(|| above.into_iter().find_map(|(dir, _)| fence_at(dir))))
}

/// The same in the applied state.
///
/// # Errors
/// The store's.
pub fn around(kv: &dyn Kv, ino: InodeNo) -> io::Result<Option<MirrorFence>> {
    at_one_moment(kv, |kv| {
        let tx = Tx::new(kv);
        find(&tx, &mut Directories::default(), &tx.row(&keys::cluster())?.unwrap_or_default(), ino)
    })
}

/// Whether a session may buffer changes of an inode.
///
/// # Errors
/// The store's.
pub fn check_writable(kv: &dyn Kv, session: SessionId, ino: InodeNo) -> io::Result<FsResult<()>> {
    at_one_moment(kv, |kv| {
        let tx = Tx::new(kv);
        let Some(cluster) = tx.row(&keys::cluster())?.filter(is_in_use) else { return Ok(Ok(())) };
        match find(&tx, &mut Directories::default(), &cluster, ino)? {
            Some(fence) if fence.session == session.get() => Ok(Ok(())),
            Some(_) => Ok(Err(refusal())),
            None => answered(check_not_a_mirror(&tx, session)),
        }
    })
}

fn check_not_a_mirror(tx: &Tx<'_>, session: SessionId) -> OpResult<()> {
    if tx.find_session(session)?.is_some_and(|row| row.client == SESSION_NAME) {
        lost_claim()
    } else {
        Ok(())
    }
}

pub(super) fn lost_claim() -> OpResult<()> {
    refused(ErrorCode::ErrorReadOnly, "the mirror has lost its claim on the target")
}

pub(crate) fn contains(s: &mut ApplyContext<'_>, ino: InodeNo) -> io::Result<bool> {
    Ok(find(&s.tx, &mut s.directories, &s.cluster, ino)?.is_some())
}

/// Refuses another session's change of a target. Returns whether a mirror changes its own.
pub(crate) fn check(s: &mut ApplyContext<'_>, session: SessionId, op: &Op) -> OpResult<bool> {
    if !is_in_use(&s.cluster) {
        return Ok(false);
    }

    let changed: Vec<InodeNo> = match op {
        Op::Tree(change) => return check_tree_change(s, session, change).map(|()| false),
        Op::Commit(commit) if commit.only_decides() => Vec::new(),
        Op::SetAttr(set) if only_sets_policy(set) => Vec::new(),
        Op::Create(create) => vec![InodeNo(create.parent)],
        _ => op.describe().names().map(|name| name.parent).chain(op.describe().changes).collect(),
    };

    let mut inside = 0;
    for ino in &changed {
        match find(&s.tx, &mut s.directories, &s.cluster, *ino)? {
            Some(fence) if fence.session == session.get() => inside += 1,
            Some(_) => return Err(refusal().into()),
            None => check_not_a_mirror(&s.tx, session)?,
        }
    }

    // A mirror's removals bypass the trash and the alerts, so it must bring no other files into its target.
    if inside > 0 && inside < changed.len() {
        return Err(ErrorCode::ErrorCrossDevice.into());
    }
    Ok(inside > 0)
}

fn only_sets_policy(set: &v1::SetAttr) -> bool {
    let v1::SetAttr { ino, replicas, min_replicas, chunk_size, erasure, tier, classes, .. } = *set;
    *set == v1::SetAttr {
        ino,
        replicas,
        min_replicas,
        chunk_size,
        erasure,
        tier,
        classes,
        ..v1::SetAttr::default()
    }
}

/// Others may set quotas and retentions, and have snapshots of the whole target.
fn check_tree_change(s: &mut ApplyContext<'_>, session: SessionId, change: &v1::TreeChange) -> OpResult<()> {
    let dir = InodeNo(change.ino);
    let fence = find(&s.tx, &mut s.directories, &s.cluster, dir)?;
    if change.mirror.is_none() && fence.is_none_or(|fence| fence.session != session.get()) {
        check_not_a_mirror(&s.tx, session)?;
    }

    let Some(fence) = fence else { return Ok(()) };
    let is_below = fence.dir != dir.get();
    // The leader tries a change as session 0 before it raises a barrier for it.
    let is_stranger = fence.session != session.get() && session.get() != 0;

    let mirror_op = change.mirror.as_ref().and_then(|mirror| mirror.op.as_ref());
    let is_refused = match &change.op {
        _ if matches!(mirror_op, Some(mirror_change::Op::Apply(_))) => is_stranger,
        // The mirror could not remove a directory that has a snapshot.
        Some(tree_change::Op::CreateSnapshot(op)) => {
            is_below || (is_stranger && op.name.starts_with(SNAPSHOT_PREFIX.as_bytes()))
        }
        Some(tree_change::Op::DeleteSnapshot(name)) => {
            if super::row(&s.tx, dir)?.is_some_and(|row| row.needs_snapshot(name)) {
                return refused(ErrorCode::ErrorNotPermitted, "the directory's mirror needs this snapshot");
            }
            false
        }
        Some(tree_change::Op::SetSchedule(keep)) => {
            is_below && keep.hourly.max(keep.daily).max(keep.weekly) > 0
        }
        Some(_) => false,
        None => is_below,
    };
    if is_refused { Err(refusal().into()) } else { Ok(()) }
}
