//! A step back of the state's time, after commands were stamped far in the future.

use super::*;
use crate::audit::read;
use dfs_proto::v1::tree_change::Op as Change;

const PRESENT_S: i64 = 1_001_000;
const FUTURE_S: i64 = 9_000_000;
const PRESENT_MS: u64 = PRESENT_S as u64 * 1000;

fn in_the_future() -> World {
    let world = World::new();
    world.clock.set(FUTURE_S);
    world
}

fn rewind(world: &World) {
    world.clock.set(PRESENT_S);
    let rewind = v1::SetTime { rewind_to_ms: Some(PRESENT_MS), ..v1::SetTime::default() };
    world.system(system::Op::SetTime(rewind)).unwrap();
    while !cluster_row(&world.kv).unwrap().unwrap().time.unwrap().restamp_from.is_empty() {
        world.system(system::Op::SetTime(v1::SetTime::default())).unwrap();
    }
    world.check();
}

fn count_usage(world: &World) {
    while cluster_row(&world.kv).unwrap().unwrap().tree.is_none_or(|tree| !tree.ready) {
        let count = v1::tree_step::Op::CountUsage(v1::CountUsage::default());
        world.system(system::Op::TreeStep(v1::TreeStep { op: Some(count) })).unwrap();
    }
}

#[test]
fn only_a_rewind_brings_the_times_of_a_changed_directory_back() {
    let world = in_the_future();
    world.file("during");
    world.clock.set(PRESENT_S);
    world.file("frozen");
    assert!(world.attr(ROOT).unwrap().mtime.unwrap().seconds > FUTURE_S);

    rewind(&world);
    world.file("after");
    let dir = world.attr(ROOT).unwrap();
    assert_eq!([dir.mtime, dir.ctime].map(|time| time.unwrap().seconds), [world.clock.get(); 2]);
}

#[test]
fn a_hold_from_the_future_covers_what_is_removed_after_the_rewind() {
    let world = in_the_future();
    let chunks = ["early", "late"].map(|name| {
        let mut writer = world.writer();
        world.commit(world.file(name), vec![writer.slice(0, 10)]).unwrap();
        ChunkId(world.seal(writer.chunk.chunk).chunk)
    });
    let remove = |name| {
        world.unlink(&root(), ROOT, name, false).unwrap();
        world.reap_all();
    };

    world.system(system::Op::BeginHold(v1::BeginHold::default())).unwrap();
    remove("early");
    rewind(&world);
    remove("late");

    assert_eq!(chunks.map(|chunk| retention::is_held(&world.kv, chunk).unwrap()), [true; 2]);
    assert!(idle_chunks(&world.kv, ChunkId(0), 9).unwrap().iter().all(|(_, since)| since.seconds < FUTURE_S));
}

#[test]
fn a_hold_of_the_future_keeps_its_period_and_one_of_the_standstill_its_end() {
    let world = in_the_future();
    let until = Some(v1::Timestamp { seconds: FUTURE_S + 500, nanos: 0 });
    for now_s in [FUTURE_S, PRESENT_S] {
        world.clock.set(now_s);
        world.system(system::Op::BeginHold(v1::BeginHold { until })).unwrap();
        world.clock.set(now_s + 10);
        world.system(system::Op::SetTime(v1::SetTime::default())).unwrap();
    }

    rewind(&world);
    let holds = retention::holds(&world.kv).unwrap();
    assert!((499..=500).contains(&(holds[0].until.unwrap().seconds - PRESENT_S)));
    assert_eq!(holds[1].until, until);
}

#[test]
fn an_alert_of_the_future_and_its_lock_keep_their_period() {
    let world = in_the_future();
    count_usage(&world);
    let raised_ms = FUTURE_S.cast_unsigned() * 1000;
    let until_ms = raised_ms + 500_000;
    let locked_until = Some(v1::Timestamp::from_millis(until_ms));
    let create = v1::CreateSnapshot { name: "s".into(), locked_until, ..Default::default() };
    world.mutate(&root(), Change::CreateSnapshot(create).on(InodeNo::ROOT)).unwrap();

    let alert = v1::Alert { id: 1, raised_ms, until_ms, snapshot: "s".to_owned(), ..Default::default() };
    let row = v1::AlertsRow { version: 1, alerts: vec![alert], ..Default::default() };
    let step = |op| world.system(system::Op::AuditStep(v1::AuditStep { op: Some(op) })).unwrap();
    step(v1::audit_step::Op::SetAlerts(row));

    rewind(&world);
    let rows = crate::snapshots::of_directory(&world.kv, InodeNo::ROOT).unwrap();
    assert_eq!(rows[0].locked_until.unwrap().millis(), PRESENT_MS + 500_000);
    // This is refused unless the alert has the same end.
    step(v1::audit_step::Op::UnlockSnapshot(1));
}

#[test]
fn the_trash_of_the_future_begins_its_retention_again() {
    let world = in_the_future();
    count_usage(&world);
    world.mutate(&root(), Change::SetTrash(v1::SetTrash { seconds: Some(60) }).on(InodeNo::ROOT)).unwrap();
    for _ in 0..600 {
        world.file("file");
        world.unlink(&root(), ROOT, "file", false).unwrap();
    }

    rewind(&world);
    let entries = trash::entries(&world.kv, v1::TrashKey::default(), usize::MAX).unwrap();
    assert_eq!(entries.len(), 600);
    assert!(entries.iter().all(|(_, row)| (PRESENT_S..FUTURE_S).contains(&row.deleted.unwrap().seconds)));
}

#[test]
fn audit_records_of_the_future_count_as_written_at_the_rewind() {
    let world = in_the_future();
    let append = || {
        let number = read::state(&world.kv).unwrap().next;
        let op = v1::audit_step::Op::Append(v1::AuditRecords { records: vec![v1::AuditRecord::default()] });
        world.system(system::Op::AuditStep(v1::AuditStep { op: Some(op) })).unwrap();
        number
    };

    let during = append();
    rewind(&world);
    let after = append();
    assert_eq!(read::seek(&world.kv, PRESENT_MS).unwrap(), during);
    assert_eq!(read::seek(&world.kv, PRESENT_MS + 1).unwrap(), after);
}
