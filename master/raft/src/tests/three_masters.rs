//! Three masters: elections, restarts, and followers that lack entries or state.

use super::cluster::Cluster;
use super::{init, registered, remove_state, until};
use crate::NotLeader;
use std::fs;

#[tokio::test(flavor = "multi_thread")]
async fn three_masters_agree_and_outlive_their_leader() {
    let mut cluster = Cluster::start(1_000_000, false).await;
    let first = cluster.leader().await;
    init(&cluster.nodes[&first].0).await;
    cluster.register(1..20).await;
    cluster.agree(&(1..20).collect::<Vec<_>>()).await;
    let leader = cluster.leader().await;
    cluster.nodes[&leader].0.confirm().await.unwrap();
    let follower = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    let refusal = cluster.nodes[&follower].0.confirm().await.unwrap_err();
    assert_eq!(refusal, NotLeader { leader: Some(cluster.peers[&leader].clone()), unknown: false });
    assert_eq!(cluster.nodes[&leader].0.status().members.len(), 3);

    cluster.down(leader).await;
    cluster.register(20..40).await;
    cluster.agree(&(1..40).collect::<Vec<_>>()).await;
    cluster.up(leader).await;
    cluster.agree(&(1..40).collect::<Vec<_>>()).await;

    // Two masters are down: the last one cannot confirm reads.
    let leader = cluster.leader().await;
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.down(id).await;
    }
    assert!(cluster.nodes[&leader].0.confirm().await.is_err());
    until("it no longer says that it leads", || !cluster.nodes[&leader].0.leadership().borrow().leading)
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_applied_entry_renews_the_leader_lease_from_its_proposal() {
    let cluster = Cluster::start(1_000_000, true).await;
    let node = &cluster.nodes[&cluster.leader().await].0;
    let term = node.leadership().borrow().term;
    let clock = &node.shared.env.clock;
    let lease = &node.shared.leader_lease;

    node.outlast_lease().await;
    let proposed_at = clock.boot();
    init(node).await;
    assert!(lease.is_valid(term, proposed_at));

    node.outlast_lease().await;
    assert!(!lease.is_valid(term, clock.boot()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_fell_behind_the_log_is_brought_up_by_a_snapshot() {
    let mut cluster = Cluster::start(15, false).await;
    let leader = cluster.leader().await;
    init(&cluster.nodes[&leader].0).await;
    cluster.register(1..5).await;

    let leader = cluster.leader().await;
    let behind = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.down(behind).await;
    cluster.register(5..80).await;

    let leader = cluster.leader().await;
    until("the log is purged", || cluster.nodes[&leader].0.status().purged > 15).await;
    // It even lost its disk.
    fs::remove_dir_all(cluster.dir(behind)).unwrap();
    cluster.up(behind).await;
    cluster.agree(&(1..80).collect::<Vec<_>>()).await;
    cluster.register(80..90).await;
    cluster.agree(&(1..90).collect::<Vec<_>>()).await;
    cluster.down(behind).await;
    cluster.up(behind).await;
    cluster.agree(&(1..90).collect::<Vec<_>>()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_masters_on_simulated_storage_agree_after_each_was_restarted() {
    let mut cluster = Cluster::start(15, true).await;
    let leader = cluster.leader().await;
    init(&cluster.nodes[&leader].0).await;
    for round in 0..3_u64 {
        cluster.register(round * 10 + 1..round * 10 + 11).await;
        cluster.down(round + 1).await;
        cluster.register(round * 10 + 101..round * 10 + 111).await;
        cluster.up(round + 1).await;
    }
    cluster.agree(&(1..31).chain(101..131).collect::<Vec<_>>()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_restarted_in_its_term_serves_only_with_all_that_it_acknowledged() {
    let mut cluster = Cluster::start(1_000_000, false).await;
    init(&cluster.nodes[&cluster.leader().await].0).await;
    cluster.register(1..60).await;

    let leader = cluster.leader().await;
    // Stop the followers first, so that the leader cannot transfer leadership.
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.down(id).await;
    }
    cluster.down(leader).await;

    // Its state must be rebuilt from the log.
    remove_state(&cluster.dir(leader));
    for id in [leader].into_iter().chain((1..=3).filter(|id| *id != leader)) {
        cluster.up(id).await;
    }

    let node = &cluster.nodes[&cluster.leader().await].0;
    assert_eq!(registered(&*node.kv()), (1..60).collect::<Vec<_>>());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_without_its_state_applies_what_its_log_knows_to_be_committed_before_it_takes_part() {
    let mut cluster = Cluster::start(1_000_000, false).await;
    init(&cluster.nodes[&cluster.leader().await].0).await;
    cluster.register(1..20).await;
    cluster.agree(&(1..20).collect::<Vec<_>>()).await;

    // The commit index is recorded with the next entry.
    cluster.register(20..21).await;
    cluster.agree(&(1..21).collect::<Vec<_>>()).await;
    for id in 1..=3 {
        cluster.down(id).await;
    }
    remove_state(&cluster.dir(1));
    cluster.up(1).await;

    // No other master is up to send it the commit index.
    let known = registered(&*cluster.nodes[&1].0.kv());
    assert!(known.starts_with(&(1..20).collect::<Vec<_>>()), "{known:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_whose_state_and_snapshots_are_all_damaged_gets_everything_from_the_others() {
    let mut cluster = Cluster::start(15, false).await;
    init(&cluster.nodes[&cluster.leader().await].0).await;
    cluster.register(1..80).await;

    let leader = cluster.leader().await;
    let damaged = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    until("its log is purged", || cluster.nodes[&damaged].0.status().purged > 0).await;
    cluster.down(damaged).await;

    let dir = cluster.dir(damaged);
    remove_state(&dir);
    for entry in fs::read_dir(dir.join("snapshots")).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(path, bytes).unwrap();
    }

    cluster.up(damaged).await;
    assert!(dir.join("log.old").is_dir(), "its log is kept");
    cluster.register(80..90).await;
    cluster.agree(&(1..90).collect::<Vec<_>>()).await;
    until("it votes again", || !dir.join("JOINING").exists()).await;
    cluster.down(damaged).await;
    cluster.up(damaged).await;
    cluster.agree(&(1..90).collect::<Vec<_>>()).await;
    cluster.stop().await;
}
