//! Tree operations: dispatches the commands of level 4, and makes every other command maintain history and
//! usage.

use crate::context::{ApplyContext, Caller};
use crate::history;
use crate::keys::tag;
use crate::ops::history::{charge, handovers, placement, preserve, release, snapshots, trim, versions};
use crate::ops::mirrors;
use crate::ops::namespace::{adoption, trash};
use crate::ops::restore::{identity_roots, kept_settings};
use crate::rows::{OpResult, refused};
use crate::usage::{self, accounting, policy};
use dfs_proto::InodeNo;
use dfs_proto::v1::{self, ErrorCode, TreeReport, command, system, tree_change, tree_step};

pub fn change(s: &mut ApplyContext<'_>, by: &Caller<'_>, change: &v1::TreeChange) -> OpResult<TreeReport> {
    use tree_change::Op;

    if !s.cluster.tree.as_ref().is_some_and(|tree| tree.ready) {
        return Err(usage::still_counting().into());
    }

    let inode = s.tx.inode(InodeNo(change.ino))?;
    if let Some(mirror) = &change.mirror {
        return mirrors::change(s, by, inode, mirror, change);
    }

    match &change.op {
        Some(Op::CreateSnapshot(op)) => return snapshots::create(s, by, inode, op),
        Some(Op::PurgeTrash(op)) => return trash::purge(s, op, Some((by.cred, by.root))),
        Some(Op::DeleteSnapshot(name)) => {
            mirrors::holds::note_deletion(s, inode.ino(), name)?;
            snapshots::delete(s, by, inode, name)?;
        }
        Some(Op::LockSnapshot(op)) => snapshots::lock(s, by, &inode, op)?,
        Some(Op::SetSchedule(op)) => policy::set_schedule(s, by, &inode, *op)?,
        Some(Op::SetQuota(_)) if change.settings_of != 0 => {
            kept_settings::restore(s, by, &inode, InodeNo(change.settings_of))?;
        }
        Some(Op::SetQuota(op)) => match change.settings_from {
            Some(key) => usage::removed_settings::restore(s, by, &inode, key)?,
            None => policy::set_quota(s, by, &inode, change, *op)?,
        },
        Some(Op::SetTrash(op)) => policy::set_trash(s, by, &inode, op.seconds)?,
        Some(Op::TakePlace(op)) => identity_roots::take_place(s, by, &inode, *op)?,
        Some(Op::MarkCopy(op)) => usage::links::copies::mark(s, by, inode, *op)?,
        Some(Op::SetAuditOpens(on)) => policy::set_audit_opens(s, by, &inode, *on)?,
        Some(Op::SetVersions(count)) => versions::set(s, by, inode, *count)?,
        Some(Op::KeepVersion(op)) => return versions::closed(s, inode, op.before_restore),
        None => return refused(ErrorCode::ErrorNotSupported, "a change this master does not know"),
    }

    Ok(TreeReport::default())
}

pub fn step(s: &mut ApplyContext<'_>, step: &v1::TreeStep) -> OpResult<TreeReport> {
    match &step.op {
        Some(tree_step::Op::CountUsage(op)) => usage::recount::step(s, *op)?,
        Some(tree_step::Op::ReviewCharges(op)) => accounting::review_charges(s, op)?,
        Some(tree_step::Op::ReleaseHistory(_)) => release::step(s)?,
        Some(tree_step::Op::IndexTrash(op)) => history::trash::index::step(s, op.notes_paths)?,
        Some(tree_step::Op::ExpireHandovers(op)) => handovers::expire(s, *op)?,
        Some(tree_step::Op::Adopt(op)) => adoption::step(s, op)?,
        Some(tree_step::Op::PlaceVersions(_)) => placement::step(s)?,
        Some(tree_step::Op::PurgeTrash(op)) => return trash::purge(s, op, None),
        Some(tree_step::Op::TrimHistory(op)) => {
            let entries = trim::step(s, op)?;
            return trash::purge(s, &entries, None);
        }
        None => return refused(ErrorCode::ErrorNotSupported, "a command this master does not know"),
    }
    Ok(TreeReport::default())
}

/// Runs a command's operation, and derives history rows and usage from the rows that it changes. `cluster`:
/// the row before it.
///
/// If a snapshot needs one of these rows, the operation is rolled back and runs again once the row is
/// preserved. An extent thus never loses its last user in between.
pub fn run_tracked<T>(
    s: &mut ApplyContext<'_>,
    cluster: &v1::ClusterRow,
    command: &v1::Command,
    operation: impl Fn(&mut ApplyContext<'_>) -> OpResult<T>,
) -> OpResult<T> {
    let Some(tree) = cluster.tree.as_ref().filter(|_| !only_relocates(command) && !only_counts(command))
    else {
        return operation(s);
    };
    let has_snapshots = tree.snapshots > 0 && !only_corrects(command);
    let is_tracked = |key: &[u8]| {
        (has_snapshots || matches!(key.first(), Some(&(tag::INODE | tag::XATTR | tag::PARENT))))
            && history::keys::owner_of(key).is_some()
    };

    let mut preserved_cluster = None;
    loop {
        let start = s.tx.savepoint();
        let result = operation(s)?;
        let changes = s.tx.changes_since(start, is_tracked)?;

        // Rows that were preserved for a snapshot stay valid if the operation then deletes it.
        let is_first_run = preserved_cluster.is_none();
        if !has_snapshots || preserve::is_complete(&mut s.tx, tree, &changes, is_first_run)? {
            charge::changes_since(s, start, command)?;
            accounting::account(s, &changes, command)?;
            return Ok(result);
        }

        s.tx.rollback_to(start);
        s.cluster = preserved_cluster.unwrap_or_else(|| cluster.clone());
        preserve::rows(s, &changes)?;
        charge::changes_since(s, start, command)?;
        preserved_cluster = Some(s.cluster.clone());
    }
}

/// Compaction rewrites slices in place, for live files and snapshots alike.
fn only_relocates(command: &v1::Command) -> bool {
    matches!(&command.body, Some(command::Body::System(v1::System { op: Some(system::Op::Relocate(_)) })))
}

/// A recount changes nothing that a snapshot shows.
fn only_counts(command: &v1::Command) -> bool {
    let Some(command::Body::System(system)) = &command.body else { return false };
    matches!(&system.op, Some(system::Op::TreeStep(v1::TreeStep { op: Some(tree_step::Op::CountUsage(_)) })))
}

/// A repair corrects what snapshots see too, unless it creates a name in `/lost+found`.
fn only_corrects(command: &v1::Command) -> bool {
    let Some(command::Body::System(v1::System { op: Some(system::Op::Mend(op)) })) = &command.body else {
        return false;
    };
    !op.faults.iter().any(|fault| matches!(fault.what, Some(v1::fault::What::Nameless(_))))
}
