use super::*;
use crate::leases::testing::leases;
use dfs_proto::limits::BUFFERED_WRITES_OWNER;
use dfs_proto::v1::{Cred, Hello, Welcome};
use std::time::Duration;

const FILE: u64 = 7;
const OTHER: u64 = 8;

fn lock(ino: u64, kind: Type) -> Lock {
    Lock { ino, owner: 1, start: 0, end: 9, r#type: kind.into(), wait: false, pid: 5 }
}

fn hello(state: &mut SessionState) -> Hello {
    state.hello("n", "h", Duration::ZERO)
}

fn welcome(state: &mut SessionState, session: u64, kept: &[u64]) {
    state.welcome(&Welcome { session, kept_locks: kept.to_vec(), ..Welcome::default() }, &mut 0);
}

/// Session 3, with a lock on each of two files.
fn holder() -> SessionState {
    let mut state = SessionState::new(7, String::new(), leases().0);
    hello(&mut state);
    welcome(&mut state, 3, &[]);
    for ino in [FILE, OTHER] {
        state.handles.reclaim.opened(ino, None, None);
        state.handles.reclaim.set_lock(&lock(ino, Type::Write));
    }
    state
}

/// The inodes and owners of the locks that the next session asks for.
fn in_doubt(state: &mut SessionState) -> Vec<(u64, u64)> {
    state.expired(8);
    let hello = hello(state);
    let predecessor = hello.predecessor.expect("a session has expired");
    assert_eq!((hello.locks.len(), predecessor.session, predecessor.nonce), (0, 3, 7));
    predecessor.locks.iter().map(|lock| (lock.ino, lock.owner)).collect()
}

#[test]
fn only_the_files_that_the_welcome_omits_are_fenced() {
    let mut state = holder();
    let fences = [FILE, OTHER].map(|ino| state.fencing.fences.watch(InodeNo(ino)));
    // The first attempt at a new session is refused too.
    for _ in 0..2 {
        assert_eq!(in_doubt(&mut state), [(FILE, 1), (OTHER, 1)]);
    }

    welcome(&mut state, 4, &[OTHER]);
    assert_eq!(fences.each_ref().map(Fence::is_raised), [true, false]);
    assert_eq!(state.fencing.former_holders, [(FILE, [(1, 5)].into())].into());

    assert_eq!(hello(&mut state).locks.len(), 1);
    welcome(&mut state, 4, &[]);
    assert!(!fences[1].is_raised(), "a reconnect inherits nothing");
}

#[test]
fn a_released_lock_is_asked_for_only_if_writes_are_buffered_under_it() {
    let mut state = holder();
    state.remember_released(&lock(FILE, Type::Unlock));
    for ino in [FILE, OTHER] {
        state.submit_hold(hold::Op::Lock(lock(ino, Type::Unlock)));
    }
    assert_eq!(in_doubt(&mut state), [(FILE, BUFFERED_WRITES_OWNER)]);

    welcome(&mut state, 4, &[]);
    assert_eq!(state.fencing.fences.take_unreported(), [InodeNo(FILE)].into());
    assert!(state.fencing.former_holders.is_empty() && state.fencing.deferred_unlocks.is_empty());
}

#[tokio::test]
async fn a_guarded_mutation_is_marked_whether_it_was_submitted_before_or_after_the_loss() {
    let mut state = holder();
    let unlink = |state: &mut SessionState| {
        let op = v1::Mutation { op: Some(mutation::Op::Unlink(v1::Unlink::default())) };
        state.submit(&Cred::default(), request::Op::Mutation(op), None, None, false);
    };
    let fence = state.fencing.fences.watch(InodeNo(FILE));
    let call = async {
        unlink(&mut state);
        in_doubt(&mut state);
        welcome(&mut state, 4, &[]);
        unlink(&mut state);
        Ok(())
    };
    fence.guard(call).await.expect("it began before the loss");
    unlink(&mut state);

    let sent = state.frame(Duration::ZERO).expect("requests").requests;
    assert_eq!(sent.iter().map(|request| request.fenced).collect::<Vec<_>>(), [true, true, false]);
}

#[test]
fn the_loss_of_a_journals_lock_fences_its_database_also_after_a_takeover() {
    let mut before = Fencing::default();
    before.attach(takeover::Journal { database: FILE, suffix: "-shm".to_owned(), ino: OTHER });
    let mut state = holder();
    before.attached_journals().for_each(|journal| state.fencing.attach(journal));

    in_doubt(&mut state);
    welcome(&mut state, 4, &[FILE]);
    assert_eq!(state.fencing.fences.take_unreported(), [FILE, OTHER].map(InodeNo).into());
}

#[test]
fn a_released_range_is_exposed_unless_a_lock_of_the_same_strength_covers_it() {
    let mut state = holder();
    state.remember_released(&lock(FILE, Type::Read));
    assert!(state.exposed_ranges(FILE).is_empty());

    state.handles.reclaim.set_lock(&lock(FILE, Type::Read));
    assert_eq!(state.exposed_ranges(FILE).len(), 1);

    state.forget_released_after_flush(InodeNo(FILE));
    assert!(state.exposed_ranges(FILE).is_empty());
}

#[test]
fn a_deferred_unlock_gives_way_only_if_it_has_delayed_another_client() {
    let mut state = holder();
    state.remember_released(&lock(FILE, Type::Unlock));
    in_doubt(&mut state);
    welcome(&mut state, 4, &[FILE, OTHER]);

    let fence = state.fencing.fences.watch(InodeNo(FILE));
    for (wanted, seconds, gives_way) in [(OTHER, 3600, false), (FILE, 0, false), (FILE, 11, true)] {
        state.locks_are_wanted(&[wanted]);
        state.send_deferred_unlocks(|_| true, tokio::time::Instant::now() + Duration::from_secs(seconds));
        assert_eq!([fence.is_raised(), !state.fencing.defers_unlocks()], [gives_way; 2]);
    }
}

#[test]
fn a_lock_request_waits_for_the_release_of_its_owners_locks_on_that_file() {
    let mut state = holder();
    state.submit_hold(hold::Op::ReleaseLocks(v1::ReleaseLocks { ino: FILE, owner: 1 }));
    let request = |ino| request::Op::Hold(v1::Hold { op: Some(hold::Op::Lock(lock(ino, Type::Write))) });
    assert_eq!([FILE, OTHER].map(|ino| state.would_overtake_release(&request(ino))), [true, false]);
}
