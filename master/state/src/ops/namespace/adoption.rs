//! Adoption: what moves into a directory gets at least the directory's versions, replicas and write quorum.
//! Nothing is ever lowered.
//!
//! ```text
//!   rename ──▶ raises the inode; lists a directory ──▶ the leader recalls the leases on its next entries
//!                                        ▲                            │
//!                                        └── subdirectories ──── Adopt raises them
//! ```
//!
//! A row lists a directory with the last entry that is done. Its key begins with the directory that was
//! moved, the *top*, so that a large move does not delay a small one. A directory is raised before it is
//! listed, so new entries inherit from it. An entry that is renamed past the cursor is adopted by that rename.

use crate::context::ApplyContext;
use crate::keys::{self, KeyRange, tag};
use crate::kv::{Kv, Tx, at_one_moment};
use crate::ops::data::replication_factor;
use crate::ops::history::versions;
use crate::rows::{Inode, decode, number};
use crate::usage::Directories;
use crate::{cluster_row, write_quorum};
use dfs_proto::v1::{Adopt, Attr, ClusterRow, DentryRow};
use dfs_proto::{FeatureLevel, InodeNo};
use std::collections::BTreeSet;
use std::io;

/// The entries of one step. Below deep directories there are fewer, because a version records its ancestors.
const PAGE: usize = if cfg!(test) { 3 } else { 256 };
const LEVELS_PER_ENTRY: usize = 16;

fn key(top: InodeNo, dir: InodeNo) -> Vec<u8> {
    keys::key(tag::ADOPTION, &[top.get(), dir.get()], &[])
}

fn rows_of(top: InodeNo) -> KeyRange {
    keys::all_with(keys::key(tag::ADOPTION, &[top.get()], &[]))
}

/// The attributes with the protection of a directory. None: they have it, or are not of a kind that has any.
fn raised(cluster: &ClusterRow, inode: &Inode, dir: &Attr) -> Option<Attr> {
    if !inode.is_file() && !inode.is_dir() {
        return None;
    }

    let mut attr = inode.attr;
    attr.versions = attr.versions.max(dir.versions);
    if replication_factor::of(cluster, &attr) < replication_factor::of(cluster, dir) {
        attr.replicas = dir.replicas;
    }

    let quorum =
        |of: &Attr| write_quorum::required(of.min_replicas, replication_factor::of(cluster, of), usize::MAX);
    if quorum(&attr) < quorum(dir) {
        // The masters' own setting, for which 0 stands, may be below that of the inode.
        let explicit = u32::try_from(quorum(dir)).unwrap_or(u32::MAX);
        attr.min_replicas = if attr.min_replicas == 0 { dir.min_replicas } else { explicit };
    }
    (attr != inode.attr).then_some(attr)
}

/// The caller writes the inode.
fn raise(s: &mut ApplyContext<'_>, inode: &mut Inode, attr: Attr) -> io::Result<()> {
    let before = std::mem::replace(&mut inode.attr, attr);
    if attr.replicas != before.replicas && inode.mapped.get() > 0 {
        replication_factor::note(s, inode);
    }
    if attr.versions != before.versions {
        versions::keep_unless_kept(s, inode, None)?;
    }
    Ok(())
}

/// An inode has got a name in `dir`. `had_name_there`: it has not come from elsewhere. Returns whether its
/// entries remain to be adopted. The caller writes the inode.
pub(super) fn arrived(
    s: &mut ApplyContext<'_>,
    inode: &mut Inode,
    dir: &Attr,
    had_name_there: bool,
) -> io::Result<bool> {
    // A mirror's target has the settings that its operator chooses.
    if s.level() < FeatureLevel::V8 || s.tx.is_mirroring {
        return Ok(false);
    }

    let Some(attr) = raised(&s.cluster, inode, dir) else { return Ok(false) };
    if had_name_there && !is_listed(s, InodeNo(dir.ino))? {
        return Ok(false);
    }

    raise(s, inode, attr)?;
    let has_entries = inode.is_dir() && attr.size > 0;
    if has_entries {
        s.tx.put(key(inode.ino(), inode.ino()), Vec::new());
    }
    Ok(has_entries)
}

fn is_listed(s: &mut ApplyContext<'_>, dir: InodeNo) -> io::Result<bool> {
    for (top, _) in s.directories.chain(&s.tx, dir)? {
        if s.tx.get(&key(top, dir))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A listed directory, and the entries of it that are next.
struct Page {
    row: Vec<u8>,
    dir: Attr,
    /// Each with the key of its entry.
    entries: Vec<(Vec<u8>, InodeNo)>,
    is_last: bool,
}

fn next_pages(tx: &Tx<'_>, directories: &mut Directories, top: InodeNo) -> io::Result<Vec<Page>> {
    let mut pages = Vec::new();
    let mut budget = PAGE;
    for (row, done) in tx.collect(&rows_of(top), PAGE, |key, value| Ok((key.to_vec(), value.to_vec())))? {
        let ino = InodeNo(number(&row, 1)?);
        let cost = 1 + directories.chain(tx, ino)?.len() / LEVELS_PER_ENTRY;
        let limit = budget.div_ceil(cost);

        let (first, end) = keys::all_with(keys::key(tag::DENTRY, &[ino.get()], &[]));
        let rest = (first.max(keys::successor(&done)), end);
        let entry =
            |key: &[u8], value: &[u8]| Ok((key.to_vec(), InodeNo(decode::<DentryRow>(key, value)?.ino)));
        let entries = tx.collect(&rest, limit, entry)?;

        // A directory that has been removed has no entries.
        let dir = tx.find_inode(ino)?.map(|dir| dir.attr).unwrap_or_default();
        budget = budget.saturating_sub(cost * entries.len().max(1));
        pages.push(Page { row, dir, is_last: entries.len() < limit, entries });
        if budget == 0 {
            break;
        }
    }
    Ok(pages)
}

/// Whether entries below a moved directory remain to be adopted.
pub(crate) fn is_pending(tx: &Tx<'_>, top: InodeNo) -> io::Result<bool> {
    Ok(!tx.collect(&rows_of(top), 1, |_, _| Ok(()))?.is_empty())
}

/// The next step of the first unfinished move whose directory has a number above `after`.
///
/// # Errors
/// The store's.
pub fn next_step(kv: &dyn Kv, after: u64) -> io::Result<Option<Adopt>> {
    at_one_moment(kv, |kv| {
        let tx = Tx::new(kv);
        let later = (rows_of(InodeNo(after)).1, keys::table(tag::ADOPTION).1);
        let Some(top) = tx.collect(&later, 1, |key, _| number(key, 0))?.pop() else { return Ok(None) };

        let cluster = cluster_row(kv)?.unwrap_or_default();
        let mut recalled = Vec::new();
        for page in next_pages(&tx, &mut Directories::default(), InodeNo(top))? {
            for (_, ino) in page.entries {
                if tx.find_inode(ino)?.is_some_and(|inode| raised(&cluster, &inode, &page.dir).is_some()) {
                    recalled.push(ino.get());
                }
            }
        }

        recalled.sort_unstable();
        recalled.dedup();
        Ok(Some(Adopt { top, recalled }))
    })
}

/// Stops before an entry that would change although clients may cache it: the leader's next step has it.
pub(crate) fn step(s: &mut ApplyContext<'_>, op: &Adopt) -> io::Result<()> {
    let top = InodeNo(op.top);
    let mut listed = BTreeSet::new();
    for page in next_pages(&s.tx, &mut s.directories, top)? {
        // After a second move its walk begins again, with settings that are higher than the page's.
        if listed.contains(&page.row) {
            continue;
        }

        for (entry, ino) in page.entries {
            let Some(mut inode) = s.tx.find_inode(ino)? else { continue };
            if let Some(attr) = raised(&s.cluster, &inode, &page.dir) {
                if !op.recalled.contains(&attr.ino) {
                    return Ok(());
                }

                // The ctime stays: backup programs and git would read the whole tree again.
                raise(s, &mut inode, Attr { version: attr.version + 1, ..attr })?;
                s.tx.put_inode(&inode);
            }

            if inode.is_dir() && inode.attr.size > 0 {
                s.tx.put(key(top, ino), Vec::new());
                listed.insert(key(top, ino));
            }
            s.tx.put(page.row.clone(), entry);
        }

        if page.is_last {
            s.tx.delete(page.row);
        }
    }
    Ok(())
}
