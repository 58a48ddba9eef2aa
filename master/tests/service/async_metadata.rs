//! Asynchronous metadata operations: the leader applies them in order, before it answers other sessions.

use crate::harness::*;
use bytes::Bytes;
use dfs_proto::v1::{
    Behind, ClientFrame, Create, Cred, ErrorCode, Hello, InoRange, Kind, LeaseKind, LeaseReturn, Lookup,
    OpenFile, ReadDir, Request, ReserveInos, SetAttr, answer::Body, mutation, query, request,
};

fn leasing() -> Hello {
    Hello { takes_leases: true, ..hello() }
}

async fn reserve(client: &mut Client) -> InoRange {
    match client.mutate(mutation::Op::ReserveInos(ReserveInos { buckets: 1 })).await {
        Body::Inos(range) => range,
        other => panic!("no numbers but {other:?}"),
    }
}

fn made(seq: u64, parent: u64, name: &str, kind: Kind, ino: u64) -> Request {
    let what = Create {
        parent,
        name: Bytes::copy_from_slice(name.as_bytes()),
        kind: kind.into(),
        mode: 0o755,
        exclusive: true,
        ..Create::default()
    };
    let behind = Some(Behind { ino, ..Behind::default() });
    let op = Some(mutation_op(mutation::Op::Create(what)));
    Request { seq, cred: Some(Cred::default()), op, behind, ..Request::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tree_is_made_in_one_frame_and_others_wait_for_its_acknowledged_operations() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let mut a = serve(master.address(), leasing()).await;
    let mut b = serve(master.address(), leasing()).await;
    let range = reserve(&mut a).await;
    let mut parent = ROOT;
    let mut requests = Vec::new();

    // Each in the one before, which is not there yet.
    for depth in 0..100 {
        requests.push(made(1000 + depth, parent, "d", Kind::Dir, range.from + depth));
        parent = range.from + depth;
    }
    a.send_frame(ClientFrame { requests, ..ClientFrame::default() }).await;

    for depth in 0..100 {
        let Body::Entry(entry) = a.answer(1000 + depth).await else { panic!("{depth} was not made") };
        assert_eq!((entry.created, entry.attr.unwrap().ino), (true, range.from + depth));
    }

    // What is in it is its to say: who asks waits until it has given that up, and no longer.
    let top = range.from;
    let name = Bytes::from_static(b"d");
    let looking = b.send(query_op(query::Op::Lookup(Lookup { parent: top, name }))).await;
    let recall = a.recall().await;
    assert_eq!((recall.ino, recall.grant, recall.keep()), (top, 0, LeaseKind::LeaseRead));

    a.send_frame(ClientFrame {
        requests: vec![made(2000, top, "late", Kind::File, range.from + 200)],
        ..ClientFrame::default()
    })
    .await;
    assert_eq!(code(&a.answer(2000).await), ErrorCode::ErrorOk);

    let back = |ino: u64, keep: LeaseKind| LeaseReturn { ino, keep: keep.into(), ..LeaseReturn::default() };
    let returned = vec![back(range.from + 1, LeaseKind::LeaseRead), back(top, LeaseKind::LeaseRead)];
    a.send_frame(ClientFrame { returned, ..ClientFrame::default() }).await;

    let Body::Entry(entry) = b.answer(looking).await else { panic!("not found") };
    assert_eq!(entry.attr.unwrap().ino, range.from + 1);
    let list = ReadDir { ino: top, max_entries: 10, ..ReadDir::default() };
    let Body::DirPage(page) = b.query(query::Op::ReadDir(list)).await else { panic!("no page") };

    assert_eq!(page.entries.len(), 2);
    master.shutdown().await;
}

/// On one thread: with more, a part may be taken while the rest is being lined up.
#[tokio::test]
async fn changes_that_come_in_one_frame_share_an_entry_of_the_log() {
    const CHANGES: u64 = 100;

    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let mut client = serve(master.address(), leasing()).await;
    let range = reserve(&mut client).await;
    let frame = |requests| ClientFrame { requests, ..ClientFrame::default() };
    client.send_frame(frame(vec![made(1000, ROOT, "d", Kind::Dir, range.from)])).await;
    assert_eq!(code(&client.answer(1000).await), ErrorCode::ErrorOk);

    let file = |at| made(2000 + at, range.from, &format!("f{at}"), Kind::File, range.from + 1 + at);
    let mut entries = Vec::new();
    // Now and then the log notes meanwhile where there are leases.
    for round in 0..4 {
        let first = round * CHANGES;
        let before = master.node().status().last_log;
        client.send_frame(frame((first..first + CHANGES).map(file).collect())).await;
        for at in first..first + CHANGES {
            assert_eq!(code(&client.answer(2000 + at).await), ErrorCode::ErrorOk);
        }
        entries.push(master.node().status().last_log - before);
    }

    assert!(entries.contains(&1), "entries for {CHANGES} changes: {entries:?}");
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_number_of_somebody_else_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let mut a = serve(master.address(), leasing()).await;
    let mut b = serve(master.address(), leasing()).await;
    let range = reserve(&mut a).await;
    b.send_frame(ClientFrame {
        requests: vec![made(9, ROOT, "x", Kind::File, range.from)],
        ..ClientFrame::default()
    })
    .await;
    assert_eq!(code(&b.answer(9).await), ErrorCode::ErrorConflict);
    assert_eq!(a.lookup("x").await, Err(ErrorCode::ErrorNotFound));
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_create_with_the_number_of_an_existing_inode_grants_no_right_to_it() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let mut owner = client(master.address()).await;
    let ino = owner.create("secret", true).await.ino;
    let opens = vec![OpenFile { ino, count: 1, reader: None, writer: None }];
    let mut other = serve(master.address(), Hello { opens, ..leasing() }).await;
    let mut forged = made(9, ROOT, "x", Kind::File, ino);
    if let Some(request::Op::Mutation(mutation)) = &mut forged.op
        && let Some(mutation::Op::Create(create)) = &mut mutation.op
    {
        create.open = true;
    }

    other.send_frame(ClientFrame { requests: vec![forged], ..ClientFrame::default() }).await;
    assert_eq!(code(&other.answer(9).await), ErrorCode::ErrorConflict);
    let cut = SetAttr { ino, size: Some(0), by_handle: true, ..SetAttr::default() };
    assert_eq!(code(&other.mutate(mutation::Op::SetAttr(cut)).await), ErrorCode::ErrorAccess);
    master.shutdown().await;
}
