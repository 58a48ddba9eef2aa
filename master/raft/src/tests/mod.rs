//! Tests of whole Raft nodes, and the helpers that they share.

mod cluster;
mod damaged_files;
mod fixtures;
mod membership;
mod one_master;
mod proposals;
mod storage_suite;
mod suite_adapter;
mod three_masters;
mod trusted_store;

use crate::startup::{DataDirectory, Opened};
use crate::state::{Applied, Kv, keys, nodes};
use crate::storage::Checkpoints;
use crate::storage::start_error::StartError;
use crate::storage::state_store::opening::StoreOptions;
use crate::transport::auth::{Auth, Group};
use crate::{Node, RaftConfig, StateEngine, Storage};
use dfs_env::Env;
use dfs_env::disk::RealDisk;
use dfs_proto::token::ClusterKey;
use dfs_proto::v1;
use dfs_proto::v1::system::Op;
use std::collections::BTreeMap;
use std::fs;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

pub const CACHE: u64 = 8 << 20;
pub const STORE: StoreOptions = StoreOptions { engine: None, cache_bytes: CACHE };

pub fn key() -> ClusterKey {
    ClusterKey::new(b"0123456789abcdef").unwrap()
}

fn config(id: u64, peers: BTreeMap<u64, String>, storage: Storage, dir: &Path) -> RaftConfig {
    RaftConfig {
        id,
        address: peers[&id].clone(),
        peers,
        join: false,
        bootstrap: true,
        dir: dir.to_owned(),
        cluster_id: key().cluster_id(),
        key: key(),
        reserve_bytes: 0,
        state_cache_bytes: CACHE,
        state_engine: StateEngine::Sled,
        snapshot_every_entries: 1_000_000,
        heartbeat: RaftConfig::HEARTBEAT,
        election: RaftConfig::ELECTION,
        storage,
    }
}

pub fn single_master(dir: &Path) -> RaftConfig {
    config(1, BTreeMap::from([(1, "localhost:1".to_owned())]), Storage::Disk, dir)
}

/// Opens the directory of master 0 of the cluster "c".
pub fn open_directory(dir: &Path, storage: Storage) -> Result<Opened, StartError> {
    DataDirectory { storage, ..DataDirectory::offline(dir, "c", 0, STORE) }.open(&Env::real())
}

pub fn checkpoints_in(dir: &Path) -> Checkpoints {
    Checkpoints::open(Arc::new(RealDisk), dir.to_owned()).unwrap()
}

/// Replaces the open files of a log with one on which writes succeed and fdatasync fails.
pub fn break_syncs(log: &Path) {
    let log = log.canonicalize().unwrap();
    let unsyncable = fs::File::options().write(true).open("/dev/null").unwrap();
    let mut broken = 0;

    for entry in fs::read_dir("/proc/self/fd").unwrap() {
        let path = entry.unwrap().path();
        let Ok(target) = fs::read_link(&path) else { continue };
        if target.parent() == Some(&log) && target.extension().is_some_and(|extension| extension == "wal") {
            let number = path.file_name().unwrap().to_string_lossy().parse().unwrap();
            // SAFETY: it replaces a descriptor of the log's file, whose owner goes on using the number.
            assert!(unsafe { libc::dup2(unsyncable.as_raw_fd(), number) } >= 0);
            broken += 1;
        }
    }
    assert!(broken > 0, "no log file is open");
}

/// The message authenticator of master `id`.
pub fn auth(id: u64) -> Auth {
    Auth {
        id,
        cluster: key().cluster_id(),
        key: key(),
        group: Arc::new(Group::default()),
        addresses: Arc::default(),
    }
}

pub async fn until(what: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < Duration::from_secs(60), "waited too long until {what}");
        sleep(Duration::from_millis(10)).await;
    }
}

pub async fn leads(node: &Node) {
    let mut leadership = node.leadership();
    timeout(Duration::from_secs(60), leadership.wait_for(|now| now.leading)).await.unwrap().unwrap();
}

fn command(op: Op) -> v1::Command {
    v1::Command {
        body: Some(v1::command::Body::System(v1::System { op: Some(op) })),
        ..v1::Command::default()
    }
}

fn init_command() -> v1::Command {
    command(Op::Init(v1::Init {
        hash_key: vec![7; 16].into(),
        replicas: 1,
        chunk_size: 1 << 20,
        ..v1::Init::default()
    }))
}

pub async fn init(node: &Node) {
    node.propose(init_command()).await.unwrap();
}

pub fn register(id: u64) -> v1::Command {
    let address = format!("host-{id}:1");
    command(Op::RegisterNode(v1::RegisterNode { node: id, address, ..v1::RegisterNode::default() }))
}

/// Proposes all at once.
async fn register_all(node: &Node, ids: std::ops::Range<u64>) {
    for answer in futures::future::join_all(ids.map(|id| node.propose(register(id)))).await {
        assert!(matches!(answer, Ok(Applied::System(_))), "{answer:?}");
    }
}

fn registered(kv: &dyn Kv) -> Vec<u64> {
    nodes(kv).unwrap().into_iter().map(|row| row.node).collect()
}

fn everything(kv: &dyn Kv) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    kv.scan(&[], &keys::everything().1, &mut |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        std::ops::ControlFlow::Continue(())
    })
    .unwrap();
    rows
}

fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name())).unwrap();
        if path.is_dir() {
            copy_tree(&path, &to.join(name));
        } else {
            fs::copy(&path, to.join(name)).unwrap();
        }
    }
}

fn remove_state(dir: &Path) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.file_name().unwrap().to_string_lossy().starts_with("state-") {
            fs::remove_dir_all(path).unwrap();
        }
    }
}
