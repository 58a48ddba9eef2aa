//! What several commands derive from the leader's status: states, warnings and the tables of members.

use crate::format;
use crate::output::table;
use dfs_client::v1::{
    MasterStatus, NodeStatus, OverviewReply, StatusReply, TierBackup, TierStatus, Timestamp,
};
use dfs_proto::monitor::health::is_behind;
use dfs_proto::posix::time::skew_warning;

/// Whether `dfs cluster upgrade` would raise the level now.
pub fn is_upgrade_available(status: &StatusReply) -> bool {
    status.level < status.max_level && status.upgrade_blockers.is_empty()
}

/// The warning about this machine's clock. The leader read its own between `asked_ms` and `answered_ms`; only
/// the offset that this interval cannot explain counts.
pub fn own_clock_warning(leader_ms: u64, asked_ms: u64, answered_ms: u64) -> Option<String> {
    let nearest_ms = leader_ms.max(asked_ms).min(answered_ms);
    skew_warning("this machine", nearest_ms.checked_signed_diff(leader_ms).filter(|_| leader_ms != 0)?)
}

/// How many chunks a daemon has. `None`: a new leader knows it, and has not heard from it yet.
pub fn reported_chunks(node: &NodeStatus) -> Option<u64> {
    (node.total_bytes > 0).then_some(node.chunks)
}

/// The masters, for people.
pub fn master_table(masters: &[MasterStatus]) -> String {
    let rows: Vec<Vec<String>> = masters
        .iter()
        .map(|master| {
            let role = match (master.leader, master.voter) {
                (true, _) => "leader",
                (false, true) => "follower",
                (false, false) => "learner",
            };
            let state = match (master.silent, is_behind(master, masters)) {
                (true, _) => "down",
                (false, true) => "behind",
                (false, false) => "up",
            };

            let log = master.matched.to_string();
            vec![master.id.to_string(), master.address.clone(), role.to_owned(), log, state.to_owned()]
        })
        .collect();
    table(&[">MASTER", "ADDRESS", "ROLE", ">LOG", "STATE"], &rows)
}

/// The chunk daemons, for people.
pub fn node_table(nodes: &[NodeStatus], overview: &OverviewReply) -> String {
    let is_dead_and_empty = |node: &NodeStatus| {
        node.state == "dead" && overview.drain_of(node.node).is_some_and(|drain| drain.chunks_left == 0)
    };

    let rows: Vec<Vec<String>> = nodes
        .iter()
        .map(|node| {
            vec![
                format::node_id(node.node),
                node.address.clone(),
                node.host.clone(),
                node.rack.clone(),
                match (node.draining, reported_chunks(node)) {
                    (false, _) if overview.maintenance_s(node.node).is_some() => {
                        format!("{}, maintenance", node.state)
                    }
                    (false, _) => node.state.clone(),
                    (true, Some(0)) => format!("{}, drained", node.state),
                    (true, None) if is_dead_and_empty(node) => "dead, drained".to_owned(),
                    (true, _) => format!("{}, draining", node.state),
                },
                node.chunks.to_string(),
                format::size(node.used_bytes),
                format::size(node.free_bytes),
                format::ago(node.last_seen_ms),
            ]
        })
        .collect();
    table(&["NODE", "ADDRESS", "HOST", "RACK", "STATE", ">CHUNKS", ">USED", ">FREE", "SEEN"], &rows)
}

pub fn tier_error(tier: &TierStatus) -> Option<&str> {
    [&*tier.error, &*tier.upkeep_error].into_iter().find(|error| !error.is_empty())
}

pub fn tier_state(tier: &TierStatus) -> &'static str {
    match tier_error(tier) {
        Some(_) if tier.error.is_empty() => "failing",
        Some(_) => "unreachable",
        None if tier.awaits_adoption => "not adopted",
        None => "up",
    }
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
        assert_eq!((reported_chunks(&node(0)), reported_chunks(&node(1))), (None, Some(0)));
        let table = |total_bytes| node_table(&[node(total_bytes)], &OverviewReply::default());
        assert!(table(0).contains("draining") && table(1).contains("drained"));
    }
}
