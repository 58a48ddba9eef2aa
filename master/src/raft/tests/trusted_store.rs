//! Masters with a durable state store: purging without checkpoints, and checkpoints on demand.

use super::{Cluster, command, until};
use crate::storage::SimStorage;
use dfs_proto::v1;
use dfs_proto::v1::system::Op;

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

fn checkpoints(cluster: &Cluster) -> usize {
    cluster.storage.values().map(|storage| storage.snapshots.lock().len()).sum()
}

async fn wipe_follower(cluster: &mut Cluster) {
    let id = cluster.leader().await % 3 + 1;
    cluster.down(id).await;
    cluster.storage[&id].copy_from(&SimStorage::new()).unwrap();
    cluster.up(id).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_synced_store_and_the_log_survive_a_power_loss_without_a_checkpoint() {
    let mut cluster = purged_at_level(7).await;
    assert_eq!(checkpoints(&cluster), 0);

    for id in 1..=3 {
        cluster.down(id).await;
        assert!(cluster.storage[&id].crash(&mut || 1).unwrap().state_lost);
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
    assert_eq!(checkpoints(&cluster), 6);

    for storage in cluster.storage.values() {
        for (_, bytes) in &mut *storage.snapshots.lock() {
            bytes.truncate(bytes.len() - 1);
        }
    }
    wipe_follower(&mut cluster).await;
    cluster.agree(&ROWS.collect::<Vec<_>>()).await;
    cluster.stop().await;
}
