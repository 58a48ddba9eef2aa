//! Makes a client fail a call with EDQUOT, instead of acknowledging a change that the state machine will
//! refuse (`docs/design/history.md`).
//!
//! Each write lease below a quota is covered by a reservation for its session, or by credit for its file.

mod credit;
mod ledger;
mod table;
mod windows;

pub use credit::{initial_credit, take_credit};
pub use ledger::{Quotas, RECALLS};
pub use windows::{
    Growth, admit_owner, attached, cover_lease, may_buffer, quota_changed, release_idle, window,
};

use super::link::SessionLink;
use crate::chunks::classes;
use crate::leader::store_failed;
use crate::state;
use crate::state::usage::{self, Limit, Unit};
use dfs_proto::v1::{self, FsStats};
use dfs_proto::{FsError, FsResult, InodeNo};

/// Names the quota, its limit and what it leaves.
fn refusal(link: &SessionLink, limit: &Limit, unit: Unit) -> FsError {
    let refusal = limit.refusal(&*link.namespace.kv(), unit, link.rule.root());
    refusal.unwrap_or_else(|_| v1::ErrorCode::ErrorQuota.into())
}

/// Makes statfs show an inode's class, and the nearest limits above it.
///
/// # Errors
/// If a quota leaves less than the query needs.
pub fn limit_stats(
    link: &SessionLink,
    cred: &v1::Cred,
    query: &v1::TreeQuery,
    stats: &mut FsStats,
) -> FsResult<()> {
    let ino = InodeNo(query.ino);
    if let Ok(Some(attr)) = state::attr(&*link.namespace.kv(), ino) {
        classes::space::limit_stats(&link.namespace.chunks, &attr, stats);
    }

    let limits = usage::limits_for(&*link.namespace.kv(), ino, cred)
        .map_err(|error| store_failed("reading quotas", &error))
        .unwrap_or_default();

    for limit in &limits {
        for (unit, needed) in [(Unit::Bytes, query.needed_bytes), (Unit::Files, query.needed_rows)] {
            if limit.free(unit).is_some_and(|free| needed > free) {
                return Err(refusal(link, limit, unit));
            }
        }
    }

    if let Some((total, used)) =
        limits.iter().filter_map(|limit| Some((limit.quota.bytes?, limit.usage.bytes))).min()
    {
        stats.total_bytes = total;
        stats.used_bytes = used.min(total);
        stats.is_quota = true;
        stats.free_bytes = limits.iter().filter_map(Limit::free_bytes).fold(stats.free_bytes, u64::min);
    }

    if let Some((free, used)) = limits
        .iter()
        .filter_map(|limit| Some((limit.free_files()?, limit.usage.files + limit.usage.directories)))
        .min()
    {
        stats.free_files = Some(free);
        stats.files = used;
    }
    Ok(())
}
