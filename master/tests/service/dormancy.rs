//! Dormant sessions: what a silent client finds when it returns.

use crate::harness::*;
use dfs_master::{Config, Master};
use dfs_proto::v1::{
    ClientFrame, Cred, EarlierSession, ErrorCode, GetAttr, HeldLock, Hello, Lock, Predecessor, Request,
    Unlink, hold, lock::Type, mutation, query,
};
use std::time::Duration;

const FIRST_NONCE: u64 = 1;

fn current(nonce: u64) -> Hello {
    Hello { nonce, ..hello() }
}

async fn lock(client: &mut Client, ino: u64, kind: Type) -> ErrorCode {
    let lock = Lock { ino, owner: 1, end: 9, r#type: kind.into(), ..Lock::default() };
    code(&client.hold(hold::Op::Lock(lock)).await)
}

/// A client that has locked two new files, and sends nothing more.
async fn holder(master: &Master) -> (Client, [u64; 2]) {
    let mut holder = serve(master.address(), current(FIRST_NONCE)).await;
    let files = [holder.create("a", true).await.ino, holder.create("b", true).await.ino];
    for ino in files {
        assert_eq!(lock(&mut holder, ino, Type::Write).await, ErrorCode::ErrorOk);
    }
    (holder, files)
}

fn returning<const N: usize>(holder: &Client, files: [u64; N]) -> Hello {
    let held = |ino| HeldLock { ino, owner: 1, end: 9, r#type: Type::Write.into(), ..HeldLock::default() };
    let locks = files.map(held).to_vec();
    let predecessor = Predecessor { session: holder.welcome.session, nonce: FIRST_NONCE, locks };
    Hello { predecessor: Some(predecessor), ..current(2) }
}

async fn until(mut holds: impl AsyncFnMut() -> bool) {
    soon(async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

/// Waits until a session is dormant, or with `None` until it is gone.
async fn becomes(master: &Master, client: &Client, dormant: Option<bool>) {
    until(async || {
        let mut overview = overview(master.address()).await;
        let sessions = overview.status.take().expect("a status").sessions;
        let session = sessions.iter().find(|each| each.session == client.welcome.session);
        session.map(|session| overview.is_dormant(session)) == dormant
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_returning_client_keeps_exactly_its_uncontested_locks_across_elections() {
    for election_comes_first in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut master = start(dir.path()).await;
        let (holder, files) = holder(&master).await;
        if election_comes_first {
            master.shutdown().await;
            master = start(dir.path()).await;
        }
        becomes(&master, &holder, Some(true)).await;

        let mut other = client(master.address()).await;
        assert_eq!(lock(&mut other, files[0], Type::Read).await, ErrorCode::ErrorOk);
        other.goodbye().await;
        master.shutdown().await;

        let master = start(dir.path()).await;
        let welcome_lost = serve(master.address(), returning(&holder, files)).await;
        let back = serve(master.address(), returning(&holder, files)).await;
        back.stay_alive();
        assert_eq!(back.welcome.kept_locks, [files[1]]);
        assert_eq!(back.welcome.session, welcome_lost.welcome.session);
        becomes(&master, &holder, None).await;

        let mut other = client(master.address()).await;
        assert_eq!(lock(&mut other, files[0], Type::Write).await, ErrorCode::ErrorOk);
        assert_eq!(lock(&mut other, files[1], Type::Write).await, ErrorCode::ErrorWouldBlock);
        master.shutdown().await;
    }
}

/// The first client has released its lock on one file, and asks for it again for the writes that it buffers.
#[tokio::test(flavor = "multi_thread")]
async fn a_lock_that_one_client_has_inherited_is_lost_to_another_dormant_one() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let (mut first, files) = holder(&master).await;
    assert_eq!(lock(&mut first, files[0], Type::Unlock).await, ErrorCode::ErrorOk);
    let mut second = serve(master.address(), current(FIRST_NONCE)).await;
    assert_eq!(lock(&mut second, files[0], Type::Write).await, ErrorCode::ErrorOk);
    master.shutdown().await;

    let master = start(dir.path()).await;
    becomes(&master, &first, Some(true)).await;
    becomes(&master, &second, Some(true)).await;
    let hello = Hello { nonce: 3, ..returning(&second, [files[0]]) };
    serve(master.address(), hello.clone()).await;
    let second = serve(master.address(), hello).await;
    assert_eq!(second.welcome.kept_locks, [files[0]], "a lost welcome costs no lock");
    master.shutdown().await;

    let master = start(dir.path()).await;
    let first = serve(master.address(), returning(&first, files)).await;
    assert_eq!(first.welcome.kept_locks, [files[1]]);
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_file_and_the_locks_last_as_long_as_the_dormant_session() {
    let dir = tempfile::tempdir().unwrap();
    let master = start(dir.path()).await;
    let (holder, files) = holder(&master).await;
    becomes(&master, &holder, Some(true)).await;

    let exists = async |client: &mut Client, ino| {
        code(&client.query(query::Op::GetAttr(GetAttr { ino, generation: 0 })).await) == ErrorCode::ErrorOk
    };
    let mut other = client(master.address()).await;
    let unheld = other.create("c", false).await.ino;
    for name in ["a", "c"] {
        other
            .mutate(mutation::Op::Unlink(Unlink {
                parent: ROOT,
                name: name.into(),
                directory: false,
                removal: None,
                expected: None,
            }))
            .await;
    }
    until(async || !exists(&mut other, unheld).await).await;
    assert!(exists(&mut other, files[0]).await);

    let mut guess = returning(&holder, files);
    guess.predecessor.as_mut().unwrap().nonce += 1;
    assert!(serve(master.address(), guess).await.welcome.kept_locks.is_empty());
    master.shutdown().await;

    let master = start_with(Config { dormant: Duration::from_secs(1), ..config(dir.path()) }).await;
    let mut other = client(master.address()).await;
    until(async || !exists(&mut other, files[0]).await).await;
    assert!(serve(master.address(), returning(&holder, files)).await.welcome.kept_locks.is_empty());
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_dormancy_nothing_is_inherited_and_a_fenced_mutation_gets_only_its_stored_response() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_with(Config { dormant: Duration::ZERO, ..config(dir.path()) }).await;
    let (holder, files) = holder(&master).await;
    becomes(&master, &holder, None).await;

    let mut back = serve(master.address(), returning(&holder, files)).await;
    assert!(back.welcome.kept_locks.is_empty());

    for (seq, name, result) in [(1, "a", ErrorCode::ErrorOk), (100, "never", ErrorCode::ErrorIo)] {
        let request = Request {
            seq,
            cred: Some(Cred::default()),
            op: Some(mutation_op(create(name, false))),
            earlier: vec![EarlierSession { session: holder.welcome.session, nonce: FIRST_NONCE }],
            fenced: true,
            ..Request::default()
        };
        back.send_frame(ClientFrame { requests: vec![request], ..ClientFrame::default() }).await;
        assert_eq!(code(&back.answer(seq).await), result);
    }
    assert_eq!(back.lookup("never").await, Err(ErrorCode::ErrorNotFound));
    master.shutdown().await;
}
