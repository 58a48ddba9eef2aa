//! The core against a model cluster: whatever fails and however events interleave, flushed bytes are
//! committed.

mod striping;
mod world;

use super::attrs::AttrSet;
use crate::async_meta::ordered_queue::QueuePosition;
use dfs_proto::InodeNo;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::{FULL_MS, ROOMY_BYTES};
use dfs_proto::v1::{self, Timestamp};
use proptest::prelude::*;
use std::time::Duration;
use world::World;

#[derive(Clone, Debug)]
enum Event {
    Write {
        ino: u64,
        offset: u64,
        len: usize,
    },
    Flush(u64),
    Sync(u64),
    /// Several writes and syncs in a row. The last sync is left in flight.
    Syncs(u64, u64),
    Follow(u64),
    Leave(u64),
    Append(usize),
    /// Delivers an append to one of its target replicas.
    Copy(usize),
    Commit(usize),
    Alloc,
    Fail(usize),
    LinkDown(usize),
    Tick(u64),
    Session,
    Refuse(bool),
    SetTimes(u64),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => (1_u64..4, 0_u64..5000, 1_usize..3000).prop_map(|(ino, offset, len)| Event::Write { ino, offset, len }),
        4 => (1_u64..4).prop_map(Event::Flush),
        2 => (1_u64..4).prop_map(Event::Sync),
        4 => (1_u64..4, 0_u64..5000).prop_map(|(ino, offset)| Event::Syncs(ino, offset)),
        2 => (1_u64..4).prop_map(Event::Follow),
        2 => (1_u64..4).prop_map(Event::Leave),
        12 => (0_usize..9).prop_map(Event::Append),
        6 => (0_usize..9).prop_map(Event::Copy),
        6 => (0_usize..9).prop_map(Event::Commit),
        4 => Just(Event::Alloc),
        1 => (0_usize..9).prop_map(Event::Fail),
        1 => (0_usize..9).prop_map(Event::LinkDown),
        3 => prop_oneof![Just(50_u64), Just(600), Just(2500)].prop_map(Event::Tick),
        1 => Just(Event::Session),
        1 => any::<bool>().prop_map(Event::Refuse),
        3 => (1_u64..4).prop_map(Event::SetTimes),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn flushed_bytes_are_committed_whatever_fails(
        events in proptest::collection::vec(event(), 1..120),
        capacity in prop_oneof![Just(8_u64), Just(1000), Just(100_000)],
        full: bool,
    ) {
        let mut world = World::new(capacity, 20_000);
        world.forgets = true;
        if full {
            (world.failure, world.free_space) = (ErrorCode::ErrorNoSpace, 10_000);
        }
        for event in events {
            match event {
                // Tiny chunks: fewer bytes, or the model takes for ever.
                Event::Write { ino, offset, len } => world.write(ino, offset, if capacity == 8 { len % 50 + 1 } else { len }),
                Event::Flush(ino) => world.flush(ino),
                Event::Sync(ino) => world.sync(ino),
                Event::Syncs(ino, offset) => for nth in 0..4 {
                    if nth > 0 { world.store(); }
                    world.write(ino, offset + 3 * nth, 7);
                    world.sync(ino);
                },
                Event::Follow(ino) => world.follow(ino),
                Event::Leave(ino) => drop(world.leave(ino)),
                Event::Append(nth) => world.deliver_append(nth),
                Event::Copy(nth) => if !world.appends.is_empty() {
                    let sent = &world.appends[nth % world.appends.len()];
                    let chunk = sent.chunk;
                    let to = sent.to[nth % sent.to.len()].clone();
                    world.deliver_to(chunk, &to);
                },
                Event::Commit(nth) => world.deliver_commit(nth),
                Event::Alloc => world.deliver_alloc(),
                Event::Fail(nth) => world.fail_append(nth),
                Event::LinkDown(nth) => world.link_down(nth),
                Event::Tick(millis) => world.tick(millis),
                Event::Session => {
                    for chunk in world.chunks.values_mut() { chunk.fenced = true; }
                    world.session.0 += 1;
                    world.core.session_changed(world.session, world.now);
                    world.decide();
                    world.act();
                    // The session fails the commits that carry no data.
                    let bare = world.commits.extract_if(.., |(_, _, commit)| commit.slices.is_empty()).collect::<Vec<_>>();
                    for (ino, id, _) in bare {
                        world.core.committed((ino, id), world.session, Err(ErrorCode::ErrorSessionExpired.into()), world.now);
                        world.act();
                    }
                }
                Event::Refuse(refuse) => world.refuse = refuse,
                Event::SetTimes(ino) => {
                    world.set_times(ino);
                }
            }
        }
        world.settle();
        let written = std::mem::take(&mut world.written);
        for (ino, bytes) in &written {
            prop_assert_eq!(&world.committed[ino], bytes);
        }
        prop_assert!(world.prepared.is_empty(), "{:?}", world.prepared);
        prop_assert!(world.lost.is_empty(), "{:?}", world.lost);
        prop_assert_eq!(world.times, world.due_times);
    }
}

#[test]
fn while_programs_keep_syncing_a_confirmation_waits_for_the_next_sync_or_tick() {
    let sync = |world: &mut World, ino| {
        world.write(ino, 0, 10);
        world.sync(ino);
    };
    for syncs_again in [true, false] {
        let mut world = World::new(1 << 20, 1 << 20);
        for ino in [1, 2] {
            sync(&mut world, ino);
            world.store();
            world.tick(11);
        }
        assert!(world.commits.is_empty() && world.core.is_undecided(InodeNo(1)));

        if syncs_again {
            sync(&mut world, 2);
        } else {
            world.tick(1);
        }
        assert!(world.commits.iter().any(|(ino, _, commit)| ino.get() == 1 && commit.only_decides()));
    }
}

#[test]
fn a_small_synced_write_sends_its_commit_in_parallel_with_the_data() {
    let mut world = World::new(1 << 20, 1 << 20);
    let ino = InodeNo(1);
    let sync = |world: &mut World, at: u64| {
        world.write(1, at, 10);
        world.sync(1);
        world.deliver_alloc();
        (world.appends.len(), world.commits.len())
    };
    assert_eq!(sync(&mut world, 2), (1, 1));
    assert!(world.commits[0].2.prepare && world.commits[0].2.confirms.is_none());

    world.deliver_commit(0);
    assert_eq!(world.flushes.len(), 1, "it is not on the disks");
    let chunk = world.appends[0].chunk;
    let last = world.appends[0].to[1].clone();
    world.deliver_to(chunk, &last);
    assert_eq!(world.flushes.len(), 1, "one disk has it");

    world.deliver_append(0);
    assert!(world.flushes.is_empty() && world.core.dirty(ino).is_some());
    // The replies arrive in the opposite order, and this commit confirms the previous one.
    assert_eq!(sync(&mut world, 3), (1, 1));
    assert!(world.commits[0].2.prepare && world.commits[0].2.confirms.is_some());

    world.deliver_append(0);
    assert_eq!(world.flushes.len(), 1, "the masters do not know");
    world.deliver_commit(0);
    assert!(world.flushes.is_empty());

    // No commit follows, so the timer confirms it.
    world.tick(50);
    assert!(world.commits[0].2.only_decides());
    world.deliver_commit(0);
    assert_eq!((world.core.dirty(ino), world.committed[&ino].len()), (None, 13));

    // Other clients may see the file, so no commit is prepared.
    world.core.sync(ino, None, world.now).unwrap();
    world.write(1, 4, 10);
    assert!(world.core.sync(ino, None, world.now).unwrap().is_some());
    assert!(world.core.drain_actions().iter().all(|action| !matches!(action, super::Action::Commit { .. })));
}

#[test]
fn what_is_set_after_a_write_goes_with_its_bytes() {
    let mut world = World::new(1 << 20, 1 << 20);
    let ino = InodeNo(1);
    let root = v1::Cred::default();
    assert!(!world.set_times(1), "nothing waits to be committed");

    world.write(1, 0, 100);
    assert!(world.set_times(1));
    let mode = AttrSet { mode: Some(0o600), ..AttrSet::default() };
    assert!(!world.core.set_attrs(
        ino,
        &v1::Cred { uid: 7, ..root.clone() },
        mode,
        Timestamp::default(),
        world.now
    ));

    assert!(world.core.set_attrs(ino, &root, mode, Timestamp::default(), world.now));
    let shown = world.core.dirty(ino).unwrap().set.unwrap().0;
    assert_eq!((shown.mode, shown.mtime.map(|time| time.seconds)), (Some(0o600), Some(-1)));
    world.tick(50);
    world.deliver_alloc();
    world.deliver_append(0);
    assert_eq!(world.commits.len(), 1);
    assert_eq!(world.commits[0].2.set, Some(shown.change()));

    // Attributes that are set while the commit is in flight follow in a commit without data.
    assert!(world.set_times(1));
    world.flush(1);
    world.deliver_commit(0);
    assert!(world.commits[0].2.slices.is_empty() && !world.flushes.is_empty());

    world.deliver_commit(0);
    assert!(world.flushes.is_empty() && world.core.dirty(ino).is_none());
    // A later write supersedes the mtime that was set.
    world.write(1, 0, 10);
    world.set_times(1);
    world.write(1, 0, 10);
    assert_eq!(world.core.dirty(ino).unwrap().set.unwrap().0.mtime, None);

    world.settle();
    assert_eq!(world.times, world.due_times);
}

#[test]
fn attributes_that_are_refused_are_reported_and_the_bytes_go_without_them() {
    let mut world = World::new(1 << 20, 1 << 20);
    for waits in [true, false] {
        world.write(1, 0, 100);
        world.set_times(1);
        if waits {
            world.flush(1);
        }
        world.tick(50);
        world.deliver_alloc();
        world.deliver_append(0);

        let (ino, id, _) = world.commits.remove(0);
        world.core.committed((ino, id), world.session, Err(ErrorCode::ErrorNotPermitted.into()), world.now);
        world.act();
        assert_eq!(world.commits[0].2.set, None);

        world.deliver_commit(0);
        assert_eq!(world.lost.len(), usize::from(waits));
        assert_eq!(world.core.flush(ino, world.now).is_err(), !waits);
        world.lost.clear();
    }

    // An error that its receiver could not pass on to a program.
    world.core.keep_error(InodeNo(1), ErrorCode::ErrorIo.into(), false, world.now);
    assert_eq!(world.core.dirty_inodes(), [InodeNo(1)]);
    assert!(world.core.flush(InodeNo(1), world.now).is_err());
    assert!(world.core.flush(InodeNo(1), world.now).is_ok() && world.core.dirty_inodes().is_empty());

    // A sync of all files has reported it. Another such sync does not, but the writer still gets it.
    world.core.keep_error(InodeNo(1), ErrorCode::ErrorIo.into(), true, world.now);
    assert!(world.core.dirty_inodes().is_empty() && world.core.flush(InodeNo(1), world.now).is_err());
}

#[test]
fn batched_files_share_a_record_whose_end_their_commits_name() {
    let mut world = World::new(1 << 20, 1 << 20);
    for ino in 1..=3 {
        world.write(ino, 0, 100);
        world.follow(ino);
    }
    world.tick(50);
    world.deliver_alloc();

    let sent: Vec<_> = world.appends.iter().map(|sent| (sent.payload.len(), sent.ino, sent.sync)).collect();
    assert_eq!(sent, [(300, 0, true)]);
    world.deliver_append(0);

    let slices = world.commits.iter().flat_map(|(_, _, commit)| &commit.slices);
    let named: Vec<_> = slices.map(|slice| (slice.chunk_offset, slice.record_end)).collect();
    assert_eq!(named, [(0, 300), (100, 300), (200, 300)]);
    world.settle();
    assert_eq!(world.committed, world.written);
}

#[test]
fn short_scattered_writes_share_records_and_long_ones_have_their_own() {
    let mut world = World::new(8 << 20, 8 << 20);
    for nth in 0..22 {
        world.write(1, nth * 8192, 4096);
    }
    world.write(1, 1 << 20, 100_000);
    world.write(1, 2 << 20, 10);
    world.flush(1);
    world.deliver_alloc();
    let sent: Vec<_> = world.appends.iter().map(|sent| (sent.payload.len(), sent.file_offset)).collect();
    assert_eq!(sent, [(16 * 4096, 0), (6 * 4096, 0), (100_000, 1 << 20), (10, 2 << 20)]);
    world.settle();
    assert_eq!(world.committed, world.written);
}

#[test]
fn closing_a_small_file_takes_one_append_and_one_commit() {
    let mut world = World::new(1 << 20, 1 << 20);
    world.write(1, 0, 100);
    assert!(world.appends.is_empty() && world.allocs.is_empty());
    world.flush(1);
    world.deliver_alloc();
    assert_eq!(world.appends.len(), 1);
    assert!(world.appends[0].sync && world.appends[0].payload.len() == 100);

    world.deliver_append(0);
    assert_eq!(world.commits.len(), 1);
    assert_eq!(world.commits[0].2.mtime, Some(Timestamp { seconds: 1, nanos: 0 }));
    world.deliver_commit(0);
    assert!(world.flushes.is_empty() && world.core.used() == 0);

    // The next one goes into the same chunk.
    world.write(2, 0, 50);
    world.flush(2);
    assert_eq!(
        (world.appends[0].chunk, world.appends[0].offset),
        (world.chunks.keys().copied().min().unwrap(), 100)
    );
    world.settle();
}

#[test]
fn a_small_record_that_is_waited_for_goes_to_every_replica_and_a_stream_to_the_first() {
    let mut world = World::new(64 << 20, 256 << 20);
    let way = |world: &World, nth: usize| (world.appends[nth].to.len(), world.appends[nth].forward.len());
    world.write(1, 0, 100);
    world.flush(1);
    world.deliver_alloc();
    assert_eq!(way(&world, 0), (2, 0));

    let chunk = world.appends[0].chunk;
    let to = world.appends[0].to.clone();
    world.deliver_to(chunk, &to[1]);
    assert!(world.commits.is_empty(), "one of them has not answered");

    // More small records join the fan-out. A stream waits until it ends.
    world.write(2, 0, 100);
    world.flush(2);
    assert_eq!(way(&world, 1), (2, 0));

    world.write(3, 0, 2 << 20);
    world.write(4, 0, 100);
    world.flush(4);
    assert_eq!(world.appends.len(), 2, "nobody overtakes it");

    world.deliver_to(chunk, &to[0]);
    assert_eq!((world.commits.len(), world.appends.len()), (1, 1));
    world.deliver_append(0);
    assert_eq!((world.commits.len(), way(&world, 0)), (2, (1, 1)));

    // Later records follow the stream through the chain.
    world.write(1, 0, 100);
    world.flush(1);
    assert!((0..world.appends.len()).all(|nth| way(&world, nth) == (1, 1)));

    world.store();
    world.write(1, 0, 100);
    world.flush(1);
    assert_eq!(way(&world, 0), (2, 0));

    world.store();
    // A long sync does not use fan-out, because other writes would have to wait for it.
    world.write(1, 0, 1 << 20);
    world.deliver_append(0);
    world.flush(1);
    assert!(world.appends[0].payload.is_empty() && way(&world, 0) == (1, 1));

    world.store();
    world.write(1, 0, 100);
    world.flush(1);

    // The client cannot reach one replica. It abandons the chunk, and later chunks use chain replication.
    world.link_down(world.appends[0].to[1].as_bytes()[4] as usize - b'1' as usize);
    world.store();
    world.write(1, 0, 100);
    world.flush(1);
    world.deliver_alloc();
    assert_eq!(way(&world, 0), (1, 1));
    world.settle();
}

#[test]
fn a_close_waits_for_what_might_not_be_stored_and_for_nothing_else() {
    let mut world = World::new(64 << 20, 256 << 20);
    let written = |world: &mut World, len: usize| {
        world.write(1, 0, len);
        world.leave(1)
    };
    assert!(!written(&mut world, 100), "nobody has said how much room there is");
    world.flush(1);
    world.store();
    assert!(written(&mut world, 100));
    world.tick(50);
    assert_eq!(world.appends.len(), 1, "it is on its way");
    assert!(world.appends[0].sync);
    world.store();
    assert!(world.core.used() == 0 && world.leave(1), "nothing is left to do");

    assert!(!written(&mut world, 5 << 20), "there is much of it");
    world.flush(1);
    world.store();
    world.dense = None;
    assert!(!written(&mut world, 100), "it may have holes");
    world.dense = Some(0);
    world.write(1, 200, 10);
    assert!(!world.leave(1), "it has one now");
    world.dense = Some(200);
    assert!(world.leave(1), "it was as long before");
    world.flush(1);
    world.store();
    world.free_space = ROOMY_BYTES - 1;
    assert!(written(&mut world, 100));
    world.store();
    assert!(!written(&mut world, 100), "a daemon is nearly full");
    world.free_space = ROOMY_BYTES;
    world.flush(1);
    world.store();
    assert!(written(&mut world, 100));

    // A missing reply: first from a daemon, then from the master.
    world.now += Duration::from_millis(190);
    world.write(2, 0, 100);
    world.flush(2);
    let others = world.appends.split_off(1);
    world.now += Duration::from_millis(20);
    assert!(!written(&mut world, 100), "nothing was heard for a moment");
    world.appends.extend(others);
    world.flush(1);
    world.store();
    assert!(written(&mut world, 100));
    while !world.appends.is_empty() {
        world.deliver_append(0);
    }
    world.now += Duration::from_millis(190);
    world.write(2, 0, 100);
    world.flush(2);
    world.deliver_append(0);
    world.now += Duration::from_millis(20);
    assert!(!written(&mut world, 100), "the master has not answered for a moment");
    world.flush(1);
    world.store();
    assert!(written(&mut world, 100));

    world.tick(50);
    world.fail_append(0);
    world.flush(1);
    world.store();
    assert!(!written(&mut world, 100), "a chunk was given up");
    world.flush(1);
    world.store();
    world.now += Duration::from_secs(11);
    assert!(!written(&mut world, 100), "the failure was long ago, but so was everything else");
    world.flush(1);
    world.store();
    assert!(written(&mut world, 100));
    world.store();
    (0..3).for_each(|node| world.link_down(node));
    assert!(!written(&mut world, 100), "a daemon has gone that owed nothing");
    world.settle();
}

#[test]
fn files_without_a_waiter_are_stored_with_one_sync() {
    let mut world = World::new(1 << 20, 1 << 20);
    let close = |world: &mut World, ino| {
        world.write(ino, 0, 10);
        assert!(world.leave(ino));
    };
    world.write(1, 0, 10);
    world.flush(1);
    world.store();
    (1..=3).for_each(|ino| close(&mut world, ino));
    assert!(world.set_times(3));
    assert_eq!((world.appends.len(), world.core.is_idle()), (0, false));

    world.tick(50);
    let sent =
        |world: &World| world.appends.iter().map(|sent| (sent.payload.len(), sent.sync)).collect::<Vec<_>>();
    assert_eq!(sent(&world), [(30, true)]);

    world.store();
    // A flush takes the batch along, and a full batch does not wait for a tick.
    close(&mut world, 1);
    world.write(2, 0, 10);
    world.flush(2);
    assert_eq!(sent(&world), [(20, true)]);

    world.store();
    (0..64).for_each(|ino| close(&mut world, ino));
    assert_eq!(sent(&world), [(640, true)]);
    world.settle();
}

#[test]
fn a_name_change_follows_the_data_and_does_not_consume_its_error() {
    let mut world = World::new(1 << 20, 1 << 20);
    world.write(1, 0, 100);
    world.flush(1);
    world.store();

    let ino = InodeNo(1);
    assert_eq!(world.core.follow(ino, QueuePosition(1), world.now), Ok(None), "everything is committed");
    world.write(1, 0, 100);
    assert!(world.core.may_be_followed(ino, world.now));

    world.follow(1);
    assert!(world.appends.is_empty(), "it is stored together with others");
    world.core.start_batch(world.now);
    world.act();
    world.deliver_append(0);
    assert!(world.core.may_be_followed(ino, world.now) && world.core.is_followed(ino));

    world.write(1, 50, 100);
    assert!(!world.core.may_be_followed(ino, world.now), "one commit is on its way, and another one to come");
    world.store();
    assert!(world.flushes.is_empty() && !world.core.is_followed(ino));

    world.write(1, 0, 100);
    world.follow(1);
    world.tick(50);
    world.deliver_append(0);

    let (ino, id, _) = world.commits.remove(0);
    world.core.committed((ino, id), world.session, Err(ErrorCode::ErrorNoSpace.into()), world.now);
    world.act();
    assert_eq!(world.lost.len(), 1, "the change hears of it");
    assert!(world.core.flush(ino, world.now).is_err(), "and so does the program");
}

#[test]
fn a_change_of_names_waits_for_what_hides_the_bytes_of_a_failed_chunk() {
    let mut world = World::new(1 << 20, 1 << 20);
    world.write(1, 0, 100);
    world.follow(1);
    world.core.start_batch(world.now);
    world.act();
    world.deliver_alloc();
    world.write(1, 0, 100);
    world.fail_append(0);
    assert!(world.core.is_followed(InodeNo(1)), "neither write is committed");
    world.store();
    assert!(world.flushes.is_empty() && world.lost.is_empty());
}

#[test]
fn attributes_that_are_refused_hold_no_change_of_names_up() {
    let mut world = World::new(1 << 20, 1 << 20);
    world.write(1, 0, 100);
    world.flush(1);
    world.deliver_alloc();
    world.deliver_append(0);
    assert!(world.set_times(1));
    world.deliver_commit(0);
    world.follow(1);
    let (ino, id, _) = world.commits.remove(0);
    world.core.committed((ino, id), world.session, Err(ErrorCode::ErrorNotPermitted.into()), world.now);
    world.act();
    assert!(world.flushes.is_empty() && world.lost.is_empty());
    assert!(world.core.flush(ino, world.now).is_err(), "the program is told");
}

#[test]
fn a_write_back_error_after_close_is_reported_to_the_next_call() {
    let mut world = World::new(1 << 20, 1 << 20);
    for _ in 0..2 {
        world.write(1, 0, 100);
        world.flush(1);
        world.store();
    }

    world.write(1, 0, 100);
    assert!(world.leave(1));
    world.tick(50);
    world.deliver_append(0);

    let (ino, id, _) = world.commits.remove(0);
    world.core.committed((ino, id), world.session, Err(ErrorCode::ErrorNoSpace.into()), world.now);
    world.act();
    assert!(!world.leave(1) && world.lost.len() == 1);
    assert_eq!(world.lost[0].code, ErrorCode::ErrorNoSpace);

    world.write(1, 0, 100);
    assert!(!world.leave(1), "one was refused lately");
}

#[test]
fn an_error_returned_by_a_write_is_also_reported_to_the_next_sync_or_close() {
    let mut world = World::new(1 << 20, 1 << 20);
    let ino = InodeNo(1);
    let time = Timestamp::default();
    for closes in [false, true] {
        world.core.keep_error(ino, ErrorCode::ErrorIo.into(), false, world.now);
        assert!(world.core.write(ino, 0, b"x", time, world.now).expect("room").is_err());
        assert!(world.core.write(ino, 0, b"x", time, world.now).expect("room").is_ok(), "once");
        let reported = if closes {
            world.core.leave(ino, None, world.now).is_err()
        } else {
            world.core.sync(ino, None, world.now).is_err()
        };
        assert!(reported && world.core.sync(ino, None, world.now).is_ok());
    }
}

#[test]
fn a_write_that_never_came_ends_no_privileges_later() {
    let mut world = World::new(1 << 20, 1 << 20);
    world.core.kill_priv(InodeNo(1), &v1::Cred::default(), world.now);
    world.core.keep_priv(InodeNo(1));
    assert!(world.core.inodes.is_empty());
    world.write(2, 0, 100);
    world.core.kill_priv(InodeNo(2), &v1::Cred::default(), world.now);
    world.core.keep_priv(InodeNo(2));
    assert!(world.core.inodes[&InodeNo(2)].kill_priv.is_some());
}

#[test]
fn full_runs_are_sent_unsynced_in_the_background_and_a_flush_requests_one_sync() {
    let mut world = World::with_fast_disks();
    for mib in 0..3 {
        world.write(1, mib << 20, 1 << 20);
        world.deliver_alloc();
    }
    assert_eq!(world.appends.len(), 3);
    assert!(world.appends.iter().all(|request| !request.sync));

    world.flush(1);
    assert_eq!(world.appends.len(), 4);
    let last = &world.appends[3];
    assert!(last.sync && last.payload.is_empty() && last.offset == 3 << 20);
    for _ in 0..4 {
        world.deliver_append(0);
    }

    assert_eq!(world.commits[0].2.slices.len(), 1, "neighbours become one slice");
    assert_eq!(world.commits[0].2.slices[0].length, 3 << 20);
    world.settle();
}

#[test]
fn small_files_go_into_another_chunk_than_a_stream_that_is_ahead_of_the_disks() {
    let mut world = World::with_fast_disks();
    for mib in 0..6 {
        world.write(1, mib << 20, 1 << 20);
        world.deliver_alloc();
    }

    let stream = world.appends[0].chunk;
    assert!(world.appends.len() == 6 && world.appends.iter().all(|request| request.chunk == stream));
    world.write(2, 0, 100);
    world.flush(2);
    assert_eq!(world.appends.len(), 7);
    assert_ne!(world.appends[6].chunk, stream);

    world.deliver_append(6);
    world.deliver_commit(0);
    assert!(world.flushes.is_empty() && world.appends.len() == 6, "it has not waited for the stream");
    world.settle();
}

#[test]
fn a_stream_that_is_ahead_of_its_disks_goes_on_to_others_if_there_are_any() {
    for (nodes, sent) in [(3, 8), (4, 16)] {
        let mut world = World::with_fast_disks();
        world.nodes = nodes;
        for mib in 0..20 {
            world.write(1, mib << 20, 1 << 20);
            world.deliver_alloc();
        }

        let chunks: Vec<u64> = world.appends.iter().map(|request| request.chunk).collect();
        assert_eq!(chunks.len(), sent);
        assert!(chunks.chunk_by(|one, next| one == next).all(|piece| piece.len() == 8), "{chunks:?}");

        // Small files do not wait for it.
        world.write(2, 0, 100);
        world.flush(2);
        world.deliver_alloc();
        assert!(!chunks.contains(&world.appends.last().expect("it is sent").chunk));
        assert_eq!(world.appends.len(), sent + 1, "nor does it follow them");

        world.flush(1);
        world.settle();
        assert_eq!(world.committed[&InodeNo(1)], world.written[&InodeNo(1)]);
    }
}

#[test]
fn a_stream_that_moves_to_another_chunk_waits_for_its_fan_out() {
    let mut world = World::with_fast_disks();
    world.nodes = 4;
    for mib in 0..12 {
        if mib == 6 {
            world.write(2, 0, 100);
            world.flush(2);
            assert_eq!(world.appends[6].to.len(), 2, "each replica gets it from here");
        }
        world.write(1, mib << 20, 1 << 20);
        world.deliver_alloc();
    }

    let small = world.appends[6].chunk;
    let sent = |world: &World| world.appends.iter().filter(|request| request.chunk == small).count();
    assert_eq!((world.appends.len(), sent(&world)), (9, 1));
    world.deliver_append(6);
    assert_eq!((world.appends.len(), sent(&world)), (12, 4));
    world.settle();
}

#[test]
fn writes_all_over_a_file_share_a_sync_and_a_commit() {
    let mut world = World::new(64 << 20, 256 << 20);
    for at in 0..100 {
        world.write(1, at * 8192, 4096);
    }
    world.flush(1);
    world.deliver_alloc();
    let synced: Vec<bool> = world.appends.iter().map(|request| request.sync).collect();
    assert_eq!(synced, [false, false, false, false, false, false, true], "sixteen in a pack");
    for _ in 0..7 {
        world.deliver_append(0);
    }
    assert_eq!((world.commits.len(), world.commits[0].2.slices.len()), (1, 100));
    world.settle();
}

#[test]
fn uncommitted_bytes_are_committed_within_the_write_behind_time() {
    let mut world = World::new(1 << 20, 1 << 20);
    world.write(1, 0, 10);
    world.tick(400);
    assert!(world.allocs.is_empty());
    world.tick(150);
    world.deliver_alloc();
    assert!(world.appends[0].sync);
    world.settle();
}

#[test]
fn without_daemons_callers_time_out_and_the_data_stays() {
    let mut world = World::new(1000, 1 << 20);
    world.refuse = true;
    world.write(1, 0, 10);
    for seconds in [61, 10] {
        let since = world.now;
        world.flush(1);
        for _ in 0..seconds {
            assert!(world.time_out(since).is_empty());
            world.deliver_alloc();
            world.tick(1000);
        }
        assert_eq!(world.time_out(since)[0].code, ErrorCode::ErrorNoSpace);
    }
    assert_eq!(world.core.full_error().code, ErrorCode::ErrorNoSpace, "who waits for memory hears the same");
    assert_eq!(world.core.used(), 10);

    world.refuse = false;
    world.settle();
    assert!(world.lost.is_empty() && world.committed == world.written);
}

#[test]
fn when_every_daemon_is_full_the_error_comes_soon_but_only_when_that_is_certain() {
    let mut world = World::new(1000, 1 << 20);
    (world.refuse, world.refusal) = (true, ErrorCode::ErrorNoSpace);
    let wait = |world: &mut World, millis: u64| {
        for _ in 0..millis / 50 {
            world.deliver_alloc();
            world.tick(50);
        }
    };

    world.write(1, 0, 10);
    world.flush(1);
    wait(&mut world, FULL_MS - 100);
    assert!(world.lost.is_empty(), "{:?}", world.lost);

    wait(&mut world, 1300);
    assert_eq!(world.lost.len(), 1);
    assert_eq!(world.lost[0].code, ErrorCode::ErrorNoSpace);
    assert_eq!(world.core.used(), 0);

    // A daemon may have space for a while, which restarts the period.
    world.write(1, 0, 10);
    world.flush(1);
    wait(&mut world, 2000);
    world.refusal = ErrorCode::ErrorNoNodes;

    // By now the client retries once a second.
    wait(&mut world, 1100);
    world.refusal = ErrorCode::ErrorNoSpace;
    wait(&mut world, 3000);
    world.settle();
    assert_eq!(world.lost.len(), 1);
}

#[test]
fn all_free_space_is_used_before_a_write_fails() {
    let mut world = World::new(64 << 20, 256 << 20);
    world.disk = Some(5 << 20);
    world.write(1, 0, 9 << 20);
    world.flush(1);
    for _ in 0..100 {
        world.store();
        world.tick(50);
    }
    assert_eq!((world.lost.len(), world.left_for(0)), (1, 0));
    assert_eq!(world.lost[0].code, ErrorCode::ErrorNoSpace);
}

#[test]
fn data_that_a_name_waits_for_does_not_wait_for_other_commits_under_backpressure() {
    let mut world = World::new(1 << 20, 1 << 20);
    (world.failure, world.free_space) = (ErrorCode::ErrorNoSpace, 1000);
    world.write(1, 0, 5000);
    world.flush(1);
    world.deliver_alloc();
    world.fail_append(0);
    world.deliver_append(0);
    assert_eq!((world.appends.len(), world.commits.len()), (0, 1));

    // This commit may be ordered after the name change.
    world.write(2, 0, 5000);
    world.follow(2);
    world.tick(50);
    assert_eq!((world.appends.len(), world.commits.len()), (1, 1));
    world.settle();
}

#[test]
fn data_that_fits_an_open_chunk_is_stored_without_space_for_another_chunk() {
    let mut world = World::new(64 << 20, 256 << 20);
    world.write(1, 0, 100);
    world.flush(1);
    world.store();
    world.core.pools.values_mut().for_each(|pool| pool.spares.clear());
    (world.refuse, world.refusal) = (true, ErrorCode::ErrorNoSpace);
    world.write(1, 0, 20 << 20);
    world.flush(1);

    for _ in 0..8 {
        world.deliver_alloc();
        world.deliver_append(0);
        world.tick(500);
    }

    world.settle();
    assert!(world.lost.is_empty(), "{:?}", world.lost);
}

#[test]
fn a_caller_whose_turn_is_late_keeps_waiting_while_slow_disks_take_others() {
    let mut world = World::new(1000, 1 << 20);
    world.refuse = true;
    world.write(1, 0, 10);
    world.flush(1);

    let wait = |world: &mut World, others_go_on: bool| {
        for _ in 0..1300 {
            world.deliver_alloc();
            world.tick(50);
            if others_go_on {
                world.core.pools.values_mut().for_each(|pool| pool.stored_at = world.now);
            }
        }
    };

    let since = world.now;
    wait(&mut world, true);
    assert!(world.time_out(since).is_empty());
    wait(&mut world, false);
    assert_eq!(world.time_out(since).len(), 1, "nothing moves any more");

    world.refuse = false;
    world.write(2, 0, 10);
    world.flush(2);
    world.tick(2000);
    world.store();
    assert!(world.core.pools.values().all(|pool| pool.stored_at == world.now));
}

#[test]
fn a_silent_daemon_costs_its_chunk_and_no_bytes() {
    let mut world = World::new(1 << 20, 1 << 20);
    world.write(1, 0, 10);
    world.flush(1);
    world.deliver_alloc();
    let first = world.appends.remove(0);
    world.tick(3000);
    assert!(world.appends.is_empty() && !world.chunks[&first.chunk].fenced, "a sync has twice the time");
    world.tick(1500);
    assert!(world.chunks[&first.chunk].fenced);
    world.settle();
    assert_eq!(world.committed[&InodeNo(1)], world.written[&InodeNo(1)]);
}

#[test]
fn a_busy_daemon_gets_more_time_than_a_silent_one() {
    let mut world = World::new(10, 1 << 20);
    world.write(1, 0, 80);
    world.flush(1);
    world.deliver_alloc();
    assert!(world.appends.len() >= 4);

    let chunks: Vec<u64> = world.appends.iter().map(|request| request.chunk).collect();
    let same =
        chunks.iter().rposition(|chunk| world.chunks[chunk].replicas == world.chunks[&chunks[0]].replicas);
    let last = chunks[same.unwrap()];
    assert_ne!(last, chunks[0]);

    world.tick(3500);
    world.deliver_append(0);
    world.tick(1500);
    assert!(!world.chunks[&last].fenced, "its daemon has just answered");

    // The other daemon's chunks were abandoned meanwhile, so the time-out is longer now, but still bounded.
    world.tick(20_000);
    assert!(world.chunks[&last].fenced);
    world.settle();
}

#[test]
fn full_memory_makes_writers_wait_and_discarded_bytes_are_not_written() {
    let mut world = World::new(1 << 20, 1000);
    world.write(1, 0, 900);
    let time = Timestamp::default();
    assert!(world.core.write(InodeNo(2), 0, &[0; 200], time, world.now).is_none());
    world.core.discard(InodeNo(1), world.now);
    world.act();
    assert_eq!(world.core.used(), 0);
    assert!(world.core.write(InodeNo(2), 0, &[0; 200], time, world.now).is_some());
    assert_eq!(world.core.dirty(InodeNo(2)).unwrap().end, 200);
    assert_eq!(world.core.dirty(InodeNo(1)), None);
}
