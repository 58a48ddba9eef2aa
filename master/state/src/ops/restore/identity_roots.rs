//! Identities whose directory was removed and is restored, from level 8.
//!
//! An identity is confined to an inode, so that it follows a rename and never gets another directory of the
//! same name. A restored directory is a new inode, and the restore says whose place it takes.
//!
//! That gives the caller no more than a rename of the old directory would have: it owns both directories,
//! and the new one is empty. Only root, who could have moved anything into the old one, may name a full one.

use crate::access::scope;
use crate::context::{ApplyContext, Caller};
use crate::history::views::{self, Views};
use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::permissions;
use crate::rows::{Inode, OpResult, decode, refused};
use crate::usage::policy;
use dfs_proto::InodeNo;
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::{AccessRow, ErrorCode, IdentityRow, Scope, TakePlace};
use std::collections::BTreeSet;
use std::io;

/// A snapshot may show a directory that has been restored several times since.
const FORMER_ROOTS_MAX: usize = 16;

fn confined(tx: &Tx<'_>, now_ms: u64) -> io::Result<Vec<IdentityRow>> {
    let mut all: Vec<IdentityRow> = tx.collect(&keys::table(tag::IDENTITY), usize::MAX, decode)?;
    all.retain(|identity| identity.root != 0 && identity.is_active(now_ms));
    Ok(all)
}

fn is_removed(tx: &Tx<'_>, dir: u64) -> io::Result<bool> {
    Ok(tx.find_inode(InodeNo(dir))?.is_none_or(|dir| dir.attr.nlink == 0))
}

fn roots_of(identity: &IdentityRow) -> impl Iterator<Item = u64> {
    identity.former_roots.iter().copied().chain([identity.root])
}

/// The directories whose restore would let an identity in again.
pub(crate) fn awaited(tx: &Tx<'_>, now_ms: u64) -> io::Result<Vec<u64>> {
    let mut roots = BTreeSet::new();
    for identity in confined(tx, now_ms)? {
        if is_removed(tx, identity.root)? {
            roots.extend(roots_of(&identity));
        }
    }
    Ok(roots.into_iter().collect())
}

/// The directory that a view of the trash or of a snapshot shows, if it is the caller's.
fn original(s: &ApplyContext<'_>, by: &Caller<'_>, view: InodeNo) -> OpResult<u64> {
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

    let all = confined(&s.tx, s.now.millis())?;
    let mut moved = Vec::new();
    for identity in &all {
        if roots_of(identity).any(|root| root == former) && is_removed(&s.tx, identity.root)? {
            moved.push(identity.clone());
        }
    }
    if moved.is_empty() {
        return Ok(());
    }

    let may_be_full = op.is_filled && by.cred.is_root();
    let has_other_users = all.iter().any(|identity| identity.root == dir.attr.ino);
    if has_other_users || (dir.attr.size > 0 && !may_be_full) || dir.ino() == InodeNo::ROOT {
        let text =
            "identities were confined to it, and another directory has its name now: rename that first";
        return refused(ErrorCode::ErrorExists, text);
    }

    for mut identity in moved {
        identity.former_roots.insert(0, identity.root);
        identity.former_roots.truncate(FORMER_ROOTS_MAX);
        identity.root = dir.attr.ino;
        identity.first_session = s.cluster.next_session;
        s.tx.put_row(keys::identity(identity.id), &identity);
    }

    // A change that the leader has prepared from the old rows must fail.
    let mut access: AccessRow = s.tx.row(&keys::access())?.unwrap_or_default();
    access.version += 1;
    s.tx.put_row(keys::access(), &access);
    Ok(())
}
