//! Scopes: a confined session may address an inode by number only if a path from its root leads there (I13).

use super::parent_index::{self, DEPTH_MAX, NO_PARENT};
use super::{former_roots, removed_paths};
use crate::history::views;
use crate::kv::{Kv, Tx};
use crate::permissions::{self, EXEC};
use crate::rows::{Inode, OpResult};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{Attr, ErrorCode, Kind, Scope, mutation};
use dfs_proto::{FsError, InodeNo};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// The most directories that one check reads, over all links of a file.
pub(super) const VISITS_MAX: usize = 16_384;

/// Where an inode is, relative to a scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Location {
    Inside,
    Outside,
    Missing,
}

/// The directories that earlier checks have found inside one scope, with their distances from its root.
/// It is valid while no directory moves or changes its permissions.
#[derive(Default)]
pub struct Reached {
    scope: Scope,
    distances: BTreeMap<InodeNo, usize>,
}

/// Whether a mutation with this result may have outdated a [`Reached`].
pub(crate) fn outdates_reached(result: &Body) -> bool {
    let is_dir = |attr: &Option<Attr>| attr.is_some_and(|attr| attr.kind() == Kind::Dir);
    match result {
        Body::Entry(entry) => !entry.created && is_dir(&entry.attr),
        Body::Renamed(renamed) => is_dir(&renamed.moved) || is_dir(&renamed.replaced),
        Body::Unlinked(_) | Body::Copied(_) | Body::Failure(_) => false,
        _ => true,
    }
}

/// The refusal of an inode outside the scope. It equals that of a missing one.
#[must_use]
pub fn refusal(ino: InodeNo) -> FsError {
    FsError::new(ErrorCode::ErrorStale, format!("inode {ino} does not exist"))
}

/// Locates an inode in the applied state.
///
/// # Errors
/// The store's.
pub fn locate(kv: &dyn Kv, scope: &Scope, ino: InodeNo) -> io::Result<Location> {
    locate_among(kv, scope, ino, &mut Reached::default())
}

/// The same for one of many inodes.
///
/// # Errors
/// The store's.
pub fn locate_among(kv: &dyn Kv, scope: &Scope, ino: InodeNo, reached: &mut Reached) -> io::Result<Location> {
    views::read(kv, |kv| {
        let tx = Tx::new(kv);
        let Some(inode) = tx.find_inode(ino)? else { return Ok(Location::Missing) };
        let is_inside = contains_among(&tx, scope, &inode, reached)?
            && !removed_paths::hides_old_entry(&tx, scope, &inode)?;
        Ok(if is_inside { Location::Inside } else { Location::Outside })
    })
}

pub(crate) fn contains(tx: &Tx<'_>, scope: &Scope, inode: &Inode) -> io::Result<bool> {
    contains_among(tx, scope, inode, &mut Reached::default())
}

fn contains_among(tx: &Tx<'_>, scope: &Scope, inode: &Inode, reached: &mut Reached) -> io::Result<bool> {
    if !inode.ino().is_live() {
        return super::view_scope::contains(tx, scope, inode.ino());
    }

    if reached.scope != *scope {
        *reached = Reached { scope: scope.clone(), distances: BTreeMap::new() };
    }
    let mut walk = Walk { tx, scope, visited: BTreeSet::new(), distances: &mut reached.distances };
    if inode.attr.ino == scope.root {
        return Ok(true);
    }
    if inode.attr.nlink == 0 {
        return Ok(walk.contained(inode)? && !removed_paths::hides_entry(tx, scope, inode)?);
    }
    if inode.is_dir() {
        return walk.reaches_root(InodeNo(inode.attr.parent));
    }

    let mut dir = NO_PARENT;
    while walk.visited.len() < VISITS_MAX
        && let Some(parent) = parent_index::next_parent(tx, inode.ino(), dir)?
    {
        if walk.reaches_root(parent)? {
            return Ok(true);
        }
        dir = parent;
    }
    Ok(false)
}

struct Walk<'w> {
    tx: &'w Tx<'w>,
    scope: &'w Scope,
    visited: BTreeSet<InodeNo>,
    distances: &'w mut BTreeMap<InodeNo, usize>,
}

impl Walk<'_> {
    /// The directory, if it exists and the scope's user may search it.
    fn searchable(&self, dir: InodeNo) -> io::Result<Option<Inode>> {
        let Some(dir) = self.tx.find_inode(dir)? else { return Ok(None) };
        let permits = self
            .scope
            .user
            .as_ref()
            .map_or(Ok(true), |user| permissions::permits(self.tx, user, &dir, EXEC))?;
        Ok(permits.then_some(dir))
    }

    fn reaches_root(&mut self, mut dir: InodeNo) -> io::Result<bool> {
        // A later walk must end where a failed one has been, as it does without the distances.
        let is_first = self.visited.is_empty();
        let mut path = Vec::new();
        for _ in 0..DEPTH_MAX {
            if let Some(&rest) = self.distances.get(&dir)
                && is_first
                && path.len() + rest < DEPTH_MAX
            {
                self.distances.extend(path.into_iter().rev().zip(rest + 1..));
                return Ok(true);
            }

            // An earlier walk failed from here, or this is the cluster's root once more.
            if !self.visited.insert(dir) {
                break;
            }
            let Some(inode) = self.searchable(dir)? else { break };
            path.push(dir);
            if dir.get() == self.scope.root {
                self.distances.extend(path.into_iter().rev().zip(0..));
                return Ok(true);
            }
            dir = InodeNo(inode.attr.parent);
        }
        Ok(false)
    }

    /// Whether an orphan's last name was in the scope. The mode of a removed directory is unknown, so among
    /// users, only the orphan's owner passes one.
    fn contained(&self, orphan: &Inode) -> io::Result<bool> {
        let passes_all = self.scope.user.as_ref().is_none_or(|user| permissions::owns(user, &orphan.attr));
        let ancestors = parent_index::last_ancestors(self.tx, orphan.ino())?;
        let numbers: Vec<_> = ancestors.iter().map(|dir| dir.get()).collect();
        let root = former_roots::on_path(self.tx, InodeNo(self.scope.root), &numbers)?;

        for dir in ancestors {
            if !passes_all && self.searchable(dir)?.is_none() {
                break;
            }
            if dir == root {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Refuses a mutation that addresses an inode outside the scope. Only the state machine can decide that,
/// because earlier commands that create the inode may still be in flight when the leader proposes this one.
pub(crate) fn check(tx: &Tx<'_>, scope: &Scope, op: &mutation::Op, reached: &mut Reached) -> OpResult<()> {
    // An open file stays usable wherever it moves, and the leader has checked the open. It has also filtered
    // the access times.
    if op.describe().needs_open_for_write.is_some() || matches!(op, mutation::Op::Touch(_)) {
        return Ok(());
    }

    for ino in op.inodes() {
        let inode = tx.inode(InodeNo(*ino))?;
        // The commit itself checks that this session has prepared it.
        let decides = matches!(op, mutation::Op::Commit(_)) && inode.prepared.is_some();
        if !decides && !contains_among(tx, scope, &inode, reached)? {
            return Err(refusal(inode.ino()).into());
        }
    }
    Ok(())
}
