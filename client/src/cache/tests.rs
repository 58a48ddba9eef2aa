//! Tests of the metadata cache.

use super::*;
use dfs_proto::v1::{DirPage, Timestamp, TouchItem};
use std::pin::pin;

use crate::leases::Kind;
use crate::leases::testing::{SEEN, TestClock, leases};
use dfs_env::Clock;

fn attr(ino: u64, version: u64) -> Attr {
    Attr { ino, version, ..Attr::default() }
}

/// A ticket for a response that the master read when it granted the test leases.
fn fresh(cache: &Cache) -> Ticket {
    cache.ticket().at(Some(SEEN))
}

fn cache(inos: &[u64]) -> (Arc<Cache>, Arc<Leases>, Arc<TestClock>) {
    let (leases, clock) = leases();
    for ino in inos {
        leases.granted(InodeNo(*ino), Kind::Read, 1, SEEN);
    }
    (Arc::new(Cache::new(Arc::clone(&leases), 64, Some([7; 16]))), leases, clock)
}

#[tokio::test]
async fn a_waiter_resumes_when_its_version_or_a_later_one_is_cached() {
    let (cache, ..) = cache(&[7]);
    let waits = cache.knows(InodeNo(7), 5);
    let mut waits = pin!(waits);
    for (ino, version) in [(7, 4), (8, 5)] {
        cache.put_attr(&fresh(&cache), &attr(ino, version));
        assert!(futures::poll!(&mut waits).is_pending(), "version {version} of {ino}");
    }
    cache.learn(&fresh(&cache), &attr(7, 6));
    assert!(futures::poll!(&mut waits).is_ready());
    assert!(futures::poll!(pin!(cache.knows(InodeNo(7), 6))).is_ready(), "known already");
    assert_eq!(cache.learned.waiting.load(Ordering::SeqCst), 0);
}

#[test]
fn a_response_is_valid_under_its_lease_and_never_replaces_a_later_version() {
    let (cache, leases, clock) = cache(&[7]);
    let ino = InodeNo(7);
    cache.put_attr(&fresh(&cache), &attr(7, 5));
    clock.pass(Duration::from_secs(4));
    assert_eq!(cache.attr(ino).map(|(a, left)| (a.version, left.as_secs())), Some((5, 14)));

    cache.put_attr(&fresh(&cache), &attr(7, 4));
    assert_eq!(cache.attr(ino).map(|(a, _)| a.version), Some(5));
    clock.pass(Duration::from_secs(14));
    assert!(cache.attr(ino).is_none(), "the master may have given the session up");

    leases.confirmed(clock.boot(), Duration::from_secs(20));
    assert!(cache.attr(ino).is_some());
    let changing = fresh(&cache);
    assert_eq!(leases.recalled(ino, 1, None), Ok(Kind::Read));
    assert!(cache.attr(ino).is_none());
    assert_eq!(leases.finish_return(ino, leases.tenure(ino), None, || true), Ok(Some(1)));

    let later = Seen { clock: SEEN.clock + 1, ..SEEN };
    leases.granted(ino, Kind::Read, 2, later);
    assert!(cache.attr(ino).is_none(), "what was learned under another lease");
    cache.learn(&changing, &attr(7, 6));
    assert!(cache.attr(ino).is_none(), "somebody else may have changed it since");

    cache.put_attr(&fresh(&cache), &attr(7, 6));
    assert!(cache.attr(ino).is_none(), "asked after the lease began, and seen before");
    cache.learn(&cache.ticket(), &attr(7, 6));
    assert!(cache.attr(ino).is_none(), "an answer that is not to be kept");

    cache.learn(&cache.ticket().at(Some(later)), &attr(7, 7));
    assert!(cache.attr(ino).is_some());
    let _asserted = leases.assert(Seen { stream: SEEN.stream + 1, clock: 0 });
    assert!(cache.attr(ino).is_some(), "the lease goes on");

    cache.put_attr(&cache.ticket().at(Some(later)), &attr(7, 8));
    assert!(
        cache.attr(ino).is_none(),
        "an answer from another stream than the one the lease was asserted on"
    );

    cache.put_attr(&cache.ticket().at(Some(Seen { stream: SEEN.stream + 1, clock: 1 })), &attr(7, 8));
    assert!(cache.attr(ino).is_some());
    cache.put_attr(&fresh(&cache), &attr(7, 4));
    assert_eq!(cache.attr(ino).map(|(a, _)| a.version), Some(8), "an old version does not come back");

    cache.put_attr(&fresh(&cache), &attr(8, 1));
    assert!(cache.attr(InodeNo(8)).is_none(), "nothing is believed without a lease");
}

#[test]
fn a_query_sent_before_an_own_mutation_ended_is_not_cached() {
    let (cache, ..) = cache(&[1]);
    let dir = InodeNo(1);
    let before = fresh(&cache);
    cache.changed(dir);

    let between = fresh(&cache);
    cache.set_name(&before, dir, b"a", None);
    for ticket in [before, between] {
        cache.put_name(&ticket, dir, b"a", Some(InodeNo(9)));
        assert_eq!(cache.name(dir, b"a").map(|(ino, _)| ino), Some(None));
        cache.put_attr(&ticket, &attr(1, 1));
        assert!(cache.attr(dir).is_none());
    }

    cache.put_name(&fresh(&cache), dir, b"a", Some(InodeNo(10)));
    assert_eq!(cache.name(dir, b"a").map(|(ino, _)| ino), Some(Some(InodeNo(10))));
    cache.forget_name(dir, b"a");
    assert!(cache.name(dir, b"a").is_none());
}

#[test]
fn an_own_change_overtakes_an_answer_that_waits_for_its_place() {
    let (cache, ..) = cache(&[1]);
    let dir = InodeNo(1);
    let ticket = fresh(&cache);
    std::thread::scope(|scope| {
        let names = cache.name_shard(dir, b"a");
        let attrs = cache.attr_shard(dir);
        scope.spawn(|| cache.put_name(&ticket, dir, b"a", Some(InodeNo(9))));
        scope.spawn(|| cache.put_attr(&ticket, &attr(1, 1)));
        // Let both threads reach the locks.
        std::thread::sleep(Duration::from_millis(50));
        cache.changed(dir);
        drop((names, attrs));
    });

    assert!(cache.name(dir, b"a").is_none() && cache.attr(dir).is_none());
}

#[test]
fn a_page_is_valid_until_the_directory_changes() {
    let (cache, leases, _) = cache(&[1]);
    let dir = InodeNo(1);
    let page = DirPage { end: true, ..DirPage::default() };
    let keep = |ticket: &Ticket| {
        cache.put_page(ticket, dir, 0, &page);
        cache.page(dir, 0, 10).is_some()
    };
    assert!(!keep(&fresh(&cache)), "nobody knows which version it is of");

    cache.learn(&fresh(&cache), &attr(1, 4));
    let before = fresh(&cache);
    assert!(keep(&before) && cache.page(dir, 7, 10).is_some(), "all of it");
    cache.changed(dir);
    cache.changed_names(dir);
    assert!(cache.page(dir, 0, 10).is_none() && !keep(&before), "an own change");
    assert!(keep(&fresh(&cache)));

    let mut change = MutationGuard::begin(&cache, Touched::name(dir, b"a"));
    assert!(cache.page(dir, 0, 10).is_none());
    change.answered = true;
    drop(change);
    assert!(cache.page(dir, 0, 10).is_some());
    assert!(leases.recalled(dir, 1, None).is_ok());
    assert!(cache.page(dir, 0, 10).is_none(), "somebody else's");
}

#[test]
fn entries_that_an_in_flight_mutation_touches_are_bypassed() {
    let (cache, _, clock) = cache(&[1, 7]);
    let dir = InodeNo(1);
    let ino = InodeNo(7);
    for ino in [1, 7] {
        cache.put_attr(&fresh(&cache), &attr(ino, 1));
    }
    for name in [b"a", b"b"] {
        cache.put_name(&fresh(&cache), dir, name, Some(ino));
    }

    let mut change = MutationGuard::begin(&cache, Touched::name(dir, b"a").and(Some(ino)));
    assert!(cache.attr(dir).is_none() && cache.attr(ino).is_none() && cache.name(dir, b"a").is_none());
    assert!(cache.name(dir, b"b").is_some(), "others in the directory are what they were");
    change.answered = true;
    drop(change);
    assert!(cache.attr(dir).is_some() && cache.name(dir, b"a").is_some());
    drop(MutationGuard::begin(&cache, Touched::inode(ino)));
    clock.pass(Duration::from_secs(5));
    assert!(cache.attr(ino).is_none(), "it may still happen");
}

#[test]
fn a_directory_follows_own_changes_unless_their_order_is_unclear() {
    let (cache, ..) = cache(&[1]);
    let dir = InodeNo(1);
    let at = |seconds| Some(Timestamp { seconds, nanos: 0 });
    cache.learn(&fresh(&cache), &Attr { size: 4, nlink: 3, mtime: at(10), ctime: at(10), ..attr(1, 5) });
    cache.dir_changed(dir, at(12), 1, 1);
    let (known, _) = cache.attr(dir).expect("still known");
    assert_eq!((known.size, known.nlink, known.version, known.mtime), (5, 4, 6, at(12)));
    // Applied before the previous mutation, but answered after it.
    cache.dir_changed(dir, at(11), 1, 0);
    assert!(cache.attr(dir).is_none());
    cache.accessed(&TouchItem { ino: 1, atime: at(20), found: None });
    assert_eq!(cache.last_attr(dir).and_then(|attr| attr.atime), at(20));
}

#[test]
fn names_change_after_bytes_whose_commit_is_answered_later() {
    let (cache, leases, clock) = cache(&[]);
    let ino = InodeNo(7);
    leases.granted(ino, Kind::Write, 1, SEEN);

    let cached = || cache.attr(ino).map(|(attr, _)| (attr.size, attr.nlink, attr.version));
    let gains_name = |attr: &mut Attr| (attr.nlink, attr.version) = (attr.nlink + 1, attr.version + 1);
    let answer = |size, nlink, version| {
        cache.committed(&fresh(&cache), &Attr { size, nlink, ..attr(7, version) });
    };
    let before = Attr { nlink: 1, ..attr(7, 5) };
    cache.learn(&fresh(&cache), &before);

    let linked = cache.apply_local_after_data(&before, Some(QueuePosition(1)), gains_name);
    cache.apply_local_after_data(&linked, Some(QueuePosition(2)), gains_name);
    assert_eq!(cached(), Some((0, 3, 7)));

    // The data may take more than one commit.
    answer(100, 1, 6);
    assert_eq!(cached(), Some((100, 3, 8)));
    answer(200, 1, 7);
    assert_eq!(cached(), Some((200, 3, 9)));

    let _lost = leases.end();
    assert_eq!(leases.lost_at(ino), Some(7), "both names are to come");
    leases.settle_lost(ino, 7);
    leases.confirmed(clock.boot(), Duration::from_secs(20));
    leases.granted(ino, Kind::Write, 1, SEEN);
    cache.names_follow(ino, QueuePosition(1), true);
    answer(300, 2, 9);
    assert_eq!(cached(), Some((300, 3, 10)));

    cache.names_follow(ino, QueuePosition(2), true);
    answer(400, 3, 11);
    assert_eq!(cached(), Some((400, 3, 11)));

    // A commit response arrives during the name change.
    let before = cache.last_attr(ino).expect("known");
    answer(500, 3, 12);
    cache.apply_local_after_data(&before, Some(QueuePosition(3)), gains_name);
    assert_eq!(cached(), Some((500, 4, 13)));

    // The prediction was wrong, so the link count must be queried again.
    cache.disown_attr(ino);
    answer(600, 3, 13);
    assert_eq!(cached(), None);
}

#[test]
fn a_late_commit_response_does_not_undo_a_change_that_was_answered_first() {
    let (cache, leases, _clock) = cache(&[]);
    let ino = InodeNo(7);
    leases.granted(ino, Kind::Write, 1, SEEN);
    let created = Attr { nlink: 1, ..attr(7, 1) };
    cache.learn(&fresh(&cache), &created);

    // A link is sent with the commit. A new ACL waits for that link, but not for the commit's response.
    cache
        .apply_local_after_data(&created, Some(QueuePosition(1)), |attr| (attr.nlink, attr.version) = (2, 2));
    let restricted = Attr { size: 4, nlink: 2, has_acl: true, ..attr(7, 4) };
    cache.learn(&fresh(&cache), &restricted);
    cache.committed(&fresh(&cache), &Attr { size: 4, nlink: 1, ..attr(7, 2) });

    assert_eq!(cache.attr(ino).map(|(attr, _)| attr), Some(restricted));
}

#[test]
fn invalidated_attributes_miss_and_the_number_of_entries_is_bounded() {
    let (cache, ..) = cache(&[3]);
    cache.learn(&fresh(&cache), &attr(3, 2));
    cache.forget_attr(InodeNo(3));
    assert!(cache.attr(InodeNo(3)).is_none());
    cache.put_attr(&fresh(&cache), &attr(3, 2));
    assert!(cache.attr(InodeNo(3)).is_some());
    for ino in 0..1000 {
        cache.learn(&fresh(&cache), &attr(ino, 1));
        cache.set_name(&fresh(&cache), InodeNo(ino), b"x", None);
    }
    let cached_count: usize = cache.attrs.iter().map(|shard| shard.lock().len()).sum();
    assert!(cached_count <= 64, "{cached_count}");
}

#[test]
fn an_own_change_that_ends_after_the_leases_have_timed_out_is_not_taken_for_a_conflict() {
    let (cache, leases, clock) = cache(&[]);
    for ino in 7..=9 {
        leases.granted(InodeNo(ino), Kind::Write, 1, SEEN);
        cache.put_attr(&fresh(&cache), &attr(ino, 5));
    }
    clock.pass(Duration::from_secs(60));
    cache.learn(&fresh(&cache), &attr(7, 6));
    cache.apply_local(&attr(8, 6));
    cache.learn(&cache.ticket().at(Some(Seen { stream: 2, ..SEEN })), &attr(9, 6));
    assert_eq!(cache.attr(InodeNo(7)), None);
    leases.end();
    assert_eq!([7, 8, 9].map(|ino| leases.lost_at(InodeNo(ino))), [Some(6), Some(6), Some(5)]);
}

#[test]
fn permissions_outlast_changes_of_entries_but_no_other_change() {
    let (cache, _, clock) = cache(&[7]);
    let dir = InodeNo(7);
    let read = || cache.put_permissions(attr(7, 1), cache.permissions_edition(dir).unwrap());

    read();
    let _link = MutationGuard::begin(&cache, Touched::name(dir, b"new").and(Some(InodeNo(8))));
    assert!(cache.permissions(dir).is_some());

    let mut chmod = MutationGuard::begin(&cache, Touched::inode(dir));
    assert_eq!(cache.permissions_edition(dir), None);
    chmod.answered = true;
    drop(chmod);
    assert_eq!(cache.permissions(dir), None);

    read();
    cache.apply_local(&attr(7, 2));
    assert_eq!(cache.permissions(dir), None);

    read();
    clock.pass(Duration::from_secs(60));
    assert_eq!(cache.permissions(dir), None);
}

#[test]
fn a_resized_cache_holds_fewer_attributes() {
    let inos = Vec::from_iter(1..=64);
    let (cache, ..) = cache(&inos);
    cache.resize(16);
    for ino in &inos {
        cache.put_attr(&fresh(&cache), &attr(*ino, 1));
    }
    assert_eq!(inos.iter().filter_map(|ino| cache.attr(InodeNo(*ino))).count(), 16);
}

#[test]
fn acls_last_for_one_lease_term_and_never_go_back() {
    use dfs_proto::posix::acl::{Acl, AclEntry, Tag};

    let (cache, leases, _clock) = cache(&[]);
    let ino = InodeNo(7);
    let sent = |version, perm| {
        let entries =
            [Tag::UserObj, Tag::GroupObj, Tag::Other].map(|tag| AclEntry { tag, perm, id: u32::MAX });
        let default = Acl::from_entries(entries.into()).expect("valid").encode().into();
        dfs_proto::v1::InodeAcls { ino: 7, version, default, ..Default::default() }
    };
    let dir = Attr { has_default_acl: true, ..attr(7, 5) };
    let cached = || cache.with_acls(dir).default_acl().map(Acl::mode);

    cache.put_acls(&fresh(&cache), &sent(5, 7));
    assert_eq!(cached(), None, "no lease");
    leases.granted(ino, Kind::Write, 1, SEEN);
    cache.put_attr(&fresh(&cache), &dir);
    cache.put_acls(&fresh(&cache), &sent(5, 7));
    cache.put_acls(&fresh(&cache), &sent(4, 1));
    assert_eq!(cached(), Some(0o777), "the listing lacked an unanswered change");

    let early = fresh(&cache);
    cache.forget_acls(ino);
    cache.put_acls(&early, &sent(5, 7));
    assert_eq!(cached(), None, "an own change overtook the response");

    cache.put_acls(&fresh(&cache), &sent(6, 5));
    assert_eq!(cached(), Some(0o555));
    leases.forget(ino);
    leases.granted(ino, Kind::Write, 2, SEEN);
    assert_eq!(cached(), None, "another client had it meanwhile");
}
