//! The leader state: what all subsystems share from an election to the end of the term.

use super::context::MasterContext;
use super::rates::RateLimits;
use super::signatures::UsedSignatures;
use super::upgrade::{self, Upgrades};
use super::{LeaderResult, store_failed};
use crate::state;
use bytes::Bytes;
use dfs_proto::v1::{self, ErrorCode, system};
use dfs_proto::{FsError, history};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The leader state that all subsystems share.
///
/// The term owns it, and each subsystem holds a reference. Only the fields behind locks change. `signatures`
/// and the survey in `upgrades` are leaf locks: no other lock is taken while one of them is held.
pub struct LeaderState {
    pub master: Arc<MasterContext>,
    /// The Raft term.
    pub number: u64,
    /// Time since boot when the term began.
    pub elected: Duration,
    /// The random value that request signatures of this term cover.
    pub challenge: u64,
    pub signatures: Mutex<UsedSignatures>,
    /// The cluster's defaults, fixed at its first start.
    pub replicas: u32,
    pub chunk_size: u64,
    /// The key of the name hash, which is the readdir cookie.
    pub hash_key: Bytes,
    /// The identity of the cluster history.
    pub history: String,
    pub upgrades: Upgrades,
    pub rates: RateLimits,
    ended: watch::Sender<bool>,
}

impl LeaderState {
    pub fn new(master: &Arc<MasterContext>, number: u64, elected: Duration, cluster: v1::ClusterRow) -> Self {
        Self {
            master: Arc::clone(master),
            number,
            elected,
            challenge: master.env.random(),
            signatures: Mutex::default(),
            replicas: cluster.replicas,
            chunk_size: cluster.chunk_size,
            history: history::of_hash_key(&cluster.hash_key),
            hash_key: cluster.hash_key,
            upgrades: Upgrades::default(),
            rates: RateLimits::default(),
            ended: watch::Sender::new(false),
        }
    }

    /// Signals the end of the term to its streams.
    pub fn end(&self) {
        self.ended.send_replace(true);
    }

    /// Becomes true when the term is over.
    pub fn ended(&self) -> watch::Receiver<bool> {
        self.ended.subscribe()
    }

    /// The applied state.
    pub fn kv(&self) -> Arc<dyn state::Kv> {
        self.master.node.kv()
    }

    /// Time since boot.
    pub fn now(&self) -> Duration {
        self.master.env.clock.boot()
    }
}

/// Reads the cluster row. In a new cluster, proposes the first command, which creates it.
pub async fn load_or_init_cluster(master: &MasterContext) -> LeaderResult<v1::ClusterRow> {
    let kv = master.node.kv();
    let read =
        || state::cluster_row(&*kv).map_err(|error| store_failed("reading the cluster's settings", &error));
    if let Some(cluster) = read()? {
        return Ok(cluster);
    }

    let hash_key: Vec<u8> = (0..2).flat_map(|_| master.env.random().to_le_bytes()).collect();
    let level = upgrade::initial_level(master).await;
    let init = v1::Init {
        hash_key: Bytes::from(hash_key),
        replicas: master.settings.replicas,
        chunk_size: master.settings.chunk_size,
        root_uid: master.settings.root_owner.0,
        root_gid: master.settings.root_owner.1,
        trash_s: master.settings.trash.as_secs(),
        level: level.get(),
        link_key: master.env.random(),
    };
    master
        .system(system::Op::Init(init))
        .await
        .map_err(|error| error.during("initialising the new cluster's settings"))?;

    read()?.ok_or_else(|| FsError::new(ErrorCode::ErrorIo, "the cluster has no settings after Init").into())
}
