//! Tests of I17: each change has one record, and the hash chain shows any damage.

use super::*;
use crate::audit::feed::Feed;
use crate::audit::read;
use crate::audit::viewer::Viewer;
use crate::feature_level::batch_version;
use dfs_proto::FeatureLevel;
use dfs_proto::monitor::chain;

fn audited(w: &World, op: mutation::Op) -> v1::Command {
    v1::Command { actor: Some(v1::Actor::default()), ..w.command(&root(), op) }
}

fn create(w: &World, name: &str) -> v1::Command {
    audited(w, mutation::Op::Create(new(ROOT, name, Kind::File, 0o644)))
}

#[test]
fn a_resent_refused_or_empty_change_gets_no_record() {
    let w = World::new();
    let first = create(&w, "a");
    assert_eq!(w.run(first.clone()), w.run(first));
    assert_eq!(code(body(w.run(create(&w, "a")))), ErrorCode::ErrorExists);

    for to in ["a", "b"] {
        let rename = v1::Rename {
            parent: ROOT,
            name: "a".into(),
            new_parent: ROOT,
            new_name: to.into(),
            ..Default::default()
        };
        body(w.run(audited(&w, mutation::Op::Rename(rename)))).unwrap();
    }

    let records = read::page(&w.kv, 0)
        .unwrap()
        .blocks
        .into_iter()
        .flat_map(|block| chain::decode(&block).unwrap().records);
    assert_eq!(records.map(|record| record.op).collect::<Vec<_>>(), ["create", "rename"]);
}

#[test]
fn the_state_check_finds_any_changed_or_missing_block() {
    let w = World::new();
    for name in ["a", "b", "c"] {
        w.run(create(&w, name));
    }
    for number in 0..3 {
        let key = keys::key(keys::tag::AUDIT, &[number], &[]);
        let stored = w.kv.get(&key).unwrap().unwrap();
        let flipped =
            (0..stored.len()).map(|at| Some([&stored[..at], &[stored[at] ^ 1], &stored[at + 1..]].concat()));
        for damaged in flipped.chain([None]) {
            w.kv.apply(&write_set([(key.clone(), damaged)])).unwrap();
            assert!(check_invariants(&w.kv).iter().any(|line| line.contains("audit")), "block {number}");
        }
        w.kv.apply(&write_set([(key, Some(stored))])).unwrap();
        w.check();
    }
}

fn world_at(level: FeatureLevel) -> World {
    let mut w = World::over(MemKv::new(), 1_000_000);
    let init = v1::Init {
        hash_key: bytes::Bytes::from_static(b"0123456789abcdef"),
        replicas: 3,
        chunk_size: CHUNK,
        level: level.get(),
        ..v1::Init::default()
    };
    let system = |op| {
        let body = Some(command::Body::System(v1::System { op: Some(op) }));
        w.run_as_of(batch_version(level), v1::Command { now: Some(w.now()), body, ..Default::default() })
    };

    system(system::Op::Init(init));
    let opened = system(system::Op::OpenSession(v1::OpenSession::default()));
    let Applied::System(v1::SystemAnswer { body: Some(system_answer::Body::Session(session)) }) = opened
    else {
        panic!("{opened:?}");
    };
    w.session = session;
    w
}

/// The paths of all changes that a user sees.
fn watched(w: &World, uid: u32) -> Vec<bytes::Bytes> {
    let cred = user(uid);
    let mut viewer = Viewer::new(&w.kv, InodeNo::ROOT, &cred).unwrap();
    let from = Some(v1::WatchPosition::default());
    let (mut feed, _) =
        Feed::begin(&w.kv, &mut viewer, InodeNo::ROOT, bytes::Bytes::new(), from).unwrap().unwrap();
    feed.advance(&w.kv, &mut viewer).unwrap().events.into_iter().map(|event| event.path).collect()
}

#[test]
fn places_begin_at_level_8() {
    for (level, places) in [(FeatureLevel::V7, 0), (FeatureLevel::V8, 1)] {
        let w = world_at(level);
        body(w.run_as_of(batch_version(level), create(&w, "a"))).unwrap();

        let block = chain::decode(&read::page(&w.kv, 0).unwrap().blocks[0]).unwrap();
        assert_eq!(block.records[0].places.len(), places);
    }
}

#[test]
fn a_place_has_the_rights_of_its_moment_within_a_batch() {
    let w = world_at(FeatureLevel::V8);
    let dir = w.make(&root(), ROOT, "d", Kind::Dir, 0o755).unwrap().ino;
    let file = |name| audited(&w, mutation::Op::Create(new(dir, name, Kind::File, 0o644)));
    let chmod = |mode| {
        audited(&w, mutation::Op::SetAttr(v1::SetAttr { ino: dir, mode: Some(mode), ..Default::default() }))
    };

    let commands = vec![file("before"), chmod(0o700), file("secret"), chmod(0o755), file("after")];
    w.kv.apply(&apply(&w.kv, &v1::Batch { version: BATCH_VERSION, commands }).unwrap().0).unwrap();
    assert_eq!(watched(&w, 1000), ["d/before", "d", "d", "d/after"]);
}

#[test]
fn changes_from_before_a_viewers_time_are_one_gap_even_for_a_running_watch() {
    use v1::watch_event::Kind::{Create, Missed};

    let w = world_at(FeatureLevel::V8);
    let cred = root();
    let mut viewer = Viewer::new(&w.kv, InodeNo::ROOT, &cred).unwrap();
    let (mut feed, _) =
        Feed::begin(&w.kv, &mut viewer, InodeNo::ROOT, bytes::Bytes::new(), None).unwrap().unwrap();

    // These share a block.
    let commands = vec![create(&w, "a"), create(&w, "b"), create(&w, "c")];
    w.kv.apply(&apply(&w.kv, &v1::Batch { version: BATCH_VERSION, commands }).unwrap().0).unwrap();
    let since_ms = w.now().millis();
    body(w.run(create(&w, "own"))).unwrap();

    let mut viewer = Viewer::new(&w.kv, InodeNo::ROOT, &cred).unwrap();
    viewer.since_ms = since_ms;
    let events = feed.advance(&w.kv, &mut viewer).unwrap().events;
    assert_eq!(events.iter().map(v1::WatchEvent::kind).collect::<Vec<_>>(), [Missed, Create]);
    assert_eq!(events[1].path, "own");
    assert!(feed.advance(&w.kv, &mut viewer).unwrap().events.is_empty());
}

#[test]
fn an_acl_that_is_too_long_to_record_counts_only_for_a_running_watch() {
    const NO_ID: u32 = u32::MAX;
    let w = world_at(FeatureLevel::V8);
    let dir = w.make(&root(), ROOT, "d", Kind::Dir, 0o700).unwrap().ino;
    let mut entries = vec![(0x01, 7, NO_ID)];
    entries.extend((1000..1300).map(|uid| (0x02, 5, uid)));
    entries.extend([(0x04, 0, NO_ID), (0x10, 5, NO_ID), (0x20, 0, NO_ID)]);
    w.set_xattr(&root(), dir, "system.posix_acl_access", &permissions::acl_bytes(&entries)).unwrap();

    let member = user(1000);
    let viewer = || Viewer::new(&w.kv, InodeNo::ROOT, &member).unwrap();
    let (mut running, _) =
        Feed::begin(&w.kv, &mut viewer(), InodeNo::ROOT, bytes::Bytes::new(), None).unwrap().unwrap();

    body(w.run(audited(&w, mutation::Op::Create(new(dir, "f", Kind::File, 0o644))))).unwrap();
    assert!(read::state(&w.kv).unwrap().bytes < 200);
    assert_eq!(running.advance(&w.kv, &mut viewer()).unwrap().events[0].path, "d/f");
    assert_eq!(watched(&w, 1000), [""], "a replay reports a gap");
    assert!(watched(&w, 2000).is_empty());
}
