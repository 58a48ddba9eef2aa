use super::*;
use crate::leases::Kind;
use crate::leases::testing::{SEEN, leases};
use crate::session::PendingOp;
use crate::session::fencing::holders::tests::program;
use dfs_proto::{FsError, SessionId};
use std::time::Duration;

const DIR: u64 = 1;
const OLD: u64 = 5;
const LOCK: u64 = 7;
const FOREIGN: u64 = 9;
/// `mkdir`, which has ended, its shell, and the script that has started that shell.
const HOLDER: [u32; 3] = [100, 3, 2];

fn at(seconds: i64) -> Option<Timestamp> {
    Some(Timestamp { seconds, nanos: 0 })
}

/// The directory before the bid, after other clients have added and removed so many names.
fn dir(added: u64, removed: u64) -> Attr {
    let ctime = at(if added + removed == 0 { 1 } else { 40 });
    Attr {
        ino: DIR,
        version: 10 + added + removed,
        size: 4 + added - removed,
        nlink: 2,
        ctime,
        ..Attr::default()
    }
}

fn connect(state: &mut SessionState, session: u64) {
    state.hello("n", "h", Duration::ZERO);
    state.welcome(&v1::Welcome { session, ..v1::Welcome::default() }, &mut 0);
    state.received(v1::MasterFrame::default());
}

fn acknowledge(state: &mut SessionState, lineage: &[u32], purpose: Purpose, change: mutation::Op, ino: u64) {
    let _call = state.fencing.fences.holders.begin(program(lineage), purpose).enter();
    state.fencing.fences.before_adding(InodeNo(DIR), b"lock", || Some(dir(0, 0))).expect("not stopped");

    let made = v1::Behind { made: at(5), ino, replaced: 0, needs: 0 };
    let ino = InodeNo(ino);
    let pending_op =
        PendingOp { session: SessionId(3), ino, version: 9, other: ino, ctime: at(5), after_bytes: false };
    state.submit_async(&Cred::default(), change, made, pending_op, None).expect("acknowledged");
}

fn unlink(state: &mut SessionState, lineage: &[u32], name: &'static str, ino: u64) {
    let change = v1::Unlink { parent: DIR, name: name.into(), ..v1::Unlink::default() };
    acknowledge(state, lineage, Purpose::Change, mutation::Op::Unlink(change), ino);
}

/// A session that has acknowledged a bid.
fn with_bid() -> SessionState {
    let leases = leases().0;
    for ino in [DIR, OLD] {
        leases.granted(InodeNo(ino), Kind::Write, 1, SEEN);
    }
    let mut state = SessionState::new(7, String::new(), leases);
    connect(&mut state, 3);

    let create = v1::Create { parent: DIR, name: "lock".into(), exclusive: true, ..v1::Create::default() };
    acknowledge(&mut state, &HOLDER, Purpose::Bid, mutation::Op::Create(create), LOCK);
    state
}

fn sent(state: &mut SessionState) -> Vec<v1::Request> {
    state.frame(Duration::ZERO).map_or(Vec::new(), |frame| frame.requests)
}

fn answer(state: &mut SessionState, request: &v1::Request, result: Result<Attr, ErrorCode>) {
    let body = match result {
        Ok(attr) => Body::Entry(v1::Entry { attr: Some(attr), ..v1::Entry::default() }),
        Err(code) => Body::Failure(FsError::from(code).into()),
    };
    let answer = Some(v1::Answer { body: Some(body) });
    let replies = vec![v1::Reply { seq: request.seq, answer, ..v1::Reply::default() }];
    state.received(v1::MasterFrame { replies, ..v1::MasterFrame::default() });
}

/// Lets the session expire, answers the probes of the next one, and returns what it sends then.
fn replay(state: &mut SessionState, found: Option<u64>, dir: Attr) -> Vec<v1::Request> {
    state.expired(8);
    connect(state, 4);
    let probes = sent(state);
    assert_eq!(probes.len(), 2, "nothing but the probes is sent: {probes:?}");
    let found = found.map(|ino| Attr { ino, ..Attr::default() });
    answer(state, &probes[0], found.ok_or(ErrorCode::ErrorNotFound));
    answer(state, &probes[1], Ok(dir));
    assert!(sent(state).is_empty());

    let holders = holders_of(&state.probed_bids().expect("all are answered"));
    state.decide_bids(&holders);
    sent(state)
}

fn fenced(requests: &[v1::Request]) -> Vec<bool> {
    requests.iter().map(|request| request.fenced).collect()
}

fn is_stopped(state: &SessionState, lineage: &[u32]) -> bool {
    let holders = &state.fencing.fences.holders;
    holders.stops(&holders.begin(program(lineage), Purpose::Change))
}

#[test]
fn a_name_is_lost_only_if_another_client_has_it_or_may_have_had_it() {
    let is_lost = |found, dir| fenced(&replay(&mut with_bid(), found, dir)) == [true];
    assert!(is_lost(Some(FOREIGN), dir(1, 0)));
    assert!(is_lost(None, dir(1, 1)));
    assert!(!is_lost(None, dir(0, 0)));
    assert!(!is_lost(None, Attr { nlink: 0, ..dir(0, 4) }));
    assert!(!is_lost(None, dir(50, 0)), "others have only added names");
    assert!(!is_lost(Some(LOCK), dir(5, 5)), "only the answer was lost");
}

#[test]
fn a_lost_name_stops_the_shell_of_the_command_that_added_it() {
    let mut state = with_bid();
    unlink(&mut state, &[101, 3, 2], "old", OLD);
    let other = v1::Create { parent: DIR, name: "other".into(), ..v1::Create::default() };
    acknowledge(&mut state, &[4, 2], Purpose::Change, mutation::Op::Create(other), 8);

    let requests = replay(&mut state, Some(FOREIGN), dir(1, 0));
    assert_eq!(fenced(&requests), [true, true, false]);
    assert_eq!([is_stopped(&state, &[5, 3, 2]), is_stopped(&state, &[2])], [true, false]);

    answer(&mut state, &requests[0], Err(ErrorCode::ErrorIo));
    answer(&mut state, &requests[1], Err(ErrorCode::ErrorIo));
    let errors = &mut state.async_meta.tracker.deferred_errors;
    assert!(errors.lets_change(DIR) && errors.since(0).is_ok(), "other programs go on");
    assert!(errors.report_to_sync(Some(DIR)).is_err());
}

#[test]
fn a_service_whose_job_has_ended_with_its_command_is_only_told() {
    let holder = |lineage| {
        let bid = with_bid().fencing.fences.holders.begin(program(lineage), Purpose::Bid);
        holder_of(&bid, None).map(|holder| (holder.id, holder.is_shared))
    };
    assert_eq!([holder(&[4, 3, 2]), holder(&HOLDER)], [Some((4, false)), Some((3, false))]);
    assert_eq!(holder(&[100, 101, 2]), Some((2, true)));
}

#[test]
fn a_sync_of_the_directory_reports_a_lost_name() {
    let mut state = with_bid();
    let requests = replay(&mut state, Some(FOREIGN), dir(1, 0));
    answer(&mut state, &requests[0], Err(ErrorCode::ErrorIo));
    assert!(state.async_meta.tracker.deferred_errors.report_to_sync(Some(DIR)).is_err());
}

#[test]
fn a_name_that_was_released_stops_only_what_came_before() {
    let released = |found, dir| {
        let mut state = with_bid();
        unlink(&mut state, &[101, 3, 2], "lock", LOCK);
        unlink(&mut state, &[102, 3, 2], "old", OLD);
        let requests = replay(&mut state, found, dir);
        assert!(!is_stopped(&state, &[3, 2]));
        fenced(&requests)
    };
    assert_eq!(released(Some(FOREIGN), dir(1, 0)), [true, true, false]);
    assert_eq!(released(None, dir(1, 1)), [false; 3]);
}

#[test]
fn a_name_that_is_taken_between_the_probe_and_the_replay_is_lost() {
    let mut state = with_bid();
    let requests = replay(&mut state, None, dir(0, 0));
    assert!(!is_stopped(&state, &[3, 2]));
    answer(&mut state, &requests[0], Err(ErrorCode::ErrorExists));
    assert!(is_stopped(&state, &[3, 2]));
}

#[test]
fn a_bid_that_had_been_applied_in_time_is_not_lost() {
    let mut state = with_bid();
    let requests = replay(&mut state, None, dir(1, 1));
    answer(&mut state, &requests[0], Ok(Attr::default()));
    assert!(!is_stopped(&state, &[3, 2]));
}

#[test]
fn the_turnover_of_an_operation_is_its_versions_minus_its_new_entries() {
    let rename = |new_parent, replaced| {
        let change = mutation::Op::Rename(v1::Rename { parent: 1, new_parent, ..v1::Rename::default() });
        Vec::from_iter(turnover_of(&change, &v1::Behind { replaced, ..v1::Behind::default() }).into_values())
    };
    assert_eq!([rename(1, 0), rename(1, OLD)], [[1], [2]]);
    assert_eq!([rename(2, 0), rename(2, OLD)], [[2, 0], [2, 1]]);
}
