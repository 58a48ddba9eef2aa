//! A chunk daemon's health, from its silence and from what clients report.

use super::{Node, Nodes};
use crate::chunks::placement::Health;
use dfs_proto::NodeId;
use dfs_proto::limits::{HEARTBEAT_MS, NODE_DEAD_MS, NODE_SUSPECT_MS};
use std::time::Duration;

/// Reports of failed appends within this time count as one incident.
const INCIDENT: Duration = Duration::from_secs(2);
/// How long one incident makes a daemon doubted, and how long a second one makes it suspect and then
/// distrusted.
const DEGRADED_TIME: Duration = Duration::from_secs(5);
const SUSPECT_TIME: Duration = Duration::from_secs(3);
const UNRELIABLE_TIME: Duration = Duration::from_secs(10);
/// A daemon whose clock is past the end of new tokens is suspect after this time. A new leader has set the
/// cluster time by then.
const FAST_CLOCK_TIME: Duration = Duration::from_secs(5);
/// An incident counts as repeated if the previous one began within this time.
const REPEAT_WINDOW: Duration = Duration::from_secs(30);
/// A daemon that clients complain about and that missed its last heartbeat is not doubted but suspect.
const BEAT_MISSED: Duration = Duration::from_millis(HEARTBEAT_MS * 3 / 2);

/// Client reports of failed appends. A daemon that sends heartbeats may still be unreachable or too slow for
/// a client. Excluding it at the first report would cost new chunks a replica whenever a machine is busy;
/// never excluding it would fail some clients for ever.
#[derive(Clone, Copy, Debug)]
pub(super) struct AppendFailures {
    /// When the incident began.
    since: Duration,
    repeated: bool,
}

impl Nodes {
    pub fn set_rejects_tokens(&self, node: NodeId, rejects: bool) {
        let now = self.clock.boot();
        if let Some(node) = self.table().nodes.get_mut(&node) {
            node.rejects_tokens_since = rejects.then(|| node.rejects_tokens_since.unwrap_or(now));
        }
    }

    /// Records that a client could not append to this daemon.
    pub fn suspect(&self, node: NodeId) {
        let now = self.clock.boot();
        if let Some(node) = self.table().nodes.get_mut(&node) {
            let since = match node.append_failures {
                Some(last) if now < last.since + INCIDENT => return,
                last => last.map(|last| last.since),
            };
            let repeated = since.is_some_and(|since| now < since + REPEAT_WINDOW);
            node.append_failures = Some(AppendFailures { since: now, repeated });
        }
    }

    /// A daemon's health. An unknown daemon is dead.
    pub fn health(&self, node: NodeId) -> Health {
        let now = self.clock.boot();
        self.table().nodes.get(&node).map_or(Health::Dead, |node| node.health(now))
    }

    /// The registered daemons that are dead.
    pub fn dead(&self) -> Vec<NodeId> {
        let now = self.clock.boot();
        self.table()
            .nodes
            .iter()
            .filter(|(_, node)| node.health(now) == Health::Dead)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Whether a daemon is unknown, or has been silent too long to wait for. Its replicas may still count.
    pub fn is_gone(&self, node: NodeId) -> bool {
        let now = self.clock.boot();
        let gone = Duration::from_millis(NODE_DEAD_MS);
        self.table().nodes.get(&node).is_none_or(|node| now.saturating_sub(node.seen) >= gone)
    }

    /// Whether the operator has given a daemon up: it is dead, drained and not under maintenance. Its replicas
    /// are not expected back.
    pub fn is_given_up(&self, node: NodeId) -> bool {
        let now = self.clock.boot();
        self.table().nodes.get(&node).is_some_and(|node| {
            node.health(now) == Health::Dead && node.row.draining && node.maintenance_left(now).is_none()
        })
    }

    /// Whether a replica that a daemon misses may be on a disk of it that has failed or is not mounted.
    pub fn lacks_disk(&self, node: NodeId) -> bool {
        self.read_heartbeat(node, |beat| beat.dirs.iter().any(|dir| dir.failed)) == Some(true)
    }

    /// Whether silent daemons leave fewer than `quorum` to take new chunks. Clients' reports do not count.
    pub fn too_few_respond(&self, quorum: usize) -> bool {
        let now = self.clock.boot();
        let table = self.table();
        let taking = || table.nodes.values().filter(|node| !node.row.draining);
        taking().filter(|node| node.responds(now)).count() < quorum.min(taking().count())
    }
}

impl Node {
    pub(super) fn responds(&self, now: Duration) -> bool {
        self.link.is_some() && now.saturating_sub(self.seen) < Duration::from_millis(NODE_SUSPECT_MS)
    }

    pub(super) fn health(&self, now: Duration) -> Health {
        let silent = now.saturating_sub(self.seen);
        if silent >= self.dead_after {
            return Health::Dead;
        }
        let rejects_tokens = self.rejects_tokens_since.is_some_and(|since| since + FAST_CLOCK_TIME <= now);
        if !self.responds(now) || rejects_tokens {
            return Health::Suspect;
        }

        match self.append_failures {
            Some(AppendFailures { since, repeated: true }) if now < since + UNRELIABLE_TIME => {
                if now < since + SUSPECT_TIME || silent >= BEAT_MISSED {
                    Health::Suspect
                } else {
                    Health::Unreliable
                }
            }
            Some(AppendFailures { since, repeated: false }) if now < since + DEGRADED_TIME => {
                if silent >= BEAT_MISSED { Health::Suspect } else { Health::Degraded }
            }
            Some(_) | None => Health::Up,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunks::nodes::tests::{DEAD, Stopped, seconds};
    use crate::chunks::nodes::{FULL_BELOW, Link};
    use dfs_proto::FeatureLevel;
    use dfs_proto::v1::{Heartbeat, NodeRow};
    use std::sync::Arc;
    use tokio::sync::mpsc;

    fn node(append_failures: Option<AppendFailures>) -> Node {
        let (orders, _) = mpsc::channel(1);
        let mut node = Node::new(NodeRow::default(), seconds(100.0), DEAD);
        node.link = Some(Link::new(1, 1, orders, Duration::ZERO));
        node.append_failures = append_failures;
        node
    }

    #[test]
    fn silence_makes_a_daemon_suspect_and_then_dead_and_a_lost_stream_suspect_at_once() {
        let mut node = node(None);
        assert_eq!(node.health(seconds(102.9)), Health::Up);
        assert_eq!(node.health(seconds(103.0)), Health::Suspect);
        assert_eq!(node.health(seconds(110.0)), Health::Dead);
        node.link = None;
        assert_eq!(node.health(seconds(100.0)), Health::Suspect);
    }

    #[test]
    fn one_complaint_makes_a_daemon_doubted_and_a_second_one_suspect() {
        let first = node(Some(AppendFailures { since: seconds(99.0), repeated: false }));
        assert_eq!(first.health(seconds(100.5)), Health::Degraded);
        assert_eq!(first.health(seconds(101.5)), Health::Suspect, "it missed a heartbeat");

        let mut beaten = first;
        beaten.seen = seconds(104.5);
        assert_eq!(beaten.health(seconds(104.5)), Health::Up);

        let again = node(Some(AppendFailures { since: seconds(99.0), repeated: true }));
        assert_eq!(again.health(seconds(100.5)), Health::Suspect);
        let mut later = again;
        later.seen = seconds(103.0);
        assert_eq!(
            [103.0, 104.5, 109.0].map(|now| later.health(seconds(now))),
            [Health::Unreliable, Health::Suspect, Health::Suspect]
        );

        later.seen = seconds(109.0);
        assert_eq!(later.health(seconds(109.0)), Health::Up);
    }

    #[test]
    fn complaints_about_a_full_daemon_are_forgotten() {
        let nodes = Nodes::new(Arc::new(Stopped), Vec::new(), seconds(100.0), DEAD);
        let failures = AppendFailures { since: seconds(99.0), repeated: true };
        nodes.table().nodes.insert(NodeId(1), node(Some(failures)));

        for (free_bytes, health) in [(FULL_BELOW, Health::Suspect), (FULL_BELOW - 1, Health::Up)] {
            nodes.seen(
                NodeId(1),
                1,
                Some(Heartbeat { total_bytes: 1 << 30, free_bytes, ..Heartbeat::default() }),
            );
            assert_eq!(nodes.health(NodeId(1)), health);
        }
    }

    #[test]
    fn complaints_of_one_incident_count_once() {
        let row = NodeRow { node: 1, ..NodeRow::default() };
        let nodes = Nodes::new(Arc::new(Stopped), vec![row.clone()], seconds(100.0), DEAD);
        let _attached = nodes.attach(row, 1, FeatureLevel::NEWEST);
        nodes.suspect(NodeId(1));
        nodes.suspect(NodeId(1));
        assert_eq!(nodes.health(NodeId(1)), Health::Degraded);
        if let Some(node) = nodes.table().nodes.get_mut(&NodeId(1)) {
            node.append_failures = Some(AppendFailures { since: seconds(95.0), repeated: false });
        }
        nodes.suspect(NodeId(1));
        assert_eq!(nodes.health(NodeId(1)), Health::Suspect);
    }
}
