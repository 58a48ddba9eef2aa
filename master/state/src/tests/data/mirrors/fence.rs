//! A mirror's target: who may claim and change it, its limits, and its rows in `dfs fsck`.

use super::*;
use crate::ops::mirrors::key;
use crate::tests::levels::started_at;
use dfs_proto::posix::attr::FLAG_IMMUTABLE;
use dfs_proto::v1::MirrorRow;
use dfs_proto::v1::mirror_row::State;
use mutation::Op;

fn claim(dir: u64, first: Option<MirrorRow>) -> Op {
    MirrorOp::Claim(v1::MirrorClaim { first, displaces: false }).on(InodeNo(dir), None)
}

fn first_claim(dir: u64) -> Op {
    claim(dir, Some(MirrorRow { has_own_files: true, ..Default::default() }))
}

fn save(dir: u64, row: MirrorRow) -> Op {
    MirrorOp::Save(row).on(InodeNo(dir), None)
}

fn in_state(state: State) -> MirrorRow {
    MirrorRow { state: state.into(), ..Default::default() }
}

/// `/top/dir/file`, with the second name `/link`. The world's session has claimed `/top`.
struct Target {
    w: World,
    top: u64,
    dir: u64,
    file: u64,
}

impl Target {
    fn new() -> Self {
        let w = settled();
        let top = w.dir_in(ROOT, "top");
        let dir = w.dir_in(top, "dir");
        let file = w.file_in(dir, "file");
        w.link(&root(), file, ROOT, "link").unwrap();
        w.mutate(&root(), first_claim(top)).unwrap();
        Self { w, top, dir, file }
    }
}

fn rename(parent: u64, name: &'static str, new_parent: u64) -> Op {
    Op::Rename(v1::Rename {
        parent,
        name: name.into(),
        new_parent,
        new_name: name.into(),
        ..Default::default()
    })
}

#[test]
fn others_change_a_target_only_once_it_is_promoted() {
    let Target { mut w, top, dir, file: ino } = Target::new();
    let mirror = w.session;
    w.session = w.open_session();
    let from = w.file("outside");
    w.commit(from, vec![w.writer().slice(0, 5)]).unwrap();
    let changes = [
        Op::Create(new(dir, "new", Kind::File, 0o644)),
        Op::SetAttr(v1::SetAttr { ino: top, mode: Some(0o700), ..Default::default() }),
        Op::SetAttr(v1::SetAttr { ino, size: Some(1), replicas: Some(2), ..Default::default() }),
        Op::SetXattr(v1::SetXattr { ino, name: "user.a".into(), ..Default::default() }),
        Op::RemoveXattr(v1::RemoveXattr { ino, name: "user.a".into() }),
        Op::Commit(v1::Commit { ino, slices: vec![w.writer().slice(0, 5)], ..Default::default() }),
        Op::Fallocate(v1::Fallocate { ino, length: 9, ..Default::default() }),
        Op::CopyRange(v1::CopyRange { from, to: ino, length: 5, ..Default::default() }),
        Op::Link(v1::Link { ino, new_parent: ROOT, new_name: "out".into() }),
        Op::Link(v1::Link { ino: from, new_parent: dir, new_name: "in".into() }),
        rename(ROOT, "outside", top),
        rename(top, "dir", ROOT),
        Op::Unlink(v1::Unlink { parent: dir, name: "file".into(), ..Default::default() }),
        creation("below").on(InodeNo(dir)),
        creation("mirror-1").on(InodeNo(top)),
    ];

    let before = w.walk(top);
    let advance = |state| {
        let command = v1::Command { session: mirror, ..w.command(&root(), save(top, in_state(state))) };
        body(w.run(command)).unwrap();
        w.check();
    };
    for next in [State::Promoting, State::Promoted] {
        for op in &changes {
            assert_eq!(code(w.mutate(&root(), op.clone())), ErrorCode::ErrorReadOnly, "{op:?}");
        }

        let items = vec![v1::TouchItem { ino, atime: Some(w.now()), found: None }];
        w.mutate(&root(), Op::Touch(v1::Touch { items, notes_reads: false })).unwrap();
        assert_eq!(w.walk(top), before);
        advance(next);
    }

    for op in changes {
        w.mutate(&root(), op).unwrap();
    }
}

#[test]
fn others_may_set_policies_copy_from_it_and_delete_the_snapshots_that_it_does_not_need() {
    let Target { mut w, top, dir, file } = Target::new();
    w.snapshot(top, "mirror-1").unwrap();
    w.snapshot(top, "mirror-2").unwrap();
    let last = Some(v1::MirrorPass { snapshot: "mirror-2".into(), ..Default::default() });
    w.mutate(&root(), save(top, MirrorRow { last, ..Default::default() })).unwrap();

    w.session = w.open_session();
    w.set_attr(&root(), v1::SetAttr { ino: file, replicas: Some(2), ..Default::default() }).unwrap();
    w.change_tree(dir, Change::SetQuota(v1::Quota { bytes: Some(9), files: None })).unwrap();
    let copy = v1::CopyRange { from: file, to: w.file("copy"), length: 1, ..Default::default() };
    w.mutate(&root(), Op::CopyRange(copy)).unwrap();

    w.snapshot(top, "own").unwrap();
    w.change_tree(top, deletion("mirror-1")).unwrap();
    assert_eq!(code(w.change_tree(top, deletion("mirror-2"))), ErrorCode::ErrorNotPermitted);
}

#[test]
fn a_displaced_mirror_changes_nothing_more() {
    let Target { mut w, top, file, .. } = Target::new();
    let displaced = w.session;
    w.session = w.open_session();
    w.mutate(&root(), claim(top, None)).unwrap();
    w.chmod(&root(), file, 0o600).unwrap();

    w.session = displaced;
    assert_eq!(code(w.chmod(&root(), file, 0o666)), ErrorCode::ErrorReadOnly);
    assert_eq!(code(w.snapshot(top, "mirror-1")), ErrorCode::ErrorReadOnly);
    assert_eq!(code(w.mutate(&root(), save(top, in_state(State::Promoted)))), ErrorCode::ErrorReadOnly);
}

#[test]
fn a_mirrors_session_changes_nothing_outside_its_target_or_after_a_promotion() {
    let Target { mut w, top, file, .. } = Target::new();
    let open = v1::OpenSession { client: dfs_proto::mirror::SESSION_NAME.into(), ..Default::default() };
    let opened = w.system(system::Op::OpenSession(open)).unwrap();
    let system_answer::Body::Session(session) = opened else { panic!("{opened:?}") };
    w.session = session;

    w.mutate(&root(), claim(top, None)).unwrap();
    w.chmod(&root(), file, 0o600).unwrap();
    assert_eq!(code(w.chmod(&root(), ROOT, 0o700)), ErrorCode::ErrorReadOnly);

    w.mutate(&root(), save(top, in_state(State::Promoted))).unwrap();
    assert_eq!(code(w.chmod(&root(), file, 0o666)), ErrorCode::ErrorReadOnly);
    assert_eq!(code(w.snapshot(top, "mirror-1")), ErrorCode::ErrorReadOnly);
}

#[test]
fn a_mirror_bypasses_flags_and_the_trash_only_inside_its_target() {
    let Target { w, top, dir, .. } = Target::new();
    w.change_tree(ROOT, Change::SetTrash(v1::SetTrash { seconds: Some(99) })).unwrap();
    for ino in [w.file_in(dir, "immutable"), w.file("immutable")] {
        w.set_attr(&root(), v1::SetAttr { ino, flags: Some(FLAG_IMMUTABLE), ..Default::default() }).unwrap();
    }

    w.unlink(&root(), dir, "immutable", false).unwrap();
    assert_eq!(trash::entries(&w.kv, v1::TrashKey::default(), 9).unwrap(), []);
    assert_eq!(code(w.unlink(&root(), ROOT, "immutable", false)), ErrorCode::ErrorNotPermitted);
    assert_eq!(code(w.mutate(&root(), rename(ROOT, "immutable", top))), ErrorCode::ErrorCrossDevice);
}

#[test]
fn a_claim_needs_root_and_a_directory_apart_from_other_targets() {
    let Target { w, top, dir, .. } = Target::new();
    let full = w.dir_in(ROOT, "full");
    let file = w.file_in(full, "file");
    w.set_attr(&root(), v1::SetAttr { ino: full, uid: Some(5), ..Default::default() }).unwrap();
    assert_eq!(code(w.mutate(&user(5), first_claim(full))), ErrorCode::ErrorNotPermitted);

    for (op, refusal) in [
        (first_claim(top), ErrorCode::ErrorExists),
        (first_claim(ROOT), ErrorCode::ErrorExists),
        (first_claim(dir), ErrorCode::ErrorReadOnly),
        (first_claim(file), ErrorCode::ErrorNotDir),
        (claim(full, None), ErrorCode::ErrorNotFound),
        (claim(full, Some(MirrorRow::default())), ErrorCode::ErrorNotEmpty),
        (save(full, MirrorRow::default()), ErrorCode::ErrorReadOnly),
    ] {
        assert_eq!(code(w.mutate(&root(), op.clone())), refusal, "{op:?}");
    }
    w.check();
}

#[test]
fn targets_and_their_rows_are_bounded() {
    let Target { w, top, .. } = Target::new();
    let large = MirrorRow { error: "e".repeat(17 << 10), ..in_state(State::Promoted) };
    for op in [save(top, large.clone()), claim(w.dir_in(ROOT, "large"), Some(large))] {
        assert_eq!(code(w.mutate(&root(), op)), ErrorCode::ErrorTooBig);
        w.check();
    }

    let add = |number: usize| w.mutate(&root(), first_claim(w.dir_in(ROOT, &number.to_string())));
    assert!((1..256).all(|number| add(number).is_ok()));
    assert_eq!(code(add(256)), ErrorCode::ErrorNoSpace);
    assert_eq!(w.mirror_report(ROOT).unwrap().targets.len(), 256);
}

#[test]
fn a_target_can_be_removed_once_it_is_promoted_and_leaves_no_row() {
    let w = settled();
    let top = w.dir_in(ROOT, "top");
    w.dir_in(ROOT, "other");
    w.mutate(&root(), first_claim(top)).unwrap();
    assert_eq!(code(w.unlink(&root(), ROOT, "top", true)), ErrorCode::ErrorReadOnly);
    assert_eq!(code(w.rename(&root(), (ROOT, "other"), (ROOT, "top"), "")), ErrorCode::ErrorReadOnly);

    w.mutate(&root(), save(top, in_state(State::Promoted))).unwrap();
    w.unlink(&root(), ROOT, "top", true).unwrap();
    w.settle();
    assert_eq!(w.count_rows(keys::tag::MIRROR), 0);
}

#[test]
fn fsck_finds_rows_that_disagree_with_the_fences() {
    let Target { top, dir, .. } = Target::new();
    let row = |state| Some(in_state(state).encode_to_vec());
    for (key, value, finding) in [
        (key(InodeNo(top), State::Mirroring), None, "is fenced, but has no mirror"),
        (key(InodeNo(dir), State::Mirroring), row(State::Promoting), "and its mirror disagree"),
        (key(InodeNo(999), State::Promoted), row(State::Promoted), "and its mirror disagree"),
        (key(InodeNo(top), State::Mirroring), row(State::Promoted), "the key of another state"),
        (keys::key(keys::tag::MIRROR_HOLD, &[top], b"mirror-1"), Some(vec![0xff]), "decode"),
    ] {
        let Target { w, .. } = Target::new();
        w.kv.apply(&write_set([(key, value)])).unwrap();
        let found = check_invariants(&w.kv);
        assert!(found.iter().any(|line| line.contains(finding)), "{finding}: {found:?}");
    }
}

#[test]
fn mirrors_need_level_7() {
    let level = dfs_proto::FeatureLevel::V6;
    let w = started_at(level);
    let hold = MirrorOp::Hold(v1::MirrorHold::default()).on(InodeNo::ROOT, Some(creation("mirror-1")));
    for op in [first_claim(ROOT), save(ROOT, MirrorRow::default()), hold] {
        let error = feature_level::check(level, &w.command(&root(), op)).unwrap_err();
        assert!(error.message.contains("dfs cluster upgrade"), "{error}");
    }
    assert_eq!(code(w.mirror_report(ROOT)), ErrorCode::ErrorNotSupported);
}
