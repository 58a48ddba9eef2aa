//! Masters with a durable state store: purging without checkpoints, and checkpoints on demand.

use super::cluster::Cluster;
use super::{checkpoints_in, command, until};
use crate::log::LogStore;
use crate::startup::reconcile_store;
use crate::state::Kv;
use crate::storage::SimStore;
use crate::storage::checkpoint::{CheckpointWriter, Checkpoints, snapshot_id};
use crate::storage::disk_reserve::DiskReserve;
use crate::storage::raft_meta::{AppliedRow, LogId, SnapshotMeta};
use crate::storage::state_store::StateEngine;
use crate::storage::state_store::opening::{self, StoreOptions};
use dfs_proto::v1;
use dfs_proto::v1::system::Op;
use openraft::CommittedLeaderId;
use openraft::storage::RaftLogStorage;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

const ROWS: std::ops::Range<u64> = 1..80;

/// Three masters that have purged their logs.
async fn purged_at_level(level: u32) -> Cluster {
    let cluster = Cluster::start(15, true).await;
    cluster.storage.values().for_each(|storage| storage.make_durable());

    let hash_key = vec![7; 16].into();
    let init = v1::Init { hash_key, replicas: 1, chunk_size: 1 << 20, level, ..v1::Init::default() };
    cluster.nodes[&cluster.leader().await].0.propose(command(Op::Init(init))).await.unwrap();
    cluster.register(ROWS).await;
    // A simulated store does not close, so a stopped master would go on applying its backlog to it.
    cluster.agree(&ROWS.collect::<Vec<_>>()).await;
    until("the logs are purged", || cluster.nodes.values().all(|(node, _)| node.status().purged > 0)).await;
    cluster
}

fn checkpoint_files(cluster: &Cluster, id: u64) -> impl Iterator<Item = PathBuf> {
    let paths = fs::read_dir(cluster.dir(id).join("snapshots")).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "snapshot"))
}

fn checkpoints(cluster: &Cluster) -> usize {
    (1..=3).map(|id| checkpoint_files(cluster, id).count()).sum()
}

fn damage_checkpoints(cluster: &Cluster, id: u64) {
    for path in checkpoint_files(cluster, id) {
        // A newer one may just have replaced it.
        let Ok(file) = fs::File::options().write(true).open(path) else { continue };
        file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    }
}

async fn wipe_follower(cluster: &mut Cluster) {
    let id = cluster.leader().await % 3 + 1;
    cluster.down(id).await;
    fs::remove_dir_all(cluster.dir(id)).unwrap();
    cluster.storage[&id].copy_from(&SimStore::new()).unwrap();
    cluster.up(id).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_synced_store_and_the_log_survive_a_power_loss_without_a_checkpoint() {
    let mut cluster = purged_at_level(7).await;
    assert_eq!(checkpoints(&cluster), 0);

    for id in 1..=3 {
        cluster.down(id).await;
        cluster.storage[&id].cut_power().unwrap();
    }
    for id in 1..=3 {
        cluster.up(id).await;
    }
    cluster.agree(&ROWS.collect::<Vec<_>>()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_is_written_for_a_wiped_follower_and_deleted_afterwards() {
    let mut cluster = purged_at_level(7).await;
    wipe_follower(&mut cluster).await;
    cluster.agree(&ROWS.collect::<Vec<_>>()).await;
    until("no checkpoint is left", || checkpoints(&cluster) == 0).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn below_level_7_checkpoints_are_kept_and_damaged_ones_are_replaced_for_a_follower() {
    let mut cluster = purged_at_level(6).await;
    until("each has two checkpoints", || checkpoints(&cluster) == 6).await;

    (1..=3).for_each(|id| damage_checkpoints(&cluster, id));
    wipe_follower(&mut cluster).await;
    cluster.agree(&ROWS.collect::<Vec<_>>()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_master_with_a_full_disk_purges_what_its_store_has() {
    let mut cluster = purged_at_level(7).await;
    let id = cluster.leader().await % 3 + 1;
    let applied = cluster.nodes[&id].0.status().applied;
    cluster.down(id).await;
    cluster.up(id).await;

    cluster.storage[&id].kv.refuse_flushes();
    cluster.register(80..100).await;
    until("its log is purged", || cluster.nodes[&id].0.status().purged >= applied).await;
    cluster.stop().await;
}

fn log_id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(1_000, 1), index)
}

/// Adds a checkpoint that is later than any entry of a test.
fn add_checkpoint(snapshots: &Checkpoints, rows: &[(Vec<u8>, Vec<u8>)]) {
    let last_log_id = Some(log_id(10_000));
    let meta = SnapshotMeta {
        last_log_id,
        snapshot_id: snapshot_id(last_log_id.as_ref()),
        ..SnapshotMeta::default()
    };
    let header = AppliedRow::of_snapshot(&meta, "c");
    let mut writer = CheckpointWriter::new(snapshots.draft("received").unwrap(), &header).unwrap();
    writer.block(rows).unwrap();
    snapshots.keep(writer.finish().unwrap(), "c").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_checkpoint_that_was_never_installed_does_not_cost_the_store() {
    let mut cluster = purged_at_level(7).await;
    let id = cluster.leader().await % 3 + 1;
    cluster.down(id).await;

    add_checkpoint(&checkpoints_in(&cluster.dir(id).join("snapshots")), &[(vec![2], vec![])]);
    damage_checkpoints(&cluster, id);

    cluster.up(id).await;
    cluster.agree(&ROWS.collect::<Vec<_>>()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_near_the_limit_for_a_receiver_spaces_its_entries() {
    let mut cluster = purged_at_level(7).await;
    let leader = cluster.leader().await;
    let receiver = leader % 3 + 1;
    cluster.down(receiver).await;

    // As after three million entries.
    let shared = Arc::clone(&cluster.nodes[&leader].0.shared);
    shared.retention.lock().receiver(receiver);
    shared.purge.send_replace(Some(3_000_000));
    until("it slows down", || shared.retention.lock().entry_interval().is_some()).await;

    let began = Instant::now();
    let applied = shared.applied_index();
    futures::future::join_all((0..8).map(|client| cluster.register(80 + client * 50..130 + client * 50)))
        .await;
    let entries = u128::from(shared.applied_index() - applied);
    assert!(entries <= 1 + began.elapsed().as_millis() / 5, "{entries} entries in {:?}", began.elapsed());
    cluster.agree(&(1..480).collect::<Vec<_>>()).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_store_that_is_behind_the_log_makes_room_for_its_replacement() {
    let home = tempfile::tempdir().unwrap();
    let first_store = home.path().join("state-fjall-1");
    let free = move || Ok(if first_store.exists() { 3 << 20 } else { 1 << 30 });
    let disk_reserve = Arc::new(DiskReserve::over(home.path(), 4 << 20, Box::new(free)));
    let options = StoreOptions { engine: Some(StateEngine::Fjall), cache_bytes: 1 << 20 };
    let (store, _) = opening::open(home.path(), options, &disk_reserve).unwrap();
    store.replace(None).unwrap();
    assert!(home.path().join("state-fjall-1").exists());

    let snapshots = checkpoints_in(&home.path().join("snapshots"));
    add_checkpoint(&snapshots, &[(vec![2], vec![7; 3 << 20])]);
    let mut log = LogStore::open_offline(&home.path().join("log")).unwrap();
    log.purge(log_id(10_000)).await.unwrap();

    assert_eq!(reconcile_store(&log, &snapshots, &store, Ok(()), false).unwrap(), None);
    assert!(store.get(&[2]).unwrap().is_some());
}
