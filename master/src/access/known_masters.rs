//! A master's stored list of masters, with which its subcommands find the leader while it is down.

use crate::Config;
use crate::leader::context::MasterContext;
use dfs_env::Env;
use dfs_proto::history;
use dfs_transport::tls::known_masters::KnownMasters;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);

/// This master, its peers, and the list in its data directory.
pub fn of(env: &Env, config: &Config) -> KnownMasters {
    let mut masters = vec![config.advertised().to_owned()];
    masters.extend(config.peers.values().filter(|peer| *peer != config.advertised()).cloned());
    KnownMasters::new(env, &masters).in_data_dirs([config.data.clone()])
}

/// Keeps the list current until the master stops.
pub async fn follow(master: Arc<MasterContext>, known: KnownMasters) {
    while tokio::time::timeout(INTERVAL, master.stopped()).await.is_err() {
        if let Ok(cluster) = master.cluster()
            && !cluster.hash_key.is_empty()
        {
            known.record(&history::of_hash_key(&cluster.hash_key), &master.node.voters());
        }
    }
}
