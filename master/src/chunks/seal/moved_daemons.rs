//! Fences open chunks whose addresses have become wrong.
//!
//! A client appends to the addresses that it got with a chunk, and programs before 0.3.0 neither name
//! nor check the daemon that is meant. Without the fence, they could commit bytes that no listed daemon has.

use crate::chunks::manager::ChunkManager;
use crate::leader::{LeaderResult, store_failed};
use crate::state;
use dfs_proto::ChunkId;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{FenceChunk, NodeHello, NodeRow, system};
use futures::future::try_join_all;
use std::io;

/// Call it before a daemon's address is recorded, so that a failed attempt is repeated. `known`: its row.
pub async fn fence_chunks(
    manager: &ChunkManager,
    hello: &NodeHello,
    known: Option<&NodeRow>,
) -> LeaderResult {
    if known.is_some_and(|row| row.address == hello.address) {
        return Ok(());
    }

    let chunks = misaddressed_chunks(manager, hello, known.is_some())
        .map_err(|error| store_failed("reading the open chunks", &error))?;
    if !chunks.is_empty() {
        tracing::info!(
            chunks = chunks.len(),
            address = hello.address,
            "fencing chunks with outdated addresses"
        );
        try_join_all(chunks.into_iter().map(|chunk| fence(manager, chunk))).await?;
    }
    Ok(())
}

async fn fence(manager: &ChunkManager, chunk: ChunkId) -> LeaderResult {
    // First, because the daemon may disconnect during the wait.
    manager.tasks.seal(chunk, false);
    manager.leader.master.system(system::Op::FenceChunk(FenceChunk { chunk: chunk.get() })).await.map(drop)
}

fn misaddressed_chunks(
    manager: &ChunkManager,
    hello: &NodeHello,
    has_moved: bool,
) -> io::Result<Vec<ChunkId>> {
    let kv = manager.kv();
    let mut affected = state::nodes(&*kv)?;
    affected.retain(|row| row.node == hello.node || row.address == hello.address);

    let mut found = Vec::new();
    if affected.is_empty() {
        return Ok(found);
    }

    for (_, id) in state::unsealed_chunks(&*kv)? {
        let Some(chunk) = state::chunk_state(&*kv, id)? else { continue };
        let is_affected = affected.iter().any(|row| chunk.nodes.contains(&row.node));
        // After a disk was replaced, repair restores that one replica from the others.
        let is_at_risk = has_moved || chunk.nodes.len() == 1;
        if chunk.phase() == Phase::Open && is_affected && is_at_risk {
            found.push(id);
        }
    }
    Ok(found)
}
