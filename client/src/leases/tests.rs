//! Tests of the lease table.

use super::testing::{SEEN, leases};
use super::*;

const INO: InodeNo = InodeNo(5);

#[test]
fn a_write_lease_that_is_recalled_takes_no_more_bytes_and_may_leave_a_read_lease() {
    let (leases, clock) = leases();
    assert_eq!(leases.writing(INO, None, || ()), None);
    leases.granted(INO, Kind::Read, 1, SEEN);

    let term = leases.term(INO).expect("held");
    assert_eq!(leases.writing(INO, None, || ()), None);
    leases.granted(INO, Kind::Write, 2, SEEN);
    assert_eq!(leases.writing(INO, Some(term), || 7), Some(7));
    assert!(leases.is_current(INO, term), "an upgrade begins no other term");
    assert_eq!(leases.recalled(INO, 1, None), Err(Some(1)), "an older grant");
    assert_eq!(leases.recalled(INO, 2, Some(Kind::Read)), Ok(Kind::Write));
    assert_eq!(leases.writing(INO, None, || ()), None);
    assert!(leases.is_current(INO, term));

    // A stricter recall arrives before the first one is completed.
    assert_eq!(leases.recalled(INO, 2, Some(Kind::Read)), Err(None));
    assert_eq!(leases.recalled(INO, 2, None), Ok(Kind::Write));
    assert!(!leases.is_current(INO, term));
    assert_eq!(leases.finish_return(INO, leases.tenure(INO), Some(Kind::Read), || true), Ok(None));
    assert_eq!(leases.finish_return(INO, leases.tenure(INO), None, || true), Ok(Some(2)));
    assert_eq!((leases.finish_return(INO, leases.tenure(INO), None, || true), leases.count()), (Ok(None), 0));

    leases.granted(INO, Kind::Read, 5, SEEN);
    assert_eq!(leases.recalled(INO, 5, None), Ok(Kind::Read));
    leases.forget(INO);
    assert_eq!(leases.finish_return(INO, leases.tenure(INO), None, || false), Err(Unclean));
    assert_eq!(
        leases.finish_return(INO, leases.tenure(INO), None, || true),
        Ok(Some(5)),
        "the master waits for it"
    );

    leases.granted(INO, Kind::Read, 6, SEEN);
    leases.forget(INO);
    assert_eq!(leases.count(), 0);
    leases.granted(INO, Kind::Write, 3, SEEN);
    clock.pass(Duration::from_secs(18));
    assert_eq!(
        (leases.writing(INO, None, || ()), leases.term(INO)),
        (None, None),
        "nobody may know of it any more"
    );

    let tenure = leases.tenure(INO).expect("held");
    leases.seen(INO, tenure, 9);
    assert_eq!(leases.end(), [(INO, Kind::Write)]);
    assert_eq!(leases.lost_at(INO), Some(9));

    leases.granted(INO, Kind::Write, 4, SEEN);
    leases.advance_version(INO, 12);
    leases.end();
    assert_eq!(leases.lost_at(INO), Some(12), "this client's own change");

    leases.granted(INO, Kind::Write, 5, SEEN);
    leases.seen(INO, leases.tenure(INO).expect("held"), 20);
    leases.end();
    assert_eq!(leases.lost_at(INO), Some(12), "what is kept is of before");
}

#[test]
fn returning_a_lost_lease_does_not_return_its_successor() {
    let (leases, _) = leases();
    leases.granted(INO, Kind::Write, 1, SEEN);
    assert_eq!(leases.recalled(INO, 1, None), Ok(Kind::Write));
    let lost = leases.tenure(INO);
    leases.end();
    leases.settle_lost(INO, 0);
    leases.granted(INO, Kind::Read, 1, SEEN);
    assert_eq!(leases.recalled(INO, 1, None), Ok(Kind::Read));
    assert_eq!(leases.finish_return(INO, lost, None, || true), Ok(None), "the kernel may have pages of it");
    assert_eq!(leases.finish_return(INO, leases.tenure(INO), None, || true), Ok(Some(1)));
}

#[test]
fn a_clean_write_lease_becomes_a_read_lease_and_goes_on() {
    let (leases, _) = leases();
    leases.granted(INO, Kind::Write, 1, SEEN);
    let term = leases.term(INO).expect("held");
    assert_eq!(leases.downgrade_if_clean(INO, || false), None);

    leases.reserve(INO);
    assert_eq!(leases.downgrade_if_clean(INO, || true), None, "somebody is about to write");
    leases.used(INO);
    assert_eq!(leases.downgrade_if_clean(INO, || true), Some(1));
    assert_eq!((leases.kind(INO), leases.is_current(INO, term)), (Some(Kind::Read), true));
    assert_eq!(leases.writing(INO, None, || ()), None);
    assert_eq!(leases.downgrade_if_clean(INO, || true), None, "it is one already");
    assert_eq!(
        leases.recalled(INO, 1, Some(Kind::Read)),
        Ok(Kind::Read),
        "the master's question was on its way"
    );
    assert_eq!(leases.finish_return(INO, leases.tenure(INO), Some(Kind::Read), || true), Ok(Some(1)));

    leases.granted(INO, Kind::Write, 2, SEEN);
    assert_eq!(leases.recalled(INO, 2, None), Ok(Kind::Write));
    assert_eq!(leases.downgrade_if_clean(INO, || true), None, "it is being given up");
}

#[test]
fn a_new_inode_is_unshared_until_another_client_accesses_it() {
    let (leases, clock) = leases();
    leases.granted(INO, Kind::Write, 1, SEEN);
    assert!(!leases.is_unshared(INO), "others may have opened it before");
    leases.forget(INO);
    leases.born(INO, 1);
    assert!(leases.is_unshared(INO));

    leases.reserve(INO);
    assert_eq!(leases.recalled(INO, 0, Some(Kind::Read)), Ok(Kind::Write));
    assert!(!leases.is_unshared(INO), "somebody waits for it");
    leases.end();
    leases.confirmed(clock.boot(), Duration::from_secs(20));
    leases.born(INO, 1);
    assert!(leases.downgrade_if_clean(INO, || true).is_some());

    leases.granted(INO, Kind::Write, 2, SEEN);
    assert!(!leases.is_unshared(INO), "others could look at it without asking");
    leases.forget(INO);
    leases.born(INO, 1);
    assert!(leases.is_unshared(INO));

    clock.pass(Duration::from_secs(18));
    assert!(!leases.is_unshared(INO), "the master may have given it to others");
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_was_waited_for_is_used_before_it_is_given_up() {
    let (leases, _) = leases();
    leases.granted(INO, Kind::Write, 1, SEEN);
    leases.reserve(INO);
    assert_eq!(leases.recalled(INO, 1, None), Ok(Kind::Write));
    assert_eq!(leases.recalled(INO, 1, Some(Kind::Read)), Err(None));

    let (held, written) = tokio::join!(leases.depart(INO), async { leases.writing(INO, None, || 7) });
    assert_eq!((held, written), (Some(Kind::Write), Some(7)));
    assert_eq!(leases.writing(INO, None, || ()), None);
    assert_eq!(leases.finish_return(INO, leases.tenure(INO), None, || true), Ok(Some(1)));

    // No caller uses the lease.
    leases.granted(INO, Kind::Write, 2, SEEN);
    leases.reserve(INO);
    assert!(leases.recalled(INO, 2, None).is_ok());
    assert_eq!(leases.depart(INO).await, Some(Kind::Write));
    assert_eq!((leases.writing(INO, None, || ()), leases.tenure(INO).is_some()), (None, true));
}

#[test]
fn what_is_held_is_asserted_and_the_least_used_is_given_back() {
    let clock = leases().1;
    let leases = Leases::new(Arc::clone(&clock) as Arc<dyn Clock>, 2 * SHARDS);
    leases.confirmed(clock.boot(), Duration::from_secs(20));

    let ino = |n: usize| InodeNo((n * SHARDS) as u64);
    assert_eq!(
        (leases.granted(ino(1), Kind::Read, 1, SEEN), leases.granted(ino(2), Kind::Write, 1, SEEN)),
        (None, None)
    );
    assert!(leases.term(ino(1)).is_some());
    assert_eq!(leases.granted(ino(3), Kind::Read, 1, SEEN), Some((ino(2), Kind::Write)));
    assert_eq!(leases.kind(ino(2)), None);
    assert_eq!(leases.finish_return(ino(2), leases.tenure(ino(2)), None, || true), Ok(Some(1)));

    let mut asserted = leases.assert(SEEN);
    asserted.read.sort_unstable();
    assert_eq!(asserted, Asserted { read: vec![ino(1).get(), ino(3).get()], ..Asserted::default() });
    assert_eq!(leases.recalled(ino(1), 0, None), Ok(Kind::Read));
    assert_eq!(leases.shed(1), [(ino(3), Kind::Read)]);
    assert!(leases.shed(10).is_empty(), "both are being given up");
}

#[tokio::test(start_paused = true)]
async fn a_recall_waits_for_the_last_pin_but_not_forever() {
    let (leases, _) = leases();
    let moment = Duration::from_millis(100);
    for is_dropped in [true, false] {
        leases.granted(INO, Kind::Read, 1, SEEN);
        let mut pins = vec![leases.pin(INO), leases.pin(INO)];
        assert_eq!(leases.recalled(INO, 1, None), Ok(Kind::Read));

        let mut departure = std::pin::pin!(leases.depart(INO));
        pins.pop();
        assert!(tokio::time::timeout(moment, &mut departure).await.is_err());
        assert!(leases.term(INO).is_some());

        pins.retain(|_| !is_dropped);
        let limit = if is_dropped { moment } else { 5 * moment };
        assert_eq!(tokio::time::timeout(limit, departure).await, Ok(Some(Kind::Read)));
        assert!(leases.term(INO).is_none() && leases.pin(INO).is_none());
        assert_eq!(leases.finish_return(INO, leases.tenure(INO), None, || true), Ok(Some(1)));
    }
}

#[test]
fn only_a_file_with_delegated_locks_keeps_its_slice_after_one_write() {
    for delegates_locks in [false, true] {
        let (leases, _clock) = leases();
        let leased = dfs_proto::v1::Leased { delegates_locks, ..Default::default() };
        leases.granted(INO, Kind::Write, 1, SEEN);
        leases.reserve(INO);
        leases.begin_slice(INO, Duration::ZERO, &leased);
        assert_eq!(leases.writing(INO, None, || ()), Some(()));

        assert_eq!(leases.recalled(INO, 1, Some(Kind::Read)), Ok(Kind::Write));
        assert_eq!(leases.may_write(INO), delegates_locks);
    }
}
