//! The check that a restore or a recovery does not replace a member of a group that still serves.
//!
//! Chunk daemons and clients know the members' addresses, and would find the restored master there. At any
//! other address nobody looks for it, so a drill may run beside the original.
//!
//! If all earlier masters are down or out of reach, a mistaken restore looks like a real one.

use crate::leader::membership::rival;
use crate::storage::raft_meta::StoredMembership;
use crate::{Config, StartError};
use dfs_env::Env;
use dfs_proto::history;
use dfs_proto::v1::{ClusterRow, StatusReply};
use futures::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::net::lookup_host;
use tokio::time::timeout;

const LOOKUP_TIME: Duration = Duration::from_secs(5);

/// The group that a state comes from.
pub struct Original {
    masters: BTreeSet<String>,
    history: Option<String>,
}

impl Original {
    pub fn new(members: &StoredMembership, cluster: Option<ClusterRow>) -> Self {
        Self {
            masters: members.nodes().map(|(_, node)| node.addr.clone()).collect(),
            history: cluster.map(|row| history::of_hash_key(&row.hash_key)),
        }
    }

    /// Asks the group's masters and this master's `peers`. Warns if they serve and this is a drill.
    ///
    /// # Errors
    /// `Failed` when they serve, and this master has the address of one of them.
    pub async fn check(&self, env: &Env, config: &Config) -> Result<(), StartError> {
        let addresses = self.masters.iter().chain(config.peers.values()).cloned().collect();
        let is_original = |status: &StatusReply| {
            // A leader that reports no history may be the original.
            status.cluster_id == config.key.cluster_id()
                && (status.history.is_empty() || Some(&status.history) == self.history.as_ref())
        };
        let Some(status) = rival::find_leader(env, addresses, is_original).await else { return Ok(()) };

        let members = self.masters.iter().chain(status.masters.iter().map(|master| &master.address));
        let leader = status.masters.iter().find(|master| master.leader).map_or("", |master| &master.address);
        if is_among(config.advertised(), members.collect()).await {
            return Err(StartError::Failed(format!(
                "the cluster still serves, with its leader at {leader}: start this master on an empty data \
                 directory with `bootstrap = false`, and it gets everything from the others; to replace the \
                 cluster's metadata, stop all its masters first"
            )));
        }

        tracing::warn!(
            leader,
            "the original cluster still serves and keeps its chunk daemons: this master becomes a copy"
        );
        Ok(())
    }
}

/// Whether an address is one of these, by name or by number.
async fn is_among(address: &str, others: BTreeSet<&String>) -> bool {
    let own = spellings(address).await;
    let others = join_all(others.into_iter().map(|other| spellings(other))).await;
    others.iter().any(|other| !other.is_disjoint(&own))
}

async fn spellings(address: &str) -> BTreeSet<String> {
    let resolved = timeout(LOOKUP_TIME, lookup_host(address)).await.ok().and_then(Result::ok);
    resolved.into_iter().flatten().map(|socket| socket.to_string()).chain([address.to_owned()]).collect()
}
