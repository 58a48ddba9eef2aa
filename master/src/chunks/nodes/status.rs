//! The chunk daemons as `dfs status` and `dfs top` show them.

use super::{Node, Nodes, load, millis};
use dfs_proto::NodeId;
use dfs_proto::v1::{self, NodeStatus};
use dfs_proto::version::reported_release;

impl Nodes {
    pub fn set_release(&self, node: NodeId, release: &str) {
        if let Some(node) = self.table().nodes.get_mut(&node) {
            node.release = reported_release(release);
        }
    }

    pub fn releases(&self) -> Vec<(u64, String)> {
        self.table().nodes.values().map(|node| (node.row.node, node.release.clone())).collect()
    }

    /// Every daemon with its disk load.
    pub fn loads(&self) -> Vec<v1::DaemonLoad> {
        let now = self.clock.boot();
        let table = self.table();
        let medians = table.medians();
        let of = |node: &Node| v1::DaemonLoad {
            node: node.row.node,
            address: node.row.address.clone(),
            state: node.health(now).name().to_owned(),
            load: node.load(),
            slow: medians.slowness(node.load()) >= load::SLOW,
        };
        table.nodes.values().map(of).collect()
    }

    /// Every daemon for `dfs status`, with its number of unknown chunks and its failed directories.
    pub fn status(&self) -> Vec<(NodeStatus, u64, Vec<String>)> {
        let now = self.clock.boot();
        let table = self.table();
        table
            .nodes
            .values()
            .map(|node| {
                let heartbeat = node.heartbeat.clone().unwrap_or_default();
                let failed: Vec<_> =
                    heartbeat.dirs.iter().filter(|dir| dir.failed).map(|dir| dir.path.clone()).collect();
                let status = NodeStatus {
                    node: node.row.node,
                    address: node.row.address.clone(),
                    host: node.row.host.clone(),
                    rack: node.row.rack.clone(),
                    state: node.health(now).name().to_owned(),
                    total_bytes: heartbeat.total_bytes,
                    used_bytes: heartbeat.used_bytes,
                    free_bytes: heartbeat.free_bytes,
                    chunks: heartbeat.chunks,
                    failed_directories: failed.len() as u64,
                    last_seen_ms: millis(now.saturating_sub(node.seen)),
                    draining: node.row.draining,
                    max_level: node.link.as_ref().map_or(0, |_| node.max_level.get()),
                    clock_offset_ms: node.link.as_ref().and(node.clock_offset_ms),
                    ..NodeStatus::default()
                };
                (status, node.unknown, failed)
            })
            .collect()
    }
}
