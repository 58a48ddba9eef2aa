//! Makes a client fail a call with EDQUOT, instead of acknowledging a change that the state machine will
//! refuse (`docs/design/credit.md`).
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
use crate::leader::store_failed;
use crate::state::usage::{self, Limit};
use dfs_proto::InodeNo;
use dfs_proto::tree::RESTORE_PREFIX;
use dfs_proto::v1::{self, ErrorCode, FsStats, answer, mutation};

/// Makes statfs show the nearest limits above an inode.
pub fn limit_stats(link: &SessionLink, cred: &v1::Cred, ino: InodeNo, stats: &mut FsStats) {
    let mut limits = usage::limits_for(&*link.namespace.kv(), ino, cred)
        .map_err(|error| store_failed("reading quotas", &error))
        .unwrap_or_default();

    // The uploads and restores of release 0.2.0 add their unnamed file themselves.
    for limit in limits.iter_mut().filter(|_| !link.has_window) {
        limit.usage = limit.named;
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
}

/// The directory in which a restore of release 0.2.0 links a replacement under its temporary name.
pub fn directory_of_old_restore(link: &SessionLink, mutation: &v1::Mutation) -> Option<InodeNo> {
    let Some(mutation::Op::Link(op)) = &mutation.op else { return None };
    (!link.has_window && op.new_name.starts_with(RESTORE_PREFIX.as_bytes())).then_some(InodeNo(op.new_parent))
}

/// After EDQUOT, such a restore removes the present file if statfs shows room for the replacement. But statfs
/// shows the caller's quotas and not the owner's, so neither file might remain. Any other error stops it.
pub fn stop_old_restore(link: &SessionLink, dir: InodeNo, answer: &mut v1::Answer) {
    let Some(answer::Body::Failure(failure)) = &mut answer.body else { return };
    let is_safe = || {
        usage::quotas_above(&*link.namespace.kv(), dir).is_ok_and(|above| above.owner_directories.is_empty())
    };

    if failure.code() == ErrorCode::ErrorQuota && !is_safe() {
        failure.set_code(ErrorCode::ErrorNoSpace);
        failure.message.push_str("; this release of dfs needs room for both files: upgrade it");
    }
}
