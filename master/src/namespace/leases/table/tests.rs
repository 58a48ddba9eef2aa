//! Model tests of the lease table against three caching clients, one message at a time.

use super::claims::FEW_INODES;
use super::*;
use crate::state::lease_hints::{BUCKETS, INODES_PER_BUCKET, MANY_BUCKETS, bucket_of};
use proptest::prelude::*;
use std::collections::{HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

const SESSIONS: [SessionId; 3] = [SessionId(1), SessionId(2), SessionId(3)];
/// In two buckets.
const INOS: [InodeNo; 2] = [InodeNo(5), InodeNo(1000)];
const NOW: Duration = Duration::from_secs(1);

fn everywhere() -> LeaseHints {
    let mut notes = LeaseHints::default();
    for ino in INOS {
        notes.add(Kind::Read, bucket_of(ino));
        notes.add(Kind::Write, bucket_of(ino));
    }
    notes
}

fn table() -> LeaseTable {
    let mut leases = LeaseTable::new(1000, []);
    for session in SESSIONS {
        begin(&mut leases, session);
    }
    leases
}

fn begin(leases: &mut LeaseTable, session: SessionId) {
    leases.assert_session(session, [], NOW);
    for (ino, kind) in INOS.into_iter().flat_map(|ino| [(ino, Kind::Read), (ino, Kind::Write)]) {
        leases.record_hint(session, kind, bucket_of(ino), NOW);
    }
}

// ---- what single steps do ----

#[test]
fn readers_share_and_a_change_waits_until_they_have_given_back() {
    let mut leases = table();
    let [a, b, c] = SESSIONS;
    let [ino, _] = INOS;
    for session in [a, b] {
        assert!(leases.grant(session, ino, Kind::Read, leases.clock()));
        assert_eq!(leases.sent(session, &[ino]).1, [(ino, Kind::Read)]);
    }

    assert!(!leases.grant(a, ino, Kind::Read, leases.clock()), "it has one");
    assert!(!leases.grant(a, ino, Kind::Write, leases.clock()));
    let (change, passed) = leases.claim(c, Intent::Change, vec![ino], NOW);
    assert!(!passed);

    let recalls = leases.take_actions().recalls;
    assert_eq!(recalls.iter().map(|r| (r.session, r.keep)).collect::<Vec<_>>(), [(a, None), (b, None)]);
    assert!(!leases.grant(c, ino, Kind::Write, leases.clock()));
    leases.returned(a, ino, recalls[0].grant, None, NOW);
    assert!(!leases.grant(a, ino, Kind::Read, leases.clock()), "a change is under way");
    assert_eq!(leases.take_actions(), Actions::default());

    leases.returned(b, ino, recalls[1].grant, None, NOW);
    assert_eq!(leases.take_actions().passed, [change]);
    let before = leases.clock();
    leases.end(change, NOW);
    assert!(!leases.grant(a, ino, Kind::Read, before), "what was seen before is old");
    assert!(leases.grant(c, ino, Kind::Read, before), "its own change");
    assert!(leases.grant(a, ino, Kind::Read, leases.clock()));
}

#[test]
fn a_writer_is_recalled_while_its_changes_are_in_progress() {
    for (wanted, keep) in [(Kind::Read, Some(Kind::Read)), (Kind::Write, None)] {
        let mut leases = table();
        let [writer, other, _] = SESSIONS;
        let [ino, _] = INOS;
        assert!(leases.grant(writer, ino, Kind::Write, leases.clock()));
        let (grant, _) = leases.sent(writer, &[ino]);
        let (change, _) = leases.claim(writer, Intent::Change, vec![ino], NOW);

        let (take, _) = leases.claim(other, Intent::Take(wanted), vec![ino], NOW);
        assert_eq!(leases.take_actions().recalls, [Recall { session: writer, ino, grant, keep }]);
        leases.returned(writer, ino, grant, keep, NOW);
        assert_eq!(leases.take_actions(), Actions::default());

        leases.end(change, NOW);
        assert_eq!(leases.take_actions().passed, [take]);
    }
}

#[test]
fn no_return_examines_all_holders_of_an_inode() {
    let sessions = (10..5_010).map(SessionId);
    let [ino, _] = INOS;
    let mut leases = LeaseTable::new(10_000, sessions.clone().map(|session| (session, everywhere())));
    for session in sessions.clone() {
        leases.assert_session(session, [(ino, Kind::Read)], NOW);
    }

    let (change, _) = leases.claim(SESSIONS[0], Intent::Change, vec![ino], NOW);
    assert!(leases.take_actions().recalls.iter().map(|recall| recall.session).eq(sessions.clone()));
    for session in sessions {
        assert_eq!(leases.take_actions(), Actions::default());
        assert!(leases.nodes[&ino].leases.to_recall(Intent::Change).count() <= 6);
        leases.returned(session, ino, 0, None, NOW);
    }
    assert_eq!((leases.take_actions().passed, leases.total()), (vec![change], 0));
}

proptest! {
    #[test]
    fn a_batch_passes_with_its_last_lease_in_any_order(
        order in Just(Vec::from_iter(0..2 * FEW_INODES)).prop_shuffle(),
    ) {
        let mut leases = table();
        let [holder, reaper, _] = SESSIONS;
        let inos: Vec<_> = (INOS[0].get()..).take(order.len()).map(InodeNo).collect();
        assert!(inos.iter().all(|ino| leases.grant(holder, *ino, Kind::Read, leases.clock())));
        let (grant, _) = leases.sent(holder, &inos);
        let (batch, _) = leases.claim(reaper, Intent::Change, inos.clone(), NOW);
        assert_eq!(leases.take_actions().recalls.len(), inos.len());
        for at in order {
            assert_eq!(leases.take_actions(), Actions::default());
            leases.returned(holder, inos[at], grant, None, NOW);
        }
        assert_eq!(leases.take_actions().passed, [batch]);
    }
}

#[test]
fn a_look_leaves_the_writer_a_read_lease_and_a_flush_passes_those_who_wait_for_it() {
    let mut leases = table();
    let [a, b, c] = SESSIONS;
    let [ino, _] = INOS;
    let (_, passed) = leases.claim(a, Intent::Take(Kind::Write), vec![ino], NOW);
    assert!(passed && leases.writer(ino) == Some(a));

    let (look, passed) = leases.claim(b, Intent::See, vec![ino], NOW);
    assert!(!passed && leases.take_actions().recalls.is_empty(), "the holder does not know of its lease yet");
    let (grant, _) = leases.sent(a, &[ino]);
    assert_eq!(leases.take_actions().recalls, [Recall { session: a, ino, grant, keep: Some(Kind::Read) }]);

    let (take, passed) = leases.claim(c, Intent::Take(Kind::Write), vec![ino], NOW);
    assert!(!passed && leases.take_actions().recalls.is_empty(), "the query comes first");
    let (flush, passed) = leases.claim(a, Intent::Change, vec![ino], NOW);
    assert!(passed, "or nobody would ever go on");

    leases.end(flush, NOW);
    leases.returned(a, ino, grant, Some(Kind::Read), NOW);
    assert_eq!(leases.take_actions().passed, [look]);
    leases.returned(a, ino, grant, None, NOW);
    assert!(leases.take_actions().passed.is_empty(), "who asked has not looked yet");

    leases.end(look, NOW);
    assert_eq!(leases.take_actions().passed, [take]);
    assert_eq!((leases.writer(ino), leases.held(a, ino)), (Some(c), None));
}

#[test]
fn who_waits_is_not_overtaken() {
    let mut leases = table();
    let [a, b, c] = SESSIONS;
    let [ino, _] = INOS;
    let (first, _) = leases.claim(a, Intent::Change, vec![ino], NOW);
    let (take, passed) = leases.claim(b, Intent::Take(Kind::Read), vec![ino], NOW);
    assert!(!passed);

    let (second, passed) = leases.claim(c, Intent::Change, vec![ino], NOW);
    assert!(!passed, "changes without end would keep the reader waiting for ever");
    leases.end(first, NOW);
    assert_eq!(leases.take_actions().passed, [take]);

    let (grant, _) = leases.sent(b, &[ino]);
    assert_eq!(leases.take_actions().recalls.len(), 1);
    leases.returned(b, ino, grant, None, NOW);
    assert_eq!(leases.take_actions().passed, [second]);
}

#[test]
fn nobody_sees_what_a_lost_session_has_prepared_before_it_is_decided() {
    let mut leases = table();
    let [a, b, c] = SESSIONS;
    let [ino, other] = INOS;
    for ino in INOS {
        assert!(leases.grant(a, ino, Kind::Write, leases.clock()));
    }
    leases.sent(a, &INOS);

    let (look, passed) = leases.claim(b, Intent::See, vec![ino], NOW);
    assert!(!passed);
    leases.undecided(&[ino]);
    leases.end_session(a, NOW);
    assert!(leases.take_actions().passed.is_empty() && leases.is_hidden(c, ino));
    assert!(leases.grant(c, other, Kind::Write, leases.clock()), "all else is free");

    let (rename, passed) = leases.claim(c, Intent::Names, vec![ino], NOW);
    assert!(passed, "or a file whose replicas are gone could not be removed");
    leases.end(rename, NOW);

    let before = leases.clock();
    leases.decided(&[ino], NOW);
    assert_eq!(leases.take_actions().passed, [look]);
    leases.end(look, NOW);
    assert!(!leases.grant(b, ino, Kind::Read, before), "it may have changed");
    assert!(leases.grant(b, ino, Kind::Read, leases.clock()) && !leases.is_hidden(c, ino));
}

#[test]
fn an_old_return_does_not_end_a_new_lease() {
    let mut leases = table();
    let [a, ..] = SESSIONS;
    let [ino, _] = INOS;
    assert!(leases.grant(a, ino, Kind::Read, leases.clock()));
    let (first, _) = leases.sent(a, &[ino]);
    assert!(leases.grant(a, ino, Kind::Write, leases.clock()));
    let (second, grants) = leases.sent(a, &[ino]);
    assert_eq!(grants, [(ino, Kind::Write)]);
    leases.returned(a, ino, first, None, NOW);
    assert_eq!(leases.held(a, ino), Some(Kind::Write));
    leases.returned(a, ino, second, None, NOW);
    assert_eq!((leases.held(a, ino), leases.total(), leases.count(a)), (None, 0, 0));
    assert!(leases.nodes.is_empty());
}

#[test]
fn nothing_is_given_beyond_the_limit_nor_before_the_log_knows() {
    let mut leases = LeaseTable::new(1, []);
    let [a, b, _] = SESSIONS;
    let [ino, other] = INOS;
    leases.assert_session(a, [], NOW);
    assert!(!leases.grant(a, ino, Kind::Read, leases.clock()));
    let (take, passed) = leases.claim(a, Intent::Take(Kind::Read), vec![ino], NOW);
    assert!(!passed);
    assert_eq!(leases.take_actions().notes, [(a, Kind::Read, bucket_of(ino))]);
    leases.record_hint(a, Kind::Read, bucket_of(ino), NOW);
    assert_eq!(leases.take_actions().passed, [take]);
    assert!(!leases.grant(a, other, Kind::Read, leases.clock()), "the table is full");
    assert!(!leases.grant(b, ino, Kind::Read, leases.clock()), "it takes no leases");
}

#[test]
fn a_session_that_reads_many_buckets_gets_hints_for_whole_groups() {
    let mut leases = LeaseTable::new(9, []);
    let [a, ..] = SESSIONS;
    let far = InodeNo(INODES_PER_BUCKET * u64::from(BUCKETS - 1));
    leases.assert_session(a, [], NOW);

    for bucket in 0..MANY_BUCKETS {
        assert!(!leases.is_hinted(a, InodeNo(INODES_PER_BUCKET * u64::from(bucket)), Kind::Read));
        assert_eq!(leases.take_actions().notes, [(a, Kind::Read, bucket)]);
        leases.record_hint(a, Kind::Read, bucket, NOW);
    }

    assert!(!leases.is_hinted(a, far, Kind::Read));
    let notes = leases.take_actions().notes;
    assert!(notes.len() > 1 && notes.contains(&(a, Kind::Read, BUCKETS - 1)), "{notes:?}");
    leases.record_hint(a, Kind::Read, BUCKETS - 2, NOW);
    assert!(!leases.is_hinted(a, far, Kind::Read));
    assert_eq!(leases.take_actions().notes.len(), notes.len() - 1, "a delivered recall is not sent again");
    assert!(!leases.is_hinted(a, far, Kind::Write));
    assert_eq!(leases.take_actions().notes, [(a, Kind::Write, BUCKETS - 1)]);
}

#[test]
fn the_log_forgets_where_nothing_is_held_and_notes_it_before_the_next_lease() {
    let mut leases = table();
    let [a, ..] = SESSIONS;
    let [ino, other] = INOS;
    let [near, far] = INOS.map(bucket_of);
    assert!(leases.grant(a, ino, Kind::Write, leases.clock()));
    assert!(leases.grant(a, other, Kind::Read, leases.clock()));

    let (grant, _) = leases.sent(a, &INOS);
    let unused = |leases: &mut LeaseTable| {
        let mut all = Vec::new();
        while let Some(notes) = leases.take_unused(1) {
            all.extend(notes.into_iter().filter(|(session, ..)| *session == a));
        }
        all
    };
    assert_eq!(unused(&mut leases), [(a, Kind::Write, far)]);

    leases.returned(a, ino, grant, Some(Kind::Read), NOW);
    assert_eq!(unused(&mut leases), [(a, Kind::Write, near)]);
    leases.returned(a, other, grant, None, NOW);
    assert_eq!(unused(&mut leases), [(a, Kind::Read, far)]);
    assert!(!leases.grant(a, other, Kind::Read, leases.clock()));
    assert_eq!(leases.take_actions().notes, [(a, Kind::Read, far)]);

    leases.record_hint(a, Kind::Read, far, NOW);
    assert!(leases.grant(a, other, Kind::Read, leases.clock()));
    // A lease that is granted during the scan counts.
    leases.record_hint(a, Kind::Write, near, NOW);
    assert_eq!(leases.take_unused(1), Some(Vec::new()));
    assert!(leases.grant(a, ino, Kind::Write, leases.clock()));
    assert!(unused(&mut leases).is_empty());
}

#[test]
fn a_full_table_asks_everybody_for_a_part() {
    let mut leases = LeaseTable::new(100, []);
    for (session, count) in [(SESSIONS[0], 60), (SESSIONS[1], 30), (SESSIONS[2], 3)] {
        begin(&mut leases, session);
        assert!(leases.surplus().is_empty());
        for ino in (1..=count).map(InodeNo) {
            assert!(leases.grant(session, ino, Kind::Read, leases.clock()));
        }
    }
    assert_eq!(leases.surplus(), [(SESSIONS[0], 6), (SESSIONS[1], 3)]);
}

#[test]
fn after_an_election_only_what_a_silent_session_may_hold_waits_for_it() {
    let [a, b, c] = SESSIONS;
    let [ino, other] = INOS;
    let mut notes = LeaseHints::default();
    notes.add(Kind::Read, bucket_of(ino));

    let mut leases = LeaseTable::new(1000, [(a, notes), (c, LeaseHints::default())]);
    begin(&mut leases, b);
    leases.assert_session(b, [(other, Kind::Write)], NOW);
    assert_eq!(leases.take_actions().recalls.len(), 1, "it had no such lease");

    let (_, passed) = leases.claim(b, Intent::Change, vec![other], NOW);
    assert!(passed);
    let (_, passed) = leases.claim(b, Intent::See, vec![ino], NOW);
    assert!(passed, "nobody can have written there");

    let (change, passed) = leases.claim(b, Intent::Change, vec![ino], NOW);
    assert!(!passed);
    leases.assert_session(a, [(ino, Kind::Read), (other, Kind::Read)], NOW);

    let actions = leases.take_actions();
    assert!(actions.passed.is_empty());
    let recalled: Vec<InodeNo> = actions.recalls.iter().map(|recall| recall.ino).collect();
    assert_eq!(recalled, [other, ino], "one is being changed, one is to be changed");

    leases.end_session(a, NOW);
    assert_eq!(leases.take_actions().passed, [change]);
}

#[test]
fn a_session_that_does_not_give_back_is_overdue_unless_it_is_at_it() {
    let mut leases = table();
    let [a, b, _] = SESSIONS;
    let [ino, _] = INOS;
    assert!(leases.grant(a, ino, Kind::Write, leases.clock()));

    leases.sent(a, &[ino]);
    leases.claim(b, Intent::See, vec![ino], NOW);
    assert!(leases.overdue(NOW).is_empty());
    assert_eq!(leases.overdue(NOW * 2), BTreeSet::from([a]));

    leases.progress(a, ino, NOW * 2);
    assert!(leases.overdue(NOW * 2).is_empty());
    let (flush, passed) = leases.claim(a, Intent::Change, vec![ino], NOW * 2);
    assert!(passed && leases.overdue(NOW * 9).is_empty(), "the log takes its time");

    leases.end(flush, NOW * 9);
    assert!(leases.overdue(NOW * 9).is_empty());
    assert_eq!(leases.overdue(NOW * 10), BTreeSet::from([a]));
}

#[test]
fn a_writer_flushes_although_a_silent_session_may_hold_something_near() {
    let [a, b, c] = SESSIONS;
    let [ino, _] = INOS;
    let mut near = LeaseHints::default();
    near.add(Kind::Read, bucket_of(ino));

    let mut leases = LeaseTable::new(1000, [(a, everywhere()), (c, near)]);
    leases.assert_session(a, [(ino, Kind::Write)], NOW);
    let (change, passed) = leases.claim(b, Intent::Change, vec![ino], NOW);
    assert!(!passed && leases.take_actions().recalls.len() == 1);

    let (flush, passed) = leases.claim(a, Intent::Change, vec![ino], NOW);
    assert!(passed, "nobody else can hold anything where it writes");
    leases.end(flush, NOW);
    leases.returned(a, ino, 0, None, NOW);
    assert!(leases.take_actions().passed.is_empty(), "it may have read the same before");

    leases.end_session(c, NOW);
    assert_eq!(leases.take_actions().passed, [change]);
}

#[test]
fn those_who_flush_before_they_give_back_do_not_wait_for_each_other() {
    let mut leases = table();
    let [a, b, c] = SESSIONS;
    let [ino, _] = INOS;
    let mut grants = Vec::new();
    for session in [a, b] {
        assert!(leases.grant(session, ino, Kind::Read, leases.clock()));
        grants.push(leases.sent(session, &[ino]).0);
    }

    let (change, _) = leases.claim(c, Intent::Change, vec![ino], NOW);
    leases.flushing(a, ino, grants[0], NOW);
    let (flush, passed) = leases.claim(a, Intent::Change, vec![ino], NOW);
    assert!(!passed, "the other one may still rely on its lease");

    let (other, passed) = leases.claim(b, Intent::Change, vec![ino], NOW);
    assert!(!passed);
    assert!(leases.take_actions().passed.is_empty());
    leases.flushing(b, ino, grants[1], NOW);
    assert_eq!(leases.take_actions().passed, [flush, other]);

    for (session, grant, flush) in [(a, grants[0], flush), (b, grants[1], other)] {
        assert!(leases.take_actions().passed.is_empty(), "both come before what is to be made way for");
        leases.end(flush, NOW);
        leases.returned(session, ino, grant, None, NOW);
    }
    assert_eq!(leases.take_actions().passed, [change]);
}

#[test]
fn an_undelivered_lease_does_not_block_others_for_ever() {
    let mut leases = table();
    let [a, b, _] = SESSIONS;
    let [ino, _] = INOS;
    assert!(leases.grant(a, ino, Kind::Read, leases.clock()));
    let (change, passed) = leases.claim(b, Intent::Change, vec![ino], NOW);
    assert!(!passed);
    leases.end_undelivered(NOW, NOW);
    assert!(leases.take_actions().passed.is_empty(), "the answer may be on its way");
    leases.end_undelivered(NOW * 2, NOW * 2);
    assert_eq!(leases.take_actions().passed, [change]);
    assert_eq!(leases.sent(a, &[ino]).1, [], "too late");
}

#[test]
fn a_reclaim_of_a_weaker_lease_unblocks_queries() {
    let mut leases = table();
    let [a, b, _] = SESSIONS;
    let [ino, _] = INOS;
    assert!(leases.grant(a, ino, Kind::Read, leases.clock()));

    leases.sent(a, &[ino]);
    assert!(leases.grant(a, ino, Kind::Write, leases.clock()));
    leases.sent(a, &[ino]);

    let (query_claim, passed) = leases.claim(b, Intent::See, vec![ino], NOW);
    assert!(!passed, "somebody may write");
    drop(leases.take_actions());
    leases.assert_session(a, [(ino, Kind::Read)], NOW);

    let actions = leases.take_actions();
    assert_eq!((actions.passed, actions.recalls), (vec![query_claim], vec![]), "the grant to write was lost");
    assert!(leases.overdue(NOW * 2).is_empty());
}

#[test]
fn a_running_query_does_not_cost_a_reader_its_lease_after_an_election() {
    let [a, b, c] = SESSIONS;
    let [ino, _] = INOS;
    let mut reads = LeaseHints::default();
    reads.add(Kind::Read, bucket_of(ino));
    let mut leases = LeaseTable::new(1000, [(a, everywhere()), (b, reads)]);
    begin(&mut leases, c);
    let (query_claim, passed) = leases.claim(c, Intent::See, vec![ino], NOW);
    assert!(!passed, "somebody may write");
    leases.assert_session(a, [], NOW);
    assert_eq!(leases.take_actions().passed, [query_claim]);
    leases.assert_session(b, [(ino, Kind::Read)], NOW);
    assert_eq!((leases.take_actions().recalls, leases.held(b, ino)), (vec![], Some(Kind::Read)));
    assert!(!leases.claim(c, Intent::Change, vec![ino], NOW).1, "somebody caches it");
}

/// What a lease costs, with one holder an inode: the hash table grows by doubling and is at least 7/16 full,
/// the set of a session's inodes at least half, and an allocation takes 16 bytes more at most.
#[test]
fn size() {
    let node = size_of::<(InodeNo, Node)>() + 1;
    let table = node * 16 / 7;
    let entry = size_of::<Lease>() + 16;
    let index = size_of::<InodeNo>() * 2;
    assert!(table + entry + index <= 2 * BYTES_PER_LEASE, "{table} + {entry} + {index}");
}

// ---- any number of steps, in any order ----

#[derive(Clone, Debug)]
enum Step {
    /// A query: reads the state, and is granted a lease if possible.
    Ask(usize, usize, Kind),
    /// Makes a claim on one inode or both.
    Claim(usize, Intent, bool, bool),
    /// A change that has passed is applied, or anything else that waits is given up.
    End(usize),
    /// The oldest message to a client arrives.
    Deliver(usize),
    /// A client returns a lease, recalled or not.
    Return(usize, usize, bool),
    /// A client invalidates its cache of a recalled inode, and flushes before it returns the lease.
    Flush(usize, usize),
    /// A client's stream breaks: messages are lost, and it reclaims its leases.
    Reattach(usize),
    /// A client is gone for good, and comes back as if new.
    Expire(usize),
    /// Scans this many leases for unused hints.
    Forget(usize),
    /// Another leader.
    Elect,
}

#[derive(Clone, Debug, Hash)]
enum Message {
    Grants(u64, Vec<(InodeNo, Kind, u64)>),
    Recall(Recall),
}

#[derive(Clone, Debug, Hash)]
struct Belief {
    kind: Kind,
    grant: u64,
    /// The version of the inode in its cache.
    version: u64,
    recalled: Option<Option<Kind>>,
    /// The cache is invalidated, but the lease is not returned yet.
    flushing: bool,
}

/// The master, its clients and the messages between them.
#[derive(Clone)]
struct World {
    leases: LeaseTable,
    /// The lease hints in the log, for each session.
    log: Vec<LeaseHints>,
    /// How often each inode was changed, and what each session did not see of it.
    versions: BTreeMap<InodeNo, u64>,
    beliefs: Vec<BTreeMap<InodeNo, Belief>>,
    inbox: Vec<VecDeque<Message>>,
    attached: Vec<bool>,
    /// Claims: who, what, on what, whether it has passed.
    claims: BTreeMap<ClaimId, (usize, Intent, Vec<InodeNo>, bool)>,
}

impl World {
    fn new() -> Self {
        Self {
            leases: table(),
            log: vec![everywhere(); 3],
            versions: INOS.iter().map(|ino| (*ino, 0)).collect(),
            beliefs: vec![BTreeMap::new(); 3],
            inbox: vec![VecDeque::new(); 3],
            attached: vec![true; 3],
            claims: BTreeMap::new(),
        }
    }

    fn act(&mut self) {
        loop {
            let actions = self.leases.take_actions();
            if actions == Actions::default() {
                return;
            }

            for (session, kind, bucket) in actions.notes {
                self.log[client(session)].add(kind, bucket);
                self.leases.record_hint(session, kind, bucket, NOW);
            }
            for id in actions.passed {
                self.passed(id);
            }

            for recall in actions.recalls {
                self.inbox[client(recall.session)].push_back(Message::Recall(recall));
            }
        }
    }

    fn passed(&mut self, id: ClaimId) {
        let (who, intent, inos, passed) = self.claims.get_mut(&id).expect("only claims that were made pass");
        assert!(!*passed, "passed twice");
        *passed = true;
        let who = *who;
        let intent = *intent;
        let inos = inos.clone();
        if !self.leases.is_claim(id) {
            self.claims.remove(&id);
        }
        if matches!(intent, Intent::Take(_)) {
            self.send(who, &inos);
        }
    }

    /// Sends grants with what the state says now.
    fn send(&mut self, who: usize, inos: &[InodeNo]) {
        let (number, grants) = self.leases.sent(SESSIONS[who], inos);
        let grants = grants.into_iter().map(|(ino, kind)| (ino, kind, self.versions[&ino])).collect();
        self.inbox[who].push_back(Message::Grants(number, grants));
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Ask(who, ino, kind) => {
                let seen = self.leases.clock();
                if self.attached[who] && self.leases.grant(SESSIONS[who], INOS[ino], kind, seen) {
                    self.act();
                    self.send(who, &[INOS[ino]]);
                }
            }
            Step::Claim(who, intent, first, second) if self.attached[who] && self.claims.len() < 6 => {
                let chosen = |both: bool, one: bool| match (both, one) {
                    (true, _) if intent == Intent::Change => INOS.to_vec(),
                    (_, true) => vec![INOS[0]],
                    (_, false) => vec![INOS[1]],
                };

                let inos = chosen(first, second);
                let (id, passed) = self.leases.claim(SESSIONS[who], intent, inos.clone(), NOW);
                self.claims.insert(id, (who, intent, inos, false));
                if passed {
                    self.passed(id);
                }
            }
            Step::End(which) => {
                let Some(id) = self.claims.keys().nth(which).copied() else { return };
                let (who, intent, inos, passed) = self.claims.remove(&id).expect("just found");
                if intent == Intent::See && passed {
                    for ino in &inos {
                        assert!(!self.leases.is_hidden(SESSIONS[who], *ino), "asked, and not answered");
                    }
                }

                if intent == Intent::Change && passed {
                    for ino in inos {
                        *self.versions.get_mut(&ino).expect("known") += 1;
                        // The client that makes the change updates its own cache, if it has one.
                        if let Some(belief) = self.beliefs[who].get_mut(&ino) {
                            belief.version += 1;
                        }
                        for message in &mut self.inbox[who] {
                            if let Message::Grants(_, grants) = message {
                                let same = grants.iter_mut().filter(|grant| grant.0 == ino);
                                same.for_each(|grant| grant.2 += 1);
                            }
                        }
                    }
                }

                self.leases.end(id, NOW);
            }
            Step::Deliver(who) => match self.inbox[who].pop_front() {
                Some(Message::Grants(grant, grants)) => {
                    for (ino, kind, version) in grants {
                        self.beliefs[who]
                            .insert(ino, Belief { kind, grant, version, recalled: None, flushing: false });
                    }
                }
                Some(Message::Recall(recall)) => {
                    let belief = self.beliefs[who].get_mut(&recall.ino);
                    if let Some(belief) = belief.filter(|belief| belief.grant == recall.grant) {
                        belief.recalled = Some(recall.keep);
                    }
                }
                None => {}
            },
            Step::Return(who, ino, unasked) => {
                let ino = INOS[ino];
                let Some(belief) = self.beliefs[who].get_mut(&ino) else { return };
                if !self.attached[who] || (belief.recalled.is_none() && !unasked) {
                    return;
                }

                let grant = belief.grant;
                let keep = belief.recalled.take().flatten();
                match keep {
                    Some(keep) => belief.kind = belief.kind.min(keep),
                    None => drop(self.beliefs[who].remove(&ino)),
                }
                self.leases.returned(SESSIONS[who], ino, grant, keep, NOW);
            }
            Step::Flush(who, ino) => {
                let ino = INOS[ino];
                let belief = self.beliefs[who].get_mut(&ino);
                let asked = |belief: &&mut Belief| belief.recalled == Some(None) && belief.kind == Kind::Read;
                if let Some(belief) = belief.filter(asked).filter(|_| self.attached[who]) {
                    belief.flushing = true;
                    self.leases.flushing(SESSIONS[who], ino, belief.grant, NOW);
                }
            }
            Step::Reattach(who) => self.reattach(who),
            Step::Expire(who) => {
                self.beliefs[who].clear();
                self.inbox[who].clear();
                self.attached[who] = true;
                self.claims.retain(|_, (of, _, _, passed)| *of != who || *passed);
                self.leases.end_session(SESSIONS[who], NOW);
                begin(&mut self.leases, SESSIONS[who]);
                self.log[who] = everywhere();
            }
            Step::Forget(most) => {
                for (session, kind, bucket) in self.leases.take_unused(most).into_iter().flatten() {
                    self.log[client(session)].remove(kind, bucket);
                }
            }
            Step::Elect => {
                self.leases = LeaseTable::new(1000, SESSIONS.into_iter().zip(self.log.iter().cloned()));
                self.claims.clear();
                self.attached = vec![false; 3];
            }
            Step::Claim(..) => {}
        }

        self.act();
    }

    fn reattach(&mut self, who: usize) {
        self.inbox[who].clear();
        self.attached[who] = true;
        // The client resends its unanswered requests.
        let waiting = self
            .claims
            .iter()
            .filter(|(_, (of, intent, _, passed))| *of == who && !(*passed && *intent == Intent::Change));
        for id in waiting.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.claims.remove(&id);
            self.leases.end(id, NOW);
        }

        self.act();
        self.inbox[who].clear();
        self.beliefs[who].retain(|_, belief| !belief.flushing);

        let held: Vec<(InodeNo, Kind)> = self.beliefs[who].iter().map(|(ino, b)| (*ino, b.kind)).collect();
        self.beliefs[who].values_mut().for_each(|belief| (belief.grant, belief.recalled) = (0, None));
        self.leases.assert_session(SESSIONS[who], held, NOW);
    }

    fn check(&self) {
        for ino in INOS {
            let assumed = |who: usize| self.beliefs[who].get(&ino).filter(|belief| !belief.flushing);
            let assumed_holders: Vec<(usize, &Belief)> =
                (0..3).filter_map(|who| assumed(who).map(|belief| (who, belief))).collect();
            if assumed_holders.iter().any(|(_, belief)| belief.kind == Kind::Write) {
                assert_eq!(assumed_holders.len(), 1, "a write lease is not exclusive: {assumed_holders:?}");
            }
            for (who, belief) in &assumed_holders {
                assert_eq!(belief.version, self.versions[&ino], "client {who} caches what is old");
                let noted = |kind: Kind| self.log[*who].of(kind).has(bucket_of(ino));
                assert!(
                    noted(Kind::Write) || (noted(Kind::Read) && belief.kind == Kind::Read),
                    "a new leader would not wait for client {who}"
                );
            }

            for (who, intent, inos, passed) in self.claims.values() {
                let others = assumed_holders.iter().any(|(other, _)| other != who);
                assert!(
                    !(*passed && *intent == Intent::Change && inos.contains(&ino) && others),
                    "a change passes while somebody caches the inode"
                );
            }
        }

        self.check_parking();

        let total: usize = self.leases.nodes.values().map(|node| node.leases.len()).sum();
        assert_eq!(total, self.leases.total());
        assert_eq!(total, SESSIONS.iter().map(|session| self.leases.count(*session)).sum::<usize>());
        for (session, ino) in self.leases.recalled.keys() {
            assert!(self.leases.lease(*session, *ino).is_some(), "recalled from somebody who has nothing");
        }
        for (session, ino) in SESSIONS.into_iter().flat_map(|session| INOS.map(|ino| (session, ino))) {
            let (_, passes) = self.leases.clone().claim(session, Intent::See, vec![ino], NOW);
            assert_eq!(passes, !self.leases.is_hidden(session, ino), "who need not wait finds an answer");
        }
    }

    /// No parked claim could pass.
    fn check_parking(&self) {
        let contended = INOS
            .into_iter()
            .filter(|ino| self.claims.values().any(|(_, _, inos, passed)| !passed && inos.contains(ino)));
        assert!(contended.eq(self.leases.contended.iter().copied()));
        if !self.leases.nodes.values().any(|node| node.claims.has_parked()) {
            return;
        }

        let mut parked = self.leases.clone();
        let mut woken = self.leases.clone();
        for node in woken.nodes.values_mut() {
            self.claims.keys().for_each(|id| node.claims.wake(*id));
        }
        let [parked, woken] = [&mut parked, &mut woken].map(|leases| {
            INOS.into_iter().for_each(|ino| leases.settle(ino, NOW));
            BTreeSet::from_iter(leases.take_actions().passed)
        });
        assert_eq!(parked, woken);
    }

    /// Every client obeys its recalls. Then no claim may be left waiting.
    fn finish(&mut self) {
        for who in 0..3 {
            if !self.attached[who] {
                self.step(&Step::Reattach(who));
            }
        }

        for _ in 0..200 {
            for who in 0..3 {
                while !self.inbox[who].is_empty() {
                    self.step(&Step::Deliver(who));
                    self.check();
                }
                for ino in 0..2 {
                    self.step(&Step::Return(who, ino, false));
                    self.check();
                }
            }

            match self.claims.values().position(|(_, _, _, passed)| *passed) {
                Some(at) => self.step(&Step::End(at)),
                None if self.claims.is_empty() && self.inbox.iter().all(VecDeque::is_empty) => return,
                None => {}
            }
            self.check();
        }

        panic!("some wait for ever: {:?}", self.claims);
    }

    /// Everything that decides what can happen next.
    fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        let claims: Vec<_> = self.claims.iter().collect();
        let nodes: Vec<_> = INOS.iter().map(|ino| self.leases.nodes.get(ino)).collect();
        format!("{nodes:?}{:?}{:?}", self.leases.recalled, self.leases.unclaimed.keys()).hash(&mut hasher);
        format!("{claims:?}").hash(&mut hasher);
        (&self.beliefs, &self.inbox, &self.attached).hash(&mut hasher);
        hasher.finish()
    }
}

fn client(session: SessionId) -> usize {
    SESSIONS.iter().position(|other| *other == session).expect("one of them")
}

fn intent() -> impl Strategy<Value = Intent> {
    prop_oneof![
        2 => Just(Intent::Change),
        1 => Just(Intent::See),
        1 => Just(Intent::Take(Kind::Read)),
        1 => Just(Intent::Take(Kind::Write)),
    ]
}

fn kind() -> impl Strategy<Value = Kind> {
    prop_oneof![2 => Just(Kind::Read), 1 => Just(Kind::Write)]
}

fn steps() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..3_usize, 0..2_usize, kind()).prop_map(|(who, ino, kind)| Step::Ask(who, ino, kind)),
        6 => (0..3_usize, intent(), any::<bool>(), any::<bool>())
            .prop_map(|(who, intent, both, one)| Step::Claim(who, intent, both, one)),
        5 => (0..6_usize).prop_map(Step::End),
        9 => (0..3_usize).prop_map(Step::Deliver),
        7 => (0..3_usize, 0..2_usize, prop::bool::weighted(0.2))
            .prop_map(|(who, ino, unasked)| Step::Return(who, ino, unasked)),
        2 => (0..3_usize, 0..2_usize).prop_map(|(who, ino)| Step::Flush(who, ino)),
        1 => (0..3_usize).prop_map(Step::Reattach),
        1 => (0..3_usize).prop_map(Step::Expire),
        4 => (1..3_usize).prop_map(Step::Forget),
        1 => Just(Step::Elect),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(600))]
    #[test]
    fn nobody_caches_what_is_old_and_nobody_waits_for_ever(steps in prop::collection::vec(steps(), 1..120)) {
        let mut world = World::new();
        for step in &steps {
            world.step(step);
            world.check();
        }
        world.finish();
    }
}

/// Every order of a few steps, without crashes: every state that is reached is checked and brought to its
/// end.
#[test]
fn every_short_interleaving_of_three_clients_and_two_inodes() {
    let mut all = Vec::new();
    for who in 0..3 {
        for ino in 0..2 {
            all.push(Step::Ask(who, ino, Kind::Read));
            all.push(Step::Claim(who, Intent::Take(Kind::Write), false, ino == 0));
            all.push(Step::Return(who, ino, false));
        }
        all.push(Step::Claim(who, Intent::Change, true, true));
        all.push(Step::Claim(who, Intent::See, false, true));
        all.push(Step::Deliver(who));
    }

    all.extend((0..2).map(Step::End));
    let mut seen = HashSet::new();
    let mut paths: Vec<Vec<Step>> = vec![Vec::new()];
    let replay = |path: &[Step]| {
        let mut world = World::new();
        path.iter().for_each(|step| world.step(step));
        world
    };

    let is_short = std::env::var("DFS_TEST_SIZE").is_ok_and(|size| size == "short");
    let (depth, fewest_states) = if is_short { (3, 500) } else { (4, 5_000) };
    for _ in 0..depth {
        let mut longer = Vec::new();
        for path in &paths {
            let reached = replay(path);
            for step in &all {
                let mut world = reached.clone();
                world.step(step);
                world.check();
                if seen.insert(world.fingerprint()) {
                    longer.push([path.as_slice(), std::slice::from_ref(step)].concat());
                    world.finish();
                }
            }
        }

        paths = longer;
    }

    assert!(seen.len() > fewest_states, "only {} states", seen.len());
}

impl LeaseTable {
    /// [`LeaseTable::assert_leases`] without range leases.
    pub(super) fn assert_session(
        &mut self,
        session: SessionId,
        held: impl IntoIterator<Item = (InodeNo, Kind)>,
        now: Duration,
    ) {
        let held = held.into_iter().map(|(ino, kind)| Asserted { ino, kind, ranges: None });
        self.assert_leases(session, held.collect(), now);
    }
}
