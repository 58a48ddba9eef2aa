//! Identities whose directory was removed and is restored, from level 8.
//!
//! An identity is confined to an inode, so that it follows a rename and never gets another directory of the
//! same name. A restored directory is a new inode, and the restore says whose place it takes.
//!
//! That gives the caller no more than a rename of the old directory would have: it owns both directories, could
//! have moved the old one from its last place, and the new one is empty. Only root, who could have moved anything
//! into the old one, may name a full one.

use crate::access::scope;
use crate::context::{ApplyContext, Caller};
use crate::history::views::{self, Views};
use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::permissions::{self, EXEC, WRITE};
use crate::rows::{Inode, OpResult, decode, refused};
use crate::usage::policy;
use dfs_proto::InodeNo;
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::{AccessRow, Cred, ErrorCode, IdentityRow, OccupiedRoot, Scope, TakePlace, TreeReport};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// A snapshot may show a directory that has been restored several times since.
const FORMER_ROOTS_MAX: usize = 16;

/// With those that have ended.
fn confined(tx: &Tx<'_>) -> io::Result<Vec<IdentityRow>> {
    let mut all: Vec<IdentityRow> = tx.collect(&keys::table(tag::IDENTITY), usize::MAX, decode)?;
    all.retain(|identity| identity.root != 0);
    Ok(all)
}

fn is_removed(tx: &Tx<'_>, dir: u64) -> io::Result<bool> {
    Ok(tx.find_inode(InodeNo(dir))?.is_none_or(|dir| dir.attr.nlink == 0))
}

fn roots_of(identity: &IdentityRow) -> impl Iterator<Item = u64> {
    identity.former_roots.iter().copied().chain([identity.root])
}

/// The roots of identities that concern a restore by this user: the live ones that it can reach, and the removed
/// ones that it sees in the trash or in the snapshot of `source`. `tx` includes the views.
pub(crate) fn report(
    tx: &Tx<'_>,
    (cred, base): (&Cred, InodeNo),
    source: InodeNo,
    now_ms: u64,
) -> io::Result<TreeReport> {
    let scope = Scope { root: base.get(), user: Some(cred.clone()) };
    let sees_all = cred.is_root() && base == InodeNo::ROOT;
    let sees = |ino: u64| match tx.find_inode(InodeNo(ino))? {
        Some(inode) if !sees_all => scope::contains(tx, &scope, &inode),
        found => Ok(found.is_some()),
    };
    let snapshot = views::origin(tx, source)?.map(|(row, _)| row).filter(|row| !row.blocks.is_empty());

    let mut awaited = BTreeSet::new();
    let mut occupied = BTreeMap::<u64, Vec<u64>>::new();
    for identity in confined(tx)?.into_iter().filter(|identity| identity.is_active(now_ms)) {
        if !is_removed(tx, identity.root)? {
            if identity.root != base.get() && sees(identity.root)? {
                occupied.entry(identity.root).or_default().extend(&identity.former_roots);
            }
            continue;
        }
        if has_left(tx, base, identity.root)? {
            continue;
        }

        for root in roots_of(&identity) {
            let in_trash = InodeClass::Trash(InodeNo(root)).number().get();
            let in_snapshot = snapshot.as_ref().map_or(0, |row| views::number_in(row, root));
            if sees(in_trash)? || sees(in_snapshot)? {
                awaited.insert(root);
            }
        }
    }

    Ok(TreeReport {
        awaited_roots: awaited.into_iter().collect(),
        occupied_roots: occupied.into_iter().map(|(ino, former)| OccupiedRoot { ino, former }).collect(),
        ..TreeReport::default()
    })
}

/// Whether a removed directory is known to have had its last place outside `base`.
fn has_left(tx: &Tx<'_>, base: InodeNo, dir: u64) -> io::Result<bool> {
    match tx.find_inode(InodeNo(dir))? {
        Some(dir) if base != InodeNo::ROOT => {
            Ok(!scope::contains(tx, &Scope { root: base.get(), user: None }, &dir)?)
        }
        _ => Ok(false),
    }
}

/// Whether the caller could have renamed a directory just before its removal. A snapshot does not say: the
/// directory may have got another place and another owner since.
fn could_have_moved(tx: &Tx<'_>, by: &Caller<'_>, dir: u64) -> io::Result<bool> {
    if by.cred.is_root() && by.root == InodeNo::ROOT {
        return Ok(true);
    }

    let Some(dir) = tx.find_inode(InodeNo(dir))? else { return Ok(false) };
    let scope = Scope { root: by.root.get(), user: Some(by.cred.clone()) };
    if !permissions::owns(by.cred, &dir.attr) || !scope::contains(tx, &scope, &dir)? {
        return Ok(false);
    }
    if by.cred.is_root() {
        return Ok(true);
    }

    let Some(parent) = tx.find_inode(InodeNo(dir.attr.parent))? else { return Ok(false) };
    Ok(permissions::owns(by.cred, &parent.attr) || permissions::permits(tx, by.cred, &parent, WRITE | EXEC)?)
}

/// The directory that a view of the trash or of a snapshot shows, if it is the caller's.
pub(super) fn original(s: &ApplyContext<'_>, by: &Caller<'_>, view: InodeNo) -> OpResult<u64> {
    let views = Views(&s.tx);
    let tx = Tx::new(&views);
    let shown = tx.inode(view)?;
    if !scope::contains(&tx, &Scope { root: by.root.get(), user: Some(by.cred.clone()) }, &shown)? {
        return Err(scope::refusal(view).into());
    }
    if !permissions::owns(by.cred, &shown.attr) {
        return refused(ErrorCode::ErrorNotPermitted, "only the directory's owner or root may do this");
    }

    match (view.class(), views::origin(&tx, view)?) {
        (InodeClass::Trash(ino), _) | (_, Some((_, ino))) => Ok(ino.get()),
        _ => refused(ErrorCode::ErrorInvalid, "the directory is neither in the trash nor in a snapshot"),
    }
}

/// Confines the identities of a removed directory to `dir`.
pub(crate) fn take_place(
    s: &mut ApplyContext<'_>,
    by: &Caller<'_>,
    dir: &Inode,
    op: TakePlace,
) -> OpResult<()> {
    policy::require_owner(by, dir)?;
    let former = original(s, by, InodeNo(op.former))?;

    let all = confined(&s.tx)?;
    let mut moved = Vec::new();
    for identity in all.iter().filter(|identity| identity.is_active(s.now.millis())) {
        if roots_of(identity).any(|root| root == former) && is_removed(&s.tx, identity.root)? {
            moved.push(identity.clone());
        }
    }
    if moved.is_empty() {
        return Ok(());
    }

    for identity in &moved {
        if !could_have_moved(&s.tx, by, identity.root)? {
            let text =
                "only a user who could have moved the directory, or the cluster's root, may restore them";
            return refused(ErrorCode::ErrorNotPermitted, text);
        }
    }

    let may_be_full = op.is_filled && by.cred.is_root();
    let has_content = dir.attr.size > 0 || dir.attr.has_snapshots;
    // One that has ended has left its trash there.
    let has_other_users = all.iter().any(|identity| identity.root == dir.attr.ino);
    if has_other_users || (has_content && !may_be_full) || dir.ino() == InodeNo::ROOT {
        let text =
            "identities were confined to it, and another directory has its name now: rename that first";
        return refused(ErrorCode::ErrorExists, text);
    }

    let mut former_roots = BTreeSet::new();
    for mut identity in moved {
        identity.former_roots.insert(0, identity.root);
        identity.former_roots.truncate(FORMER_ROOTS_MAX);
        identity.root = dir.attr.ino;
        identity.first_session = s.cluster.next_session;
        s.tx.put_row(keys::identity(identity.id), &identity);
        former_roots.extend(identity.former_roots);
    }
    s.directories.get_mut(&s.tx, dir.ino())?.former_roots = former_roots.into_iter().collect();

    // A change that the leader has prepared from the old rows must fail.
    let mut access: AccessRow = s.tx.row(&keys::access())?.unwrap_or_default();
    access.version += 1;
    s.tx.put_row(keys::access(), &access);
    Ok(())
}
