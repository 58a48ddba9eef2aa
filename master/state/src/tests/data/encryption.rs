//! The keyring, and envelopes through commits, truncation, compaction and re-encryption.

use super::*;
use dfs_proto::v1::{CommitSlice, Envelope};
use dfs_proto::{ByteOffset, FeatureLevel};

pub(super) fn set_keys(w: &World, version: u64, ids: &[u32]) -> FsResult<system_answer::Body> {
    let keys = ids.iter().map(|&id| v1::WrappedKey { id, ..Default::default() }).collect();
    let keyring = Some(v1::KeyringRow { version, wrapping_key: 1, keys });
    w.system(system::Op::SetKeyring(v1::SetKeyring { keyring }))
}

fn first_slice(w: &World, ino: u64) -> v1::SliceRow {
    slices(&w.kv, InodeNo(ino), ByteOffset(0), 1).unwrap()[0].1
}

/// Moves the extent of the file's first slice to `to_offset` of a new chunk.
fn rewrite(w: &World, ino: u64, data_key: u32, to_offset: u64) -> FsResult<u64> {
    let to = cluster_row(&w.kv).unwrap().unwrap().next_chunk;
    w.system(system::Op::ReserveChunk(v1::ReserveChunk::default()))?;
    let v1::SliceRow { chunk, extent, .. } = first_slice(w, ino);
    let length = extents(&w.kv, ChunkId(chunk), ByteOffset(extent), 1).unwrap()[0].1.length;
    let new = Some(v1::NewChunk {
        length: 1000,
        nodes: vec![1, 2, 3],
        replicas: 3,
        data_key,
        ..v1::NewChunk::default()
    });

    w.system(system::Op::Relocate(v1::Relocate {
        to,
        new,
        moves: vec![v1::Move { chunk, extent, length, to_offset, part: None }],
    }))?;
    w.check();
    Ok(to)
}

#[test]
fn a_keyring_follows_its_predecessor_keeps_the_current_key_and_excludes_old_clients() {
    let w = World::new();
    assert_eq!(code(set_keys(&w, 1, &[])), ErrorCode::ErrorInvalid);
    set_keys(&w, 1, &[1]).unwrap();

    let command = w.log.borrow().last().cloned().unwrap();
    assert_eq!(code(feature_level::check(FeatureLevel::V2, &command)), ErrorCode::ErrorNotSupported);
    assert_eq!(code(set_keys(&w, 1, &[1])), ErrorCode::ErrorConflict);
    for ids in [&[2][..], &[2, 1], &[0, 1]] {
        assert_eq!(code(set_keys(&w, 2, ids)), ErrorCode::ErrorInvalid);
    }

    let cluster = cluster_row(&w.kv).unwrap().unwrap();
    assert_eq!(cluster.client_features[0].level, FeatureLevel::V3.get());
    assert_eq!(w.alloc(1)[0].key, Some(v1::DataKey { id: 1, ..Default::default() }), "no secret is stored");
    set_keys(&w, 2, &[1, 2]).unwrap();
    w.check();
    set_keys(&w, 3, &[2]).unwrap();
    assert_eq!(check_invariants(&w.kv), ["chunk 1 needs data key 1, which is not in the keyring"]);
}

#[test]
fn an_encrypted_chunk_takes_only_slices_within_whole_envelopes() {
    let w = World::new();
    set_keys(&w, 1, &[1]).unwrap();
    let ino = w.file("a");
    let plain = w.writer().slice(0, 100);
    let commit = |envelope| w.commit(ino, vec![CommitSlice { envelope, record_end: 232, ..plain }]);
    let of_length = |length| Some(Envelope::at(plain.chunk, 0, length));
    for wrong in [None, of_length(99), of_length(201), of_length(u64::MAX), Some(Envelope::at(9, 0, 100))] {
        assert_eq!(code(commit(wrong)), ErrorCode::ErrorInvalid, "{wrong:?}");
    }
    assert_eq!(commit(of_length(200)).unwrap().size, 100);
    let inner = CommitSlice { envelope: of_length(100), record_end: 232, ..plain };
    assert_eq!(code(w.commit(w.file("b"), vec![inner])), ErrorCode::ErrorInvalid);
    w.check();
}

#[test]
fn compaction_keeps_the_origin_of_an_envelope_and_reencryption_replaces_it() {
    let w = World::new();
    let ino = w.file("a");
    let slice = w.writer().slice(0, 100);
    w.commit(ino, vec![slice]).unwrap();
    w.punch(ino, 0, 30);
    w.seal(slice.chunk);

    let place = || (first_slice(&w, ino).chunk_offset, first_slice(&w, ino).envelope.unwrap());
    set_keys(&w, 1, &[1]).unwrap();
    assert_eq!(code(rewrite(&w, ino, 0, 0)), ErrorCode::ErrorConflict, "no new plain chunk");

    let origin = rewrite(&w, ino, 1, 200).unwrap();
    assert_eq!(place(), (230, Envelope::at(origin, 200, 100)));
    rewrite(&w, ino, 1, 400).unwrap();
    assert_eq!(place(), (430, Envelope { start: 400, ..Envelope::at(origin, 200, 100) }));

    set_keys(&w, 2, &[1, 2]).unwrap();
    let origin = rewrite(&w, ino, 2, 0).unwrap();
    assert_eq!(place(), (30, Envelope::at(origin, 0, 100)));
    assert_eq!(cluster_row(&w.kv).unwrap().unwrap().live_bytes, 132);
}
