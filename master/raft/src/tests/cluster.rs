//! A group of three masters over loopback, for tests.

use super::{config, everything, register, registered, until};
use crate::storage::SimStore;
use crate::{Node, Storage};
use dfs_env::Env;
use dfs_env::net::loopback_address;
use dfs_transport::rpc::{self, Tuning};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub struct Cluster {
    home: tempfile::TempDir,
    pub peers: BTreeMap<u64, String>,
    pub nodes: BTreeMap<u64, (Arc<Node>, tokio::task::JoinHandle<()>)>,
    snapshot_every: u64,
    /// The simulated state store of each; empty: on disk.
    pub storage: BTreeMap<u64, Arc<SimStore>>,
    /// The first forms a group of one, and the others are to be added.
    joins: bool,
}

impl Cluster {
    pub async fn start(snapshot_every: u64, sim: bool) -> Self {
        let mut cluster = Self::new(snapshot_every, sim).await;
        for id in 1..=3 {
            cluster.up(id).await;
        }
        cluster
    }

    /// A group of one; 2 and 3 may be started and added.
    pub async fn single_master(snapshot_every: u64) -> Self {
        let mut cluster = Self::new(snapshot_every, false).await;
        cluster.joins = true;
        cluster.up(1).await;
        cluster
    }

    async fn new(snapshot_every: u64, sim: bool) -> Self {
        // To see the logs of a failing test, set `RUST_LOG=info`.
        drop(
            tracing_subscriber::fmt()
                .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
                .with_test_writer()
                .try_init(),
        );

        let peers = (1..=3).map(|id| (id, loopback_address())).collect();
        let home = tempfile::tempdir().unwrap();
        let storage = (1..=3).filter(|_| sim).map(|id| (id, SimStore::new())).collect();
        Self { home, peers, nodes: BTreeMap::new(), snapshot_every, storage, joins: false }
    }

    pub fn dir(&self, id: u64) -> PathBuf {
        self.home.path().join(id.to_string())
    }

    pub async fn up(&mut self, id: u64) {
        let env = Env::real();
        let storage =
            self.storage.get(&id).map_or(Storage::Disk, |storage| Storage::Sim(Arc::clone(storage)));
        let mut peers = self.peers.clone();
        if self.joins {
            peers.retain(|peer, _| *peer == id);
        }

        let mut settings = config(id, peers, storage, &self.dir(id));
        settings.join = self.joins && id > 1;
        settings.snapshot_every_entries = self.snapshot_every;

        // The machine that runs the tests may be busy.
        settings.election = (Duration::from_millis(600), Duration::from_millis(1500));
        let node = Node::start(env.clone(), settings).await.unwrap();
        let listener = env.net.listen(&self.peers[&id]).await.unwrap();
        let server = rpc::server(Tuning::default()).add_service(node.service());
        let served = tokio::spawn(async move {
            server.serve_with_incoming(rpc::incoming(listener)).await.unwrap();
        });
        self.nodes.insert(id, (node, served));
    }

    pub async fn down(&mut self, id: u64) {
        let (node, served) = self.nodes.remove(&id).unwrap();
        served.abort();
        drop(served.await);
        node.shutdown().await;
    }

    pub async fn leader(&self) -> u64 {
        let mut leader = None;
        until("one leads", || {
            leader = self
                .nodes
                .iter()
                .find(|(_, (node, _))| node.leadership().borrow().leading)
                .map(|(id, _)| *id);
            leader.is_some()
        })
        .await;
        leader.unwrap()
    }

    /// Proposes as a client does: retries at the current leader until it succeeds.
    pub async fn register(&self, ids: std::ops::Range<u64>) {
        for id in ids {
            loop {
                let leader = self.leader().await;
                if self.nodes[&leader].0.propose(register(id)).await.is_ok() {
                    break;
                }
            }
        }
    }

    pub async fn agree(&self, expected: &[u64]) {
        until("all have the same state", || {
            self.nodes.values().all(|(node, _)| registered(&*node.kv()) == expected)
        })
        .await;
        until("all are byte-identical", || {
            let mut states = self.nodes.values().map(|(node, _)| everything(&*node.kv()));
            let first = states.next().unwrap();
            states.all(|state| state == first)
        })
        .await;
    }

    pub async fn stop(mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.down(id).await;
        }
    }
}
