//! Cluster bootstrap: forms a new Raft group once all configured masters are known to be empty. A master
//! that may not form one waits for a leader.

use crate::RaftConfig;
use crate::replica::ReplicaState;
use crate::storage::founding_marker;
use crate::transport::network::{Network, probe};
use crate::types::Raft;
use crate::voter::candidacy::Bar;
use dfs_env::Disk;
use openraft::BasicNode;
use openraft::error::{InitializeError, RaftError};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const PROBE_EVERY: Duration = Duration::from_millis(200);
const PROBE_TIME: Duration = Duration::from_secs(2);
/// When an empty master first logs what it waits for, and how often after that.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);
const EXPLAIN_EVERY: Duration = Duration::from_secs(60);

/// Whether this master may form a cluster if it is empty.
pub(crate) fn may_form(disk: &dyn Disk, config: &RaftConfig) -> bool {
    !config.join && (config.bootstrap || founding_marker::exists(disk, &config.dir))
}

/// Forms a cluster or waits for one, and then removes the founding marker.
pub(crate) async fn run(raft: Raft, network: Network, shared: Arc<ReplicaState>, config: RaftConfig) {
    let disk = Arc::clone(&shared.env.disk);
    if may_form(&*disk, &config) {
        form_cluster(&raft, &network, &shared, config.id, &config.peers).await;
    } else {
        wait_for_leader(&raft, &config.dir).await;
    }

    // An applied entry is durable. After a crash before that, the marker is needed again.
    let has_marker = founding_marker::exists(&*disk, &config.dir);
    if has_marker && raft.wait(None).applied_index_at_least(Some(0), "founded").await.is_ok() {
        let dir = config.dir.clone();
        if let Err(error) = shared.env.blocking(move || founding_marker::remove(&*disk, &dir)).await {
            tracing::warn!(%error, "cannot remove {} from the data directory", founding_marker::FILE);
        }
    }

    if may_form(&*shared.env.disk, &config) && config.peers.len() == 1 {
        warn_once_grown(&raft).await;
    }
}

async fn wait_for_leader(raft: &Raft, dir: &Path) {
    sleep(EXPLAIN_AFTER).await;
    while matches!(raft.is_initialized().await, Ok(false)) {
        tracing::warn!(
            dir = %dir.display(),
            "the data directory is empty, and this master waits for the leader of its cluster; if its disk \
             is not mounted, mount it and restart; if no master has the data any more, stop this one and run \
             `dfs-master restore`; for a new, empty file system, create the file NEW-CLUSTER there and restart"
        );
        sleep(EXPLAIN_EVERY).await;
    }
}

async fn warn_once_grown(raft: &Raft) {
    let mut metrics = raft.server_metrics();
    if metrics.wait_for(|seen| seen.membership_config.nodes().count() > 1).await.is_ok() {
        tracing::warn!(
            "on a new disk this master would create another file system instead of rejoining the others: \
             set `bootstrap = false` in its settings"
        );
    }
}

/// Allows this master to vote and lead from now on.
///
/// # Errors
/// When that cannot be noted durably.
pub async fn end_joining(shared: &Arc<ReplicaState>) -> std::io::Result<()> {
    if shared.joining.active() {
        let joining = Arc::clone(shared);
        shared.env.blocking(move || joining.joining.end()).await?;
        shared.elections.lift(Bar::Joining);
    }
    Ok(())
}

/// Forms a cluster if none exists. A single master does so at once. Of several, the one with the lowest id
/// does, once all others have reported that they are uninitialised too.
async fn form_cluster(
    raft: &Raft,
    network: &Network,
    shared: &Arc<ReplicaState>,
    id: u64,
    peers: &BTreeMap<u64, String>,
) {
    if peers.keys().next() != Some(&id) {
        return;
    }

    let mut asked_at_all = false;
    loop {
        match raft.is_initialized().await {
            Ok(false) => {}
            Ok(true) | Err(_) => return,
        }

        let mut all_empty = true;
        for (other, address) in peers.iter().filter(|(other, _)| **other != id) {
            match probe(&network.peer(*other, address), 0, PROBE_TIME).await {
                Ok(row) if !row.initialized => {}
                Ok(_) => {
                    if !asked_at_all {
                        tracing::info!(
                            master = other,
                            "a cluster already exists; waiting for its leader to add this master"
                        );
                    }
                    asked_at_all = true;
                    all_empty = false;
                }
                Err(_) => all_empty = false,
            }
        }

        if all_empty {
            if let Err(error) = end_joining(shared).await {
                tracing::error!(%error, "cannot form a cluster");
                return;
            }

            let members: BTreeMap<u64, BasicNode> =
                peers.iter().map(|(id, address)| (*id, BasicNode::new(address))).collect();
            network.begins();

            match raft.initialize(members).await {
                Ok(()) => tracing::info!(masters = peers.len(), "formed a new cluster"),
                Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
                Err(error) => tracing::error!(%error, "cannot form a cluster"),
            }
            return;
        }

        sleep(PROBE_EVERY).await;
    }
}
