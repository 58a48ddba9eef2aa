//! Recursive usage counters and quotas (I15). `docs/design/history.md` has the design.
//!
//! Each directory has a row with its parent, its policies and the totals of all names below it. The command
//! that changes a total changes those of all ancestors too.

pub(super) mod accounting;
pub mod allowance;
pub mod charges;
mod counted;
mod deltas;
pub mod depth;
mod directories;
pub(super) mod ledger;
mod limits;
pub(super) mod links;
pub(super) mod owner_quotas;
pub(super) mod policy;
pub mod recount;
pub(super) mod removed_settings;
pub(super) mod report;
mod totals;

pub use dfs_proto::v1::quota_refusal::Unit;
pub use directories::Directories;
pub(super) use limits::counts_holes;
pub use limits::{
    Limit, QuotasAbove, filter_below, has_charges, has_own_quotas, limit, limits, limits_for, quotas,
    quotas_above,
};
pub(super) use totals::{Totals, Weight, counted_data};

use super::keys::{self, tag};
use super::kv::{Kv, Tx};
use super::rows::number;
use dfs_proto::v1::{DirectoryRow, ErrorCode, TreeState};
use dfs_proto::{FsError, InodeNo};
use std::io;

pub(super) fn key(dir: InodeNo) -> Vec<u8> {
    keys::key(tag::DIRECTORY, &[dir.get()], &[])
}

pub(super) fn policy_key(dir: InodeNo) -> Vec<u8> {
    keys::key(tag::POLICY, &[dir.get()], &[])
}

pub(super) fn row(tx: &Tx<'_>, dir: InodeNo) -> io::Result<DirectoryRow> {
    Ok(tx.row(&key(dir))?.unwrap_or_default())
}

/// The refusal of what needs complete counters.
#[must_use]
pub fn still_counting() -> FsError {
    FsError::new(
        ErrorCode::ErrorBusy,
        "the masters are still counting the cluster's files: repeat the command later",
    )
}

fn require_owner_counters(tree: &TreeState) -> Result<(), FsError> {
    if tree.ledger == 0 { Err(still_counting()) } else { Ok(()) }
}

/// Whether the root can get a trash retention, and has none: a cluster from below level 4 begins without one.
///
/// # Errors
/// The store's.
pub fn awaits_trash(kv: &dyn Kv, tree: &TreeState) -> io::Result<bool> {
    Ok(tree.ready && row(&Tx::new(kv), InodeNo::ROOT)?.trash_s.is_none())
}

/// A page of the directories after `after` that have a quota or a schedule.
///
/// # Errors
/// The store's.
pub fn policies(tx: &Tx<'_>, after: InodeNo, limit: usize) -> io::Result<Vec<(InodeNo, DirectoryRow)>> {
    let range = (keys::successor(&policy_key(after)), keys::table(tag::POLICY).1);
    let dirs = tx.collect(&range, limit, |key, _| number(key, 0).map(InodeNo))?;
    dirs.into_iter().map(|dir| Ok((dir, row(tx, dir)?))).collect()
}
