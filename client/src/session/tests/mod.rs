//! The session against scripted masters, over streams in memory and with a clock that jumps.

mod scripted_master;

use super::*;
use dfs_env::{Listener, Net, Stream};
use dfs_proto::limits;
use dfs_proto::v1::{
    Answer, ClientFrame, Hello, MasterFrame, Mutation, Reply, Request, Welcome, mutation, query,
};
use parking_lot::Mutex;
use scripted_master::{Act, obedient, refuse, silent_to_waits, test, welcome, welcome_of};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::atomic::AtomicBool;
use tokio::sync::mpsc;

#[tokio::test(start_paused = true)]
async fn masters_of_an_earlier_history_are_not_listened_to() {
    let test = test();
    let moved = Arc::new(AtomicBool::new(false));
    let crash = Arc::new(AtomicBool::new(false));
    let was_moved = Arc::clone(&moved);
    let crashes = Arc::clone(&crash);

    // The leader of the restored cluster; it goes away once, and comes back.
    test.master("new:1", move |world, frame| match &frame.hello {
        _ if crashes.swap(false, Ordering::Relaxed) => Act::Drop,
        Some(_) if was_moved.load(Ordering::Relaxed) => welcome_of(1001, 7),
        Some(_) => welcome_of(1000, 7),
        None => Act::Send(world.answer(frame)),
    })
    .await;

    // One stale master would accept the session. Another does not know it and would make the client abandon
    // it.
    test.master("old:1", |_, _| welcome_of(5, 7)).await;
    test.master("old:2", |_, _| {
        let Act::Send(mut frame) = refuse(ErrorCode::ErrorSessionExpired, "") else { panic!("it is sent") };
        frame.term = 999;
        Act::Send(frame)
    })
    .await;

    let session = test.connect(&["new:1", "old:1", "old:2"]).await.expect("connected");
    assert_eq!(unlink(&session, "x").await, Ok("x".to_owned()));
    for name in ["y", "z", "a"] {
        moved.store(true, Ordering::Relaxed);
        crash.store(true, Ordering::Relaxed);
        assert_eq!(unlink(&session, name).await, Ok(name.to_owned()));
        assert_eq!((session.leader().as_str(), Master::session(&*session)), ("new:1", SessionId(7)));
    }

    let world = test.world();
    assert_eq!(world.carried_out, ["x", "y", "z", "a"]);
    let asked = world.hellos.iter().filter(|hello| hello.session == 7).count();
    assert!(asked > 3, "the old ones were asked, too: {asked}");
}

async fn unlink(session: &Session, name: &str) -> FsResult<String> {
    let name = bytes::Bytes::copy_from_slice(name.as_bytes());
    let change = mutation::Op::Unlink(v1::Unlink { name, ..v1::Unlink::default() });
    match session.mutate(&Cred::default(), change).await? {
        answer::Body::Data(name) => Ok(String::from_utf8_lossy(&name).into_owned()),
        other => panic!("{other:?}"),
    }
}

fn waiting_lock() -> hold::Op {
    hold::Op::Lock(v1::Lock { ino: 1, owner: 2, end: 9, r#type: 1, wait: true, pid: 3, start: 0 })
}

/// A network on which each handshake takes three times as long as a dial may.
struct Saturated(Arc<dyn Net>);

#[async_trait]
impl Net for Saturated {
    async fn dial(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        tokio::time::sleep(Duration::from_millis(3 * limits::CONNECT_MS)).await;
        self.0.dial(address).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.0.listen(address).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_handshake_still_connects() {
    let mut test = test();
    test.env.net = Arc::new(Saturated(test.env.net));
    test.master("a:1", obedient).await;

    let session = test.connect(&["nobody:1", "a:1"]).await.expect("connected");
    assert_eq!(unlink(&session, "x").await, Ok("x".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn a_redirect_is_followed_and_the_welcome_is_kept() {
    let test = test();
    test.master("a:1", |_, _| refuse(ErrorCode::ErrorNotLeader, "z:1")).await;
    test.master("z:1", obedient).await;
    let session = test.connect(&["nobody:1", "a:1"]).await.expect("connected");
    assert_eq!((session.cluster_id().as_str(), session.leader().as_str()), ("c", "z:1"));
    assert_eq!(Master::session(&*session), SessionId(7));
    assert_eq!(session.defaults(), Defaults { replicas: 3, chunk_size: 8 });
    let first = session.now();
    assert!(first.seconds >= 1000 && first.seconds < 1010, "{first:?}");
    assert!(first.key() <= session.now().key());
    assert_eq!(unlink(&session, "x").await, Ok("x".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn every_change_is_made_once_while_streams_break_and_answers_repeat() {
    let test = test();
    // Each master drops the stream at some frames, before or after applying them, without answering.
    for (address, other) in [("a:1", "b:1"), ("b:1", "a:1")] {
        test.master(address, move |world, frame| match (&frame.hello, world.frames % 7) {
            (Some(_), 3) => refuse(ErrorCode::ErrorNotLeader, other),
            (Some(_), _) => welcome(7),
            (None, 1) => Act::Drop,
            (None, 2) => {
                world.answer(frame);
                Act::Drop
            }
            (None, 4) => {
                let mut answer = world.answer(frame);
                answer.replies.extend(answer.replies.clone());
                Act::Send(answer)
            }
            (None, 5) => {
                let failure = |seq: u64| Reply {
                    seq,
                    answer: Some(Answer {
                        body: Some(answer::Body::Failure(FsError::from(ErrorCode::ErrorNotLeader).into())),
                    }),
                    ..Reply::default()
                };
                let replies = frame.requests.iter().map(|request| failure(request.seq)).collect();
                Act::Send(MasterFrame { replies, ..MasterFrame::default() })
            }
            (None, _) => Act::Send(world.answer(frame)),
        })
        .await;
    }

    let session = test.connect(&["a:1", "b:1"]).await.expect("connected");
    let calls = (0..40).map(|caller| {
        let session = Arc::clone(&session);
        tokio::spawn(async move {
            for round in 0..25 {
                let name = format!("{caller}-{round}");
                assert_eq!(unlink(&session, &name).await, Ok(name));
                if round % 5 == 0 {
                    tokio::time::sleep(Duration::from_millis(caller)).await;
                }
            }
        })
    });

    for call in calls.collect::<Vec<_>>() {
        call.await.expect("no caller saw an error");
    }

    let world = test.world();
    let mut names = world.carried_out.clone();
    names.sort();
    names.dedup();
    assert_eq!((names.len(), world.carried_out.len()), (1000, 1000), "each once");
    assert!(world.repeated > 0 && world.hellos.len() > 10, "the script was harmless: {}", world.hellos.len());
    assert!(
        world.hellos.iter().skip(1).all(|hello| hello.session == 7 && hello.nonce == world.hellos[0].nonce)
    );
}

#[tokio::test(start_paused = true)]
async fn what_waits_together_goes_together() {
    let test = test();
    test.master("a:1", obedient).await;
    let session = test.connect(&["a:1"]).await.expect("connected");
    let calls: Vec<_> = (0..100).map(|_| session.query(&OWN, query::Op::StatFs(v1::StatFs {}))).collect();
    let answers = futures::future::join_all(calls).await;
    assert!(answers.iter().all(Result::is_ok));
    assert!(test.world().frames <= 4, "{} frames for 100 requests", test.world().frames);
}

static OWN: Cred = Cred { uid: 0, gid: 0, groups: Vec::new() };

#[tokio::test(start_paused = true)]
async fn a_dead_master_is_noticed_by_its_silence() {
    let test = test();
    test.master("a:1", |world, frame| match frame.hello {
        Some(_) => welcome(7),
        None if world.hellos.len() == 1 => Act::Silent,
        None => Act::Send(world.answer(frame)),
    })
    .await;
    let session = test.connect(&["a:1"]).await.expect("connected");
    let before = Instant::now();
    assert_eq!(unlink(&session, "x").await, Ok("x".to_owned()));
    assert!(before.elapsed() < Duration::from_secs(7), "{:?}", before.elapsed());
    assert_eq!(test.world().hellos.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn keep_alives_keep_an_idle_stream() {
    let test = test();
    test.master("a:1", obedient).await;
    let session = test.connect(&["a:1"]).await.expect("connected");
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(test.world().hellos.len(), 1);
    assert!(test.world().frames >= 25);
    assert_eq!(unlink(&session, "x").await, Ok("x".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn a_request_without_an_answer_ends_with_the_cause() {
    let test = test();
    test.master("a:1", |world, frame| match frame.hello {
        Some(_) if world.hellos.len() == 1 => welcome(7),
        Some(_) => refuse(ErrorCode::ErrorNotLeader, ""),
        None => Act::Drop,
    })
    .await;
    let session = test.connect(&["a:1"]).await.expect("connected");
    let before = Instant::now();
    let error = unlink(&session, "x").await.expect_err("nobody answers");
    assert_eq!(error.code, ErrorCode::ErrorTimedOut);
    assert!(error.message.contains("within 60s") && error.message.contains("a:1: does not lead"), "{error}");
    assert_eq!(before.elapsed().as_secs(), 60);
}

#[tokio::test(start_paused = true)]
async fn connecting_fails_with_the_addresses_and_their_causes() {
    let test = test();
    test.master("b:1", |_, _| refuse(ErrorCode::ErrorNotLeader, "")).await;
    let before = Instant::now();
    let error = test.connect(&["a:1", "b:1"]).await.err().expect("nobody leads");
    assert_eq!(before.elapsed().as_secs(), 10);
    assert!(!error.message.contains('\n'));
    for part in ["10s", "a:1: Connection refused", "b:1: does not lead; no leader is known"] {
        assert!(error.message.contains(part), "{error}");
    }
    assert!(test.connect(&[]).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn another_version_or_cluster_is_refused_at_once_and_for_good() {
    for code in [ErrorCode::ErrorVersion, ErrorCode::ErrorWrongCluster] {
        let test = test();
        test.master("a:1", move |_, _| refuse(code, "")).await;
        let before = Instant::now();
        let error = test.connect(&["a:1"]).await.err().expect("refused");
        assert_eq!(error.code, code);
        assert!(error.message.starts_with("a:1: because"), "{error}");
        assert!(before.elapsed() < Duration::from_secs(1));
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_session_is_replaced_and_reported() {
    let test = test();
    test.master("a:1", |world, frame| match &frame.hello {
        Some(hello) if hello.session == 7 => refuse(ErrorCode::ErrorSessionExpired, ""),
        Some(_) => welcome(if world.hellos.len() == 1 { 7 } else { 8 }),
        None if world.hellos.len() == 1 && world.frames > 2 => Act::Drop,
        None => Act::Send(world.answer(frame)),
    })
    .await;

    let session = test.connect(&["a:1"]).await.expect("connected");
    let mut changed = session.session_changed();
    assert_eq!(*changed.borrow_and_update(), SessionId(7));

    let open = hold::Op::Open(v1::Open { ino: 5, ..v1::Open::default() });
    session.hold(&OWN, open).await.expect("open");
    assert_eq!(unlink(&session, "lost").await, Ok("lost".to_owned()), "asked for in the new session");
    changed.changed().await.expect("told");
    assert_eq!(*changed.borrow_and_update(), SessionId(8));
    assert_eq!(unlink(&session, "x").await, Ok("x".to_owned()));

    let world = test.world();
    let hello = world.hellos.last().expect("three hellos");
    assert_eq!((hello.session, hello.opens.len()), (0, 1), "files stay open");
    assert_ne!(hello.nonce, world.hellos[0].nonce);

    let before = v1::EarlierSession { session: 7, nonce: world.hellos[0].nonce };
    assert!(world.requests.iter().any(|request| request.earlier == [before]));
}

#[tokio::test(start_paused = true)]
async fn a_waiting_lock_waits_on_and_is_cancelled_with_its_future() {
    let test = test();
    test.master("a:1", silent_to_waits).await;
    let session = test.connect(&["a:1"]).await.expect("connected");
    let wait = session.hold(&OWN, waiting_lock());
    assert!(timeout(Duration::from_secs(300), wait).await.is_err(), "beyond the operation time-out");

    tokio::time::sleep(Duration::from_secs(1)).await;
    let world = test.world();
    let lock = world
        .requests
        .iter()
        .find(|r| matches!(&r.op, Some(request::Op::Hold(v1::Hold { op: Some(hold::Op::Lock(_)) }))))
        .expect("the lock");

    let cancel = hold::Op::CancelLock(v1::CancelLock { seq: lock.seq });
    assert!(
        world.requests.iter().any(|r| r.op == Some(request::Op::Hold(v1::Hold { op: Some(cancel.clone()) })))
    );
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_comes_as_its_program_stops_waiting_is_given_up() {
    let test = test();
    test.master("a:1", obedient).await;
    let session = test.connect(&["a:1"]).await.expect("connected");
    let mut wait = Box::pin(session.hold(&OWN, waiting_lock()));
    assert!(futures::poll!(wait.as_mut()).is_pending());

    // The caller does not poll the answer.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(session.has_locks_on(InodeNo(1)));
    drop(wait);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!session.has_locks_on(InodeNo(1)));

    let hold::Op::Lock(lock) = waiting_lock() else { panic!("a lock") };
    let unlock = hold::Op::Lock(v1::Lock { r#type: v1::lock::Type::Unlock.into(), wait: false, ..lock });
    let last = test.world().requests.last().and_then(|request| request.op.clone());
    assert_eq!(last, Some(request::Op::Hold(v1::Hold { op: Some(unlock) })));
}

#[tokio::test(start_paused = true)]
async fn goodbye_ends_the_session_and_what_comes_later_fails() {
    let test = test();
    test.master("a:1", obedient).await;
    let session = test.connect(&["a:1"]).await.expect("connected");
    let close = hold::Op::Close(v1::Close { ino: 5 });
    session.hold_later(&OWN, close.clone()).await.expect("sent");
    session.goodbye(Duration::from_secs(2)).await;
    assert_eq!(test.world().goodbyes, 1);
    assert!(unlink(&session, "x").await.is_err());
    assert!(session.hold_later(&OWN, close).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_goodbye_is_repeated_unless_the_former_leader_has_closed_the_session() {
    for (was_closed, goodbyes) in [(false, 2), (true, 1)] {
        let test = test();
        test.world().scripted_goodbyes = 1;
        test.master("a:1", move |world, frame| {
            if frame.goodbye.is_some() {
                refuse(ErrorCode::ErrorNotLeader, "")
            } else if was_closed && world.goodbyes > 0 {
                refuse(ErrorCode::ErrorSessionExpired, "")
            } else {
                obedient(world, frame)
            }
        })
        .await;

        let session = test.connect(&["a:1"]).await.expect("connected");
        session.goodbye(Duration::from_secs(10)).await;
        assert_eq!(test.world().goodbyes, goodbyes);
        assert_eq!(test.world().hellos.len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn the_window_bounds_what_is_under_way() {
    let test = test();
    test.master("a:1", |world, frame| match frame.hello {
        Some(_) => welcome(7),
        None => {
            world.requests.extend(frame.requests.iter().cloned());
            Act::Send(MasterFrame { keep_alive: frame.keep_alive, ..MasterFrame::default() })
        }
    })
    .await;

    let session = test.connect(&["a:1"]).await.expect("connected");
    let calls: Vec<_> = (0..limits::SESSION_WINDOW + 10)
        .map(|_| {
            let session = Arc::clone(&session);
            tokio::spawn(async move { session.query(&OWN, query::Op::StatFs(v1::StatFs {})).await })
        })
        .collect();

    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(test.world().requests.len(), limits::SESSION_WINDOW);
    let urgent = Arc::clone(&session);
    let commit = v1::mutation::Op::Commit(v1::Commit::default());
    let urgent = tokio::spawn(async move { urgent.mutate(&OWN, commit).await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(
        test.world().requests.len(),
        limits::SESSION_WINDOW + 1,
        "others may wait for what it commits"
    );

    urgent.abort();
    let hold::Op::Lock(lock) = waiting_lock() else { panic!("a lock") };
    let unlock = hold::Op::Lock(v1::Lock { r#type: v1::lock::Type::Unlock.into(), wait: false, ..lock });
    let release = hold::Op::ReleaseLocks(v1::ReleaseLocks { ino: 1, owner: 2 });
    for (op, requests) in [(unlock, limits::SESSION_WINDOW + 2), (release, limits::SESSION_WINDOW + 3)] {
        let holder = Arc::clone(&session);
        let holder = tokio::spawn(async move { holder.hold(&OWN, op).await });
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(test.world().requests.len(), requests, "others may wait for the lock");
        holder.abort();
    }

    for call in calls {
        let error = call.await.expect("no panic").expect_err("never answered");
        assert_eq!(error.code, ErrorCode::ErrorTimedOut);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_holder_makes_progress_however_many_requests_wait() {
    let test = test();
    test.master("a:1", silent_to_waits).await;
    let session = test.connect(&["a:1"]).await.expect("connected");
    for _ in 0..limits::SESSION_WINDOW {
        let session = Arc::clone(&session);
        tokio::spawn(async move { session.hold(&OWN, waiting_lock()).await });
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(unlink(&session, "x").await, Ok("x".to_owned()));
    let waiting = test.world().requests.iter().filter(|request| classify::is_wait(request)).count();
    assert_eq!(waiting, limits::SESSION_WINDOW - limits::SESSION_WINDOW_FREE);
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_given_up_although_commits_had_all_places_while_the_master_was_away() {
    let test = test();
    let back = Arc::new(AtomicBool::new(false));
    let is_back = Arc::clone(&back);
    test.master("a:1", move |world, frame| match frame.hello {
        Some(_) => welcome(7),
        None if is_back.load(Ordering::Relaxed) => Act::Send(world.answer(frame)),
        None => Act::Drop,
    })
    .await;

    let session = test.connect(&["a:1"]).await.expect("connected");
    session.shared.reserve.forget_permits(limits::SESSION_RESERVE);
    let release = hold::Op::ReleaseLocks(v1::ReleaseLocks { ino: 1, owner: 2 });
    let error = session.hold(&OWN, release.clone()).await.expect_err("nobody answers");
    assert_eq!(error.code, ErrorCode::ErrorTimedOut);

    back.store(true, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(30)).await;
    let released = Some(request::Op::Hold(v1::Hold { op: Some(release) }));
    assert!(test.world().requests.iter().any(|request| request.op == released));
}

#[tokio::test(start_paused = true)]
async fn more_files_than_there_are_places_are_closed_when_the_master_is_back() {
    let test = test();
    let back = Arc::new(AtomicBool::new(false));
    let is_back = Arc::clone(&back);
    let breaks = AtomicBool::new(true);
    test.master("a:1", move |world, frame| match frame.hello {
        Some(_) => welcome(7),
        None if !is_back.load(Ordering::Relaxed) => Act::Silent,
        // The master never answers the requests that it received earlier.
        None if breaks.swap(false, Ordering::Relaxed) => Act::Drop,
        None => Act::Send(world.answer(frame)),
    })
    .await;

    let session = test.connect(&["a:1"]).await.expect("connected");
    let files = limits::SESSION_WINDOW as u64 + 10;
    for ino in 0..files {
        session.hold_later(&OWN, hold::Op::Close(v1::Close { ino })).await.expect("nobody waits");
    }
    tokio::time::sleep(Duration::from_secs(100)).await;
    back.store(true, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(30)).await;

    let closed: std::collections::BTreeSet<u64> = test
        .world()
        .requests
        .iter()
        .filter_map(|request| match &request.op {
            Some(request::Op::Hold(v1::Hold { op: Some(hold::Op::Close(close)) })) => Some(close.ino),
            _ => None,
        })
        .collect();
    assert_eq!(closed.len() as u64, files);
}

#[tokio::test(start_paused = true)]
async fn requests_without_a_waiter_are_batched_despite_incoming_responses() {
    let test = test();
    test.master("a:1", obedient).await;
    let session = test.connect(&["a:1"]).await.expect("connected");
    let response = || {
        let world = test.world();
        (world.frames, world.requests.len())
    };
    let (before, _) = response();

    for ino in [1, 2] {
        session.close(InodeNo(ino)).await.expect("taken");
        session.shared.received(MasterFrame::default());
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(response(), (before, 0), "others may follow");
    }

    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(response(), (before + 1, 2));
    // A request with a waiting caller flushes the batch.
    session.close(InodeNo(3)).await.expect("taken");
    assert_eq!(unlink(&session, "x").await, Ok("x".to_owned()));
    assert_eq!(response(), (before + 2, 4));

    // The timer of that batch does not cut the next one short.
    tokio::time::sleep(Duration::from_millis(3)).await;
    session.close(InodeNo(4)).await.expect("taken");
    tokio::time::sleep(Duration::from_millis(2)).await;
    assert_eq!(response(), (before + 2, 4));

    tokio::time::sleep(Duration::from_millis(4)).await;
    assert_eq!(response(), (before + 3, 5));
}
