//! Enforces history allowances: removes the oldest trash entries and versions beyond one, and refuses further
//! versions if nothing can give way.

use super::protection::Protected;
use super::snapshots;
use crate::context::ApplyContext;
use crate::history::keys as history_keys;
use crate::kv::{Kv, Tx, at_one_moment};
use crate::rows::{OpResult, number, refused};
use crate::usage::Directories;
use crate::usage::allowance::keys::{Item, queued};
use crate::usage::allowance::{self, charges};
use dfs_proto::InodeNo;
use dfs_proto::tree::PURGE_MAX;
use dfs_proto::v1::{
    Attr, ChargeRow, ErrorCode, HistoryAccount, SnapshotRow, TrashKey, TrashKeys, TrashRow, TrimHistory,
};
use std::io;

/// The positions of a queue that one command reads.
const PAGE: usize = if cfg!(test) { 3 } else { PURGE_MAX };
/// The positions that decide whether an alert may protect more.
const WEIGHED_MAX: usize = 4 * PAGE;

enum Victim {
    Entry(TrashKey),
    Version(Box<SnapshotRow>),
}

/// Positions from `from` on, each with the key of its charge.
fn queue(tx: &Tx<'_>, account: HistoryAccount, from: u64, limit: usize) -> io::Result<Vec<(u64, Vec<u8>)>> {
    let range = (queued(account, from), queued(account, u64::MAX));
    tx.collect(&range, limit, |key, charge| Ok((number(key, 2)?, charge.to_vec())))
}

/// What a charge is for, if that may go now.
fn victim(tx: &Tx<'_>, protected: &Protected, key: &[u8]) -> io::Result<Option<(Victim, ChargeRow)>> {
    let Some(charge) = tx.row::<ChargeRow>(key)? else { return Ok(None) };
    let victim = match Item::of(key, charge.retention_s)? {
        Item::Entry(entry) => match tx.row::<TrashRow>(&history_keys::trash(entry))? {
            Some(row) if !protected.keeps_entry(tx, &row)? => Victim::Entry(entry),
            _ => return Ok(None),
        },
        Item::Snapshot(id) => match tx.row::<SnapshotRow>(&history_keys::snapshot(id))? {
            Some(row) if !protected.keeps_version(tx, &row)? => Victim::Version(Box::new(row)),
            _ => return Ok(None),
        },
    };
    Ok(Some((victim, charge)))
}

/// Where the search of one page of a queue has ended.
#[derive(Clone, Copy)]
pub enum Search {
    /// The item at this position may go.
    Found(u64),
    Continue(u64),
    End(u64),
}

/// Looks for the oldest item from position `from` on that may go.
///
/// # Errors
/// The store's.
pub fn search(kv: &dyn Kv, protected: &Protected, account: HistoryAccount, from: u64) -> io::Result<Search> {
    at_one_moment(kv, |kv| {
        let tx = Tx::new(kv);
        let page = queue(&tx, account, from, PAGE)?;

        // Items that cannot fit join the queue before positions that have been searched already.
        let mut oversized = if from == 0 { Vec::new() } else { queue(&tx, account, 0, PAGE)? };
        oversized.retain(|(position, _)| *position < charges::FITTING);
        for (position, charge) in oversized.iter().chain(&page) {
            if victim(&tx, protected, charge)?.is_some() {
                return Ok(Search::Found(*position));
            }
        }

        let next = page.last().map_or(from, |(position, _)| position + 1);
        Ok(if page.len() == PAGE { Search::Continue(next) } else { Search::End(next) })
    })
}

/// The account that pays for the history of a file with this owner and group in a directory.
///
/// # Errors
/// The store's.
pub fn account_of(tx: &Tx<'_>, dir: InodeNo, owner: &Attr) -> io::Result<Option<HistoryAccount>> {
    let mut directories = Directories::default();
    let dirs: Vec<_> = directories.chain(tx, dir)?.iter().map(|(above, _)| *above).collect();
    Ok(allowance::payer(tx, &mut directories, dirs, owner)?.map(|(account, _)| account))
}

/// Whether what cannot give way exceeds an allowance. A long queue is judged by its oldest items.
///
/// # Errors
/// The store's.
pub fn is_overdrawn(tx: &Tx<'_>, protected: &Protected, account: HistoryAccount) -> io::Result<bool> {
    let mut usage = allowance::read(tx, account)?;
    if allowance::is_used_up(&usage) {
        return Ok(true);
    }
    if protected.is_empty() || !allowance::is_exceeded(&usage) {
        return Ok(false);
    }

    let mut has_protected = false;
    for (_, key) in queue(tx, account, 0, WEIGHED_MAX)? {
        match victim(tx, protected, &key)? {
            Some((_, charge)) => charges::subtract(&mut usage, &charge),
            None => has_protected = true,
        }
        if !allowance::is_exceeded(&usage) {
            return Ok(false);
        }
    }
    Ok(has_protected)
}

/// Removes the versions that must go, and returns the trash entries, which the caller purges.
pub(crate) fn step(s: &mut ApplyContext<'_>, op: &TrimHistory) -> OpResult<TrashKeys> {
    let account = op.account.unwrap_or_default();
    if s.tx.find_inode(InodeNo(account.dir))?.is_none() {
        allowance::turn_off(&mut s.tx, account)?;
    }

    // The charges follow only after the operation.
    let mut usage = allowance::read(&s.tx, account)?;
    let protected = Protected::load(&s.tx, &s.cluster)?;
    let mut keys = Vec::new();
    for (_, key) in queue(&s.tx, account, op.from, PAGE)? {
        if !allowance::is_exceeded(&usage) {
            break;
        }

        let Some((victim, charge)) = victim(&s.tx, &protected, &key)? else { continue };
        charges::subtract(&mut usage, &charge);
        match victim {
            Victim::Entry(key) => keys.push(key),
            Victim::Version(row) => snapshots::remove(s, &row),
        }
    }
    Ok(TrashKeys { keys })
}

/// Whether the allowance of a file can take another version of it.
pub(crate) fn has_room(s: &mut ApplyContext<'_>, file: InodeNo) -> io::Result<bool> {
    if !s.tree().uses_allowances {
        return Ok(true);
    }
    let payer = allowance::payer_of(&s.tx, &mut s.directories, file)?;
    let Some((account, usage)) = payer.filter(|(_, usage)| allowance::is_exceeded(usage)) else {
        return Ok(true);
    };

    let Some((_, oldest)) = queue(&s.tx, account, 0, 1)?.pop() else { return Ok(false) };
    let protected = Protected::load(&s.tx, &s.cluster)?;
    Ok(!allowance::is_used_up(&usage) && victim(&s.tx, &protected, &oldest)?.is_some())
}

pub(crate) fn no_room<T>() -> OpResult<T> {
    refused(
        ErrorCode::ErrorQuota,
        "the quota's history allowance is used up: delete snapshots or versions, or have it raised",
    )
}
