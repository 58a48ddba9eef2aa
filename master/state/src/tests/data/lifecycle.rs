//! Tests of the chunk lifecycle: sealing, relocating extents, and dropping.

use super::*;

#[test]
fn what_is_prepared_is_decided_when_its_chunk_is_sealed() {
    let w = World::new();
    let inos = ["a", "b", "c"].map(|name| w.file(name));
    let mut writer = w.writer();
    w.commit(inos[0], vec![writer.slice(0, 10)]).unwrap();

    let written = Some(Timestamp { seconds: 77, nanos: 5 });
    let prepare = |ino, slice| {
        let commit =
            v1::Commit { ino, slices: vec![slice], mtime: written, prepare: true, ..v1::Commit::default() };
        w.mutate(&root(), mutation::Op::Commit(commit)).map(attr_of)
    };

    let slices = inos.map(|ino| (ino, writer.slice(10, 10)));
    let slice_of = |ino| slices.iter().find(|(of, _)| *of == ino).unwrap().1;
    for (ino, slice) in slices {
        let before = w.attr(ino).unwrap();
        assert_eq!(prepare(ino, slice).unwrap(), before, "nobody sees it");
    }

    let chunk = ChunkId(writer.chunk.chunk);
    let ends: Vec<u64> = prepared_in(&w.kv, chunk).unwrap().iter().map(|(_, end)| end.get()).collect();
    assert_eq!(ends, [20, 30, 40]);

    // A confirmation that does not match the prepared commit applies nothing.
    let other = Some(v1::Confirmed { chunk: chunk.get(), record_end: 19 });
    let confirm = |ino, confirms| {
        let commit = v1::Commit { ino, confirms, ..v1::Commit::default() };
        w.mutate(&root(), mutation::Op::Commit(commit)).map(attr_of)
    };
    assert_eq!(confirm(inos[0], other).unwrap(), w.attr(inos[0]).unwrap());
    assert_eq!(w.attr(inos[0]).unwrap().size, 10);

    prepare(inos[0], slice_of(inos[0])).unwrap();
    w.system(system::Op::CloseSession(v1::CloseSession { target: w.session, keep_answers: true })).unwrap();
    let mut later = World::over(w.kv, 2_000_000);
    later.session = later.open_session();

    let w = later;
    let theirs = v1::Commit { ino: inos[0], ..v1::Commit::default() };
    assert_eq!(code(w.mutate(&root(), mutation::Op::Commit(theirs))), ErrorCode::ErrorBusy);
    w.unlink(&root(), ROOT, "b", false).unwrap();
    w.reap_all();
    w.check();
    w.system(system::Op::FenceChunk(v1::FenceChunk { chunk: chunk.get() })).unwrap();

    // The replicas that are left have 35 bytes.
    let seal = v1::SealedChunk { chunk: chunk.get(), epoch: 2, length: 30, nodes: vec![1] };
    w.system(system::Op::SealedChunk(seal)).unwrap();
    assert_eq!((w.attr(inos[0]).unwrap().size, w.attr(inos[2]).unwrap().size), (20, 0));
    assert_eq!(w.attr(inos[0]).unwrap().mtime, written);

    w.check();
    w.commit(inos[0], Vec::new()).unwrap();
}

#[test]
fn sealing_is_refused_below_what_is_committed_and_idle_chunks_are_dropped() {
    let w = World::new();
    let ino = w.file("f");
    let mut writer = w.writer();
    w.commit(ino, vec![writer.slice(0, 100)]).unwrap();

    let chunk = writer.chunk.chunk;
    let seal = |epoch, length, nodes| {
        w.system(system::Op::SealedChunk(v1::SealedChunk { chunk, epoch, length, nodes }))
    };
    assert_eq!(code(seal(1, 100, vec![1])), ErrorCode::ErrorConflict, "not fenced");

    w.system(system::Op::FenceChunk(v1::FenceChunk { chunk })).unwrap();
    w.system(system::Op::FenceChunk(v1::FenceChunk { chunk })).unwrap();
    assert_eq!(code(seal(1, 100, vec![1])), ErrorCode::ErrorStaleEpoch);
    assert_eq!(code(seal(2, 99, vec![1])), ErrorCode::ErrorConflict);
    assert_eq!(code(seal(2, 100, vec![])), ErrorCode::ErrorInvalid);
    assert_eq!(code(seal(2, 100, vec![1, 9])), ErrorCode::ErrorNoNodes);

    seal(2, 100, vec![2]).unwrap();
    assert_eq!(chunks_on(&w.kv, dfs_proto::NodeId(1), ChunkId(0), 9).unwrap(), vec![]);
    w.system(system::Op::AddReplica(v1::AddReplica { chunk, node: 3 })).unwrap();
    assert_eq!(chunks_on(&w.kv, dfs_proto::NodeId(3), ChunkId(0), 9).unwrap(), vec![ChunkId(chunk)]);

    let drop = || w.system(system::Op::DropChunks(v1::DropChunks { chunks: vec![chunk] })).unwrap();
    assert_eq!(drop(), system_answer::Body::Chunks(v1::ChunkList::default()), "it is in use");
    w.check();
    w.unlink(&root(), ROOT, "f", false).unwrap();
    assert_eq!(idle_chunks(&w.kv, ChunkId(0), 9).unwrap(), vec![], "the orphan holds it");

    w.reap_all();
    assert_eq!(idle_chunks(&w.kv, ChunkId(0), 9).unwrap().len(), 1);
    w.check();
    assert_eq!(drop(), system_answer::Body::Chunks(v1::ChunkList { chunks: vec![chunk] }));
    assert_eq!(chunk_state(&w.kv, ChunkId(chunk)).unwrap(), None);
    w.check();
}

#[test]
fn an_extent_of_many_users_moves_in_steps() {
    let w = World::new();
    let ino = w.file("f");
    let mut writer = w.writer();
    w.commit(ino, vec![writer.slice(0, 2)]).unwrap();

    let users = REAP_ROWS_MAX as u64 + 100;
    for at in 1..users {
        let op = v1::CopyRange {
            from: ino,
            from_offset: 0,
            to: ino,
            to_offset: at * 2,
            length: 1,
            ..Default::default()
        };
        w.mutate(&root(), mutation::Op::CopyRange(op)).unwrap();
    }

    let old = writer.chunk.chunk;
    w.seal(old);
    let reserved = w.system(system::Op::ReserveChunk(v1::ReserveChunk::default())).unwrap();
    let system_answer::Body::Chunks(list) = reserved else { panic!("{reserved:?}") };

    let to = list.chunks[0];
    let mut new = Some(v1::NewChunk {
        length: 2,
        nodes: vec![1, 2],
        replicas: 2,
        data_key: 0,
        ..v1::NewChunk::default()
    });

    for (left, live) in [(2, 2), (0, 2)] {
        let moves = vec![v1::Move { chunk: old, extent: 0, length: 2, to_offset: 0, part: None }];
        w.system(system::Op::Relocate(v1::Relocate { to, new: new.take(), moves })).unwrap();
        w.check();
        let live_of = |chunk| chunk_state(&w.kv, ChunkId(chunk)).unwrap().unwrap().live;
        assert_eq!((live_of(old), live_of(to)), (left, live));
    }
    assert_eq!(chunk_state(&w.kv, ChunkId(to)).unwrap().unwrap().wanted_replicas, 3, "the higher factor");
}
