//! A tier's health: joins the leader's probe with the chunk daemons' reports and the scrub's findings.

use crate::chunks::manager::ChunkManager;
use crate::chunks::placement::Health;
use dfs_proto::NodeId;
use dfs_proto::v1::{TierReport, TierStatus};
use std::time::Duration;

/// By this time after the leader, every daemon has noticed and reported the same outage.
const REPORT_DELAY: Duration = Duration::from_secs(15);

pub(super) const EXPIRY: &str =
    "a lifecycle rule of the bucket will delete the objects: exclude this prefix from its expiration";
pub(super) const VERSIONING: &str = "the bucket keeps versions, so deleted objects still take space: \
                                     it needs a lifecycle rule that expires noncurrent versions";

/// The reports of the daemons that are attached now.
fn current_reports(manager: &ChunkManager, tier: u32) -> Vec<(NodeId, TierReport)> {
    let owned = |(node, report): (NodeId, Option<&TierReport>)| (node, report.cloned().unwrap_or_default());
    let mut reports: Vec<_> = manager.tiers.readability().reports(tier).map(owned).collect();
    reports.retain(|(node, _)| manager.nodes.is_attached(*node) && !manager.nodes.is_gone(*node));
    reports
}

/// Whether a tier has a running conversion, and a daemon that is moving data from or to its bucket.
pub fn is_tiering_advancing(manager: &ChunkManager) -> bool {
    let tiers = manager.conversions.queue().busy_tiers();
    tiers
        .into_iter()
        .flat_map(|tier| current_reports(manager, tier))
        .any(|(_, report)| report.is_transferring)
}

/// The daemons that cannot read a tier.
pub struct DaemonFailure {
    pub text: String,
    /// No other daemon is there to read it.
    pub is_total: bool,
}

pub fn daemon_failure(manager: &ChunkManager, tier: u32) -> Option<DaemonFailure> {
    let reports = current_reports(manager, tier);
    let failing: Vec<_> = reports.iter().filter(|(_, report)| !report.error.is_empty()).collect();
    let (node, report) = failing.first()?;

    let text = format!(
        "{} of {} chunk daemons cannot read the bucket; at {}, {}",
        failing.len(),
        reports.len(),
        manager.nodes.address(*node).unwrap_or_default(),
        report.error
    );
    Some(DaemonFailure { text, is_total: failing.len() == reports.len() })
}

/// Whether a daemon still reads the bucket that the leader cannot reach.
fn is_only_leader_cut_off(manager: &ChunkManager, tier: u32) -> bool {
    let failing_since = manager.tiers.with(tier, |state| state.failing_since);
    let is_reading = |(_, report): &(NodeId, TierReport)| report.tier == tier && report.error.is_empty();
    manager.now() >= failing_since + REPORT_DELAY && current_reports(manager, tier).iter().any(is_reading)
}

/// Adds what endangers a tier's data to its status: to `error` if nothing can be read, else to
/// `upkeep_error`.
pub fn add_data_problems(manager: &ChunkManager, tier: u32, mut status: TierStatus) -> TierStatus {
    if !status.error.is_empty() && is_only_leader_cut_off(manager, tier) {
        let cause = std::mem::take(&mut status.error);
        status.upkeep_error = format!("the leader cannot read the bucket: {cause}");
    }

    let daemons = daemon_failure(manager, tier);
    let is_unreadable = daemons.as_ref().is_some_and(|failure| failure.is_total);
    let objects = manager.tiers.readability().describe_faults(tier);
    let bucket = manager.tiers.with(tier, |state| state.bucket.clone());
    let expiry = bucket.filter(|(_, bucket)| bucket.policies().expires_objects).map(|_| EXPIRY.to_owned());

    let problems: Vec<_> =
        [daemons.map(|failure| failure.text), objects, expiry].into_iter().flatten().collect();
    if status.error.is_empty() && !problems.is_empty() {
        let field = if is_unreadable { &mut status.error } else { &mut status.upkeep_error };
        let separator = if field.is_empty() { "" } else { "; " };
        *field = format!("{field}{separator}{}", problems.join("; "));
    }
    status
}

/// The daemons that serve a chunk from its tier. Those that cannot read the bucket are passed over.
pub fn readers(manager: &ChunkManager, tier: u32, chunk: u64, count: usize) -> Vec<NodeId> {
    let failing = manager.tiers.readability().failing_daemons(tier);
    let mut nodes = manager.nodes.rendezvous(chunk, count + failing.len());
    if !failing.is_empty() {
        nodes.sort_by_cached_key(|node| {
            (manager.nodes.health(*node) >= Health::Suspect, failing.contains(node))
        });
        nodes.truncate(count);
    }
    nodes
}
