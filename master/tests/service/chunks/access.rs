//! What a daemon must prove, and what only an open file allows.

use super::{alloc, commit, daemons};
use crate::daemon::{self, Memory};
use crate::harness::*;
use dfs_proto::v1::{
    ChunkAccess, Commit, CopyRange, Cred, ErrorCode, Fallocate, GetChunks, GetSlices, Hello, NodeHello, Open,
    OpenFile, SetAttr, hold, mutation, query,
};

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
