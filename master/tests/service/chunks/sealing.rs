//! Seals: after a failure, with short replicas, and with bytes that are synced and not committed.

use super::{alloc, chunk, commit, daemons, prepare, written};
use crate::daemon::{self, Daemon, Memory};
use crate::harness::*;
use dfs_master::Master;
use dfs_proto::v1::{Attr, ChunkAccess, ErrorCode, Hello, Order, SealChunk, Unlink, hold, mutation, order};
use dfs_proto::{ChunkId, InodeNo};
use std::collections::BTreeSet;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_chunk_is_sealed_without_the_short_replica_which_comes_back_when_it_is_long_enough() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let mut client = client(master.address()).await;
    client.stay_alive();
    let mut daemons = daemons(master.address(), &[1, 2, 3]).await;
    let (access, file) = written(&mut client).await;
    // One has more than is committed, one all of it, and the third was killed.
    daemons[0].hold(access.chunk, 150);
    daemons[1].hold(access.chunk, 100);
    drop(daemons.pop());
    let seal = SealChunk { chunk: access.chunk, failed: true, suspects: vec![3] };
    assert_eq!(code(&client.hold(hold::Op::SealChunk(seal)).await), ErrorCode::ErrorOk);
    // The dead daemon is waited for, as it may only be coming back after the election.
    let mut alive = 0;
    while daemons[0].sealed(access.chunk).is_none() || daemons[1].sealed(access.chunk).is_none() {
        tokio::time::sleep(Duration::from_millis(200)).await;
        alive += 1;
        assert!(alive < 120, "never sealed");
    }
    assert_eq!(daemons[0].sealed(access.chunk), Some(100), "cut to what is committed");
    let sealed = chunk(&mut client, file.ino, access.chunk).await;
    assert!(sealed.sealed && sealed.length == 100 && sealed.epoch == 2);
    let nodes: BTreeSet<u64> = sealed.replicas.iter().map(|replica| replica.node).collect();
    assert_eq!(nodes, BTreeSet::from([1, 2]));
    assert_eq!(commit(&mut client, file.ino, &access, 120).await, ErrorCode::ErrorStaleEpoch);

    let mut memory = Memory::default();
    memory.lengths.insert(access.chunk, 130);
    memory.lengths.insert(4711, 5);
    let third = daemon::start(master.address(), 3, memory).await;
    for number in 200.. {
        if chunk(&mut client, file.ino, access.chunk).await.replicas.len() == 3 {
            break;
        }
        assert!(number < 500, "never added");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(third.sealed(access.chunk), Some(100));
    assert!(third.has(4711), "what is not known is left alone");
    let warnings = status(master.address()).await.warnings;
    assert!(
        warnings.iter().any(|line| line.contains("1 chunks that this cluster does not know")),
        "{warnings:?}"
    );
    master.shutdown().await;
}

/// Has a chunk sealed of which daemon 1 has the only replica, and that a short one: it waits for a longer
/// one.
async fn park(master: &Master, client: &mut Client, chunk: u64) {
    client.hold(hold::Op::SealChunk(SealChunk { chunk, failed: true, suspects: vec![1] })).await;
    parked(master).await;
}

async fn parked(master: &Master) {
    eventually("it is parked", || async {
        status(master.address()).await.warnings.iter().any(|line| line.contains("1 chunks wait for a daemon"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chunk_no_replica_of_which_is_long_enough_waits() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let mut client = client(master.address()).await;
    client.stay_alive();

    let mut daemons = daemons(master.address(), &[1]).await;
    let (access, _) = written(&mut client).await;
    daemons[0].hold(access.chunk, 99);
    park(&master, &mut client, access.chunk).await;
    assert_eq!(daemons[0].sealed(access.chunk), None);
    drop(daemons.pop());

    // The replica turns out to be whole after all (a directory was mounted late, say).
    let mut memory = Memory::default();
    memory.lengths.insert(access.chunk, 100);

    let daemon = daemon::start(master.address(), 1, memory).await;
    eventually("it is sealed", || async { daemon.sealed(access.chunk) == Some(100) }).await;
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chunk_no_replica_of_which_is_long_enough_goes_with_the_last_file_that_uses_it() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let mut client = client(master.address()).await;
    client.stay_alive();

    let daemons = daemons(master.address(), &[1]).await;
    let (access, _) = written(&mut client).await;
    daemons[0].hold(access.chunk, 99);
    park(&master, &mut client, access.chunk).await;

    let unlink = Unlink { parent: ROOT, name: "f".into(), directory: false, removal: None, expected: None };
    assert_eq!(code(&client.mutate(mutation::Op::Unlink(unlink)).await), ErrorCode::ErrorOk);
    // Nobody would give back its lease on the file, for which freeing it would wait until the session is cut
    // off.
    client.goodbye().await;
    eventually("it is deleted", || async { !daemons[0].has(access.chunk) }).await;
    assert_eq!(status(master.address()).await.chunks, 0);
    master.shutdown().await;
}

/// A file whose last 50 bytes were synced, and are not committed. Of its two replicas the second one's copy
/// of them is damaged.
async fn half_synced(master: &Master) -> (Client, Vec<Daemon>, ChunkAccess, Attr) {
    let mut writer = serve(master.address(), Hello { takes_leases: true, ..hello() }).await;
    writer.stay_alive();
    let daemons = daemons(master.address(), &[1, 2]).await;
    let (access, file) = written(&mut writer).await;
    prepare(&mut writer, file.ino, &access).await;
    daemons[0].hold(access.chunk, 150);
    daemons[1].hold(access.chunk, 100);
    (writer, daemons, access, file)
}

/// Waits until that file has them, and looks who has its chunk.
async fn has_synced(master: &Master, file: &Attr, access: &ChunkAccess, nodes: &[u64]) {
    let kv = master.node().kv();
    eventually("the file has them", || async {
        dfs_master::state::attr(&*kv, InodeNo(file.ino)).unwrap().unwrap().size == 150
    })
    .await;
    let chunk = dfs_master::state::chunk_state(&*kv, ChunkId(access.chunk)).unwrap().unwrap();
    assert_eq!(chunk.nodes, nodes);
}

#[tokio::test(flavor = "multi_thread")]
async fn synced_bytes_that_one_of_two_replicas_has_outlive_their_writer() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let (writer, daemons, access, file) = half_synced(&master).await;
    writer.goodbye().await;
    for daemon in &daemons {
        eventually("both have them", || async { daemon.sealed(access.chunk) == Some(150) }).await;
    }
    let at_once =
        |order: &Order| matches!(&order.op, Some(order::Op::Copy(copy)) if copy.bytes_per_second == 0);
    assert!(daemons[1].memory.lock().orders.iter().any(at_once), "repair's limit is not for it");
    has_synced(&master, &file, &access, &[1, 2]).await;
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn synced_bytes_that_one_of_two_replicas_has_wait_while_there_is_no_space_for_another() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let (writer, daemons, access, file) = half_synced(&master).await;
    // There is no space to repair it.
    daemons[1].leave(0);
    writer.goodbye().await;
    parked(&master).await;
    assert!(daemons[1].has(access.chunk), "it is needed until there is another one");
    let third = daemon::start(master.address(), 3, Memory::default()).await;
    eventually("another one has them", || async { third.sealed(access.chunk) == Some(150) }).await;
    has_synced(&master, &file, &access, &[1, 3]).await;
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_goes_on_sealing() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let mut writer = client(master.address()).await;
    writer.stay_alive();
    let daemons = daemons(master.address(), &[1]).await;
    let access = alloc(&mut writer, 1).await.remove(0);
    let file = writer.create("f", true).await;
    assert_eq!(commit(&mut writer, file.ino, &access, 100).await, ErrorCode::ErrorOk);
    drop(daemons);
    writer.goodbye().await;
    master.shutdown().await;

    let master = start(dir.path()).await;
    let mut memory = Memory::default();
    memory.lengths.insert(access.chunk, 164);
    let daemon = daemon::start(master.address(), 1, memory).await;
    eventually("it is sealed", || async { daemon.sealed(access.chunk) == Some(100) }).await;
    master.shutdown().await;
}
