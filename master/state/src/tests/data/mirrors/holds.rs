//! The snapshots that mirrors keep at their source.

use super::*;
use crate::keys::tag;
use dfs_proto::v1::MirrorHold;

fn as_mirror(w: &World, identity: &str, op: Change) -> FsResult<answer::Body> {
    let hold = MirrorOp::Hold(MirrorHold { lag_max_s: u64::MAX, ..Default::default() });
    let mirror = Some(Box::new(v1::MirrorChange { op: Some(hold), identity: identity.to_owned() }));
    w.mutate(
        &root(),
        mutation::Op::Tree(v1::TreeChange { ino: ROOT, op: Some(op), mirror, ..Default::default() }),
    )
}

fn held(w: &World) -> Vec<MirrorHold> {
    w.mirror_report(ROOT).unwrap().held.into_iter().filter_map(|held| held.hold).collect()
}

#[test]
fn a_hold_allows_nothing_but_an_identitys_own_plain_snapshots() {
    let w = settled();
    w.snapshot(ROOT, "mirror-admin").unwrap();
    as_mirror(&w, "other", creation("mirror-other")).unwrap();
    let before = held(&w);

    let locked =
        v1::CreateSnapshot { name: "mirror-1".into(), locked_until: Some(w.now()), ..Default::default() };
    for (op, refusal) in [
        (creation("daily"), ErrorCode::ErrorInvalid),
        (creation("mirror-\n"), ErrorCode::ErrorInvalid),
        (Change::CreateSnapshot(locked), ErrorCode::ErrorInvalid),
        (creation("mirror-admin"), ErrorCode::ErrorExists),
        (creation("mirror-other"), ErrorCode::ErrorExists),
        (deletion("mirror-admin"), ErrorCode::ErrorNotPermitted),
        (deletion("mirror-other"), ErrorCode::ErrorBusy),
        (Change::SetVersions(1), ErrorCode::ErrorNotSupported),
    ] {
        assert_eq!(code(as_mirror(&w, "own", op.clone())), refusal, "{op:?}");
    }
    assert_eq!(held(&w), before);
    assert_eq!(before[0].lag_max_s, 31 * 86_400);

    as_mirror(&w, "other", deletion("mirror-other")).unwrap();
    assert_eq!([tag::MIRROR_HOLD, tag::SNAPSHOT].map(|table| w.count_rows(table)), [0, 1]);
    w.settle();
}

#[test]
fn a_hold_records_a_deletion_and_then_spares_a_new_snapshot_of_its_name() {
    let w = settled();
    as_mirror(&w, "own", creation("mirror-1")).unwrap();
    w.mutate(&user(5), deletion("mirror-1").on(InodeNo::ROOT)).unwrap_err();
    assert!(!held(&w)[0].is_deleted);

    w.change_tree(ROOT, deletion("mirror-1")).unwrap();
    assert!(held(&w)[0].is_deleted);
    w.settle();

    let namesake = w.snapshot(ROOT, "mirror-1").unwrap();
    as_mirror(&w, "own", deletion("mirror-1")).unwrap();
    assert_eq!(held(&w), []);
    w.attr(namesake).unwrap();
}

#[test]
fn the_record_of_a_deletion_does_not_disturb_the_report_once_its_directory_is_gone() {
    let w = settled();
    let dir = w.dir_in(ROOT, "dir");
    let hold = MirrorOp::Hold(MirrorHold::default()).on(InodeNo(dir), Some(creation("mirror-1")));
    w.mutate(&root(), hold).unwrap();
    w.change_tree(dir, deletion("mirror-1")).unwrap();
    w.unlink(&root(), ROOT, "dir", true).unwrap();

    w.settle();
    assert_eq!(held(&w), []);
}

#[test]
fn holds_are_bounded_and_the_oldest_record_of_a_deletion_gives_way() {
    let w = settled();
    let take = |identity, number: u32| as_mirror(&w, identity, creation(&format!("mirror-{number}")));
    assert!((0..128).all(|number| take("own", number).is_ok()));
    assert_eq!(code(take("own", 128)), ErrorCode::ErrorTooManyLinks);

    let row = MirrorHold { identity: "many".into(), ..Default::default() }.encode_to_vec();
    let key = |number: u32| keys::key(tag::MIRROR_HOLD, &[ROOT], format!("mirror-{number}").as_bytes());
    w.kv.apply(&write_set((128..2047).map(|number| (key(number), Some(row.clone()))))).unwrap();
    take("other", 2047).unwrap();
    assert_eq!(code(take("other", 2048)), ErrorCode::ErrorTooManyLinks);

    w.change_tree(ROOT, deletion("mirror-10")).unwrap();
    w.change_tree(ROOT, deletion("mirror-9")).unwrap();
    take("own", 2048).unwrap();
    assert_eq!([9, 10].map(|number| w.kv.get(&key(number)).unwrap().is_some()), [false, true]);
    assert_eq!(w.count_rows(tag::MIRROR_HOLD), 2048);
}

#[test]
fn confined_identities_leave_half_of_the_holds_to_others() {
    let w = settled();
    let dir = w.dir_in(ROOT, "dir");
    let row = MirrorHold { identity: "many".into(), ..Default::default() }.encode_to_vec();
    let key = |number: u32| keys::key(tag::MIRROR_HOLD, &[ROOT], format!("mirror-{number}").as_bytes());
    w.kv.apply(&write_set((1..1024).map(|number| (key(number), Some(row.clone()))))).unwrap();

    let take = |name, top| {
        let hold = MirrorOp::Hold(MirrorHold::default()).on(InodeNo(dir), Some(creation(name)));
        let scope = Some(v1::Scope { root: top, user: None });
        body(w.run(v1::Command { scope, ..w.command(&root(), hold) }))
    };
    take("mirror-1", dir).unwrap();
    assert_eq!(code(take("mirror-2", dir)), ErrorCode::ErrorTooManyLinks);
    take("mirror-2", ROOT).unwrap();
}
