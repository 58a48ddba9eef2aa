//! The states that the `dfs` command and the console show, as they follow from the leader's status.

use super::health::is_behind;
use crate::v1::{MasterStatus, NodeStatus, OverviewReply, StatusReply, TierStatus};

/// Whether `dfs cluster upgrade` would raise the level now.
#[must_use]
pub fn is_upgrade_available(status: &StatusReply) -> bool {
    status.level < status.max_level && status.upgrade_blockers.is_empty()
}

/// `leader`, `follower` or `learner`.
#[must_use]
pub fn master_role(master: &MasterStatus) -> &'static str {
    match (master.leader, master.voter) {
        (true, _) => "leader",
        (false, true) => "follower",
        (false, false) => "learner",
    }
}

/// `up`, `behind` or `down`.
#[must_use]
pub fn master_state(master: &MasterStatus, all: &[MasterStatus]) -> &'static str {
    match (master.silent, is_behind(master, all)) {
        (true, _) => "down",
        (false, true) => "behind",
        (false, false) => "up",
    }
}

/// How many chunks a daemon has. `None`: a new leader knows it, and has not heard from it yet.
#[must_use]
pub fn reported_chunks(node: &NodeStatus) -> Option<u64> {
    (node.total_bytes > 0).then_some(node.chunks)
}

/// Whether a daemon's drain is known to be complete.
#[must_use]
pub fn is_drained(node: &NodeStatus, overview: &OverviewReply) -> bool {
    let is_empty = match reported_chunks(node) {
        Some(chunks) => chunks == 0,
        None => {
            node.state == "dead" && overview.drain_of(node.node).is_some_and(|drain| drain.chunks_left == 0)
        }
    };
    node.draining && is_empty
}

/// Why a tier cannot be reached, or else why its upkeep fails.
#[must_use]
pub fn tier_error(tier: &TierStatus) -> Option<&str> {
    [&*tier.error, &*tier.upkeep_error].into_iter().find(|error| !error.is_empty())
}

/// `up`, `not adopted`, `failing` or `unreachable`.
#[must_use]
pub fn tier_state(tier: &TierStatus) -> &'static str {
    match tier_error(tier) {
        Some(_) if tier.error.is_empty() => "failing",
        Some(_) => "unreachable",
        None if tier.awaits_adoption => "not adopted",
        None => "up",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemon_that_a_new_leader_has_not_heard_from_is_not_taken_for_empty() {
        let node = |total_bytes| NodeStatus { total_bytes, draining: true, ..NodeStatus::default() };
        assert_eq!([0, 1].map(|bytes| reported_chunks(&node(bytes))), [None, Some(0)]);
        assert_eq!([0, 1].map(|bytes| is_drained(&node(bytes), &OverviewReply::default())), [false, true]);
    }
}
