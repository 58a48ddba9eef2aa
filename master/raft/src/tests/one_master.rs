//! A single master: restarts, checkpoints, and damaged or stalled storage.

use super::{
    break_syncs, checkpoints_in, copy_tree, everything, init, leads, register, register_all, registered,
    remove_state, single_master, until,
};
use crate::commands::Decoded;
use crate::state::Applied;
use crate::storage::SimStore;
use crate::storage::start_error::StartError;
use crate::types::Payload;
use crate::{Node, NotLeader, RaftConfig, Storage};
use dfs_env::Env;
use dfs_proto::token::ClusterKey;
use std::fs;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn a_single_master_packs_commands_and_finds_everything_again_after_stop_and_kill() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("a");
    let node = Node::start(Env::real(), single_master(&dir)).await.unwrap();
    leads(&node).await;
    node.confirm().await.unwrap();
    init(&node).await;
    let before = node.status().applied;
    register_all(&node, 1..501).await;
    let entries = node.status().applied - before;
    assert!(entries <= 20, "{entries} entries for 500 commands that came at once");
    // As a kill would leave the files.
    let killed = home.path().join("killed");
    copy_tree(&dir, &killed);
    let state = everything(&*node.kv());
    node.shutdown().await;
    assert!(matches!(node.propose(register(9)).await, Err(NotLeader { .. })));

    let all: Vec<u64> = (1..501).collect();
    for dir in [&dir, &killed] {
        let node = Node::start(Env::real(), single_master(dir)).await.unwrap();
        leads(&node).await;
        assert_eq!(registered(&*node.kv()), all);
        register_all(&node, 501..502).await;
        node.shutdown().await;
    }
    // Without the state store, from the log alone; the entry of the new leader is the only difference.
    remove_state(&killed);
    let node = Node::start(Env::real(), single_master(&killed)).await.unwrap();
    leads(&node).await;
    let rebuilt = everything(&*node.kv());
    assert_eq!(registered(&*node.kv()).len(), 501);
    assert!(rebuilt.len() == state.len() + 1);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_are_taken_while_commands_run_and_purge_the_log_up_to_the_older_one() {
    let home = tempfile::tempdir().unwrap();
    let mut settings = single_master(home.path());
    settings.snapshot_every_entries = 20;
    let node = Node::start(Env::real(), settings.clone()).await.unwrap();
    leads(&node).await;
    init(&node).await;
    for id in 1..151 {
        node.propose(register(id)).await.unwrap();
    }
    until("the log is purged", || node.status().purged > 0).await;
    let snapshots = checkpoints_in(&home.path().join("snapshots"));
    let older = snapshots.list().unwrap()[1].0.last_log_id.unwrap().index;
    assert!(node.status().purged <= older);
    let state = registered(&*node.kv());
    node.shutdown().await;

    // The state store is gone and the newest checkpoint is damaged: the older one and the log still hold
    // everything.
    remove_state(home.path());
    let newest = snapshots.list().unwrap()[0].0.snapshot_id.clone();
    let file = home.path().join("snapshots").join(format!("{newest}.snapshot"));
    let mut bytes = fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&file, bytes).unwrap();
    let node = Node::start(Env::real(), settings.clone()).await.unwrap();
    leads(&node).await;
    assert_eq!(registered(&*node.kv()), state);
    node.shutdown().await;

    // Both checkpoints are gone: the master refuses to start.
    remove_state(home.path());
    fs::remove_dir_all(home.path().join("snapshots")).unwrap();
    match Node::start(Env::real(), settings).await.err() {
        Some(StartError::Failed(line)) => {
            assert!(line.contains("no readable checkpoint") && !line.contains('\n'), "{line}");
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_becomes_due_while_another_is_written_follows_it() {
    let home = tempfile::tempdir().unwrap();
    let settings = RaftConfig { snapshot_every_entries: 1, ..single_master(home.path()) };
    let node = Node::start(Env::real(), settings).await.unwrap();
    leads(&node).await;
    init(&node).await;

    for _ in 0..10 {
        // A checkpoint takes longer than an entry.
        for id in 1..4 {
            node.propose(register(id)).await.unwrap();
        }
        let last = node.status().last_log;
        until("the last entry is in a snapshot", || node.status().snapshot >= last).await;
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_torn_log_tail_loses_nothing_acknowledged_and_damage_in_the_middle_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let node = Node::start(Env::real(), single_master(home.path())).await.unwrap();
    leads(&node).await;
    init(&node).await;
    register_all(&node, 1..21).await;
    node.shutdown().await;
    let file = fs::read_dir(home.path().join("log")).unwrap().map(|entry| entry.unwrap().path());
    let file = file.filter(|path| path.extension().is_some_and(|e| e == "wal")).max().unwrap();
    let whole = fs::read(&file).unwrap();
    // A record of which only the beginning was written.
    fs::write(&file, [whole.as_slice(), &whole[whole.len() / 2..whole.len() / 2 + 3]].concat()).unwrap();
    let node = Node::start(Env::real(), single_master(home.path())).await.unwrap();
    leads(&node).await;
    assert_eq!(registered(&*node.kv()).len(), 20);
    node.shutdown().await;
    // The last record is cut in two although it was acknowledged. The state store still has it.
    let length = fs::metadata(&file).unwrap().len();
    // A commit record of 36 bytes follows it.
    fs::OpenOptions::new().write(true).open(&file).unwrap().set_len(length - 46).unwrap();
    let files: Vec<_> =
        fs::read_dir(home.path().join("log")).unwrap().map(|entry| entry.unwrap().path()).collect();
    for later in files.iter().filter(|path| path.extension().is_some_and(|e| e == "wal") && **path > file) {
        fs::remove_file(later).unwrap();
    }
    let node = Node::start(Env::real(), single_master(home.path())).await.unwrap();
    leads(&node).await;
    assert_eq!(registered(&*node.kv()).len(), 20);
    register_all(&node, 21..26).await;
    node.shutdown().await;

    let mut bytes = whole.clone();
    bytes[whole.len() / 2] ^= 4;
    fs::write(&file, bytes).unwrap();
    match Node::start(Env::real(), single_master(home.path())).await.err() {
        Some(StartError::Failed(line)) => assert!(line.contains("damaged") && !line.contains('\n'), "{line}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_settings_and_foreign_directories_are_refused_in_one_line() {
    let home = tempfile::tempdir().unwrap();
    let node = Node::start(Env::real(), single_master(home.path())).await.unwrap();
    let busy = Node::start(Env::real(), single_master(home.path())).await.err();
    assert!(matches!(busy, Some(StartError::Failed(line)) if line.contains("another process")));

    node.shutdown().await;
    let mut other = single_master(home.path());
    other.key = ClusterKey::new(b"fedcba9876543210").unwrap();
    other.cluster_id = other.key.cluster_id();
    assert!(matches!(
        Node::start(Env::real(), other).await.err(),
        Some(StartError::Usage(line)) if line.contains("cluster")
    ));

    let mut nobody = single_master(home.path());
    nobody.id = 2;
    assert!(matches!(Node::start(Env::real(), nobody).await.err(), Some(StartError::Usage(_))));

    let mut hasty = single_master(home.path());
    hasty.election = (Duration::from_millis(50), Duration::from_millis(90));
    assert!(matches!(Node::start(Env::real(), hasty).await.err(), Some(StartError::Usage(_))));
}

/// On one thread, all entries are queued before Raft takes the first.
#[tokio::test]
async fn a_busy_master_reports_why_its_state_machine_failed() {
    let home = tempfile::tempdir().unwrap();
    let node = Node::start(Env::real(), single_master(home.path())).await.unwrap();
    leads(&node).await;
    let garbage = bytes::Bytes::from_static(&[0xff; 16]);
    let cause = Decoded::of(garbage.clone()).err().unwrap().to_string();

    for _ in 0..20 {
        drop(node.raft.client_write_ff(Payload(garbage.clone())).await.unwrap());
    }

    let reason = timeout(Duration::from_secs(60), node.failed()).await.unwrap();
    assert!(reason.contains(&cause), "{reason}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_stalls_for_a_while_is_waited_for() {
    let home = tempfile::tempdir().unwrap();
    let storage = SimStore::new();
    let settings = RaftConfig { storage: Storage::Sim(Arc::clone(&storage)), ..single_master(home.path()) };
    let node = Node::start(Env::real(), settings).await.unwrap();
    leads(&node).await;
    init(&node).await;
    storage.set_sync_time(Duration::from_secs(12));
    let answer = node.propose(register(1)).await;
    assert!(matches!(answer, Ok(Applied::System(_))), "{answer:?}");
    storage.set_sync_time(Duration::ZERO);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_never_goes_on_after_a_failed_fdatasync_of_its_log() {
    let home = tempfile::tempdir().unwrap();
    let node = Node::start(Env::real(), single_master(home.path())).await.unwrap();
    leads(&node).await;
    init(&node).await;
    register_all(&node, 1..4).await;

    break_syncs(&home.path().join("log"));
    assert!(matches!(node.propose(register(4)).await, Err(NotLeader { unknown: true, .. })));
    let reason = timeout(Duration::from_secs(10), node.failed()).await.unwrap();
    assert!(reason.contains("Invalid argument") && !reason.contains('\n'), "{reason}");
    assert!(matches!(node.propose(register(5)).await, Err(NotLeader { .. })));
    assert!(matches!(node.confirm().await, Err(NotLeader { .. })));

    node.shutdown().await;
    // The master restarts from what is on the disk.
    let node = Node::start(Env::real(), single_master(home.path())).await.unwrap();
    leads(&node).await;
    assert_eq!(registered(&*node.kv()), [1, 2, 3]);

    register_all(&node, 6..7).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_whose_snapshots_do_not_reach_its_log_makes_one_at_its_start() {
    let home = tempfile::tempdir().unwrap();
    let node = Node::start(Env::real(), single_master(home.path())).await.unwrap();
    leads(&node).await;
    init(&node).await;

    let snapshots = checkpoints_in(&home.path().join("snapshots"));
    let newest =
        || snapshots.list().unwrap().first().and_then(|(meta, _)| meta.last_log_id).map(|id| id.index);
    let mut early = None;
    for id in 1..=4 {
        node.propose(register(id)).await.unwrap();
        let applied = node.status().applied;
        node.snapshot().await.unwrap();
        until("the snapshot is made", || node.status().snapshot >= applied).await;
        early.get_or_insert_with(|| {
            let path = fs::read_dir(home.path().join("snapshots")).unwrap().next().unwrap().unwrap().path();
            (fs::read(&path).unwrap(), path, newest().unwrap())
        });
    }

    let (bytes, path, index) = early.unwrap();
    until("the log is purged", || node.status().purged > index).await;
    let purged = node.status().purged;
    node.shutdown().await;

    // Only the first one is left.
    for entry in fs::read_dir(home.path().join("snapshots")).unwrap() {
        fs::remove_file(entry.unwrap().path()).unwrap();
    }
    fs::write(path, bytes).unwrap();

    let node = Node::start(Env::real(), single_master(home.path())).await.unwrap();
    assert!(newest() >= Some(purged), "{:?} and a log from {purged} on", newest());
    node.shutdown().await;
}
