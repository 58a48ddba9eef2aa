//! Cluster bootstrap: forms a new Raft group once all configured masters are known to be empty.

use crate::raft::replica::ReplicaState;
use crate::raft::transport::network::{Network, probe};
use crate::raft::types::Raft;
use crate::raft::voter::candidacy::Bar;
use openraft::BasicNode;
use openraft::error::{InitializeError, RaftError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const PROBE_EVERY: Duration = Duration::from_millis(200);
const PROBE_TIME: Duration = Duration::from_secs(2);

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
pub(crate) async fn form_cluster(
    raft: Raft,
    network: Network,
    shared: Arc<ReplicaState>,
    id: u64,
    peers: BTreeMap<u64, String>,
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
            if let Err(error) = end_joining(&shared).await {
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
