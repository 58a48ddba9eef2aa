//! Pacing: slows a tenant down whose garbage would fill the cluster (I23).
//!
//! Overwritten and purged data stays on the daemons for the grace period of garbage collection, and no quota
//! counts it. So a tenant that writes more than its allowance in that period gets a rate that falls with the
//! free space.

use crate::chunks::manager::ChunkManager;
use crate::leader::store_failed;
use crate::state::usage::allowance;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Commit, HistoryAccount};
use std::collections::BTreeMap;
use std::time::Duration;

/// Well below the time in which a recalled lease must show progress.
const DELAY_MAX: Duration = Duration::from_secs(3);
/// Tenants are told apart only once the recent writes exceed one of so many free bytes.
const FREE_SHARE: u64 = 8;

#[derive(Default)]
struct Tenant {
    recent_bytes: u64,
    next_turn: Duration,
}

/// Times are since boot.
#[derive(Default)]
pub struct Pacing {
    /// Everything that was committed under this leader. It wraps around.
    pub written_bytes: u64,
    recent_bytes: u64,
    /// None: the cluster has no allowances.
    free_bytes: Option<u64>,
    grace: Duration,
    updated_at: Duration,
    tenants: BTreeMap<(u64, u64), Tenant>,
}

impl Pacing {
    /// Notes the free space, and lets the recent writes fade over the grace period.
    pub fn update(&mut self, now: Duration, free_bytes: u64, grace: Duration) {
        let kept = grace.saturating_sub(now.saturating_sub(self.updated_at)).div_duration_f64(grace);
        let fade = |bytes: u64| (bytes as f64 * kept) as u64;
        self.recent_bytes = fade(self.recent_bytes);
        self.tenants.retain(|_, tenant| {
            tenant.recent_bytes = fade(tenant.recent_bytes);
            tenant.recent_bytes > 0
        });

        self.updated_at = now;
        self.free_bytes = Some(free_bytes);
        self.grace = grace;
    }

    /// Counts a commit. Returns whether space is short at the present rate.
    fn count(&mut self, bytes: u64) -> bool {
        self.written_bytes = self.written_bytes.wrapping_add(bytes);
        self.recent_bytes = self.recent_bytes.saturating_add(bytes);
        bytes > 0 && self.free_bytes.is_some_and(|free| self.recent_bytes > free / FREE_SHARE)
    }

    fn delay(&mut self, now: Duration, account: HistoryAccount, allowance: u64, bytes: u64) -> Duration {
        let tenant = self.tenants.entry((account.dir, account.subject)).or_default();
        tenant.recent_bytes = tenant.recent_bytes.saturating_add(bytes);
        if tenant.recent_bytes <= allowance {
            return Duration::ZERO;
        }

        // At this rate, a third of the space that the tenant could fill stays free.
        let share = bytes as f64 / self.free_bytes.unwrap_or(0).max(bytes) as f64;
        let cost = (self.grace / 2).mul_f64(share);
        tenant.next_turn = (tenant.next_turn + cost).clamp(now, now + DELAY_MAX);
        tenant.next_turn - now
    }
}

/// Counts a commit, and returns how long it must wait.
pub fn delay_of(manager: &ChunkManager, commit: &Commit) -> Option<Duration> {
    let bytes = commit.slices.iter().map(|slice| slice.length).fold(0, u64::saturating_add);
    if !manager.space.pacing().count(bytes) {
        return None;
    }

    let found = allowance::of_file(&*manager.kv(), InodeNo(commit.ino));
    let (account, limits) = found.map_err(|error| store_failed("reading an allowance", &error)).ok()??;
    let delay = manager.space.pacing().delay(manager.now(), account, limits.bytes?, bytes);
    Some(delay).filter(|delay| !delay.is_zero())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GRACE: Duration = Duration::from_secs(20);

    /// The least free space and the total delay of a tenant that overwrites 1 MiB a thousand times.
    fn churn(space: u64, allowance: u64) -> (u64, Duration) {
        let mut pacing = Pacing::default();
        let mut now = GRACE;
        let mut garbage = Vec::new();
        let mut least_free = space;
        let mut delayed = Duration::ZERO;

        for _ in 0..1000 {
            garbage.retain(|since| now < *since + GRACE);
            let free = space.saturating_sub(garbage.len() as u64 * MIB);
            least_free = least_free.min(free);

            pacing.update(now, free, GRACE);
            if pacing.count(MIB) {
                let delay = pacing.delay(now, HistoryAccount::default(), allowance, MIB);
                delayed += delay;
                now += delay;
            }
            now += Duration::from_millis(5);
            garbage.push(now);
        }
        (least_free, delayed)
    }

    #[test]
    fn the_garbage_of_a_tenant_leaves_space_for_others() {
        assert!(churn(100 * MIB, 10 * MIB).0 >= 8 * MIB);
    }

    #[test]
    fn nobody_waits_with_ample_space_or_within_the_allowance() {
        assert_eq!(churn(10_000 * MIB, 10 * MIB).1, Duration::ZERO);
        assert_eq!(churn(100 * MIB, 1000 * MIB), (0, Duration::ZERO));
    }
}
