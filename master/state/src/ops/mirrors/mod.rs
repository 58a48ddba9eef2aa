//! Mirrors in the state machine: the claim and the row of a target. `docs/design/history.md` has the design.
//!
//! ```text
//!   directory ──claim──▶ mirroring ──save──▶ promoting ──save──▶ promoted ──claim──▶ mirroring
//!                        └──────────── fenced ───────┘
//! ```

pub mod fence;
pub(crate) mod holds;
pub mod report;
pub(crate) mod settings;

use crate::context::{ApplyContext, Caller};
use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::rows::{Inode, OpResult, refused};
use crate::usage::policy;
use dfs_proto::v1::mirror_row::State;
use dfs_proto::v1::{
    ErrorCode, MirrorChange, MirrorClaim, MirrorFence, MirrorRow, TreeChange, TreeReport, mirror_change,
    tree_change,
};
use dfs_proto::{FeatureLevel, InodeNo};
use prost::Message;
use std::io;

/// The most targets of a cluster. Confined identities leave half of them to others.
const TARGETS_MAX: usize = 256;
/// A row's cursor has a name for each level of the tree.
const CURSOR_BYTES_MAX: usize = 1 << 20;
const ROW_BYTES_MAX: usize = 16 << 10;

pub(crate) fn key(dir: InodeNo, state: State) -> Vec<u8> {
    keys::key(tag::MIRROR, &[u64::from(state == State::Promoted), dir.get()], &[])
}

/// The row of a target that is not promoted.
///
/// # Errors
/// The store's.
pub fn row(tx: &Tx<'_>, dir: InodeNo) -> io::Result<Option<MirrorRow>> {
    tx.row(&key(dir, State::Mirroring))
}

pub(crate) fn change(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    dir: Inode,
    change: &MirrorChange,
    outer: &TreeChange,
) -> OpResult<TreeReport> {
    if !by.cred.is_root() {
        return refused(ErrorCode::ErrorNotPermitted, "a mirror needs an identity that may act as root");
    }
    policy::require_owner(by, &dir)?;

    match (&change.op, &outer.op) {
        (Some(mirror_change::Op::Claim(op)), None) => claim(s, by, &dir, op, &change.identity)?,
        (Some(mirror_change::Op::Save(row)), None) => save(s, by, dir.ino(), row)?,
        (Some(mirror_change::Op::Hold(hold)), Some(tree_change::Op::CreateSnapshot(op))) => {
            return holds::take(s, by, dir, op, &change.identity, hold.lag_max_s);
        }
        (Some(mirror_change::Op::Hold(_)), Some(tree_change::Op::DeleteSnapshot(name))) => {
            holds::release(s, by, dir, name, &change.identity)?;
        }
        (Some(mirror_change::Op::Store(list)), None) => settings::store(s, by, dir.ino(), list)?,
        (Some(mirror_change::Op::Apply(op)), _) => settings::apply(s, by, &dir, outer, *op)?,
        _ => return refused(ErrorCode::ErrorNotSupported, "a change this master does not know"),
    }
    Ok(TreeReport::default())
}

fn claim(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    dir: &Inode,
    op: &MirrorClaim,
    identity: &str,
) -> OpResult<()> {
    let fence = MirrorFence { dir: dir.attr.ino, session: by.session.get() };
    let present = s.tree().mirror_fences.iter_mut().find(|present| present.dir == fence.dir);
    let first = match (present, &op.first) {
        (None, Some(first)) => first,
        (None, None) => return refused(ErrorCode::ErrorNotFound, "the directory is not a mirror's target"),
        (Some(_), Some(_)) => {
            return refused(ErrorCode::ErrorExists, "the directory is another mirror's target");
        }
        (Some(present), None) => {
            *present = fence;
            return Ok(());
        }
    };

    if dir.attr.size > 0 && !first.has_own_files {
        return Err(ErrorCode::ErrorNotEmpty.into());
    }

    let others: Vec<_> = s.tree().mirror_fences.iter().map(|other| InodeNo(other.dir)).collect();
    let limit = if by.root == InodeNo::ROOT { TARGETS_MAX } else { TARGETS_MAX / 2 };
    if others.len() >= limit {
        return refused(ErrorCode::ErrorNoSpace, format!("the cluster has {limit} mirror targets"));
    }
    if s.directories.ancestry(&s.tx, others)?.iter().any(|(above, _)| *above == dir.ino()) {
        return refused(ErrorCode::ErrorExists, "the directory contains another mirror's target");
    }

    s.tree().uses_mirrors = true;
    s.tree().mirror_fences.push(fence);
    s.tx.delete(key(dir.ino(), State::Promoted));
    let identity = identity.to_owned();
    put(
        s,
        by,
        dir.ino(),
        MirrorRow { identity, state: State::Mirroring.into(), confined_to: 0, ..first.clone() },
    )
}

fn save(s: &mut ApplyContext<'_>, by: &Caller<'_>, dir: InodeNo, new: &MirrorRow) -> OpResult<()> {
    let fence = MirrorFence { dir: dir.get(), session: by.session.get() };
    if !s.tree().mirror_fences.contains(&fence) {
        return fence::lost_claim();
    }

    let MirrorRow { identity, confined_to, .. } = row(&s.tx, dir)?.unwrap_or_default();
    if new.state() == State::Promoted {
        s.tree().mirror_fences.retain(|other| *other != fence);
        s.tx.delete(key(dir, State::Mirroring));
    }
    put(s, by, dir, MirrorRow { identity, confined_to, ..new.clone() })
}

fn put(s: &mut ApplyContext<'_>, by: &Caller<'_>, dir: InodeNo, mut row: MirrorRow) -> OpResult<()> {
    let progress = row.progress.as_ref().filter(|_| row.state() != State::Promoted);
    let cursor_bytes = progress.map_or(0, |progress| progress.cursor.len());
    if row.encoded_len() > ROW_BYTES_MAX + cursor_bytes.min(CURSOR_BYTES_MAX) {
        return refused(ErrorCode::ErrorTooBig, "the mirror's state is too large");
    }

    if s.level() >= FeatureLevel::V8 {
        if by.root != InodeNo::ROOT {
            row.confined_to = by.root.get();
        }
        settings::delete_unused(&mut s.tx, dir, &row)?;
    }

    s.tx.put_row(key(dir, row.state()), &row);
    Ok(())
}

/// Refuses the removal of a target, and forgets a promoted one.
pub(crate) fn before_removal(s: &mut ApplyContext<'_>, inode: &Inode) -> OpResult<()> {
    if !inode.is_dir() || !fence::is_in_use(&s.cluster) {
        return Ok(());
    }
    if s.tree().mirror_fences.iter().any(|fence| fence.dir == inode.attr.ino) {
        return Err(fence::refusal().into());
    }

    let promoted = key(inode.ino(), State::Promoted);
    if s.tx.get(&promoted)?.is_some() {
        s.tx.delete(promoted);
        settings::delete_unused(&mut s.tx, inode.ino(), &MirrorRow::default())?;
    }
    Ok(())
}
