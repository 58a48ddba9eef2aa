//! The repair of replicas that are missing, damaged or on a drained daemon.

use super::{alloc, chunk, commit, daemons, written};
use crate::daemon::{self, Memory};
use crate::harness::*;
use dfs_env::Env;
use dfs_master::Config;
use dfs_proto::v1::{
    ChangeNodeRequest, ErrorCode, Unlink, admin_client::AdminClient, change_node_request::Change, mutation,
};
use dfs_proto::{ChunkId, NodeId};
use dfs_transport::rpc;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn a_chunk_that_was_born_with_too_few_replicas_gets_them_though_its_writer_stays() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let mut client = client(master.address()).await;
    client.stay_alive();

    let early = daemons(master.address(), &[1, 2]).await;
    let access = alloc(&mut client, 1).await.remove(0);
    assert_eq!(access.replicas.len(), 2);

    let file = client.create("f", true).await;
    assert_eq!(commit(&mut client, file.ino, &access, 100).await, ErrorCode::ErrorOk);
    early.iter().for_each(|daemon| daemon.hold(access.chunk, 100));

    let third = daemon::start(master.address(), 3, Memory::default()).await;
    for number in 1.. {
        if chunk(&mut client, file.ino, access.chunk).await.replicas.len() == 3 {
            break;
        }
        assert!(number < 500, "never copied");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    assert_eq!(third.sealed(access.chunk), Some(100));
    let status = status(master.address()).await;
    assert_eq!(status.warnings, Vec::<String>::new());
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_or_short_replica_is_rebuilt_though_the_chunks_writer_stays() {
    for (length, damaged) in [(100, true), (60, false)] {
        let dir = tempfile::tempdir().unwrap();
        let master = start(dir.path()).await;
        let mut client = client(master.address()).await;
        client.stay_alive();

        let mut daemons = daemons(master.address(), &[1, 2, 3]).await;
        let (access, file) = written(&mut client).await;
        daemons.iter().for_each(|daemon| daemon.hold(access.chunk, 100));
        drop(daemons.pop());

        let mut memory = Memory::default();
        memory.lengths.insert(access.chunk, length);
        if damaged {
            memory.damaged.insert(access.chunk);
        }

        let third = daemon::start(master.address(), 3, memory).await;
        for number in 1.. {
            let now = chunk(&mut client, file.ino, access.chunk).await;
            if now.sealed && now.replicas.len() == 3 && third.copied(access.chunk) {
                break;
            }
            assert!(number < 500, "never rebuilt: {now:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        master.shutdown().await;
    }
}

/// Has a daemon emptied.
async fn drain(address: &str, node: u64) {
    let env = Env::real();
    let channel = rpc::connect(&env, address, rpc::Tuning::default()).await.expect("connects");
    let now_ms = env.clock.system_ms();
    let challenge = status(address).await.challenge;
    let proof = key().proof("drain node", node, now_ms, challenge).to_vec().into();
    let request = ChangeNodeRequest { node, change: Change::Drain.into(), now_ms, proof, force: false };
    AdminClient::new(channel).change_node(request).await.expect("it is drained");
}

#[tokio::test(flavor = "multi_thread")]
async fn chunks_under_keep_deleted_are_re_replicated_and_moved_off_a_drained_daemon() {
    let dir = tempfile::tempdir().unwrap();
    let keep_deleted = Duration::from_secs(3600);
    let master = start_with(Config { keep_deleted, ..config(dir.path()) }).await;
    let mut writer = client(master.address()).await;
    writer.stay_alive();
    let daemons = daemons(master.address(), &[1, 2, 3]).await;
    let access = alloc(&mut writer, 2).await;
    let kept = access[0].chunk;
    let unused = access[1].chunk;
    let file = writer.create("f", true).await;
    assert_eq!(commit(&mut writer, file.ino, &access[0], 100).await, ErrorCode::ErrorOk);
    for daemon in &daemons {
        daemon.hold(kept, 100);
        daemon.hold(unused, 7);
    }
    writer.goodbye().await;
    for daemon in &daemons {
        eventually("the chunk is sealed", || async { daemon.sealed(kept) == Some(100) }).await;
    }
    let fourth = daemon::start(master.address(), 4, Memory::default()).await;
    let mut other = client(master.address()).await;
    let unlink = Unlink { parent: ROOT, name: "f".into(), directory: false, removal: None, expected: None };
    assert_eq!(code(&other.mutate(mutation::Op::Unlink(unlink)).await), ErrorCode::ErrorOk);
    let kv = master.node().kv();
    eventually("no file uses the chunk", || async {
        dfs_master::state::chunk_state(&*kv, ChunkId(kept)).unwrap().unwrap().live == 0
    })
    .await;

    // That is found out when it is relied on.
    daemons[1].lose(kept);
    drain(master.address(), 1).await;
    eventually("it is emptied", || async { !daemons[0].has(kept) && !daemons[0].has(unused) }).await;
    for daemon in [&daemons[1], &daemons[2], &fourth] {
        assert_eq!(daemon.sealed(kept), Some(100));
    }
    let counting = dfs_master::state::chunks_on(&*kv, NodeId(1), ChunkId(0), 9).unwrap();
    assert!(counting.is_empty(), "it could not be removed: {counting:?}");
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_is_back_clears_the_fault_of_an_open_chunk() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let address = master.address();
    let mut client = client(address).await;
    client.stay_alive();

    let all = daemons(address, &[1, 2, 3]).await;
    let id = written(&mut client).await.0.chunk;
    // With its other holders away the chunk stays open, so no seal clears the fault.
    drop(all);
    eventually("they are away", || async {
        status(address).await.nodes.iter().all(|node| node.state != "up")
    })
    .await;

    let faults = || async { status(address).await.nodes.iter().map(|node| node.flawed).sum::<u64>() };
    let memory = |hangs| Memory { lengths: [(id, 100)].into(), hangs, ..Memory::default() };
    let hung = daemon::start(address, 3, memory(true)).await;
    eventually("the replica has a fault", || async { faults().await == 1 }).await;
    drop(hung);

    let _returned = daemon::start(address, 3, memory(false)).await;
    eventually("the fault is cleared", || async { faults().await == 0 }).await;
    master.shutdown().await;
}
