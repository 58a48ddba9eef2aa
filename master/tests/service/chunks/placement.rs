//! The allocation of chunks, and a full cluster.

use super::{alloc, chunk, commit, daemons, may, now_ms};
use crate::daemon::{self, CAPACITY, Memory};
use crate::harness::*;
use dfs_master::Config;
use dfs_proto::token::Rights;
use dfs_proto::v1::{
    AllocChunks, ErrorCode, GetSlices, Open, SealChunk, StatFs, Unlink, answer::Body, hold, mutation, query,
};
use dfs_proto::{ChunkId, SessionId};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Asks for a chunk until this is the answer.
async fn alloc_ends_with(client: &mut Client, wanted: ErrorCode) {
    let end = Instant::now() + Duration::from_secs(20);
    loop {
        let alloc = AllocChunks { count: 1, ..AllocChunks::default() };
        let seen = code(&client.mutate(mutation::Op::AllocChunks(alloc)).await);
        if seen == wanted {
            return;
        }
        assert!(Instant::now() < end, "{seen:?}, and never {wanted:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn chunks_are_placed_on_distinct_hosts_with_tokens_for_their_owner() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let mut owner = client(master.address()).await;
    owner.stay_alive();
    let none = owner.mutate(mutation::Op::AllocChunks(AllocChunks { count: 1, ..Default::default() })).await;
    assert_eq!(code(&none), ErrorCode::ErrorIo);
    let _daemons = daemons(master.address(), &[1, 2, 3, 4]).await;
    let chunks = alloc(&mut owner, 5).await;
    assert_eq!(chunks.len(), 5);
    for access in &chunks {
        let hosts: BTreeSet<&str> = access.replicas.iter().map(|replica| replica.host.as_str()).collect();
        assert_eq!(hosts.len(), 3, "{access:?}");
        assert!(access.replicas.iter().all(|replica| !replica.address.is_empty()));
        assert_eq!((access.epoch, access.capacity), (1, 64 << 20));
        let (token, placement) = dfs_proto::access::placed_token::split(&access.token);
        assert!(access.replicas.iter().all(|replica| placement.unwrap().contains(replica.node)));
        let session = key().check(token, ChunkId(access.chunk), Rights::APPEND, now_ms());
        assert_eq!(session, Ok(SessionId(owner.welcome.session)));
    }
    let mut other = client(master.address()).await;
    let file = owner.create("f", true).await;
    assert_eq!(commit(&mut owner, file.ino, &chunks[0], 100).await, ErrorCode::ErrorOk);
    let open = Open { ino: file.ino, read: true, ..Open::default() };
    let Body::Opened(opened) = other.hold(hold::Op::Open(open)).await else { panic!("not opened") };
    let layout = opened.layout.expect("a file with bytes has slices");
    assert_eq!((layout.slices.len(), layout.slices[0].length), (1, 100));
    assert!(may(&layout.chunks[0], Rights::READ) && !may(&layout.chunks[0], Rights::APPEND));
    assert_eq!(layout.chunks[0].replicas.len(), 3);
    let slices = GetSlices { ino: file.ino, offset: 0, length: 1000, max_slices: 10 };
    let Body::Layout(asked) = other.query(query::Op::GetSlices(slices)).await else { panic!("no layout") };
    assert_eq!(asked.slices, layout.slices);
    let seen = chunk(&mut other, file.ino, chunks[0].chunk).await;
    assert!(may(&seen, Rights::READ) && !may(&seen, Rights::APPEND));

    let Body::StatFs(stats) = other.query(query::Op::StatFs(StatFs {})).await else { panic!("no stats") };
    assert_eq!((stats.total_bytes, stats.free_bytes), ((400 << 30) / 3, (240 << 30) / 3));
    let status = status(master.address()).await;
    assert_eq!(status.nodes.len(), 4);
    assert!(status.nodes.iter().all(|node| node.state == "up"));
    assert_eq!(status.warnings, Vec::<String>::new());
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_is_full_when_no_free_space_is_offline_or_about_to_be_freed() {
    let dir = tempfile::tempdir().unwrap();
    let master =
        start_with(Config { keep_deleted: Duration::from_secs(4), min_replicas: 1, ..config(dir.path()) })
            .await;
    let mut writer = client(master.address()).await;
    writer.stay_alive();
    let mut daemons = daemons(master.address(), &[1, 2, 3]).await;
    let left = (64 << 20) + (1 << 19);
    daemons.iter().zip([3, 1, 1]).for_each(|(daemon, times)| daemon.leave(times * left));
    eventually("the master knows the free space", || async {
        status(master.address()).await.nodes.iter().all(|node| node.free_bytes <= 3 * left)
    })
    .await;
    let access = alloc(&mut writer, 5).await;
    let replicas: Vec<usize> = access.iter().map(|chunk| chunk.replicas.len()).collect();
    assert_eq!(replicas, [3], "another one would have a single replica");
    let chunk = access[0].chunk;
    let length = 2 << 20;
    let file = writer.create("f", true).await;
    assert_eq!(commit(&mut writer, file.ino, &access[0], length).await, ErrorCode::ErrorOk);
    daemons.iter().for_each(|daemon| daemon.hold(chunk, length));
    writer.goodbye().await;
    eventually("the chunk is sealed", || async { daemons[0].sealed(chunk) == Some(length) }).await;

    let mut other = client(master.address()).await;
    other.stay_alive();
    daemons.iter().for_each(|daemon| daemon.leave(0));
    alloc_ends_with(&mut other, ErrorCode::ErrorNoSpace).await;
    // The chunk is to be deleted. These daemons have no more space after it.
    let unlink = Unlink { parent: ROOT, name: "f".into(), directory: false, removal: None, expected: None };
    assert_eq!(code(&other.mutate(mutation::Op::Unlink(unlink)).await), ErrorCode::ErrorOk);
    alloc_ends_with(&mut other, ErrorCode::ErrorNoNodes).await;
    alloc_ends_with(&mut other, ErrorCode::ErrorNoSpace).await;
    assert!(!daemons[0].has(chunk));
    // One with free space goes away, and comes back without.
    daemons[2].leave(CAPACITY);
    alloc_ends_with(&mut other, ErrorCode::ErrorOk).await;
    drop(daemons.pop());
    alloc_ends_with(&mut other, ErrorCode::ErrorNoNodes).await;
    let memory = Memory { taken: CAPACITY, ..Memory::default() };
    let _third = daemon::start(master.address(), 3, memory).await;
    alloc_ends_with(&mut other, ErrorCode::ErrorNoSpace).await;
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_is_full_when_fewer_daemons_than_the_write_quorum_have_space() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_with(config(dir.path())).await;
    let mut writer = client(master.address()).await;
    writer.stay_alive();
    let daemons = daemons(master.address(), &[1, 2, 3]).await;
    daemons[1..].iter().for_each(|daemon| daemon.leave(0));
    alloc_ends_with(&mut writer, ErrorCode::ErrorNoSpace).await;
    daemons[1].leave(CAPACITY);
    alloc_ends_with(&mut writer, ErrorCode::ErrorOk).await;
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chunk_without_commits_frees_its_space_before_it_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_with(Config { session_ttl_ms: 60_000, ..config(dir.path()) }).await;
    let mut writer = client(master.address()).await;
    writer.stay_alive();

    let daemons = daemons(master.address(), &[1, 2, 3]).await;
    let chunk = alloc(&mut writer, 1).await[0].chunk;
    // The third had no space for the first record.
    daemons[..2].iter().for_each(|daemon| daemon.hold(chunk, 32 << 20));

    let seal = SealChunk { chunk, failed: true, suspects: vec![3] };
    assert_eq!(code(&writer.hold(hold::Op::SealChunk(seal)).await), ErrorCode::ErrorOk);
    for daemon in &daemons[..2] {
        eventually("what was sent is cut off", || async { daemon.sealed(chunk) == Some(0) }).await;
    }

    let status = status(master.address()).await;
    assert_eq!((status.chunks, status.warnings), (1, Vec::new()), "the third lacks nothing");
    master.shutdown().await;
}
