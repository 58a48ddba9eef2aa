//! The states in which the objects of a chunk count as abandoned, and may be deleted from their bucket.

use super::*;
use crate::forms::tiers::is_abandoned;
use dfs_proto::v1::tier_step::Op;

const TIER: u32 = 1;
const OWNER: u64 = 7;

fn tier_step(op: Op) -> system::Op {
    system::Op::TierStep(v1::TierStep { op: Some(op) })
}

/// A cluster with one tier, and the id that it has reserved for an upload.
fn begin_upload() -> (World, u64) {
    let w = World::new();
    let tiers = vec![v1::TierRow { id: TIER, owner: OWNER, ..Default::default() }];
    let row = v1::TiersRow { version: 1, last_tier: TIER, tiers, ..Default::default() };
    w.system(tier_step(Op::SetTiers(row))).unwrap();

    let chunk = cluster_row(&w.kv).unwrap().unwrap().next_chunk;
    w.system(system::Op::ReserveChunk(v1::ReserveChunk::default())).unwrap();
    (w, chunk)
}

#[test]
fn an_upload_is_abandoned_once_its_id_is_released() {
    let (w, chunk) = begin_upload();
    let may_delete = |tier, chunk| is_abandoned(&w.kv, tier, ChunkId(chunk)).unwrap();
    assert!(!may_delete(TIER, chunk));

    w.system(system::Op::ReleaseChunks(v1::ReleaseChunks { chunks: vec![chunk] })).unwrap();
    assert!(may_delete(TIER, chunk));
    assert!(!may_delete(TIER, chunk + 1), "a newer leader may have issued it");
    assert!(!may_delete(TIER + 1, chunk), "a removed tier keeps its objects");
}

#[test]
fn a_listing_spares_a_chunk_until_the_row_of_its_objects_is_gone() {
    let (w, chunk) = begin_upload();
    let form = Some(v1::Form { tier: TIER, ..Default::default() });
    let new =
        v1::NewChunk { length: 9, nodes: vec![1], replicas: 1, form, owner: OWNER, ..Default::default() };
    let life = [
        system::Op::Relocate(v1::Relocate { to: chunk, new: Some(new), moves: Vec::new() }),
        system::Op::DropChunks(v1::DropChunks { chunks: vec![chunk] }),
        tier_step(Op::Forget(v1::ForgetObjects { tier: TIER, chunks: vec![chunk] })),
    ];

    let may_delete = life.map(|op| {
        w.system(op).unwrap();
        is_abandoned(&w.kv, TIER, ChunkId(chunk)).unwrap()
    });
    assert_eq!(may_delete, [false, false, true]);
}
