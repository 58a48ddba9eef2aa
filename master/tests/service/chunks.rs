//! Chunks from their allocation to their deletion, and the daemons that keep them.

use crate::daemon::{self, CAPACITY, Daemon, Memory};
use crate::harness::*;
use dfs_env::Env;
use dfs_master::{Config, Master};
use dfs_proto::token::Rights;
use dfs_proto::v1::{
    AllocChunks, Attr, ChangeNodeRequest, ChunkAccess, Commit, CommitSlice, CopyRange, Cred, ErrorCode,
    Fallocate, GetChunks, GetSlices, Hello, LeaseKind, NodeHello, Open, OpenFile, Order, SealChunk, SetAttr,
    StatFs, TakeLease, Unlink, admin_client::AdminClient, answer::Body, change_node_request::Change, hold,
    mutation, order, query,
};
use dfs_proto::{ByteOffset, ChunkId, InodeNo, NodeId, SessionId, limits, v1};
use dfs_transport::rpc;
use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

pub async fn daemons(address: &str, nodes: &[u64]) -> Vec<Daemon> {
    let mut daemons = Vec::new();
    for node in nodes {
        daemons.push(daemon::start(address, *node, Memory::default()).await);
    }
    // The master places no chunk on a daemon whose free space it does not know.
    let end = Instant::now() + Duration::from_secs(10);
    while status(address).await.nodes.iter().filter(|node| node.free_bytes > 0).count() < nodes.len() {
        assert!(Instant::now() < end, "the daemons' heartbeats do not come");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    daemons
}

pub async fn alloc(client: &mut Client, count: u32) -> Vec<ChunkAccess> {
    let alloc = AllocChunks { count, ..AllocChunks::default() };
    match client.mutate(mutation::Op::AllocChunks(alloc)).await {
        Body::Chunks(chunks) => chunks.chunks,
        other => panic!("alloc was answered {other:?}"),
    }
}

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

/// Notes 50 further bytes of a chunk's file that are synced, and will be committed soon, after the first 100.
pub async fn prepare(client: &mut Client, ino: u64, chunk: &ChunkAccess) {
    let take = TakeLease { ino, kind: LeaseKind::LeaseWrite.into() };
    assert_eq!(code(&client.hold(hold::Op::TakeLease(take)).await), ErrorCode::ErrorOk);
    let prepared = Commit { ino, slices: vec![slice(chunk, 100, 50)], prepare: true, ..Commit::default() };
    assert_eq!(code(&client.mutate(mutation::Op::Commit(prepared)).await), ErrorCode::ErrorOk);
}

/// Bytes that stand at the same place of a file and of its chunk.
fn slice(chunk: &ChunkAccess, offset: u64, length: u64) -> CommitSlice {
    CommitSlice {
        file_offset: offset,
        chunk: chunk.chunk,
        chunk_offset: offset,
        length,
        epoch: chunk.epoch,
        record_end: offset + length,
        envelope: None,
    }
}

pub async fn commit(client: &mut Client, ino: u64, chunk: &ChunkAccess, length: u64) -> ErrorCode {
    let commit = Commit { ino, slices: vec![slice(chunk, 0, length)], ..Commit::default() };
    code(&client.mutate(mutation::Op::Commit(commit)).await)
}

/// A chunk that the beginning of an open file lies in.
async fn chunk(client: &mut Client, ino: u64, chunk: u64) -> ChunkAccess {
    let request = GetChunks { chunks: vec![chunk], ino, offsets: vec![0] };
    match client.query(query::Op::GetChunks(request)).await {
        Body::Chunks(mut chunks) => chunks.chunks.remove(0),
        other => panic!("get chunks was answered {other:?}"),
    }
}

fn now_ms() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap()
}

fn may(access: &ChunkAccess, right: Rights) -> bool {
    key().check(&access.token, ChunkId(access.chunk), right, now_ms()).is_ok()
}

/// A new chunk with the first 100 bytes of a new file, which is open.
async fn written(client: &mut Client) -> (ChunkAccess, Attr) {
    let access = alloc(client, 1).await.remove(0);
    let file = client.create("f", true).await;
    assert_eq!(commit(client, file.ino, &access, 100).await, ErrorCode::ErrorOk);
    (access, file)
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

/// None: the chunk was dropped.
fn row(master: &Master, chunk: u64) -> Option<v1::ChunkState> {
    dfs_master::state::chunk_state(&*master.node().kv(), ChunkId(chunk)).unwrap()
}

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
    use dfs_master::storage::{SimStorage, Storage};
    use std::sync::Arc;

    let dir = tempfile::tempdir().unwrap();
    let log = SimStorage::new();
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

#[tokio::test(flavor = "multi_thread")]
async fn daemons_must_prove_who_they_are() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let _session = client(master.address()).await;
    let refused = |hello: NodeHello| async {
        match daemon::attach(master.address(), hello).await {
            Ok(_) => panic!("it was served"),
            Err((failure, _)) => failure,
        }
    };

    let old = refused(NodeHello { version: 9, ..daemon::hello(1, 1) }).await;
    assert_eq!(old.code(), ErrorCode::ErrorVersion);
    let lost = refused(NodeHello { cluster_id: "x".to_owned(), ..daemon::hello(1, 1) }).await;
    assert_eq!(lost.code(), ErrorCode::ErrorWrongCluster);

    let forged = refused(NodeHello { instance: 2, ..daemon::hello(1, 1) }).await;
    assert_eq!(forged.code(), ErrorCode::ErrorBadToken);
    let _one = daemon::start(master.address(), 1, Memory::default()).await;
    let twin = refused(daemon::hello(1, 2)).await;
    assert_eq!(twin.code(), ErrorCode::ErrorConflict);
    assert_eq!(twin.message, "node 0000000000000001 is in use by another daemon at 127.0.0.1:9001");
    master.shutdown().await;
}

/// What only an open file allows: each by the number of a file, and with which right.
async fn by_number(client: &mut Client, ino: u64, chunk: &ChunkAccess, other: u64) -> [ErrorCode; 7] {
    let slices = GetSlices { ino, offset: 0, length: 1000, max_slices: 10 };
    let chunks = GetChunks { chunks: vec![chunk.chunk], ino, offsets: vec![0] };
    let cut = SetAttr { ino, size: Some(50), by_handle: true, ..SetAttr::default() };
    let punch =
        Fallocate { ino, offset: 0, length: 10, keep_size: true, punch_hole: true, ..Fallocate::default() };
    let copy = |from, to| CopyRange { from, from_offset: 0, to, to_offset: 0, length: 10, kill_priv: false };
    let empty = Commit { ino, ..Commit::default() };

    [
        code(&client.query(query::Op::GetSlices(slices)).await),
        code(&client.query(query::Op::GetChunks(chunks)).await),
        code(&client.mutate(mutation::Op::CopyRange(copy(ino, other))).await),
        code(&client.mutate(mutation::Op::CopyRange(copy(other, ino))).await),
        code(&client.mutate(mutation::Op::SetAttr(cut)).await),
        code(&client.mutate(mutation::Op::Fallocate(punch)).await),
        code(&client.mutate(mutation::Op::Commit(empty)).await),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_that_need_an_open_file_are_refused_without_a_matching_open() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let mut owner = client(master.address()).await;
    owner.stay_alive();
    let _daemons = daemons(master.address(), &[1, 2, 3]).await;
    let access = alloc(&mut owner, 1).await.remove(0);
    let file = owner.create("f", true).await;
    assert_eq!(commit(&mut owner, file.ino, &access, 100).await, ErrorCode::ErrorOk);

    let mut liar = client(master.address()).await;
    let mine = liar.create("mine", true).await;
    let ok = ErrorCode::ErrorOk;
    let no = ErrorCode::ErrorAccess;
    assert_eq!(by_number(&mut liar, file.ino, &access, mine.ino).await, [no; 7]);
    let open = |read, write| hold::Op::Open(Open { ino: file.ino, read, write, ..Open::default() });
    assert_eq!(code(&liar.hold(open(false, false)).await), ErrorCode::ErrorInvalid);
    assert_eq!(by_number(&mut liar, file.ino, &access, mine.ino).await, [no; 7]);
    assert_eq!(code(&liar.hold(open(true, false)).await), ok);
    assert_eq!(by_number(&mut liar, file.ino, &access, mine.ino).await, [ok, ok, ok, no, no, no, no]);
    assert_eq!(code(&liar.hold(open(false, true)).await), ok);
    assert_eq!(by_number(&mut liar, file.ino, &access, mine.ino).await, [ok; 7]);

    // After a failover a session has only the rights that it can prove.
    let user = Cred { uid: 9, gid: 9, groups: Vec::new() };
    let held = |cred: Cred| {
        vec![OpenFile { ino: file.ino, count: 1, reader: Some(cred.clone()), writer: Some(cred) }]
    };
    let resume = |cred: Cred| Hello { opens: held(cred), ..liar.resume() };
    let theirs = resume(user);
    let roots = resume(Cred::default());
    master.shutdown().await;
    let master = start(dir.path()).await;
    let mut liar = serve(master.address(), theirs).await.after(&liar);
    // Made by root with mode 0644: anybody may read it, nobody else write.
    let after = by_number(&mut liar, file.ino, &access, file.ino).await;
    assert_eq!((after[0], after[4], after[5], after[6]), (ok, no, no, no));
    let mut liar = serve(master.address(), roots).await.after(&liar);
    assert_eq!(by_number(&mut liar, file.ino, &access, file.ino).await[4..], [ok; 3]);
    master.shutdown().await;
}
