//! The deletion of chunks that no file uses.

use super::{alloc, commit, daemons, row, written};
use crate::daemon::{self, Daemon, Memory};
use crate::harness::*;
use dfs_master::{Config, Master};
use dfs_proto::v1::{
    Commit, CommitSlice, ErrorCode, Fallocate, SetAttr, Unlink, answer::Body, mutation, order,
};
use dfs_proto::{ByteOffset, ChunkId, InodeNo, limits, v1};
use std::time::{Duration, Instant};

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_file_deletes_its_chunks_and_a_dead_sessions_chunks_are_sealed() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let mut writer = client(master.address()).await;
    writer.stay_alive();

    let daemons = daemons(master.address(), &[1, 2, 3]).await;
    let access = alloc(&mut writer, 2).await;
    let file = writer.create("f", true).await;
    assert_eq!(commit(&mut writer, file.ino, &access[0], 100).await, ErrorCode::ErrorOk);
    for daemon in &daemons {
        daemon.hold(access[0].chunk, 100);
        daemon.hold(access[1].chunk, 7);
    }

    writer.goodbye().await;
    for daemon in &daemons {
        eventually("the session's chunk is sealed", || async { daemon.sealed(access[0].chunk) == Some(100) })
            .await;
        // Nothing was ever committed in it.
        eventually("the unused chunk is deleted", || async { !daemon.has(access[1].chunk) }).await;
    }

    let mut other = client(master.address()).await;
    let unlink = Unlink { parent: ROOT, name: "f".into(), directory: false, removal: None, expected: None };
    assert_eq!(code(&other.mutate(mutation::Op::Unlink(unlink)).await), ErrorCode::ErrorOk);
    for daemon in &daemons {
        eventually("the chunk is deleted", || async { !daemon.has(access[0].chunk) }).await;
    }

    let status = status(master.address()).await;
    assert_eq!((status.chunks, status.live_bytes), (0, 0));
    let kv = master.node().kv();
    assert_eq!(dfs_master::state::check_invariants(&*kv), Vec::<String>::new());
    master.shutdown().await;
}

/// How long an unused chunk is kept in the races with its drop.
const DROP_DELAY: Duration = Duration::from_secs(3);

/// A sealed chunk of 100 bytes that has just lost its file. It lacks a replica, and daemon 3 is away.
async fn just_unused(master: &Master) -> (u64, Vec<Daemon>) {
    let daemons = daemons(master.address(), &[1, 2]).await;
    let mut writer = client(master.address()).await;
    writer.stay_alive();
    let id = written(&mut writer).await.0.chunk;
    daemons.iter().for_each(|daemon| daemon.hold(id, 100));
    writer.goodbye().await;
    eventually("the chunk is sealed", || async { daemons[0].sealed(id).is_some() }).await;
    drop(daemon::attach(master.address(), daemon::hello(3, 1)).await.unwrap());

    let mut other = client(master.address()).await;
    let unlink = Unlink { parent: ROOT, name: "f".into(), directory: false, removal: None, expected: None };
    assert_eq!(code(&other.mutate(mutation::Op::Unlink(unlink)).await), ErrorCode::ErrorOk);
    other.goodbye().await;
    eventually("no file uses the chunk", || async { row(master, id).unwrap().live == 0 }).await;
    (id, daemons)
}

/// A build of the workspace has the feature.
#[cfg(feature = "sim")]
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_is_being_listed_when_its_chunk_is_due_is_deleted() {
    use dfs_master::storage::{SimStore, Storage};
    use std::sync::Arc;

    let dir = tempfile::tempdir().unwrap();
    let log = SimStore::new();
    let storage = Storage::Sim(Arc::clone(&log));
    let master = start_with(Config { keep_deleted: DROP_DELAY, storage, ..config(dir.path()) }).await;
    let (id, _daemons) = just_unused(&master).await;

    // The command that lists the replica stays in the log, unapplied, until after the chunk is due.
    log.set_sync_time(DROP_DELAY + Duration::from_secs(2));
    let memory = Memory { lengths: [(id, 100)].into(), ..Memory::default() };
    let late = daemon::start(master.address(), 3, memory).await;
    eventually("the replica is closed", || async { late.sealed(id).is_some() }).await;
    tokio::time::sleep(DROP_DELAY).await;
    log.set_sync_time(Duration::ZERO);
    assert!(!row(&master, id).unwrap().nodes.contains(&3), "it was listed too soon");

    eventually("the replica is deleted", || async { !late.has(id) }).await;
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unlisted_replica_whose_chunk_is_dropped_during_its_check_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_with(Config { keep_deleted: DROP_DELAY, ..config(dir.path()) }).await;
    let (id, _daemons) = just_unused(&master).await;

    let (out, mut orders) = daemon::attach(master.address(), daemon::hello(3, 1)).await.unwrap();
    let mut next_order = async || loop {
        if let Some(order) = soon(orders.message()).await.unwrap().unwrap().order {
            break order;
        }
    };
    let found = v1::ChunkFound { chunk: id, length: 100, sealed: true, ..Default::default() };
    let report = Some(v1::ChunkReport { chunks: vec![found], last: true });
    out.send(v1::NodeFrame { report, ..Default::default() }).await.unwrap();
    let mut order = next_order().await;
    assert!(matches!(order.op, Some(order::Op::Seal(_))), "{order:?}");

    eventually("the chunk is dropped", || async { row(&master, id).is_none() }).await;
    while matches!(order.op, Some(order::Op::Seal(_))) {
        let failure = Some(dfs_proto::FsError::new(ErrorCode::ErrorTimedOut, "its disk is slow").into());
        let done = Some(v1::OrderDone { id: order.id, failure, ..Default::default() });
        out.send(v1::NodeFrame { done, ..Default::default() }).await.unwrap();
        order = next_order().await;
    }

    assert_eq!(order.op, Some(order::Op::Delete(v1::DeleteOrder { chunk: id })));
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_deleted_is_kept_for_keep_deleted_and_no_longer() {
    let dir = tempfile::tempdir().unwrap();
    // A session lives for a second here: it is not that which keeps the chunk.
    let keep = Duration::from_secs(4);
    let master = start_with(Config { keep_deleted: keep, ..config(dir.path()) }).await;
    let mut writer = client(master.address()).await;
    writer.stay_alive();

    let daemons = daemons(master.address(), &[1, 2, 3]).await;
    let access = alloc(&mut writer, 1).await;
    let chunk = access[0].chunk;
    let file = writer.create("f", true).await;
    assert_eq!(commit(&mut writer, file.ino, &access[0], 100).await, ErrorCode::ErrorOk);

    daemons.iter().for_each(|daemon| daemon.hold(chunk, 100));
    writer.goodbye().await;
    for daemon in &daemons {
        eventually("the chunk is sealed", || async { daemon.sealed(chunk) == Some(100) }).await;
    }

    let mut other = client(master.address()).await;
    let unlink = Unlink { parent: ROOT, name: "f".into(), directory: false, removal: None, expected: None };
    let began = Instant::now();
    assert_eq!(code(&other.mutate(mutation::Op::Unlink(unlink)).await), ErrorCode::ErrorOk);

    let kv = master.node().kv();
    eventually("no file uses the chunk", || async {
        !dfs_master::state::idle_chunks(&*kv, ChunkId(0), 1).unwrap().is_empty()
    })
    .await;

    let idle = Instant::now();
    for daemon in &daemons {
        eventually("the chunk is deleted", || async { !daemon.has(chunk) }).await;
        assert!(began.elapsed() >= keep, "a backup may still need it: {:?}", began.elapsed());
    }

    // It is looked for each second.
    assert!(idle.elapsed() < keep + Duration::from_secs(10), "kept for {:?}", idle.elapsed());
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn very_many_pieces_of_a_file_are_removed_in_steps() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_with(Config { session_ttl_ms: 20_000, ..config(dir.path()) }).await;
    let mut client = client(master.address()).await;
    let _daemons = daemons(master.address(), &[1]).await;
    let access = alloc(&mut client, 1).await.remove(0);
    let file = client.create("f", true).await;
    let ino = file.ino;
    let most = limits::REAP_ROWS_MAX as u64;
    let cut = SetAttr { ino, size: Some(5), by_handle: true, ..SetAttr::default() };

    let hole = Fallocate {
        ino,
        offset: 5,
        length: 8 * most,
        keep_size: true,
        punch_hole: true,
        ..Fallocate::default()
    };

    for change in [mutation::Op::Fallocate(hole), mutation::Op::SetAttr(cut)] {
        for first in [0, most, 2 * most] {
            // A byte, a hole, a byte, and so on.
            let slice = |piece| CommitSlice {
                file_offset: 2 * piece,
                chunk: access.chunk,
                chunk_offset: piece,
                length: 1,
                epoch: access.epoch,
                record_end: piece + 1,
                envelope: None,
            };

            let slices = (first..first + most).map(slice).collect();
            let commit = Commit { ino, slices, ..Commit::default() };
            assert_eq!(code(&client.mutate(mutation::Op::Commit(commit)).await), ErrorCode::ErrorOk);
        }

        let before = status(master.address()).await.applied;
        let size = if matches!(change, mutation::Op::SetAttr(_)) { 5 } else { 6 * most - 1 };
        let Body::Entry(entry) = client.mutate(change).await else { panic!("nothing was removed") };

        assert_eq!(entry.attr.unwrap().size, size);
        let entries = status(master.address()).await.applied - before;
        assert!(entries >= 3, "{entries} entries of the log for {} pieces", 3 * most);

        let kv = master.node().kv();
        assert_eq!(dfs_master::state::slices(&*kv, InodeNo(ino), ByteOffset(0), 9).unwrap().len(), 3);
        assert_eq!(dfs_master::state::check_invariants(&*kv), Vec::<String>::new());
    }

    master.shutdown().await;
}
