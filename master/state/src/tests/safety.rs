//! The write quorum of a file, and the holds of backups.

use super::*;
use crate::retention::{self, UNBOUNDED};
use dfs_proto::ChunkId;
use dfs_proto::limits::BACKUP_HOLDS_MAX;

fn hundred_bytes(chunk: u64) -> Vec<v1::CommitSlice> {
    vec![v1::CommitSlice {
        file_offset: 0,
        chunk,
        chunk_offset: 0,
        length: 100,
        epoch: 1,
        record_end: 100,
        envelope: None,
    }]
}

/// Creates a file with its own sealed chunk, and returns the chunk.
fn stored(w: &World, name: &str) -> u64 {
    let file = w.make(&root(), 1, name, Kind::File, 0o644).unwrap();
    let chunk = w.alloc(1)[0].chunk;
    w.commit(file.ino, hundred_bytes(chunk)).unwrap();
    w.seal(chunk).chunk
}

fn remove(w: &World, name: &str) {
    w.unlink(&root(), 1, name, false).unwrap();
    w.reap_all();
}

fn hold(w: &World, op: system::Op) -> v1::BackupHold {
    match w.system(op).unwrap() {
        system_answer::Body::Hold(hold) => hold,
        other => panic!("{other:?}"),
    }
}

fn begin() -> system::Op {
    system::Op::BeginHold(v1::BeginHold::default())
}

/// Tries to drop the chunks, and returns those that remain.
fn kept(w: &World, chunks: &[u64]) -> Vec<u64> {
    w.system(system::Op::DropChunks(v1::DropChunks { chunks: chunks.to_vec() })).unwrap();
    w.check();
    chunks.iter().copied().filter(|chunk| chunk_state(&w.kv, ChunkId(*chunk)).unwrap().is_some()).collect()
}

#[test]
fn an_automatic_hold_gives_way_for_good_and_leaves_explicit_ones() {
    use v1::backup_step::Op;
    let w = World::new();
    let step = |op| w.system(system::Op::BackupStep(v1::BackupStep { op: Some(op) })).unwrap();
    let in_both = stored(&w, "both");
    hold(&w, system::Op::BoundHold(v1::BoundHold { id: hold(&w, begin()).id }));

    let in_automatic = stored(&w, "automatic");
    step(Op::Begin(v1::BackupKey { term: 1, id: 7 }));
    let begun = crate::automatic_backups::read(&w.kv).unwrap().backups.remove(0);
    let complete = v1::AutomaticBackup { bytes: 1, chunk_bound: in_automatic + 1, ..begun };
    step(Op::Update(complete.clone()));

    let later = stored(&w, "later");
    for name in ["both", "automatic", "later"] {
        remove(&w, name);
    }
    assert_eq!(kept(&w, &[in_both, in_automatic, later]), [in_both, in_automatic]);
    assert_eq!(retention::holder(&w.kv, ChunkId(in_both)).unwrap(), Some(retention::Holder::Explicit));

    w.system(system::Op::ReleaseHold(v1::ReleaseHold { id: 7 })).unwrap();
    step(Op::Update(complete));
    assert_eq!(kept(&w, &[in_both, in_automatic]), [in_both]);
}

#[test]
fn an_automatic_hold_follows_a_step_back_of_the_time() {
    let w = World::new();
    let chunk = stored(&w, "file");
    let set_time = |op| w.system(system::Op::SetTime(op)).unwrap();
    set_time(v1::SetTime { advance_to_ms: Some(1 << 42), ..Default::default() });
    let begin = v1::backup_step::Op::Begin(v1::BackupKey::default());
    w.system(system::Op::BackupStep(v1::BackupStep { op: Some(begin) })).unwrap();

    set_time(v1::SetTime { rewind_to_ms: Some(1 << 41), ..Default::default() });
    remove(&w, "file");
    assert_eq!(kept(&w, &[chunk]), [chunk]);
}

#[test]
fn a_hold_keeps_exactly_the_chunks_that_its_backup_can_refer_to() {
    let w = World::new();
    let before = stored(&w, "before");
    let in_first = stored(&w, "first");
    let in_both = stored(&w, "both");
    remove(&w, "before");
    let spare = w.alloc(1)[0].chunk;
    let first = hold(&w, begin());
    w.seal(spare);
    assert_eq!(first.chunk_bound, UNBOUNDED);
    let during_export = stored(&w, "during");
    hold(&w, system::Op::BoundHold(v1::BoundHold { id: first.id }));
    let between = stored(&w, "between");
    ["first", "during", "between"].into_iter().for_each(|name| remove(&w, name));
    let second = hold(&w, begin());
    remove(&w, "both");

    let all = [spare, before, in_first, in_both, during_export, between];
    assert_eq!(kept(&w, &all), [in_first, in_both, during_export]);
    hold(&w, system::Op::ReleaseHold(v1::ReleaseHold { id: first.id }));
    assert_eq!(kept(&w, &all), [in_both]);
    hold(&w, system::Op::ReleaseHold(v1::ReleaseHold { id: second.id }));
    assert_eq!(kept(&w, &all), [0; 0]);
    assert_eq!(retention::holds(&w.kv).unwrap(), []);
    assert_eq!(hold(&w, begin()).id, second.id + 1, "an id is never used again");
}

#[test]
fn at_the_limit_the_oldest_holds_are_merged_and_keep_their_chunks() {
    let w = World::new();
    let chunk = stored(&w, "f");
    hold(&w, begin());
    remove(&w, "f");
    for _ in 0..BACKUP_HOLDS_MAX {
        hold(&w, begin());
    }
    assert_eq!(retention::holds(&w.kv).unwrap().len(), BACKUP_HOLDS_MAX);
    assert_eq!(kept(&w, &[chunk]), [chunk]);
}

#[test]
fn a_commit_below_the_quorum_of_its_file_is_refused_whatever_the_client_allocated() {
    let w = World::new();
    let dir = w.make(&root(), 1, "d", Kind::Dir, 0o777).unwrap();
    let set =
        |min_replicas| v1::SetAttr { ino: dir.ino, min_replicas: Some(min_replicas), ..Default::default() };
    assert_eq!(code(w.set_attr(&user(7), set(1))), ErrorCode::ErrorNotPermitted);
    assert_eq!(code(w.set_attr(&root(), set(10))), ErrorCode::ErrorInvalid);
    w.set_attr(&root(), set(3)).unwrap();
    let file = w.make(&root(), dir.ino, "f", Kind::File, 0o644).unwrap();
    assert_eq!(file.min_replicas, 3);

    let placements = vec![v1::Placement { nodes: vec![1, 2] }];
    let alloc = v1::AllocChunks { count: 1, placements, ..Default::default() };
    let answer::Body::Chunks(two) = w.mutate(&root(), mutation::Op::AllocChunks(alloc)).unwrap() else {
        panic!()
    };
    assert_eq!(code(w.commit(file.ino, hundred_bytes(two.chunks[0].chunk))), ErrorCode::ErrorStaleEpoch);
    assert_eq!(w.commit(file.ino, hundred_bytes(w.alloc(1)[0].chunk)).unwrap().size, 100);
    w.check();
}

#[test]
fn holds_and_the_quorum_of_a_file_need_level_2() {
    let w = World::new();
    let set = v1::SetAttr { ino: 1, min_replicas: Some(2), ..Default::default() };
    let hold = v1::Command {
        body: Some(command::Body::System(v1::System { op: Some(begin()) })),
        ..Default::default()
    };
    for command in [w.command(&root(), mutation::Op::SetAttr(set)), hold] {
        assert_eq!(
            code(feature_level::check(dfs_proto::FeatureLevel::V1, &command)),
            ErrorCode::ErrorNotSupported
        );
        assert_eq!(feature_level::check(dfs_proto::FeatureLevel::V2, &command), Ok(()));
    }
}
