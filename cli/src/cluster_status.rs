//! What several commands show of the leader's status.

use crate::format;
use crate::output::table;
use dfs_client::v1::{MasterStatus, NodeStatus, OverviewReply, TierBackup, Timestamp};
use dfs_proto::monitor::status::{is_drained, master_role, master_state};
use dfs_proto::posix::time::skew_warning;

/// The warning about this machine's clock. The leader read its own between `asked_ms` and `answered_ms`; only
/// the offset that this interval cannot explain counts.
pub fn own_clock_warning(leader_ms: u64, asked_ms: u64, answered_ms: u64) -> Option<String> {
    let nearest_ms = leader_ms.max(asked_ms).min(answered_ms);
    skew_warning("this machine", nearest_ms.checked_signed_diff(leader_ms).filter(|_| leader_ms != 0)?)
}

/// A release as its program reports it.
pub fn release_cell(release: Option<&str>) -> String {
    format::name(release.unwrap_or("-").as_bytes())
}

/// The masters, for people.
pub fn master_table(masters: &[MasterStatus], overview: &OverviewReply) -> String {
    let rows: Vec<Vec<String>> = masters
        .iter()
        .map(|master| {
            let role = master_role(master);
            let state = master_state(master, masters);
            let log = master.matched.to_string();
            let release = release_cell(overview.master_release(master.id));
            vec![
                master.id.to_string(),
                master.address.clone(),
                role.to_owned(),
                log,
                state.to_owned(),
                release,
            ]
        })
        .collect();
    table(&[">MASTER", "ADDRESS", "ROLE", ">LOG", "STATE", "RELEASE"], &rows)
}

/// The chunk daemons, for people.
pub fn node_table(nodes: &[NodeStatus], overview: &OverviewReply) -> String {
    let rows: Vec<Vec<String>> = nodes
        .iter()
        .map(|node| {
            vec![
                format::node_id(node.node),
                node.address.clone(),
                node.host.clone(),
                node.rack.clone(),
                node_state(node, overview),
                node.chunks.to_string(),
                format::size(node.used_bytes),
                format::size(node.free_bytes),
                format::ago(node.last_seen_ms),
                release_cell(overview.node_release(node.node)),
            ]
        })
        .collect();
    table(
        &["NODE", "ADDRESS", "HOST", "RACK", "STATE", ">CHUNKS", ">USED", ">FREE", "SEEN", "RELEASE"],
        &rows,
    )
}

fn node_state(node: &NodeStatus, overview: &OverviewReply) -> String {
    let condition = if is_drained(node, overview) {
        ", drained"
    } else if node.draining {
        ", draining"
    } else if overview.maintenance_s(node.node).is_some() {
        ", maintenance"
    } else {
        ""
    };
    format!("{}{condition}", node.state)
}

pub fn backup_time(backup: &TierBackup) -> Option<Timestamp> {
    Some(Timestamp { seconds: (backup.taken_ms / 1000).try_into().ok()?, nanos: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machines_clock_is_warned_of_but_a_slow_answer_is_not() {
        let warning = |leader_ms| own_clock_warning(leader_ms, 1_000_000, 1_100_000);
        assert_eq!([0, 940_001, 1_050_000, 1_159_999].map(warning), [None, None, None, None]);
        assert!(warning(940_000).is_some_and(|line| line.contains("this machine is 60 s ahead of")));
        assert!(warning(1_400_000).is_some_and(|line| line.contains("this machine is 300 s behind")));
    }

    #[test]
    fn a_daemon_that_a_new_leader_has_not_heard_from_is_not_taken_for_empty() {
        let node = |total_bytes| NodeStatus { total_bytes, draining: true, ..NodeStatus::default() };
        let table = |total_bytes| node_table(&[node(total_bytes)], &OverviewReply::default());
        assert!(table(0).contains("draining") && table(1).contains("drained"));
    }
}
