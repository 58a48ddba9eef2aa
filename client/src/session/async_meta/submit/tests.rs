//! Tests of the order in which asynchronous operations are sent, and of their failures.

use super::*;
use crate::leases::Kind;
use crate::leases::testing::{SEEN, leases};
use crate::session::delegation::opens::Opens;
use dfs_proto::v1::{EarlierSession, ErrorCode, MasterFrame};
use std::time::Duration;

const DIR: u64 = 1;
const FILE: u64 = 7;
const OTHER: u64 = 8;

fn at(seconds: i64) -> Option<Timestamp> {
    Some(Timestamp { seconds, nanos: 0 })
}

/// A session with write leases on a directory and two files.
fn connected() -> SessionState {
    let leases = leases().0;
    for ino in [DIR, FILE, OTHER] {
        leases.granted(InodeNo(ino), Kind::Write, 1, SEEN);
    }
    let mut state = SessionState::new(7, String::new(), leases);
    state.hello("n", "h", Duration::ZERO);
    state.welcome(&v1::Welcome { session: 3, ..v1::Welcome::default() }, &mut 0);
    state.received(MasterFrame::default());
    state
}

/// Acknowledges an asynchronous rename of a file at time 5.
fn rename(state: &mut SessionState, file: u64, after_bytes: bool) -> QueuePosition {
    let change = v1::Rename { parent: DIR, new_parent: DIR, ..v1::Rename::default() };
    let made = v1::Behind { made: at(5), ino: file, replaced: 0, needs: 0 };
    submit_op(state, mutation::Op::Rename(change), made, file, after_bytes)
}

fn unlink(state: &mut SessionState, file: u64, after_bytes: bool) -> QueuePosition {
    let change = v1::Unlink { parent: DIR, ..v1::Unlink::default() };
    let made = v1::Behind { made: at(5), ino: file, replaced: 0, needs: 0 };
    submit_op(state, mutation::Op::Unlink(change), made, file, after_bytes)
}

fn submit_op(
    state: &mut SessionState,
    change: mutation::Op,
    made: v1::Behind,
    of: u64,
    after_bytes: bool,
) -> QueuePosition {
    let ino = InodeNo(of);
    let session = SessionId(3);
    let pending_op = PendingOp { session, ino, version: 9, other: ino, ctime: made.made, after_bytes };
    state.submit_async(&Cred::default(), change, made, pending_op, None).expect("told").0
}

fn commit(state: &mut SessionState, slices: usize) -> oneshot::Receiver<Response> {
    let commit =
        v1::Commit { ino: FILE, slices: vec![v1::CommitSlice::default(); slices], ..v1::Commit::default() };
    assert!(state.orders_commits(FILE), "there are changes that are not answered");
    state.submit_commit(&Cred::default(), commit, &[], Some(Instant::now())).0
}

fn sent(state: &mut SessionState) -> Vec<Request> {
    state.frame(Duration::ZERO).map_or(Vec::new(), |frame| frame.requests)
}

fn is_commit(request: &Request) -> bool {
    matches!(&request.op, Some(request::Op::Mutation(v1::Mutation { op: Some(mutation::Op::Commit(_)) })))
}

#[test]
fn a_name_waits_for_the_bytes_and_is_not_made_before_them() {
    let mut state = connected();
    let place = rename(&mut state, FILE, true);
    assert!(sent(&mut state).is_empty());

    let _answer = commit(&mut state, 1);
    let requests = sent(&mut state);
    assert!(requests.len() == 1 && is_commit(&requests[0]));

    // The getattr before a commit does not wait for operations that wait for that commit.
    let query = request::Op::Query(v1::Query {
        op: Some(v1::query::Op::GetAttr(v1::GetAttr { ino: FILE, generation: 0 })),
    });
    assert_eq!(state.before(&query), Barrier::All(place));

    let before = state.before_commit(&query, FILE);
    assert!(state.async_meta.tracker.is_over(before));
    // The program has written more since. A file's ctime must not go backwards.
    state.followed(place, Ok(Some(v1::Attr { ctime: at(6), ..v1::Attr::default() })));

    let requests = sent(&mut state);
    assert_eq!(requests.len(), 1);
    assert_eq!(requests[0].behind.expect("told").made, at(6));
    assert!(state.async_meta.queue.is_empty());
}

#[test]
fn a_name_whose_bytes_are_lost_is_not_made() {
    let mut state = connected();
    let place = rename(&mut state, FILE, true);
    let outcome = state.followed(place, Err(ErrorCode::ErrorNoSpace.into()));
    assert_eq!(outcome.failed_ops.len(), 1);
    assert!(sent(&mut state).is_empty() && state.async_meta.tracker.is_over(Barrier::All(place)));
    let error = state
        .async_meta
        .tracker
        .deferred_errors
        .report_to_mutation(FILE)
        .expect_err("the next caller gets the error");
    assert_eq!(error.code, ErrorCode::ErrorNoSpace);
}

#[test]
fn a_removal_that_waits_for_a_new_files_name_fails_if_that_name_failed() {
    let mut state = connected();
    let place = rename(&mut state, FILE, true);
    unlink(&mut state, OTHER, false);
    let change = mutation::Op::Create(v1::Create { parent: DIR, ..v1::Create::default() });
    submit_op(&mut state, change, v1::Behind { made: at(5), ino: 9, replaced: 0, needs: 0 }, DIR, false);
    let outcome = state.followed(place, Err(ErrorCode::ErrorNoSpace.into()));
    assert_eq!(outcome.failed_ops.len(), 2);
    assert_eq!(sent(&mut state).len(), 1, "what is made later comes");
    assert!(state.async_meta.tracker.deferred_errors.report_to_sync(Some(OTHER)).is_err());
}

#[test]
fn no_bytes_are_needed_to_remove_a_name() {
    let mut state = connected();
    let place = unlink(&mut state, FILE, true);
    assert!(state.followed(place, Err(ErrorCode::ErrorNoSpace.into())).failed_ops.is_empty());
    assert_eq!(sent(&mut state).len(), 1);
}

#[test]
fn a_file_that_the_master_does_not_know_to_be_open_is_renamed_at_once_but_not_removed() {
    let mut state = connected();
    assert!(state.open_delegated(&Cred::default(), InodeNo(FILE), None));
    rename(&mut state, FILE, false);
    let made = v1::Behind { made: at(5), ino: FILE, replaced: 0, needs: 0 };
    let ino = InodeNo(FILE);
    let session = SessionId(3);
    let pending_op = PendingOp { session, ino, version: 9, other: ino, ctime: made.made, after_bytes: false };
    let unlink = mutation::Op::Unlink(v1::Unlink { parent: DIR, ..v1::Unlink::default() });
    assert!(state.submit_async(&Cred::default(), unlink, made, pending_op, None).is_err());
}

#[test]
fn no_open_is_delegated_while_a_change_of_permissions_is_unanswered() {
    let mut state = connected();
    let chmod = v1::SetAttr { ino: FILE, mode: Some(0o644), ..v1::SetAttr::default() };
    let made = v1::Behind { made: at(5), ..v1::Behind::default() };
    submit_op(&mut state, mutation::Op::SetAttr(chmod), made, FILE, false);
    let user = Cred::nobody();
    assert!(!state.open_delegated(&user, InodeNo(FILE), Some(5)));
    assert!(!state.open_delegated(&user, InodeNo(FILE), Some(user.uid)), "the change may be a chown");

    let requests = sent(&mut state);
    let attr = Some(v1::Attr { ino: FILE, version: 9, ctime: at(5), ..v1::Attr::default() });
    reply(&mut state, requests[0].seq, Body::Entry(v1::Entry { attr, ..v1::Entry::default() }));
    assert!(state.open_delegated(&user, InodeNo(FILE), Some(5)));
}

#[test]
fn only_the_owners_delegated_open_survives_a_chmod() {
    let mut state = connected();
    let user = Cred::nobody();
    assert!(state.open_delegated(&user, InodeNo(FILE), Some(user.uid)));
    assert!(!state.endangers_open(FILE, Some(user.uid)));
    assert!(state.endangers_open(FILE, Some(5)) && state.endangers_open(FILE, None));
}

#[test]
fn a_version_whose_data_is_lost_is_given_up_alone() {
    let mut state = connected();
    let keep = v1::tree_change::Op::KeepVersion(v1::KeepVersion::default()).on(InodeNo(FILE));
    let place = submit_op(&mut state, keep, v1::Behind { made: at(5), ..v1::Behind::default() }, FILE, true);
    unlink(&mut state, OTHER, false);

    assert_eq!(state.followed(place, Err(ErrorCode::ErrorIo.into())).failed_ops.len(), 1);
    let requests = sent(&mut state);
    assert!(matches!(requests[..], [ref only] if matches!(change_in(only), Some(mutation::Op::Unlink(_)))));
    assert!(state.async_meta.tracker.deferred_errors.report_to_sync(None).is_ok());
}

#[test]
fn an_open_that_came_before_its_file_was_made_is_sent_again() {
    let mut state = connected();
    let made = v1::Behind { made: at(5), ino: 9, replaced: 0, needs: 0 };
    let create = mutation::Op::Create(v1::Create { parent: DIR, ..v1::Create::default() });
    submit_op(&mut state, create, made, DIR, false);
    assert!(state.open_delegated(&Cred::default(), InodeNo(9), None));

    state.register_opens(Opens::Of(9));
    let requests = sent(&mut state);
    let answer = |seq, body| MasterFrame {
        replies: vec![v1::Reply {
            seq,
            answer: Some(v1::Answer { body: Some(body) }),
            ..v1::Reply::default()
        }],
        ..MasterFrame::default()
    };

    let stale = || Body::Failure(FsError::from(ErrorCode::ErrorStale).into());
    for created in [false, true] {
        state.received(answer(requests[1].seq, stale()));
        state.retry_deferred();
        assert_eq!(sent(&mut state), [requests[1].clone()], "made: {created}");
        if !created {
            state.received(answer(requests[0].seq, Body::Entry(v1::Entry::default())));
        }
    }

    state.received(answer(requests[1].seq, stale()));
    state.retry_deferred();
    assert!(sent(&mut state).is_empty() && state.async_meta.tracker.is_over(state.async_meta.tracker.all()));
}

/// Delivers the responses to their callers.
fn deliver(outcome: Outcome) {
    outcome.completions.into_iter().for_each(|completion| drop(completion.reply.send(completion.response)));
}

fn refused(answer: &mut oneshot::Receiver<Response>) -> ErrorCode {
    answer.try_recv().expect("answered").result.expect_err("not made").code
}

#[test]
fn changes_that_are_held_outlive_their_session_and_commits_do_not() {
    let mut state = connected();
    rename(&mut state, OTHER, true);
    rename(&mut state, FILE, false);

    let mut bare = commit(&mut state, 0);
    let mut bytes = commit(&mut state, 1);
    assert!(sent(&mut state).is_empty(), "everything comes after the bytes of the other file");
    deliver(state.expired(8));

    let earlier = vec![EarlierSession { session: 3, nonce: 7 }];
    assert!(
        state
            .async_meta
            .queue
            .iter_mut()
            .map(|held| held.request.earlier.clone())
            .eq([earlier.clone(), earlier])
    );
    assert_eq!([refused(&mut bare), refused(&mut bytes)], [ErrorCode::ErrorSessionExpired; 2]);
}

#[test]
fn the_time_of_a_commit_that_waits_for_other_files_begins_when_it_is_sent() {
    const BOUND: Duration = Duration::from_secs(60);
    let mut state = connected();
    rename(&mut state, OTHER, true);
    rename(&mut state, FILE, false);
    let mut answer = commit(&mut state, 1);
    let later = Instant::now() + BOUND;
    deliver(state.overdue(later, Some(BOUND), String::new));
    assert!(answer.try_recv().is_err());
    state.connection.disconnected("gone".to_owned());
    deliver(state.overdue(later, Some(BOUND), String::new));
    assert!(answer.try_recv().is_err());
    deliver(state.overdue(later + BOUND, Some(BOUND), String::new));
    assert_eq!(refused(&mut answer), ErrorCode::ErrorTimedOut);
}

#[test]
fn a_revoked_lease_keeps_its_operations_queued_but_not_its_commit() {
    let mut state = connected();
    let first = rename(&mut state, OTHER, true);
    rename(&mut state, FILE, false);
    let mut answer = commit(&mut state, 1);

    let mut outcome = Outcome::default();
    assert!(state.detach_from_lease(InodeNo(FILE), &mut outcome));
    deliver(outcome);
    assert_eq!(refused(&mut answer), ErrorCode::ErrorStaleEpoch);
    assert!(state.async_meta.tracker.may_return(FILE) && !state.async_meta.tracker.may_return(DIR));

    let _answer = last_commit(&mut state, OTHER, &[first]);
    assert_eq!(sent(&mut state).len(), 3);
    assert!(!state.detach_from_lease(InodeNo(OTHER), &mut Outcome::default()), "its commit is in flight");
}

fn the_session_is_lost(state: &mut SessionState) {
    state.expired(8);
    state.hello("n", "h", Duration::ZERO);
    state.welcome(&v1::Welcome { session: 4, ..v1::Welcome::default() }, &mut 0);
}

/// Submits the last commit that these operations wait for.
fn last_commit(
    state: &mut SessionState,
    ino: u64,
    last_for: &[QueuePosition],
) -> oneshot::Receiver<Response> {
    let commit = v1::Commit { ino, slices: vec![v1::CommitSlice::default()], ..v1::Commit::default() };
    state.submit_commit(&Cred::default(), commit, last_for, None).0
}

fn answer(state: &mut SessionState, to: &Request, result: Result<(), ErrorCode>) -> Outcome {
    let body = match result {
        Ok(()) => Body::Entry(v1::Entry::default()),
        Err(code) => Body::Failure(FsError::from(code).into()),
    };
    reply(state, to.seq, body)
}

fn reply(state: &mut SessionState, seq: u64, body: Body) -> Outcome {
    let reply = v1::Reply { seq, answer: Some(v1::Answer { body: Some(body) }), ..v1::Reply::default() };
    state.received(MasterFrame { replies: vec![reply], ..MasterFrame::default() })
}

fn needs(requests: &[Request]) -> Vec<u64> {
    requests.iter().map(|request| request.behind.expect("in order").needs).collect()
}

#[test]
fn names_go_with_the_last_commit_that_they_come_after_and_need_it() {
    let mut state = connected();
    let place = rename(&mut state, FILE, true);
    unlink(&mut state, OTHER, false);
    let _answer = last_commit(&mut state, FILE, &[place]);
    let requests = sent(&mut state);
    assert!(requests.len() == 3 && is_commit(&requests[0]));
    assert_eq!(needs(&requests), [0, requests[0].seq, requests[0].seq]);
    answer(&mut state, &requests[0], Ok(()));
    state.followed(place, Ok(None));
    rename(&mut state, OTHER, false);
    assert_eq!(needs(&sent(&mut state)), [0]);
}

#[test]
fn what_was_sent_with_a_commit_that_was_not_made_comes_again_in_its_order_after_the_bytes() {
    let mut state = connected();
    let place = rename(&mut state, FILE, true);
    unlink(&mut state, OTHER, false);

    let _first = last_commit(&mut state, FILE, &[place]);
    let requests = sent(&mut state);
    answer(&mut state, &requests[0], Err(ErrorCode::ErrorStaleEpoch));
    rename(&mut state, OTHER, false);
    answer(&mut state, &requests[2], Err(ErrorCode::ErrorHeldBack));
    assert!(sent(&mut state).is_empty(), "all that comes back goes in its order");

    // The stream may break before the other request is held back. The master still knows that it refused
    // the commit.
    state.connection.disconnected(String::new());
    state.hello("n", "h", Duration::ZERO);
    state.welcome(&v1::Welcome { session: 3, ..v1::Welcome::default() }, &mut 0);

    let frame = state.frame(Duration::ZERO).expect("something to send");
    assert_eq!((frame.lowest_unanswered, frame.requests.as_slice()), (requests[0].seq, &requests[1..]));
    for request in &frame.requests {
        answer(&mut state, request, Err(ErrorCode::ErrorHeldBack));
    }
    assert!(sent(&mut state).is_empty());

    let query = request::Op::Query(v1::Query {
        op: Some(v1::query::Op::GetAttr(v1::GetAttr { ino: FILE, generation: 0 })),
    });
    let before = state.before_commit(&query, FILE);
    assert!(
        state.async_meta.tracker.is_over(before),
        "a commit does not wait for the operations that follow it"
    );

    let _second = last_commit(&mut state, FILE, &[place]);
    let again = sent(&mut state);
    assert!(again.len() == 4 && is_commit(&again[0]));
    assert_eq!(needs(&again), [0, again[0].seq, again[0].seq, again[0].seq]);
    assert_eq!([&again[1].op, &again[2].op], [&requests[1].op, &requests[2].op]);
}

#[test]
fn what_was_sent_with_a_commit_is_made_in_the_next_session_too() {
    let mut state = connected();
    let place = rename(&mut state, FILE, true);
    let _answer = last_commit(&mut state, FILE, &[place]);
    let requests = sent(&mut state);
    answer(&mut state, &requests[0], Ok(()));
    the_session_is_lost(&mut state);
    assert_eq!(needs(&sent(&mut state)), [0], "nobody there knows of the commit");
}

#[test]
fn a_name_applied_with_its_data_before_the_session_was_lost_is_not_a_foreign_change() {
    let mut state = connected();
    let place = rename(&mut state, FILE, true);
    let _answer = last_commit(&mut state, FILE, &[place]);
    let requests = sent(&mut state);
    the_session_is_lost(&mut state);
    assert_eq!((sent(&mut state).len(), state.leasing.leases.lost_at(InodeNo(FILE))), (2, Some(0)));
    assert!(state.sent_after_bytes_of(FILE).is_some(), "the next commit must wait for the answer");

    let moved = Some(v1::Attr { ino: FILE, version: 9, ..v1::Attr::default() });
    let renamed = Body::Renamed(v1::Renamed { moved, ..Default::default() });
    reply(&mut state, requests[1].seq, renamed);
    assert_eq!(
        (state.sent_after_bytes_of(FILE), state.leasing.leases.lost_at(InodeNo(FILE))),
        (None, Some(9))
    );
}

#[test]
fn a_name_applied_in_a_later_session_may_follow_a_foreign_change() {
    let mut state = connected();
    let first = rename(&mut state, OTHER, true);
    let second = rename(&mut state, FILE, true);
    state.followed(second, Ok(None));
    the_session_is_lost(&mut state);
    let _first = last_commit(&mut state, OTHER, &[first]);
    let requests = sent(&mut state);
    assert_eq!(needs(&requests)[2], requests[0].seq);
    let moved = Some(v1::Attr { ino: FILE, version: 12, ..v1::Attr::default() });
    reply(&mut state, requests[2].seq, Body::Renamed(v1::Renamed { moved, ..Default::default() }));
    assert_eq!(state.leasing.leases.lost_at(InodeNo(FILE)), Some(0));
}

#[test]
fn a_commit_keeps_its_place_before_the_name_that_goes_with_it_when_others_come_back() {
    let mut state = connected();
    let first = rename(&mut state, FILE, true);
    unlink(&mut state, OTHER, false);

    let _first = last_commit(&mut state, FILE, &[first]);
    let requests = sent(&mut state);
    answer(&mut state, &requests[0], Err(ErrorCode::ErrorStaleEpoch));
    answer(&mut state, &requests[1], Err(ErrorCode::ErrorHeldBack));

    let second = rename(&mut state, OTHER, true);
    let _second = last_commit(&mut state, OTHER, &[second]);
    // The master refuses this one for an unrelated reason.
    answer(&mut state, &requests[2], Err(ErrorCode::ErrorNoSpace));

    let again = sent(&mut state);
    assert!(again.len() == 1 && is_commit(&again[0]), "names wait for their bytes: {again:?}");
    let _first = last_commit(&mut state, FILE, &[first]);
    assert_eq!(sent(&mut state).len(), 2);

    state.followed(second, Ok(None));
    assert_eq!(sent(&mut state).len(), 1);
}

#[test]
fn the_goodbye_waits_for_names_that_may_come_back() {
    let mut state = connected();
    let place = rename(&mut state, FILE, true);
    let _answer = last_commit(&mut state, FILE, &[place]);
    state.lifecycle.queue_goodbye();
    let frame = state.frame(Duration::ZERO).expect("something to send");
    assert_eq!((frame.requests.len(), frame.goodbye), (2, None));
    frame.requests.iter().for_each(|request| drop(answer(&mut state, request, Ok(()))));
    assert!(state.frame(Duration::ZERO).expect("the goodbye").goodbye.is_some());
}

#[test]
fn a_name_that_was_sent_with_bytes_that_are_lost_is_not_made() {
    let mut state = connected();
    let place = rename(&mut state, FILE, true);
    unlink(&mut state, OTHER, false);

    let _answer = last_commit(&mut state, FILE, &[place]);
    let requests = sent(&mut state);
    answer(&mut state, &requests[0], Err(ErrorCode::ErrorNoSpace));
    assert!(
        state.followed(place, Err(ErrorCode::ErrorNoSpace.into())).failed_ops.is_empty(),
        "it may have been made"
    );
    assert!(answer(&mut state, &requests[1], Err(ErrorCode::ErrorHeldBack)).failed_ops.is_empty());
    assert_eq!(answer(&mut state, &requests[2], Err(ErrorCode::ErrorHeldBack)).failed_ops.len(), 2);
    assert!(
        state.async_meta.tracker.is_over(state.async_meta.tracker.all()) && state.async_meta.replay.is_idle()
    );
}
