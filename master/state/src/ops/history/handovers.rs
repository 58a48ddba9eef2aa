//! Handovers: short-lived rows for versions that wait for their next file. `succession.rs` decides on them.
//!
//! | key | meaning |
//! |---|---|
//! | directory, name | `file` has left this name; the next file there gets its versions |
//! | `file` itself, no name | no trash keeps the removed file, so its versions outlive it |
//! | another file, no name | that unnamed file is a restored copy of `file`, and gets them with its name |

use super::snapshots;
use crate::context::ApplyContext;
use crate::history::keys::{handover, handover_by_age, listed_by};
use crate::keys::{self, tag};
use crate::kv::{Kv, Tx};
use crate::rows::number;
use dfs_proto::InodeNo;
use dfs_proto::v1::{ExpireHandovers, HandoverRow};
use std::io;

/// The handovers and versions that one command deletes.
const PAGE: usize = if cfg!(test) { 3 } else { 256 };

fn exist(s: &ApplyContext<'_>) -> bool {
    s.cluster.tree.as_ref().is_some_and(|tree| tree.has_handovers)
}

pub(super) fn find(s: &ApplyContext<'_>, ino: InodeNo, name: &[u8]) -> io::Result<Option<HandoverRow>> {
    if exist(s) { s.tx.row(&handover(ino, name)) } else { Ok(None) }
}

pub(super) fn put(s: &mut ApplyContext<'_>, ino: InodeNo, name: &[u8], row: HandoverRow) -> io::Result<()> {
    take(s, ino, name)?;

    // Not `s.now`: an asynchronous operation runs at the earlier time of its call.
    let since_s = s.cluster.now.unwrap_or_default().millis() / 1000;
    s.tx.put_row(handover(ino, name), &HandoverRow { since_s, ..row });
    s.tx.put(handover_by_age(since_s, ino, name), Vec::new());
    s.tree().has_handovers = true;
    Ok(())
}

pub(super) fn take(s: &mut ApplyContext<'_>, ino: InodeNo, name: &[u8]) -> io::Result<Option<HandoverRow>> {
    let row = find(s, ino, name)?;
    if let Some(row) = &row {
        s.tx.delete(handover(ino, name));
        s.tx.delete(handover_by_age(row.since_s, ino, name));
    }
    Ok(row)
}

/// Whether the versions of a removed file outlive it.
pub(super) fn keeps_versions_of(s: &ApplyContext<'_>, file: InodeNo) -> io::Result<bool> {
    Ok(find(s, file, &[])?.is_some_and(|row| row.file == file.get()))
}

/// Keys of the index by age. Those in the future date from before the time was set back.
fn due(tx: &Tx<'_>, op: ExpireHandovers, limit: usize) -> io::Result<Vec<Vec<u8>>> {
    let (first, end) = keys::table(tag::HANDOVER_BY_AGE);
    let at = |second| handover_by_age(second, InodeNo(0), &[]);

    let mut due = Vec::new();
    for range in [(first, at(op.keep_from_s)), (at(op.keep_until_s), end)] {
        due.extend(tx.collect(&range, limit - due.len(), |key, _| Ok(key.to_vec()))?);
    }
    Ok(due)
}

fn is_empty(tx: &Tx<'_>) -> io::Result<bool> {
    Ok(tx.collect(&keys::table(tag::HANDOVER_BY_AGE), 1, |_, _| Ok(()))?.is_empty())
}

/// Whether the command would change a state that has `has_handovers` set.
///
/// # Errors
/// The store's.
pub fn is_pending(kv: &dyn Kv, op: ExpireHandovers) -> io::Result<bool> {
    let tx = Tx::new(kv);
    Ok(!due(&tx, op, 1)?.is_empty() || is_empty(&tx)?)
}

pub(crate) fn expire(s: &mut ApplyContext<'_>, op: ExpireHandovers) -> io::Result<()> {
    let mut budget = PAGE;
    for key in due(&s.tx, op, PAGE)? {
        let ino = InodeNo(number(&key, 1)?);
        let name = keys::tail(&key, 2).unwrap_or_default();

        let is_freed_file = name.is_empty() && s.tx.find_inode(ino)?.is_none();
        if is_freed_file {
            for row in snapshots::list(&s.tx, &listed_by(ino), budget)? {
                snapshots::remove(s, &row);
                budget -= 1;
            }
        }
        if budget == 0 {
            break;
        }

        s.tx.delete(handover(ino, name));
        s.tx.delete(key);
        budget -= 1;
    }

    s.tree().has_handovers = !is_empty(&s.tx)?;
    Ok(())
}
