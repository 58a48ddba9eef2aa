//! What the state machine does for S3: Object Lock, conditional changes of names, and backdated edits.

use super::*;
use ErrorCode::{ErrorAccess, ErrorConflict, ErrorNotPermitted, ErrorNotSupported, ErrorQuota};
use dfs_proto::object_lock::FLAG_PINNED;
use dfs_proto::posix::attr::FLAG_NOATIME;
use dfs_proto::v1::ChangeLock;
use dfs_proto::v1::retention::Mode;

const IDENTITY: u64 = 7;
/// When a world begins.
const START_S: u64 = 1_000_000;
const RETENTION_MAX_S: u64 = 10_000;

fn grant(w: &World, identity: u64, files: u64, may_bypass_governance: bool) {
    let bytes_max = files * object_lock::charges::BYTES_MIN;
    let grant =
        v1::LockGrant { identity, retention_max_s: RETENTION_MAX_S, bytes_max, may_bypass_governance };
    w.system(system::Op::SetLockGrant(grant)).unwrap();
}

fn slice(w: &World) -> Vec<v1::CommitSlice> {
    let ChunkAccess { chunk, epoch, .. } = w.alloc(1).remove(0);
    vec![v1::CommitSlice { chunk, epoch, length: 10, record_end: 10, ..Default::default() }]
}

fn file(w: &World, name: &str) -> u64 {
    let ino = w.make(&root(), ROOT, name, Kind::File, 0o644).unwrap().ino;
    w.commit(ino, slice(w)).unwrap().ino
}

fn pin() -> ChangeLock {
    ChangeLock { identity: IDENTITY, ..Default::default() }
}

fn hold(is_on: bool) -> ChangeLock {
    ChangeLock { legal_hold: Some(is_on), ..pin() }
}

fn retain(mode: Mode, until_s: u64) -> ChangeLock {
    ChangeLock {
        retention: Some(v1::Retention { mode: mode.into(), until_ms: (START_S + until_s) * 1000 }),
        ..pin()
    }
}

fn lock_as(w: &World, cred: &Cred, ino: u64, change: ChangeLock) -> FsResult<Attr> {
    let op = v1::SetXattr { ino, name: "user.dfs.lock".into(), lock: Some(change), ..Default::default() };
    w.mutate(cred, mutation::Op::SetXattr(op)).map(attr_of)
}

fn lock(w: &World, ino: u64, change: ChangeLock) -> FsResult<Attr> {
    lock_as(w, &root(), ino, change)
}

/// A world whose identity has used its limit for the file "locked".
fn locked(change: ChangeLock) -> (World, u64) {
    let w = World::new();
    grant(&w, IDENTITY, 1, true);
    let ino = file(&w, "locked");
    lock(&w, ino, change).unwrap();
    (w, ino)
}

fn remove_at(w: &World, seconds: u64) -> FsResult<Attr> {
    w.clock.set((START_S + seconds).cast_signed());
    w.unlink(&root(), ROOT, "locked", false)
}

#[test]
fn root_cannot_change_a_locked_file_before_its_date() {
    let (w, ino) = locked(retain(Mode::Compliance, 1000));
    let other = file(&w, "other");
    let before = w.bytes(ino);

    let set = v1::SetAttr { ino, by_handle: true, ..Default::default() };
    for op in [
        mutation::Op::SetAttr(v1::SetAttr { size: Some(0), ..set }),
        mutation::Op::SetAttr(v1::SetAttr { flags: Some(0), ..set }),
        mutation::Op::Commit(v1::Commit { ino, slices: slice(&w), ..Default::default() }),
        mutation::Op::Fallocate(v1::Fallocate { ino, length: 5, zero_range: true, ..Default::default() }),
        mutation::Op::CopyRange(v1::CopyRange { from: other, to: ino, length: 5, ..Default::default() }),
    ] {
        assert_eq!(code(w.mutate(&root(), op.clone())), ErrorNotPermitted, "{op:?}");
    }
    for (from, to, flags) in [("locked", "new", ""), ("other", "locked", ""), ("other", "locked", "exchange")]
    {
        assert_eq!(code(w.rename(&root(), (ROOT, from), (ROOT, to), flags)), ErrorNotPermitted);
    }
    assert_eq!(code(w.set_xattr(&root(), ino, "user.s3.v1", b"{}")), ErrorNotPermitted);
    assert_eq!(code(remove_at(&w, 998)), ErrorNotPermitted);
    assert_eq!(w.bytes(ino), before);
    w.check();

    remove_at(&w, 1000).unwrap();
    w.check();
}

#[test]
fn a_mirror_changes_only_the_access_time_of_a_locked_file() {
    let (w, ino) = locked(retain(Mode::Compliance, 1000));
    let access =
        v1::SetAttr { ino, atime: Some(w.now()), mtime: w.attr(ino).unwrap().mtime, ..Default::default() };
    assert_eq!(code(w.set_attr(&root(), access)), ErrorNotPermitted);

    w.settle();
    let first = Some(v1::MirrorRow { has_own_files: true, ..Default::default() });
    let claim = v1::mirror_change::Op::Claim(v1::MirrorClaim { first, displaces: false });
    w.mutate(&root(), claim.on(InodeNo::ROOT, None)).unwrap();
    assert_eq!(w.set_attr(&root(), access).unwrap().atime, access.atime);

    for op in [v1::SetAttr { mtime: access.atime, ..access }, v1::SetAttr { size: Some(0), ..access }] {
        assert_eq!(code(w.set_attr(&root(), op)), ErrorNotPermitted);
    }
    assert_eq!(code(remove_at(&w, 998)), ErrorNotPermitted);
}

#[test]
fn only_a_granted_bypass_of_governance_shortens_a_retention() {
    for mode in [Mode::Compliance, Mode::Governance] {
        let (w, ino) = locked(retain(mode, 1000));
        let bypass = ChangeLock { bypasses_governance: true, ..retain(mode, 500) };
        grant(&w, 8, 1, false);

        for change in [
            retain(mode, 500),
            retain(Mode::None, 0),
            retain(mode, 2 * RETENTION_MAX_S),
            ChangeLock { identity: 8, ..bypass },
            ChangeLock { identity: 9, ..hold(true) },
        ] {
            assert_eq!(code(lock(&w, ino, change)), ErrorNotPermitted, "{change:?}");
        }
        assert_eq!(lock(&w, ino, bypass).is_ok(), mode == Mode::Governance);
        lock(&w, ino, retain(mode, 2000)).unwrap();
        w.check();
    }
}

#[test]
fn a_legal_hold_counts_until_it_is_released() {
    let (w, ino) = locked(hold(true));
    let other = file(&w, "other");
    grant(&w, 8, 0, true);
    assert_eq!(code(lock(&w, ino, ChangeLock { identity: 8, ..retain(Mode::Compliance, 1000) })), ErrorQuota);
    assert_eq!(code(remove_at(&w, 1_000_000)), ErrorNotPermitted);
    assert_eq!(code(lock(&w, other, hold(true))), ErrorQuota);

    lock(&w, ino, hold(false)).unwrap();
    lock(&w, other, hold(true)).unwrap();
    remove_at(&w, 1_000_100).unwrap();
    w.check();
}

#[test]
fn skipped_time_postpones_a_lock_and_its_charge_once() {
    let (w, ino) = locked(retain(Mode::Compliance, 1000));
    let to_ms = (START_S + 50_100) * 1000;
    let skips = vec![v1::TimeSkip { from_ms: (START_S + 100) * 1000, to_ms, is_downtime: false }];
    w.system(system::Op::SetTime(v1::SetTime { skips, advance_to_ms: Some(to_ms), ..Default::default() }))
        .unwrap();

    assert_eq!(code(remove_at(&w, 50_900)), ErrorNotPermitted);
    assert_eq!(code(lock(&w, file(&w, "other"), hold(true))), ErrorQuota);

    lock(&w, ino, retain(Mode::Compliance, 52_000)).unwrap();
    assert_eq!(code(remove_at(&w, 51_990)), ErrorNotPermitted);
    remove_at(&w, 52_000).unwrap();
}

#[test]
fn a_locked_file_can_gain_replicas_but_lose_none() {
    let (w, ino) = locked(hold(true));
    let set =
        |replicas| w.set_attr(&root(), v1::SetAttr { ino, replicas: Some(replicas), ..Default::default() });
    assert_eq!(set(4).unwrap().replicas, 4);
    assert_eq!([0, 3].map(|replicas| code(set(replicas))), [ErrorNotPermitted; 2]);
}

#[test]
fn a_pin_cannot_be_imitated_or_cleared_and_lets_writers_lock() {
    let w = World::new();
    grant(&w, IDENTITY, 1, true);
    let dir = w.make(&root(), ROOT, "dir", Kind::Dir, 0o755).unwrap().ino;
    let shared = w.make(&root(), dir, "shared", Kind::File, 0o644).unwrap().ino;
    w.system(system::Op::IndexParents(v1::IndexParents {})).unwrap();
    for ino in [dir, shared] {
        w.chmod(&root(), ino, 0o777).unwrap();
    }

    let set_flags =
        |flags| w.set_attr(&root(), v1::SetAttr { ino: dir, flags: Some(flags), ..Default::default() });
    assert_eq!(code(set_flags(FLAG_PINNED)), ErrorNotSupported);
    assert_eq!(code(lock_as(&w, &user(5), dir, pin())), ErrorAccess);
    assert_eq!(code(lock_as(&w, &user(5), shared, hold(true))), ErrorAccess);

    lock(&w, dir, pin()).unwrap();
    assert_eq!(set_flags(FLAG_NOATIME).unwrap().flags, FLAG_NOATIME | FLAG_PINNED);
    assert_eq!(code(w.rename(&root(), (ROOT, "dir"), (ROOT, "away"), "")), ErrorNotPermitted);
    w.link(&root(), shared, dir, "second").unwrap();
    assert_eq!(code(lock_as(&w, &user(5), shared, hold(true))), ErrorAccess);

    w.unlink(&root(), dir, "second", false).unwrap();
    lock_as(&w, &user(5), shared, hold(true)).unwrap();
}

#[test]
fn fsck_recounts_the_charges() {
    let (w, _) = locked(hold(true));
    let key = object_lock::charges::key(IDENTITY, u64::MAX);
    let row = w.kv.get(&key).unwrap();
    w.put_raw(key.clone(), None);
    w.put_raw(object_lock::charges::key(IDENTITY, 1), row.clone());

    w.heals("locked bytes", &["recounted", "recounted"]);
    assert_eq!(w.kv.get(&key).unwrap(), row);
}

#[test]
fn a_conditional_change_needs_the_same_inode_unchanged() {
    let w = World::new();
    let old = file(&w, "key");
    let new = file(&w, "new");
    let version_of = |ino| Some(v1::InodeVersion { ino, version: w.attr(ino).unwrap().version });
    let replace = |expected| {
        let op = v1::Rename {
            parent: ROOT,
            name: "new".into(),
            new_parent: ROOT,
            new_name: "key".into(),
            expected,
            ..Default::default()
        };
        w.mutate(&root(), mutation::Op::Rename(op))
    };
    let remove = |expected| {
        let op = v1::Unlink { parent: ROOT, name: "key".into(), expected, ..Default::default() };
        w.mutate(&root(), mutation::Op::Unlink(op))
    };

    let outdated = version_of(old);
    w.commit(old, slice(&w)).unwrap();
    for expected in [outdated, version_of(new)] {
        assert_eq!([code(replace(expected)), code(remove(expected))], [ErrorConflict; 2]);
    }
    replace(version_of(old)).unwrap();
    remove(version_of(new)).unwrap();
}

#[test]
fn the_copy_of_a_removed_file_does_not_get_its_name() {
    let w = World::new();
    let ino = file(&w, "original");
    file(&w, "copy");
    let original = Some(v1::InodeVersion { ino, version: w.attr(ino).unwrap().version });
    let rename = |from: &'static str, to: &'static str| {
        let names = v1::Rename { name: from.into(), new_name: to.into(), ..Default::default() };
        w.mutate(
            &root(),
            mutation::Op::Rename(v1::Rename { parent: ROOT, new_parent: ROOT, original, ..names }),
        )
    };

    rename("copy", "key").unwrap();
    w.unlink(&root(), ROOT, "original", false).unwrap();
    assert_eq!(code(rename("key", "late")), ErrorConflict);
    w.reap_all();
    assert_eq!(code(rename("key", "late")), ErrorConflict);
}

#[test]
fn only_a_time_that_follows_an_overwrite_counts_as_a_backdated_edit() {
    let w = World::new();
    let ino = file(&w, "song");
    let backdate = v1::SetAttr { ino, mtime: Some(Timestamp::default()), ..Default::default() };
    w.set_xattr(&root(), ino, "user.s3.v1", br#"{"content":{}}"#).unwrap();
    w.set_attr(&root(), backdate).unwrap();
    assert_eq!(code(w.get_xattr(&root(), ino, "user.dfs.edits")), ErrorCode::ErrorNoData);

    w.commit(ino, slice(&w)).unwrap();
    w.set_attr(&root(), backdate).unwrap();
    assert_eq!(w.get_xattr(&root(), ino, "user.dfs.edits").unwrap(), b"1");
    assert_eq!(w.get_xattr(&root(), ino, "user.s3.v1").unwrap(), br#"{"expired":{}}"#);
}

#[test]
fn locks_and_conditions_need_level_7() {
    let expected = Some(v1::InodeVersion::default());
    for op in [
        mutation::Op::Unlink(v1::Unlink { expected, ..Default::default() }),
        mutation::Op::Rename(v1::Rename { expected, ..Default::default() }),
        mutation::Op::Rename(v1::Rename { original: expected, ..Default::default() }),
        mutation::Op::SetXattr(v1::SetXattr { lock: Some(pin()), ..Default::default() }),
    ] {
        assert_eq!(op.describe().execution.feature.unwrap().level, dfs_proto::FeatureLevel::V7);
    }
}
