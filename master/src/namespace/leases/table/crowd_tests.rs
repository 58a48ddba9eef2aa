//! The work of the lease table when many clients want one inode at once.

use super::*;
use crate::state::lease_hints::bucket_of;
use std::collections::VecDeque;

const CLIENTS: u64 = 1_000;
/// Retrying every claim at each event takes about half as many tries for each client as there are clients.
const TRIES_PER_CLIENT: usize = 20;
const SHARED: InodeNo = InodeNo(5);
const OWNER: SessionId = SessionId(CLIENTS + 1);
const NOW: Duration = Duration::from_secs(1);

/// In an order that is neither ascending nor descending.
fn clients() -> impl Iterator<Item = SessionId> {
    (1..=CLIENTS).map(|number| SessionId(1 + number * 389 % CLIENTS))
}

fn own_file(session: SessionId) -> InodeNo {
    InodeNo(100 + session.get())
}

/// A new leader's table, before any session has reclaimed.
fn elected() -> LeaseTable {
    let mut hints = LeaseHints::default();
    for ino in clients().map(own_file).chain([SHARED]) {
        hints.add(Kind::Read, bucket_of(ino));
        hints.add(Kind::Write, bucket_of(ino));
    }
    LeaseTable::new(100_000, clients().chain([OWNER]).map(|session| (session, hints.clone())))
}

fn holding(by_client: Option<Kind>, by_owner: impl IntoIterator<Item = (InodeNo, Kind)>) -> LeaseTable {
    let mut leases = elected();
    leases.assert_session(OWNER, by_owner, NOW);
    clients().for_each(|session| leases.assert_session(session, by_client.map(|kind| (SHARED, kind)), NOW));
    leases
}

/// Has each client make a claim.
fn claim_all(leases: &mut LeaseTable, intent: impl Fn(SessionId) -> Intent) -> BTreeMap<ClaimId, SessionId> {
    let claim = |session| {
        let (id, passed) = leases.claim(session, intent(session), vec![SHARED], NOW);
        assert!(!passed);
        (id, session)
    };
    clients().map(claim).collect()
}

/// Obeys every recall and ends every claim that passes, one event at a time.
fn finish(mut leases: LeaseTable, mut waiting: BTreeMap<ClaimId, SessionId>) {
    let mut passed = VecDeque::new();
    let mut recalls = VecDeque::new();
    loop {
        let actions = leases.take_actions();
        passed.extend(actions.passed);
        recalls.extend(actions.recalls);

        if let Some(id) = passed.pop_front() {
            let session = waiting.remove(&id).expect("it passes once");
            leases.sent(session, &[SHARED]);
            leases.end(id, NOW);
        } else if let Some(Recall { session, ino, grant, keep }) = recalls.pop_front() {
            leases.returned(session, ino, grant, keep, NOW);
        } else {
            break;
        }
    }

    assert_eq!(waiting, BTreeMap::new());
    assert!(leases.tries <= TRIES_PER_CLIENT * clients().count(), "{} tries", leases.tries);
}

#[test]
fn writers_take_turns() {
    let mut leases = holding(None, [(SHARED, Kind::Write)]);
    let waiting = claim_all(&mut leases, |_| Intent::Take(Kind::Write));
    finish(leases, waiting);
}

#[test]
fn readers_change_what_they_all_cache() {
    let mut leases = holding(Some(Kind::Read), []);
    let waiting = claim_all(&mut leases, |_| Intent::Change);
    finish(leases, waiting);
}

#[test]
fn changes_wait_for_readers_that_all_flush() {
    let mut leases = holding(Some(Kind::Read), []);
    clients().for_each(|session| leases.flushing(session, SHARED, 0, NOW));
    let change = |_| (leases.claim(OWNER, Intent::Change, vec![SHARED], NOW).0, OWNER);
    let waiting = clients().map(change).collect();
    finish(leases, waiting);
}

#[test]
fn every_kind_of_claim_waits_for_a_writer() {
    let intents = [Intent::Change, Intent::See, Intent::Take(Kind::Read), Intent::Take(Kind::Write)];
    let mut leases = holding(None, [(SHARED, Kind::Write)]);
    let waiting = claim_all(&mut leases, |session| intents[usize::try_from(session.get() % 4).unwrap()]);
    finish(leases, waiting);
}

#[test]
fn changes_of_one_directory_wait_for_different_files() {
    let mut leases = holding(None, clients().map(|session| (own_file(session), Kind::Write)));
    let claim =
        |session| (leases.claim(session, Intent::Names, vec![SHARED, own_file(session)], NOW).0, session);
    let waiting = clients().map(claim).collect();
    finish(leases, waiting);
}

#[test]
fn clients_reclaim_and_change_after_an_election() {
    let mut leases = elected();
    let mut waiting = BTreeMap::new();
    for session in clients() {
        leases.assert_session(session, [(SHARED, Kind::Read)], NOW);
        waiting.insert(leases.claim(session, Intent::Change, vec![SHARED], NOW).0, session);
    }
    leases.assert_session(OWNER, [], NOW);
    finish(leases, waiting);
}

#[test]
fn readers_wait_for_their_hints() {
    let mut leases = LeaseTable::new(100_000, []);
    clients().for_each(|session| leases.assert_session(session, [], NOW));
    let waiting = claim_all(&mut leases, |_| Intent::Take(Kind::Read));
    clients().for_each(|session| leases.record_hint(session, Kind::Read, bucket_of(SHARED), NOW));
    finish(leases, waiting);
}

#[test]
fn a_lease_that_is_reclaimed_behind_a_crowd_is_recalled_at_once() {
    let mut leases = elected();
    clients().skip(1).for_each(|session| leases.assert_session(session, [], NOW));
    for session in clients().skip(1) {
        leases.claim(session, Intent::Change, vec![SHARED], NOW);
    }

    let late = clients().next().unwrap();
    leases.assert_session(late, [(SHARED, Kind::Read)], NOW);
    assert_eq!(leases.take_actions().recalls, [Recall { session: late, ino: SHARED, grant: 0, keep: None }]);
}
