//! What to do about each kind of problem and warning.

use dfs_client::v1::{Concern, OverviewReply};
use dfs_proto::monitor::health::{Health, Problem};
use schemars::JsonSchema;
use serde::Serialize;

/// A problem or a warning.
#[derive(Serialize, JsonSchema)]
pub struct Finding {
    /// `unavailable`, `degraded` or `warning`.
    severity: &'static str,
    text: String,
    /// The remedy in one line.
    advice: &'static str,
    /// The remedy in full, for `/api/manual`.
    topic: &'static str,
}

impl Finding {
    fn new(severity: &'static str, concern: Concern, text: &str) -> Self {
        let (advice, topic) = remedy(concern);
        Self { severity, text: text.to_owned(), advice, topic }
    }

    /// A newer leader may send unknown kinds.
    pub fn warnings(overview: &OverviewReply) -> impl Iterator<Item = Self> {
        let concerns = overview.concerns.iter().map(|number| Concern::try_from(*number).unwrap_or_default());
        let lines = overview.status.iter().flat_map(|status| &status.warnings);
        lines
            .zip(concerns.chain(std::iter::repeat(Concern::Other)))
            .map(|(line, concern)| Self::new("warning", concern, line))
    }
}

impl From<&Problem> for Finding {
    fn from(problem: &Problem) -> Self {
        let severity = if problem.health == Health::Unavailable { "unavailable" } else { "degraded" };
        Self::new(severity, problem.concern, &problem.text)
    }
}

/// The advice, and the topic in the manual.
const fn remedy(concern: Concern) -> (&'static str, &'static str) {
    match concern {
        Concern::MasterDown => {
            ("Start the master, or replace it before another one fails.", "maintain#remove-a-master")
        }
        Concern::MasterBehind => (
            "Wait. If it does not catch up, check its disk and its network.",
            "troubleshooting#a-master-does-not-vote",
        ),
        Concern::MasterDisk => ("Free space on that master's disk.", "size#masters"),
        Concern::MasterDirectory => (
            "Take a backup now: that master loses its data when it stops.",
            "recover#a-running-masters-directory-was-removed",
        ),
        Concern::MasterGroup => (
            "Start a silent master, let a new one catch up, and keep their number odd.",
            "maintain#add-a-master",
        ),
        Concern::MasterConflict => {
            ("Stop the master that does not belong to this group.", "troubleshooting#a-master-does-not-vote")
        }
        Concern::MasterSettings => {
            ("Correct master.toml, and restart that master.", "troubleshooting#dfs-status-shows-a-warning")
        }
        Concern::KeyFiles => {
            ("Restore or replace the key while the master still runs.", "secure#replace-a-lost-wrapping-key")
        }
        Concern::DaemonDown => (
            "Start the daemon. If it is gone for good, remove it after the repair.",
            "maintain#remove-a-chunk-daemon",
        ),
        Concern::DaemonUnreachable => (
            "Open the daemon's port in the firewall, or correct advertise in chunkd.toml.",
            "troubleshooting#dfs-status-shows-a-warning",
        ),
        Concern::DaemonRefused => {
            ("Check the daemon's key and its data directory.", "troubleshooting#a-chunk-daemon-does-not-join")
        }
        Concern::FewDaemons => ("Start or add chunk daemons.", "maintain#add-a-chunk-daemon-or-a-disk"),
        Concern::FewHosts => {
            ("Add machines, or correct the host in chunkd.toml.", "maintain#add-a-chunk-daemon-or-a-disk")
        }
        Concern::FailedDisk => ("Mount the disk, or replace it.", "maintain#replace-a-failed-disk"),
        Concern::DiskDrain => ("Add a disk to that daemon, or undrain this one.", "maintain#remove-a-disk"),
        Concern::Classes => {
            ("Add disks of that class, or move data out of it.", "storage#when-a-class-is-full")
        }
        Concern::DamagedReplicas => {
            ("Repair replaces them. If it recurs, check the disk.", "maintain#check-consistency")
        }
        Concern::UnderReplicated => {
            ("Repair needs free space, and as many daemons as replicas.", "monitor#background-jobs")
        }
        Concern::UnknownChunks => {
            ("Once the restore is verified, run `dfs-master forget-newer`.", "recover#all-masters-are-lost")
        }
        Concern::LostChunks => {
            ("Bring back a daemon or a disk that had them.", "recover#all-replicas-of-a-chunk-are-lost")
        }
        Concern::UnsealedChunks => ("Start the missing daemons, or free space.", "maintain#reclaim-space"),
        Concern::IncompleteScan => ("Wait until the new leader has examined all chunks.", "monitor#health"),
        Concern::HostDependence => ("Spread the chunk daemons over more hosts.", "storage#hosts"),
        Concern::Maintenance => (
            "End the maintenance when the work is done, or if the daemon will not return.",
            "maintain#reboot-a-machine",
        ),
        Concern::Drain => {
            ("Give the replicas somewhere to go, or undrain the daemon.", "maintain#remove-a-chunk-daemon")
        }
        Concern::Space => {
            ("Free or add space. The page Capacity shows what uses it.", "maintain#reclaim-space")
        }
        Concern::Allowances => {
            ("Delete snapshots or versions, or raise the allowance.", "quotas#history-allowances")
        }
        Concern::Tiers => {
            ("Check the daemon or the bucket that is named.", "troubleshooting#a-conversion-or-a-tier-fails")
        }
        Concern::TierClaims => (
            "Find out whether the other cluster is still needed.",
            "backup#copies-of-a-cluster-that-share-a-tier",
        ),
        Concern::Backups => ("Take a backup on the page Protection.", "backup#warnings"),
        Concern::Mirrors => (
            "The page Protection shows the mirror's error, and whether it runs.",
            "backup#run-it-continuously",
        ),
        Concern::Clocks => ("Correct that machine's clock. Nothing needs a restart.", "monitor#clocks"),
        Concern::Intrusion => (
            "Read in the audit log what happened, and then clear the alert.",
            "monitor#responding-to-an-alert",
        ),
        _ => ("Look the message up in the manual.", "troubleshooting#dfs-status-shows-a-warning"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::console::operations::manual;
    use dfs_client::v1::StatusReply;

    #[test]
    fn every_kind_has_its_own_advice_and_a_section_of_the_manual() {
        let mut seen = std::collections::BTreeSet::new();
        for concern in (0..1000).filter_map(|number| Concern::try_from(number).ok()) {
            let (advice, topic) = remedy(concern);
            assert!(seen.insert(advice), "{concern:?} has no remedy");
            assert!(manual::find(topic).is_some(), "the manual lacks {topic}");
        }
    }

    #[test]
    fn a_warning_of_no_known_kind_is_kept() {
        let mut overview = OverviewReply::default();
        overview.status = Some(StatusReply { warnings: vec![String::new(); 3], ..Default::default() });
        overview.concerns = vec![9999, Concern::Clocks.into()];

        let general = remedy(Concern::Other).1;
        let topics: Vec<_> = Finding::warnings(&overview).map(|finding| finding.topic).collect();
        assert_eq!(topics, [general, "monitor#clocks", general]);
    }
}
