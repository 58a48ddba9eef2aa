//! The verdict on a cluster's status, for `dfs health` and the console.

use crate::limits::LEARNER_LAG_ENTRIES;
use crate::v1::{MasterStatus, OverviewReply, StatusReply, TierStatus};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    Healthy,
    Degraded,
    Unavailable,
}

/// What is wrong, the worst first.
#[must_use]
pub fn overview_problems(overview: &OverviewReply) -> Vec<(Health, String)> {
    let counts = [
        (Health::Degraded, overview.faulty_key_files, "lost or changed key files of masters"),
        (Health::Degraded, overview.host_dependent_chunks, "chunks that depend on one host"),
        (Health::Degraded, overview.full_masters.len() as u64, "masters with a full disk"),
    ];

    let mut found: Vec<_> = overview.status.iter().flat_map(problems).chain(describe(counts)).collect();
    found.sort_by_key(|(health, _)| *health != Health::Unavailable);
    found
}

/// Those of [`overview_problems`] that the status alone shows.
#[must_use]
pub fn problems(status: &StatusReply) -> Vec<(Health, String)> {
    let up = status.nodes.iter().filter(|node| node.state == "up").count() as u64;
    let lagging = status.masters.iter().filter(|master| master.voter && is_behind(master, &status.masters));
    let lagging = lagging.count() as u64;
    let storage = status.storage.clone().unwrap_or_default();
    let is_sole_copy = |name: &str| {
        storage
            .forms
            .iter()
            .any(|usage| usage.tier == name && usage.logical_bytes > 0 && usage.local_bytes == 0)
    };

    let tiers = |is_meant: &dyn Fn(&TierStatus) -> bool| {
        storage.tiers.iter().filter(|tier| is_meant(tier)).count() as u64
    };
    let counts = [
        (Health::Unavailable, status.lost_chunks, "lost chunks"),
        (Health::Unavailable, status.unavailable_chunks, "unavailable chunks"),
        (
            Health::Unavailable,
            tiers(&|tier| !tier.error.is_empty() && is_sole_copy(&tier.name)),
            "unreachable tiers with the only copy of data",
        ),
        (
            Health::Degraded,
            tiers(&|tier| !(tier.error.is_empty() && tier.upkeep_error.is_empty())),
            "failing tiers",
        ),
        (
            Health::Degraded,
            status.masters.iter().filter(|master| master.silent).count() as u64,
            "masters down",
        ),
        (Health::Degraded, lagging, "masters far behind"),
        (Health::Degraded, status.nodes.len() as u64 - up, "chunk daemons down"),
        (
            Health::Degraded,
            u64::from(status.min_replicas.max(1)).saturating_sub(up),
            "further chunk daemons needed for writes",
        ),
        (Health::Degraded, status.nodes.iter().map(|node| node.failed_directories).sum(), "failed disks"),
        (Health::Degraded, status.under_replicated, "under-replicated chunks"),
        (Health::Degraded, status.repair.unwrap_or_default().flawed, "damaged replicas"),
    ];

    let is_full = status.total_bytes > 0 && status.free_bytes == 0;
    describe(counts).chain(is_full.then(|| (Health::Degraded, "no free space".to_owned()))).collect()
}

/// Whether a master answers, but lacks so much of the log that commits would stall without the others.
#[must_use]
pub fn is_behind(master: &MasterStatus, all: &[MasterStatus]) -> bool {
    let last = all.iter().map(|other| other.matched).max().unwrap_or(0);
    !master.silent && master.matched.saturating_add(LEARNER_LAG_ENTRIES) < last
}

fn describe(
    counts: impl IntoIterator<Item = (Health, u64, &'static str)>,
) -> impl Iterator<Item = (Health, String)> {
    let found = counts.into_iter().filter(|(_, count, _)| *count > 0);
    found.map(|(health, count, what)| (health, format!("{what}: {count}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_that_is_far_behind_degrades_the_cluster() {
        let is_reported = |matched, voter| {
            let leader = MasterStatus { matched: 5_000, voter: true, ..MasterStatus::default() };
            let masters = vec![leader, MasterStatus { matched, voter, ..MasterStatus::default() }];
            let found = problems(&StatusReply { masters, ..StatusReply::default() });
            found.contains(&(Health::Degraded, "masters far behind: 1".to_owned()))
        };
        assert!(is_reported(3_999, true));
        assert!(!is_reported(4_000, true) && !is_reported(0, false));
    }
}
