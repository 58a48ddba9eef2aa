//! The verdict on a cluster's status, for `dfs health` and the console.

use crate::limits::LEARNER_LAG_ENTRIES;
use crate::v1::{Concern, MasterStatus, OverviewReply, StatusReply, TierStatus};

const FULL: &str = "no free space";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    Healthy,
    Degraded,
    Unavailable,
}

/// One reason why a cluster is not healthy.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Problem {
    pub health: Health,
    pub concern: Concern,
    pub text: String,
}

/// What is wrong, the worst first.
#[must_use]
pub fn overview_problems(overview: &OverviewReply) -> Vec<(Health, String)> {
    diagnose(overview).into_iter().map(|problem| (problem.health, problem.text)).collect()
}

/// [`overview_problems`], with the kind of each.
#[must_use]
pub fn diagnose(overview: &OverviewReply) -> Vec<Problem> {
    let warnings = |kind: Concern| overview.concerns().filter(|concern| *concern == kind).count() as u64;
    let counts = [
        (
            Health::Degraded,
            overview.faulty_key_files,
            "lost or changed key files of masters",
            Concern::KeyFiles,
        ),
        (
            Health::Degraded,
            overview.host_dependent_chunks,
            "chunks that depend on one host",
            Concern::HostDependence,
        ),
        (
            Health::Degraded,
            overview.full_masters.len() as u64,
            "masters with a full disk",
            Concern::MasterDisk,
        ),
        (
            Health::Degraded,
            warnings(Concern::MasterDirectory),
            "masters whose data directory was removed",
            Concern::MasterDirectory,
        ),
        (
            Health::Degraded,
            warnings(Concern::DaemonUnreachable),
            "chunk daemons that take no connections",
            Concern::DaemonUnreachable,
        ),
    ];

    let full = if overview.lacks_space_for_replicas { "no free space for all replicas" } else { FULL };
    let of_status = overview.status.iter().flat_map(|status| diagnose_status(status, full));
    let mut found: Vec<_> = of_status.chain(describe(counts)).collect();

    let degraded = |concern, text: &str| Problem { health: Health::Degraded, concern, text: text.to_owned() };
    if overview.is_backup_overdue {
        found.push(degraded(Concern::Backups, "no recent backup"));
    }
    if overview.is_encryption_pending {
        found.push(degraded(
            Concern::KeyFiles,
            "not encrypted yet: a master is down or lacks the wrapping key",
        ));
    }
    // Its counts of lost and damaged chunks are too low until then.
    if overview.concerns().any(|concern| concern == Concern::IncompleteScan) {
        found.push(degraded(Concern::IncompleteScan, "the new leader has not examined all chunks yet"));
    }

    found.sort_by_key(|problem| problem.health != Health::Unavailable);
    found
}

/// Those of [`overview_problems`] that the status alone shows.
#[must_use]
pub fn problems(status: &StatusReply) -> Vec<(Health, String)> {
    diagnose_status(status, FULL).into_iter().map(|problem| (problem.health, problem.text)).collect()
}

/// `full`: the text for a lack of space.
fn diagnose_status(status: &StatusReply, full: &str) -> Vec<Problem> {
    let up = status.nodes.iter().filter(|node| node.state == "up").count() as u64;
    let draining = status.nodes.iter().filter(|node| node.state == "up" && node.draining).count() as u64;
    let quorum = u64::from(status.min_replicas.max(1));
    let blocking_drains = if up >= quorum && up - draining < quorum { draining } else { 0 };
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
        (Health::Unavailable, status.lost_chunks, "lost chunks", Concern::LostChunks),
        (Health::Unavailable, status.unavailable_chunks, "unavailable chunks", Concern::LostChunks),
        (
            Health::Unavailable,
            tiers(&|tier| !tier.error.is_empty() && is_sole_copy(&tier.name)),
            "unreachable tiers with the only copy of data",
            Concern::Tiers,
        ),
        (
            Health::Degraded,
            tiers(&|tier| !(tier.error.is_empty() && tier.upkeep_error.is_empty())),
            "failing tiers",
            Concern::Tiers,
        ),
        (
            Health::Degraded,
            status.masters.iter().filter(|master| master.silent).count() as u64,
            "masters down",
            Concern::MasterDown,
        ),
        (Health::Degraded, lagging, "masters far behind", Concern::MasterBehind),
        (Health::Degraded, status.nodes.len() as u64 - up, "chunk daemons down", Concern::DaemonDown),
        (
            Health::Degraded,
            quorum.saturating_sub(up),
            "further chunk daemons needed for writes",
            Concern::FewDaemons,
        ),
        (Health::Degraded, blocking_drains, "drains that block all writes", Concern::Drain),
        (
            Health::Degraded,
            status.nodes.iter().map(|node| node.failed_directories).sum(),
            "failed disks",
            Concern::FailedDisk,
        ),
        (Health::Degraded, status.under_replicated, "under-replicated chunks", Concern::UnderReplicated),
        (
            Health::Degraded,
            status.repair.unwrap_or_default().flawed,
            "damaged replicas",
            Concern::DamagedReplicas,
        ),
    ];

    let is_full = status.total_bytes > 0 && status.free_bytes == 0;
    let full = || Problem { health: Health::Degraded, concern: Concern::Space, text: full.to_owned() };
    describe(counts).chain(is_full.then(full)).collect()
}

/// Whether a master answers, but lacks so much of the log that commits would stall without the others.
#[must_use]
pub fn is_behind(master: &MasterStatus, all: &[MasterStatus]) -> bool {
    let last = all.iter().map(|other| other.matched).max().unwrap_or(0);
    !master.silent && master.matched.saturating_add(LEARNER_LAG_ENTRIES) < last
}

fn describe(
    counts: impl IntoIterator<Item = (Health, u64, &'static str, Concern)>,
) -> impl Iterator<Item = Problem> {
    let found = counts.into_iter().filter(|(_, count, ..)| *count > 0);
    found.map(|(health, count, what, concern)| Problem { health, concern, text: format!("{what}: {count}") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_not_healthy_without_backups_or_before_it_is_examined() {
        let overdue = OverviewReply { is_backup_overdue: true, ..OverviewReply::default() };
        let unexamined =
            OverviewReply { concerns: vec![Concern::IncompleteScan.into()], ..OverviewReply::default() };
        let counts =
            [OverviewReply::default(), overdue, unexamined].map(|overview| diagnose(&overview).len());
        assert_eq!(counts, [0, 1, 1]);
    }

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
