//! A cluster of real masters and chunk daemons in this process, on ports and directories of its own.
#![allow(dead_code, reason = "each test program uses a part of it")]

pub mod cable;

use cable::Cable;
use dfs_chunkd::Daemon;
use dfs_client::{Client, ClientConfig, Cred, InodeNo, v1};
use dfs_env::Env;
use dfs_env::net::loopback_address;
use dfs_master::raft::Storage;
use dfs_proto::token::ClusterKey;
use dfs_proto::units::ByteSize;
use std::collections::BTreeMap;
use std::time::Duration;
use tempfile::TempDir;

const KEY: &[u8] = b"a cluster key of some length";

pub const ROOT: InodeNo = InodeNo::ROOT;

pub fn root() -> Cred {
    Cred::default()
}

pub fn user(uid: u32) -> Cred {
    Cred { uid, gid: uid, groups: Vec::new() }
}

/// How a cluster is made.
pub struct Shape {
    pub masters: u64,
    pub chunkds: usize,
    pub replicas: u32,
    pub chunk_size: u64,
    /// Root is nobody (`root_squash`), and the root directory is that of user 1000.
    pub squash: bool,
    pub session_ttl_ms: u64,
    /// Each server advertises the address of a [`Cable`] that leads to it.
    pub has_cables: bool,
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            masters: 1,
            chunkds: 0,
            replicas: 2,
            chunk_size: 1 << 20,
            squash: false,
            session_ttl_ms: 20_000,
            has_cables: false,
        }
    }
}

pub struct Cluster {
    pub dir: TempDir,
    pub masters: BTreeMap<u64, Option<dfs_master::Master>>,
    pub chunkds: Vec<Option<Daemon>>,
    pub cables: Vec<Cable>,
    pub master_cables: BTreeMap<u64, Cable>,
    peers: BTreeMap<u64, String>,
    shape: Shape,
}

impl Cluster {
    pub async fn start(shape: Shape) -> Self {
        let dir = tempfile::tempdir().expect("temporary directory");
        std::fs::write(dir.path().join("key"), KEY).expect("key file");
        let mut peers = BTreeMap::new();
        for id in 1..=shape.masters {
            peers.insert(id, loopback_address());
        }

        let mut master_cables = BTreeMap::new();
        for (id, address) in peers.iter().filter(|_| shape.has_cables) {
            master_cables.insert(*id, Cable::to(address.clone()).await);
        }

        let mut cluster = Self {
            dir,
            masters: BTreeMap::new(),
            chunkds: Vec::new(),
            cables: Vec::new(),
            master_cables,
            peers,
            shape,
        };

        for id in 1..=cluster.shape.masters {
            cluster.start_master(id).await;
        }
        for at in 0..cluster.shape.chunkds {
            let daemon = cluster.daemon(at).await;
            cluster.chunkds.push(Some(daemon));
        }
        cluster
    }

    pub async fn start_master(&mut self, id: u64) {
        let networks = ["127.0.0.0/8", "::1/128"].into_iter().filter(|_| self.shape.squash);
        let mut peers = self.peers.clone();
        peers.extend(self.master_cables.iter().map(|(id, cable)| (*id, cable.address.clone())));

        let data = self.dir.path().join(format!("master-{id}"));
        let key = ClusterKey::new(KEY).expect("long enough");
        let config = dfs_master::Config {
            advertise: peers[&id].clone(),
            certificate_lifetime: Duration::from_secs(3600),
            peers,
            join: false,
            replicas: self.shape.replicas,
            chunk_size: self.shape.chunk_size,
            root_owner: if self.shape.squash { (1000, 1000) } else { (0, 0) },
            initial_level: dfs_proto::FeatureLevel::NEWEST,
            reserve_bytes: 0,
            state_cache_bytes: 32 << 20,
            snapshot_every_entries: 10_000,
            dormant: Duration::from_secs(86_400),
            session_ttl_ms: self.shape.session_ttl_ms,
            root_squash: networks.map(|network| network.parse().expect("a network")).collect(),
            repair_bandwidth: 0,
            dead_after: Duration::from_secs(10),
            keep_deleted: Duration::ZERO,
            trash: Duration::ZERO,
            min_replicas: 0,
            compaction_bandwidth: 0,
            conversion_bandwidth: 0,
            compact_after_ms: 10_000,
            raft_heartbeat_ms: 100,
            raft_election_ms: 500,
            storage: Storage::Disk,
            ..dfs_master::Config::new(id, &self.peers[&id], &data, key)
        };

        let master = dfs_master::start(Env::real(), config).await.expect("a master");
        self.masters.insert(id, Some(master));
    }

    pub async fn stop_master(&mut self, id: u64) {
        if let Some(master) = self.masters.get_mut(&id).and_then(Option::take) {
            master.shutdown().await;
        }
    }

    async fn daemon(&mut self, at: usize) -> Daemon {
        let dir = self.dir.path().join(format!("chunkd-{at}"));
        std::fs::create_dir_all(&dir).expect("data directory");
        let mut listen = "127.0.0.1:0".to_owned();
        if self.shape.has_cables {
            listen = loopback_address();
            self.cables.push(Cable::to(listen.clone()).await);
        }

        let config = dfs_chunkd::Config {
            listen,
            advertise: self.cables.get(at).map(|cable| cable.address.clone()),
            masters: self.addresses(),
            data: vec![dir],
            cluster_key_file: self.dir.path().join("key"),
            credential: None,
            authentication: None,
            tls: false,
            host: Some(format!("host-{at}")),
            rack: String::new(),
            capacity: None,
            reserve: ByteSize(0),
            scrub_bandwidth: Some(0.into()),
            telemetry: dfs_chunkd::config::Telemetry::default(),
            patience_ms: 60_000,
        };
        Daemon::start(Env::real(), config).await.expect("a chunk daemon")
    }

    pub fn addresses(&self) -> Vec<String> {
        self.peers.values().cloned().collect()
    }

    /// The master that leads, as a client sees it.
    pub fn leader(&self, client: &Client) -> u64 {
        let leader = client.leader();
        self.peers.iter().find(|(_, address)| **address == leader).map_or(0, |(id, _)| *id)
    }

    pub async fn client(&self) -> Client {
        self.client_with(|_| {}).await
    }

    pub async fn client_with(&self, change: impl FnOnce(&mut ClientConfig)) -> Client {
        let mut config = ClientConfig::new(self.addresses());
        config.name = "test".to_owned();
        config.operation_timeout = Some(Duration::from_secs(20));
        change(&mut config);
        Client::connect(Env::real(), config).await.expect("a client")
    }
}

/// What makes a regular file, directory or something else.
pub fn new(parent: InodeNo, name: &str, kind: v1::Kind) -> v1::Create {
    let mode = if kind == v1::Kind::Dir { 0o755 } else { 0o644 };
    v1::Create {
        parent: parent.get(),
        name: name.as_bytes().to_vec().into(),
        kind: kind.into(),
        mode,
        exclusive: true,
        ..v1::Create::default()
    }
}
