//! The parent index: maps an inode to the directory entries that name it.
//!
//! A cluster gets it at level 4, or with its first confined identity. From the first `IndexParents` on, every
//! change of an entry maintains it, and each such command adds a page of the older entries.
//!
//! An orphan has no entry, and its directory may be gone too. Its one row lists the directories that were
//! above its last name.

use crate::context::ApplyContext;
use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::rows::{OpResult, decode, number};
use dfs_proto::InodeNo;
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, DentryRow, ParentIndex};
use std::io;

/// The entries that one command adds.
pub const PAGE: usize = 2048;
/// Directories further above an inode than this do not count as its ancestors.
pub const DEPTH_MAX: usize = 2048;
pub use keys::NO_PARENT;

pub fn extend(s: &mut ApplyContext<'_>) -> OpResult<Body> {
    let index = s.cluster.parent_index.clone().unwrap_or_default();
    if !index.complete {
        let (first, end) = keys::table(tag::DENTRY);
        let page = s.tx.collect(&(index.next.to_vec().max(first), end), PAGE, |key, value| {
            let ino = InodeNo(decode::<DentryRow>(key, value)?.ino);
            let dir = InodeNo(number(key, 0)?);
            Ok((keys::successor(key), keys::parent(ino, dir, keys::tail(key, 2).unwrap_or_default())))
        })?;

        let next = page.get(PAGE - 1).map(|(next, _)| next.clone().into());
        s.cluster.parent_index =
            Some(ParentIndex { complete: next.is_none(), next: next.unwrap_or_default() });
        for (_, key) in page {
            s.tx.put(key, Vec::new());
        }
    }

    Ok(Body::Empty(v1::Empty {}))
}

/// Records that an inode has become an orphan in `dir`.
pub fn orphaned(s: &mut ApplyContext<'_>, ino: InodeNo, mut dir: InodeNo) -> io::Result<()> {
    if s.cluster.parent_index.is_none() {
        return Ok(());
    }

    if s.contains_tenants() && s.cluster.tree.as_ref().is_some_and(|tree| tree.ready) {
        let chain = s.directories.chain(&s.tx, dir)?;
        if chain.last().is_some_and(|(top, _)| *top == InodeNo::ROOT) {
            let ancestors = chain.iter().take(DEPTH_MAX).flat_map(|(dir, _)| dir.get().to_be_bytes());
            s.tx.put(keys::parent(ino, NO_PARENT, &[]), ancestors.collect());
            return Ok(());
        }
    }

    let mut ancestors = vec![dir.get().to_be_bytes()];
    while dir != InodeNo::ROOT
        && ancestors.len() < DEPTH_MAX
        && let Some(inode) = s.tx.find_inode(dir)?
    {
        dir = InodeNo(inode.attr.parent);
        ancestors.push(dir.get().to_be_bytes());
    }
    s.tx.put(keys::parent(ino, NO_PARENT, &[]), ancestors.into_flattened());
    Ok(())
}

/// The directories that were above an orphan, nearest first. Empty if it is older than the index.
pub fn last_ancestors(tx: &Tx<'_>, ino: InodeNo) -> io::Result<Vec<InodeNo>> {
    let row = tx.get(&keys::parent(ino, NO_PARENT, &[]))?.unwrap_or_default();
    Ok(row.as_chunks().0.iter().map(|bytes| InodeNo(u64::from_be_bytes(*bytes))).collect())
}

/// The next directory after `dir`, by number, that has an entry for the inode.
pub fn next_parent(tx: &Tx<'_>, ino: InodeNo, dir: InodeNo) -> io::Result<Option<InodeNo>> {
    Ok(tx.collect(&keys::parents_after(ino, dir), 1, |key, _| number(key, 1).map(InodeNo))?.pop())
}

/// Adds or removes one row so that it agrees with the entries, and describes the repair.
pub fn repair(s: &mut ApplyContext<'_>, key: &[u8]) -> OpResult<Option<String>> {
    let (Some(ino), Some(dir), Some(name)) = (keys::number(key, 0), keys::number(key, 1), keys::tail(key, 2))
    else {
        return Ok(None);
    };

    let exists = s.tx.get(key)?.is_some();
    let belongs = s.cluster.parent_index.is_some()
        && match InodeNo(dir) {
            NO_PARENT => {
                exists
                    && (s.tx.get(&keys::orphan(InodeNo(ino)))?.is_some()
                        || s.tx.find_inode(InodeNo(ino))?.is_some_and(|inode| inode.trashed))
            }
            dir => s.find(dir, name)?.is_some_and(|entry| entry.ino == ino),
        };

    match (exists, belongs) {
        (false, true) => s.tx.put(key.to_vec(), Vec::new()),
        (true, false) => s.tx.delete(key.to_vec()),
        _ => return Ok(None),
    }
    Ok(Some(format!("the parent index of inode {ino} is corrected")))
}
