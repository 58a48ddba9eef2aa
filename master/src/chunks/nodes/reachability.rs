//! The check of the chunk daemons' ports. A daemon opens its control stream itself, so its heartbeats arrive even
//! if a firewall or a wrong `advertise` keeps everybody from connecting to it.

use super::{Node, Nodes};
use crate::chunks::manager::ChunkManager;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress};
use dfs_env::Env;
use dfs_proto::NodeId;
use futures::future::join_all;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// The pause after a success.
const INTERVAL: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(5);
/// One failure may be a daemon's pause or its stop.
const FAILURES: u32 = 2;
/// A larger cluster is checked less often.
const PROBES_AT_ONCE: usize = 32;

/// The result of the probes since a daemon has attached.
pub(super) struct Probes {
    /// Since boot.
    due_at: Duration,
    /// In a row.
    failures: u32,
    cause: String,
}

impl Probes {
    pub(super) fn new(now: Duration) -> Self {
        Self { due_at: now + INTERVAL, failures: 0, cause: String::new() }
    }
}

struct Target {
    node: NodeId,
    generation: u64,
    address: String,
}

impl Nodes {
    fn due_for_probe(&self) -> Vec<Target> {
        let now = self.clock.boot();
        let due = |(id, node): (&NodeId, &Node)| {
            let link = node.link.as_ref().filter(|link| link.probes.due_at <= now && node.responds(now))?;
            let target = Target { node: *id, generation: link.generation, address: node.row.address.clone() };
            Some((link.probes.due_at, target))
        };

        let mut targets: Vec<_> = self.table().nodes.iter().filter_map(due).collect();
        targets.sort_by_key(|(due_at, _)| *due_at);
        targets.into_iter().take(PROBES_AT_ONCE).map(|(_, target)| target).collect()
    }

    fn record_probe(&self, target: &Target, result: io::Result<()>) {
        let now = self.clock.boot();
        let mut table = self.table();
        let Some(node) = table.nodes.get_mut(&target.node).filter(|node| node.responds(now)) else { return };
        let Some(link) = node.link.as_mut().filter(|link| link.generation == target.generation) else {
            return;
        };

        link.probes = match result {
            Ok(()) => Probes::new(now),
            Err(error) => {
                Probes { due_at: now, failures: link.probes.failures + 1, cause: error.to_string() }
            }
        };
    }

    /// A warning for each daemon that sends heartbeats, and takes no connections.
    pub fn unreachable(&self) -> Vec<String> {
        let now = self.clock.boot();
        let warning = |node: &Node| {
            let link =
                node.link.as_ref().filter(|link| link.probes.failures >= FAILURES && node.responds(now))?;
            Some(format!(
                "the leader cannot connect to chunk daemon {:016x} at {}: {}; check the firewall and `advertise`",
                node.row.node, node.row.address, link.probes.cause
            ))
        };
        self.table().nodes.values().filter_map(warning).collect()
    }
}

async fn probe(env: &Env, address: &str) -> io::Result<()> {
    let silent = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {TIMEOUT:?}"));
    let mut stream = timeout(TIMEOUT, env.net.dial(address)).await.map_err(silent)??;

    // Closing it with unread data would reset the connection, which the daemon takes for a failed handshake.
    let close = async { stream.shutdown().await.and(stream.read(&mut [0]).await) };
    let _is_reachable_anyway = timeout(TIMEOUT, close).await;
    Ok(())
}

/// The job that connects to each daemon.
pub struct PortCheck(pub Arc<ChunkManager>);

impl PeriodicJob for PortCheck {
    const NAME: &'static str = "port-check";
    const ACTIVITY: &'static str = "connecting to the chunk daemons";
    const TICK: Duration = Duration::from_secs(2);

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("unreachable_daemons", &self.0, |manager| manager.nodes.unreachable().len() as u64)
    }

    async fn pass(&mut self) -> LeaderResult {
        let nodes = &self.0.nodes;
        let env = &self.0.leader.master.env;
        // Only the status depends on it, and a simulated cluster may have daemons without a port.
        if !env.threads {
            return Ok(());
        }

        let check =
            |target: Target| async move { nodes.record_probe(&target, probe(env, &target.address).await) };
        join_all(nodes.due_for_probe().into_iter().map(check)).await;
        Ok(())
    }
}
