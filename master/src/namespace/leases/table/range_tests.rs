use super::super::{Asserted, LeaseHints};
use super::*;
use crate::state::lease_hints::bucket_of;

const NOW: Duration = Duration::ZERO;
const FILE: InodeNo = InodeNo(7);
const A: SessionId = SessionId(1);
const B: SessionId = SessionId(2);
const C: SessionId = SessionId(3);

/// A new leader's table, to which no session has returned yet.
fn elected() -> LeaseTable {
    let mut hints = LeaseHints::default();
    hints.add(Kind::Read, bucket_of(FILE));
    hints.add(Kind::Write, bucket_of(FILE));
    LeaseTable::new(100, [A, B, C].map(|session| (session, hints.clone())))
}

fn only(range: Range<u64>) -> Ranges {
    std::iter::once(range).collect()
}

fn reclaim(table: &mut LeaseTable, session: SessionId, range: Range<u64>) {
    table.assert_leases(
        session,
        vec![Asserted { ino: FILE, kind: Kind::Write, ranges: Some(only(range)) }],
        NOW,
    );
}

/// A has bytes 0 to 9, and B 10 to 19.
fn shared() -> LeaseTable {
    let mut table = elected();
    reclaim(&mut table, A, 0..10);
    reclaim(&mut table, B, 10..20);
    table.assert_session(C, [], NOW);
    table
}

fn share(table: &mut LeaseTable, session: SessionId, start: u64, ahead: u32) -> (ClaimId, bool) {
    table.share(session, FILE, RangeRequest { start, length: 5, period: 5, ahead }, NOW)
}

fn recalled(table: &mut LeaseTable) -> Vec<SessionId> {
    table.take_actions().recalls.iter().map(|recall| recall.session).collect()
}

#[test]
fn a_second_writer_splits_a_whole_lease() {
    let mut table = elected();
    table.assert_session(A, [(FILE, Kind::Write)], NOW);
    table.assert_session(B, [], NOW);
    table.assert_session(C, [], NOW);

    let (claim, passes) = share(&mut table, B, 10, 3);
    assert!(!passes);
    assert_eq!((recalled(&mut table), table.needed_of(A, FILE)), (vec![A], Some((10..15).into())));

    table.shrunk(A, FILE, 0, only(20..22), NOW);
    assert_eq!(table.take_actions().passed, [claim]);
    assert_eq!(table.ranges_of(B, FILE), Some(&[10..20, 22..30].into_iter().collect()));
    assert_eq!(table.writer(FILE), None);
}

#[test]
fn a_further_writer_opens_the_file_once_the_lease_is_split() {
    let mut table = elected();
    table.assert_session(A, [(FILE, Kind::Write)], NOW);
    table.assert_session(B, [], NOW);
    table.assert_session(C, [], NOW);

    let (claim, passes) = table.see_rights(B, FILE, NOW);
    assert!(!passes && table.hides_rights(B, FILE));
    table.shrunk(A, FILE, 0, only(0..10), NOW);
    assert_eq!(table.take_actions().passed, [claim]);
    assert!(!table.hides_rights(B, FILE) && table.is_hidden(B, FILE));
}

#[test]
fn commits_and_other_ranges_recall_nothing() {
    let mut table = shared();
    assert!(table.claim(A, Intent::Commit, vec![FILE], NOW).1);
    assert!(table.claim(B, Intent::Commit, vec![FILE], NOW).1);
    assert!(share(&mut table, C, 20, 0).1);
    assert_eq!(recalled(&mut table), []);
}

#[test]
fn an_overlap_recalls_only_its_holder() {
    let mut table = shared();
    let (claim, _) = share(&mut table, C, 12, 0);
    assert_eq!(recalled(&mut table), [B]);

    // What it keeps is recalled again, and it cannot keep what it never had.
    table.shrunk(B, FILE, 0, only(12..13), NOW);
    assert_eq!(recalled(&mut table), [B]);
    table.shrunk(B, FILE, 0, only(0..1), NOW);
    assert_eq!(table.ranges_of(B, FILE), Some(&only(12..13)));
    assert_eq!((recalled(&mut table), table.needed_of(B, FILE)), (vec![B], None));

    table.returned(B, FILE, 0, Some(Kind::Read), NOW);
    assert_eq!((table.take_actions().passed, table.held(B, FILE)), (vec![claim], None));
}

#[test]
fn a_lease_is_split_only_on_request_and_within_the_limit() {
    let mut table = elected();
    table.assert_session(A, [(FILE, Kind::Write)], NOW);
    table.assert_session(B, [], NOW);
    table.assert_session(C, [], NOW);
    table.shrunk(A, FILE, 0, only(0..5), NOW);
    assert_eq!(table.writer(FILE), Some(A));

    share(&mut table, B, 10, 0);
    assert_eq!(recalled(&mut table), [A]);
    table.ranges.total = TOTAL_MAX;
    table.shrunk(A, FILE, 0, only(0..5), NOW);
    assert_eq!(
        (table.writer(FILE), recalled(&mut table), table.needed_of(A, FILE)),
        (Some(A), vec![A], None)
    );
}

#[test]
fn a_lease_outlasts_the_lost_grant_of_further_ranges() {
    let mut table = shared();
    assert!(share(&mut table, A, 30, 0).1);
    assert!(!share(&mut table, B, 0, 0).1);

    let later = Duration::from_secs(60);
    table.end_undelivered(later, later);
    assert_eq!(table.held(A, FILE), Some(Kind::Write));
    assert_eq!(table.overdue(later), [A].into());
}

#[test]
fn a_range_lease_keeps_its_write_hint() {
    let mut table = shared();
    let unused: Vec<_> = std::iter::from_fn(|| table.take_unused(100)).flatten().collect();
    assert!(unused.contains(&(C, Kind::Write, bucket_of(FILE))));
    assert!(!unused.contains(&(A, Kind::Write, bucket_of(FILE))));
}

#[test]
fn other_claims_recall_all_ranges() {
    for (intent, holders) in
        [(Intent::See, vec![A, B]), (Intent::Change, vec![B]), (Intent::Take(Kind::Read), vec![B])]
    {
        let mut table = shared();
        assert!(!table.claim(A, intent, vec![FILE], NOW).1);
        assert_eq!(recalled(&mut table), holders);
        assert_eq!(table.needed_of(B, FILE), None);
    }
}

#[test]
fn the_last_holder_gets_the_whole_file() {
    let mut table = shared();
    table.returned(B, FILE, 0, None, NOW);
    assert!(table.is_hidden(A, FILE));
    assert!(share(&mut table, A, 30, 0).1);
    assert_eq!((table.writer(FILE), table.ranges.total), (Some(A), 0));
}

#[test]
fn the_commit_of_an_ended_session_keeps_its_bytes() {
    let mut table = shared();
    let (commit, _) = table.claim(B, Intent::Commit, vec![FILE], NOW);
    table.end_session(B, NOW);
    let (claim, passes) = share(&mut table, A, 10, 0);
    assert!(!passes);

    table.end(commit, NOW);
    assert_eq!(table.take_actions().passed, [claim]);
}

#[test]
fn after_an_election_only_commits_pass_before_all_writers_are_back() {
    let mut table = elected();
    reclaim(&mut table, A, 0..10);
    assert!(table.claim(A, Intent::Commit, vec![FILE], NOW).1);
    assert!(!share(&mut table, A, 30, 0).1);

    reclaim(&mut table, B, 9..20);
    assert_eq!((recalled(&mut table), table.held(B, FILE)), (vec![B], None));
}
