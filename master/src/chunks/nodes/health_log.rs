//! The daemon health log: one line for each change of a chunk daemon's or another master's state. A daemon
//! becomes suspect or dead through silence, without any event, so the job polls.

use crate::chunks::manager::ChunkManager;
use crate::chunks::placement::Health;
use crate::leader::job::{BackgroundJob, Progress};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(500);

/// The job that logs changes of the daemons' health.
pub struct HealthLog(pub Arc<ChunkManager>);

impl BackgroundJob for HealthLog {
    fn name(&self) -> &'static str {
        "health-log"
    }

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("watched_daemons", &self.0, |manager| manager.nodes.registered() as u64)
            .reading("dead_daemons", &self.0, |manager| manager.nodes.dead().len() as u64)
    }

    async fn run(self) {
        let Self(manager) = self;
        // After an election every daemon is suspect until it attaches. That is no change.
        let mut logged: BTreeMap<u64, String> = BTreeMap::new();
        let mut slow = BTreeSet::new();
        let mut silent = BTreeSet::new();

        loop {
            for daemon in manager
                .nodes
                .loads()
                .into_iter()
                .filter(|daemon| update_membership(&mut slow, daemon.node, daemon.slow))
            {
                let state = if daemon.slow { "slow" } else { "back to normal" };
                tracing::info!(
                    node = format!("{:016x}", daemon.node),
                    address = daemon.address,
                    "the disks of a chunk daemon are {state}"
                );
            }

            let raft = &manager.leader.master.node;
            for member in raft.status().members {
                let is_silent = raft.is_silent(member.id);
                if update_membership(&mut silent, member.id, is_silent) {
                    tracing::info!(
                        id = member.id,
                        address = member.address,
                        "a master is {}",
                        if is_silent { "down" } else { "up" }
                    );
                }
            }

            let mut current = BTreeMap::new();
            for (status, ..) in manager.nodes.status() {
                let state = status.state.as_str();
                let address = status.address.as_str();
                let was = logged.get(&status.node).map_or(Health::Suspect.name(), String::as_str);
                if state != was {
                    let node = format!("{:016x}", status.node);
                    let silent_ms = status.last_seen_ms;
                    if state == Health::Dead.name() {
                        tracing::warn!(node, address, silent_ms, "a chunk daemon is dead");
                    } else {
                        tracing::info!(node, address, silent_ms, "a chunk daemon is {state}");
                    }
                }
                current.insert(status.node, status.state);
            }

            logged = current;
            tokio::time::sleep(POLL).await;
        }
    }
}

/// Makes a node's membership in a set equal to `is_in`. True: it was different.
fn update_membership(set: &mut BTreeSet<u64>, node: u64, is_in: bool) -> bool {
    if is_in { set.insert(node) } else { set.remove(&node) }
}
