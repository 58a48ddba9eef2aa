//! Stranded writes: what a directory had accepted, but never mirrored, when it became a target itself.
//!
//! A *kept* snapshot has the directory as it was then. The rollback that follows ends in a *common* snapshot, and
//! the changes from that to the kept one are the stranded writes.
//!
//! Both stay until a person deletes the first, so the list depends on neither the row nor the retention.

use crate::error::{Refusal, Result};
use crate::plan::names::{Name, Role, closest_snapshot};
use crate::site::{ROOT, Site, Snapshot, Survey};
use dfs_client::history::{Change, Difference, History};
use dfs_proto::v1::TreeSetting;

#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Stranded {
    /// Oldest first.
    pub kept: Vec<Kept>,
    /// The quotas and schedules that had changed before the latest failback. One without limits was removed.
    pub settings: Vec<TreeSetting>,
}

/// A snapshot with stranded writes.
#[derive(Debug)]
#[non_exhaustive]
pub struct Kept {
    pub snapshot: String,
    pub created_ms: u64,
    pub basis: Basis,
    pub changes: Vec<Change>,
}

/// What a kept snapshot was compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Basis {
    /// The last state that both sites had.
    CommonPass,
    /// The earliest later pass, so the list also has files that the other site has changed or removed.
    LaterPass,
    /// Nothing yet: any of its files may be stranded.
    None,
}

/// The mirror's snapshots with one of some roles, oldest first.
fn with_roles<'s>(found: &'s Survey, roles: &[Role]) -> Vec<(Name, &'s Snapshot)> {
    let parsed = found.snapshots.iter().filter_map(|(name, snapshot)| Some((Name::parse(name)?, snapshot)));
    let mut all: Vec<_> = parsed.filter(|(name, _)| roles.contains(&name.role)).collect();
    // The numbers of their roots rise with each snapshot, whatever the clock does.
    all.sort_by_key(|(_, snapshot)| snapshot.root.ino);
    all
}

/// The kept snapshot of a mirror that neither a rollback nor a pass has followed yet.
pub(crate) fn awaiting_rollback(found: &Survey, id: u32) -> Option<Name> {
    let all = with_roles(found, &[Role::Kept, Role::Common, Role::Complete, Role::Partial]);
    let (newest, _) = all.into_iter().rfind(|(name, _)| name.id == id)?;
    (newest.role == Role::Kept).then_some(newest)
}

fn basis<'s>(found: &'s Survey, name: Name, kept: &Snapshot) -> Option<(Basis, &'s Snapshot)> {
    if let Some(common) = found.snapshots.get(&name.with(Role::Common)) {
        return Some((Basis::CommonPass, common));
    }

    if let Some(row) = &found.row
        && awaiting_rollback(found, row.id) == Some(name)
        && let Some(base) = row.base.as_ref().and_then(|base| found.snapshots.get(closest_snapshot(base)))
    {
        return Some((Basis::CommonPass, base));
    }

    let passes = with_roles(found, &[Role::Complete, Role::Partial]);
    let (_, later) = passes.into_iter().find(|(_, pass)| pass.root.ino > kept.root.ino)?;
    Some((Basis::LaterPass, later))
}

/// A name that another file has taken counts as modified. `changes` are in the order of their paths.
fn merge_replacements(changes: &mut Vec<Change>) {
    changes.dedup_by(|new, old| {
        let is_replaced = old.path == new.path && old.difference == Difference::Removed;
        if is_replaced {
            std::mem::swap(old, new);
        }
        if is_replaced && old.renamed_from.is_none() {
            old.difference = Difference::Modified;
        }
        is_replaced
    });
}

/// Needs nothing from the other site.
pub async fn stranded(target: &Site) -> Result<Stranded> {
    let found = target.survey().await?;
    let all_kept = with_roles(&found, &[Role::Kept]);
    if found.row.is_none() && all_kept.is_empty() {
        return Err(Refusal::NoMirror.into());
    }

    let list = found.row.as_ref().and_then(|row| row.settings?.stranded);
    let mut stranded = Stranded { kept: Vec::new(), settings: target.stored_settings(list).await? };
    let history = History { client: &target.client, cred: &ROOT };
    for (name, kept) in all_kept {
        let (basis, mut changes) = match basis(&found, name, kept) {
            Some((basis, other)) => (basis, history.changes(other.root, kept.root).await?),
            None => (Basis::None, Vec::new()),
        };

        merge_replacements(&mut changes);
        if basis == Basis::LaterPass {
            // Most are files that the other site has added.
            changes.retain(|change| change.difference != Difference::Removed);
        }
        stranded.kept.push(Kept { snapshot: name.to_string(), created_ms: kept.created_ms, basis, changes });
    }
    Ok(stranded)
}
