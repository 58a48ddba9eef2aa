//! Tests of asynchronous metadata operations: reserved inode numbers, preconditions and client timestamps.

use super::*;
use crate::lease_hints::{INODES_PER_BUCKET, bucket_of};

impl World {
    pub(super) fn reserve(&self, buckets: u32) -> v1::InoRange {
        match self.mutate(&root(), mutation::Op::ReserveInos(v1::ReserveInos { buckets })).unwrap() {
            answer::Body::Inos(range) => range,
            other => panic!("{other:?}"),
        }
    }

    fn behind(&self, op: mutation::Op, ino: u64, replaced: u64) -> v1::Command {
        let made = Some(Timestamp { seconds: self.clock.get(), nanos: 5 });
        v1::Command {
            behind: Some(v1::Behind { made, ino, replaced, needs: 0 }),
            ..self.command(&root(), op)
        }
    }

    fn made(&self, name: &str, ino: u64) -> v1::Command {
        self.behind(mutation::Op::Create(new(ROOT, name, Kind::File, 0o644)), ino, 0)
    }
}

#[test]
fn numbers_are_given_in_their_order_by_the_session_that_has_them() {
    let mut w = World::new();
    let first = w.reserve(1);
    let second = w.reserve(2);
    assert_eq!(
        (first.from % INODES_PER_BUCKET, first.to - first.from, second.to - second.from),
        (0, INODES_PER_BUCKET, 2 * INODES_PER_BUCKET)
    );

    let try_one =
        |w: &World, name: &str, ino: u64| body(w.run(w.made(name, ino))).map(attr_of).map(|attr| attr.ino);
    assert_eq!(try_one(&w, "a", first.from + 3), Ok(first.from + 3));
    for taken in [first.from, first.from + 3, first.from - 1, second.to, 1] {
        assert_eq!(try_one(&w, "b", taken).unwrap_err().code, ErrorCode::ErrorConflict, "{taken}");
    }
    assert_eq!(try_one(&w, "b", first.to - 1), Ok(first.to - 1));
    assert_eq!(try_one(&w, "c", second.from), Ok(second.from));
    assert!(try_one(&w, "d", first.from + 9).is_err(), "the first ones are over");

    // Other creates get numbers outside the reserved ranges.
    assert!(w.make(&root(), ROOT, "e", Kind::File, 0o644).unwrap().ino >= second.to);
    let other = w.session;
    w.session = w.open_session();
    assert!(try_one(&w, "f", second.from + 1).is_err(), "another session's");

    let lost = w.made("late", second.from + 1);
    let now = std::mem::replace(&mut w.session, other);
    let before = w.lose_session();
    w.session = now;

    let again = w.again(&lost, &[before]);
    assert_eq!(body(w.run(again.clone())).map(attr_of).unwrap().ino, second.from + 1);
    let seq = w.made("late", 0).seq;
    assert!(body(w.run(v1::Command { seq, ..again })).is_err(), "once");
    for _ in 0..20 {
        w.reserve(1000);
    }
    w.check();
}

#[test]
fn where_leases_were_is_forgotten_unless_the_session_may_make_inodes_there() {
    use crate::leased;

    let w = World::new();
    let range = w.reserve(1);
    let session = SessionId(w.session);
    let own = bucket_of(InodeNo(range.from));
    let near = own + 1;
    let far = own + 2;
    let read = v1::LeaseKind::LeaseRead;
    let write = v1::LeaseKind::LeaseWrite;
    let noted = |note: v1::LeaseNote| {
        let notes = vec![v1::LeaseNote { session: w.session, ..note }];
        w.system(system::Op::NoteLeases(v1::NoteLeases { notes })).unwrap();
        leased(&w.kv).unwrap()
    };

    let read_buckets = vec![near, far];
    let write_buckets = vec![near, far];
    let before = noted(v1::LeaseNote { read_buckets, write_buckets, ..Default::default() });
    assert_eq!(before.len(), 6);

    let unused = v1::LeaseNote {
        read_buckets: vec![far],
        read_unused: vec![own, far],
        write_unused: vec![own, near, far],
        ..Default::default()
    };

    let left = [(session, read, own), (session, read, near), (session, read, far), (session, write, own)];
    assert_eq!(noted(unused.clone()), left, "what is wanted again is noted again");
    // The last number.
    assert!(body(w.run(w.made("a", range.to - 1))).is_ok());
    assert_eq!(noted(unused), [(session, read, near), (session, read, far)]);
    w.check();
}

#[test]
fn an_entry_that_changed_meanwhile_is_not_modified() {
    let w = World::new();
    let [a, b] = ["a", "b"].map(|name| w.make(&root(), ROOT, name, Kind::File, 0o644).unwrap().ino);
    let range = w.reserve(1);
    let unlink = |name: &str| {
        mutation::Op::Unlink(v1::Unlink {
            parent: ROOT,
            name: name.to_owned().into(),
            directory: false,
            removal: None,
            expected: None,
        })
    };

    let rename = |from: &str, to: &str| {
        mutation::Op::Rename(v1::Rename {
            parent: ROOT,
            name: from.to_owned().into(),
            new_parent: ROOT,
            new_name: to.to_owned().into(),
            ..Default::default()
        })
    };

    let taken = v1::Create { exclusive: false, ..new(ROOT, "a", Kind::File, 0o644) };
    for wrong in [
        w.behind(unlink("a"), b, 0),
        w.behind(unlink("none"), a, 0),
        w.behind(rename("a", "b"), a, 0),
        w.behind(rename("a", "c"), a, b),
        w.behind(rename("b", "c"), a, 0),
        w.behind(mutation::Op::Create(taken), range.from, 0),
    ] {
        assert_eq!(code(body(w.run(wrong.clone()))), ErrorCode::ErrorConflict, "{wrong:?}");
    }

    assert!(body(w.run(w.behind(rename("a", "b"), a, b))).is_ok());
    assert!(body(w.run(w.behind(unlink("b"), a, 0))).is_ok());
    w.check();
}

#[test]
fn an_operation_has_the_time_of_its_acknowledgement_but_never_a_future_one() {
    let w = World::new();
    let range = w.reserve(1);
    let acknowledged = w.made("a", range.from);
    let time = acknowledged.behind.unwrap().made;
    w.clock.set(w.clock.get() + 50);

    let attr = attr_of(body(w.run(v1::Command { now: Some(w.now()), ..acknowledged })).unwrap());
    assert_eq!((attr.ctime, attr.btime, w.attr(ROOT).unwrap().mtime), (time, time, time));
    let mut early = w.made("b", range.from + 1);
    early.behind.as_mut().unwrap().made = Some(Timestamp { seconds: i64::MAX, nanos: 0 });

    let now = early.now;
    assert_eq!(attr_of(body(w.run(early)).unwrap()).ctime, now);
    // The next one has the time of its own command.
    let later = w.make(&root(), ROOT, "c", Kind::File, 0o644).unwrap();
    assert!(later.ctime.unwrap().key() > now.unwrap().key());
}

#[test]
fn a_change_is_held_back_until_the_commit_that_it_needs_is_made() {
    let w = World::new();
    let range = w.reserve(1);
    let needing = |command: &v1::Command, needs: u64| {
        let behind = command.behind.map(|behind| v1::Behind { needs, ..behind });
        v1::Command { behind, ..command.clone() }
    };
    let refused = w.behind(mutation::Op::Commit(v1::Commit { ino: 999, ..v1::Commit::default() }), 0, 0);
    assert!(body(w.run(refused.clone())).is_err());

    // A client that depends on a result has not let the master drop it.
    let remembered = |command| v1::Command { lowest_unanswered: refused.seq, ..command };
    let first = remembered(w.made("b", range.from + 1));
    let change = remembered(w.made("a", range.from + 2));
    for needs in [refused.seq, first.seq, u64::MAX] {
        assert_eq!(body(w.run(needing(&change, needs))).unwrap_err().code, ErrorCode::ErrorHeldBack);
    }

    assert!(body(w.run(first.clone())).is_ok());
    assert_eq!(body(w.run(needing(&change, first.seq))).map(attr_of).unwrap().ino, range.from + 2);
    assert!(body(w.run(needing(&change, refused.seq))).is_ok(), "it was made");
    w.check();
}
