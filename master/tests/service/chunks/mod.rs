//! Chunks from their allocation to their deletion, and the daemons that keep them.

mod access;
mod deletion;
mod placement;
mod repair;
mod sealing;

use crate::daemon::{self, Daemon, Memory};
use crate::harness::*;
use dfs_master::Master;
use dfs_proto::token::Rights;
use dfs_proto::v1::{
    AllocChunks, Attr, ChunkAccess, Commit, CommitSlice, ErrorCode, GetChunks, LeaseKind, TakeLease,
    answer::Body, hold, mutation, query,
};
use dfs_proto::{ChunkId, v1};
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

/// None: the chunk was dropped.
fn row(master: &Master, chunk: u64) -> Option<v1::ChunkState> {
    dfs_master::state::chunk_state(&*master.node().kv(), ChunkId(chunk)).unwrap()
}
