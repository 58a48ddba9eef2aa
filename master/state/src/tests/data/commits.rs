//! Tests of commits: their checks, their times, and the rows that they write.

use super::*;

#[test]
fn commits_are_refused_whole_when_a_chunk_is_fenced() {
    let w = World::new();
    let ino = w.file("f");
    let mut good = w.writer();
    let mut fenced = w.writer();
    w.system(system::Op::FenceChunk(v1::FenceChunk { chunk: fenced.chunk.chunk })).unwrap();

    let slices = vec![good.slice(0, 10), fenced.slice(10, 10)];
    assert_eq!(code(w.commit(ino, slices.clone())), ErrorCode::ErrorStaleEpoch);
    assert_eq!(w.attr(ino).unwrap().size, 0);
    assert_eq!(chunk_state(&w.kv, ChunkId(good.chunk.chunk)).unwrap().unwrap().live, 0);

    w.check();
    assert_eq!(w.commit(ino, slices[..1].to_vec()).unwrap().size, 10);
    let state = w.seal(good.chunk.chunk);
    assert_eq!((state.committed, state.nodes.clone(), state.epoch), (10, vec![1, 3], 2));
    assert_eq!(w.seal(good.chunk.chunk), state, "sealing again changes nothing");
    assert_eq!(code(w.commit(ino, slices[..1].to_vec())), ErrorCode::ErrorStaleEpoch);
    w.check();
}

#[test]
fn append_only_files_accept_commits_past_their_end_and_immutable_ones_none() {
    let w = World::new();
    let ino = w.file("f");
    let mut writer = w.writer();
    let mut commit = |places: &[(u64, u64)]| {
        let slices = places.iter().map(|(at, length)| writer.slice(*at, *length)).collect();
        let commit = v1::Commit { ino, slices, ..v1::Commit::default() };
        w.mutate(&root(), mutation::Op::Commit(commit)).map(drop).map_err(|error| error.code)
    };

    let flags = |flags| {
        w.set_attr(&root(), v1::SetAttr { ino, flags: Some(flags), ..v1::SetAttr::default() }).unwrap();
    };
    assert_eq!(commit(&[(0, 10)]), Ok(()));

    flags(dfs_proto::posix::attr::FLAG_APPEND);
    assert_eq!(commit(&[(5, 10)]), Err(ErrorCode::ErrorNotPermitted));
    assert_eq!(commit(&[(15, 5), (10, 5)]), Ok(()));
    flags(dfs_proto::posix::attr::FLAG_IMMUTABLE);
    assert_eq!(commit(&[(20, 5)]), Err(ErrorCode::ErrorNotPermitted));

    flags(0);
    assert_eq!(commit(&[(0, 5)]), Ok(()));
    w.check();
}

#[test]
fn commits_name_bytes_that_can_be_there_and_are_nobody_elses() {
    let w = World::new();
    let ino = w.file("f");
    let mut writer = w.writer();
    let slice = writer.slice(0, 100);
    let with = |change: &dyn Fn(&mut v1::CommitSlice)| {
        let mut slice = slice;
        change(&mut slice);
        code(w.commit(ino, vec![slice]))
    };
    assert_eq!(with(&|slice| slice.length = 0), ErrorCode::ErrorInvalid);
    assert_eq!(with(&|slice| slice.record_end = 99), ErrorCode::ErrorInvalid);
    assert_eq!(with(&|slice| slice.record_end = CHUNK + 1), ErrorCode::ErrorInvalid);
    assert_eq!(with(&|slice| slice.chunk = 99), ErrorCode::ErrorNoChunk);
    assert_eq!(with(&|slice| slice.epoch = 2), ErrorCode::ErrorStaleEpoch);
    assert_eq!(with(&|slice| slice.file_offset = i64::MAX as u64 - 99), ErrorCode::ErrorFileTooBig);

    w.commit(ino, vec![slice]).unwrap();
    let across = |slice: &mut v1::CommitSlice| {
        slice.file_offset = 200;
        slice.chunk_offset = 50;
        slice.record_end = 150;
    };
    assert_eq!(with(&across), ErrorCode::ErrorInvalid);

    let mut other = World::over(w.kv, 2_000_000);
    other.session = other.open_session();
    assert_eq!(code(other.commit(ino, vec![writer.slice(0, 10)])), ErrorCode::ErrorStaleEpoch);
    assert_eq!(code(other.commit(ROOT, vec![])), ErrorCode::ErrorIsDir);
    other.check();
}

#[test]
fn no_chunk_is_at_the_greatest_offset_there_is() {
    let w = World::new();
    let ino = w.file("f");
    let mut writer = w.writer();
    w.commit(ino, vec![writer.slice(0, 100)]).unwrap();
    let found = |offset| {
        let op = v1::GetChunks { chunks: vec![writer.chunk.chunk], ino, offsets: vec![offset] };
        match w.ask(&root(), v1::query::Op::GetChunks(op)).unwrap() {
            answer::Body::Chunks(chunks) => chunks.chunks.len(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((found(99), found(100), found(u64::MAX)), (1, 0, 0));
}

#[test]
fn the_time_of_a_write_is_the_clients_but_never_ahead() {
    let w = World::new();
    let ino = w.file("f");
    let commit = |mtime| {
        let op = v1::Commit { ino, mtime: Some(mtime), ..Default::default() };
        attr_of(w.mutate(&root(), mutation::Op::Commit(op)).unwrap())
    };
    let past = Timestamp { seconds: 77, nanos: 5 };
    assert_eq!(commit(past).mtime, Some(past));
    let ahead = commit(Timestamp { seconds: i64::MAX, nanos: 0 });
    assert_eq!(ahead.mtime, ahead.ctime);
}

#[test]
fn small_appends_make_one_slice_longer() {
    let w = World::new();
    let ino = w.file("log");
    let mut writer = w.writer();
    let rows = |ino| {
        let tx = kv::Tx::new(&w.kv);
        ops::data::slices::overlapping(
            &tx,
            InodeNo(ino),
            dfs_proto::ByteOffset(0),
            dfs_proto::ByteOffset(1 << 40),
            99,
        )
        .unwrap()
    };

    for at in 0..50 {
        w.commit(ino, vec![writer.slice(at * 100, 100)]).unwrap();
    }
    assert_eq!(rows(ino).len(), 1);

    // A cloned extent does not grow: later appends get their own extent.
    let copy = w.file("copy");
    let op = v1::CopyRange { from: ino, to: copy, length: 5000, ..Default::default() };
    w.mutate(&root(), mutation::Op::CopyRange(op)).unwrap();
    w.commit(ino, vec![writer.slice(5000, 100)]).unwrap();
    assert_eq!((rows(ino).len(), rows(copy).len()), (2, 1));
    w.check();
}

#[test]
fn a_small_file_costs_few_rows() {
    let w = World::new();
    let dir = w.make(&root(), ROOT, "d", Kind::Dir, 0o755).unwrap().ino;
    let create = w.command(&root(), mutation::Op::Create(new(dir, "f", Kind::File, 0o644)));
    let (writes, _) = apply(&w.kv, &v1::Batch { version: BATCH_VERSION, commands: vec![create] }).unwrap();
    let rows = writes.values().filter(|value| value.is_some()).count();
    assert_eq!(rows, 6, "inode, dentry, parent, answer, session, cluster");
}

#[test]
fn preallocation_counts_holes_once_and_reads_a_bounded_number_of_slices() {
    let w = World::new();
    let ino = w.file("f");
    let mut writer = w.writer();
    let allocate = |offset, length| {
        let op = v1::Fallocate { ino, offset, length, keep_size: true, ..Default::default() };
        attr_of(w.mutate(&root(), mutation::Op::Fallocate(op)).unwrap()).blocks
    };
    let limit = u64::from(dfs_proto::limits::LAYOUT_SLICES_MAX);
    let slices: Vec<_> = (0..limit + 10).map(|block| writer.slice(block * 512 + 511, 1)).collect();
    for slices in slices.chunks(dfs_proto::limits::COMMIT_SLICES_MAX) {
        w.commit(ino, slices.to_vec()).unwrap();
    }

    // Nine slices are not read, and neither are the holes before them counted. Their bytes make one more
    // block.
    assert_eq!(allocate(512, (limit + 19) * 512), limit + 10 + 1);
    w.check();
    assert_eq!(allocate(0, (limit + 20) * 512), limit + 20);
    w.check();
}
