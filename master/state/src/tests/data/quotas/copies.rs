//! Copies for which their original counts.

use super::*;

pub fn set_uncounted(w: &World, cred: &Cred, copy: u64, original: u64) -> FsResult<()> {
    w.mutate(cred, Change::SetUncounted(v1::SetUncounted { on: true, original }).on(InodeNo(copy))).map(drop)
}

/// A file of 60 bytes and its copy, in a quota of 100.
fn pair(w: &World) -> (u64, u64, u64) {
    let dir = mkdir(w, ROOT, "bucket");
    limit(w, dir, Account::All, Some(100)).unwrap();
    let from = written(w, dir, "original", 60);

    let to = tmpfile(w, dir).unwrap().ino;
    assert_eq!(code(set_uncounted(w, &user(7), to, from)), ErrorCode::ErrorNotPermitted);
    set_uncounted(w, &root(), to, from).unwrap();
    w.mutate(&root(), mutation::Op::CopyRange(v1::CopyRange { from, to, length: 60, ..Default::default() }))
        .unwrap();
    w.link(&root(), to, dir, "copy").unwrap();

    assert_eq!(used(w, dir), 60);
    (dir, from, to)
}

#[test]
fn a_copy_counts_once_its_original_is_gone() {
    type Removal = fn(&World, u64, u64) -> FsResult<()>;
    let removals: [Removal; 3] = [
        |w, dir, _| w.unlink(&root(), dir, "original", false).map(drop),
        |w, dir, _| remove_open(w, dir, "original"),
        |w, _, original| truncate(w, original, 0).map(drop),
    ];
    for remove in removals {
        let w = counted_world();
        let (dir, original, _) = pair(&w);
        remove(&w, dir, original).unwrap();
        w.reap_all();
        assert_eq!(used(&w, dir), 60);
        w.check();
    }
}

#[test]
fn a_copy_that_parts_from_its_original_must_fit() {
    let w = counted_world();
    let (dir, original, copy) = pair(&w);
    let other = mkdir(&w, ROOT, "other");
    limit(&w, other, Account::All, Some(59)).unwrap();

    assert_eq!(code(write(&w, original, 0, 1)), OVER);
    assert_eq!(code(write(&w, copy, 0, 1)), OVER);
    assert_eq!(code(w.link(&root(), copy, other, "link")), OVER);
    assert_eq!(code(w.rename(&root(), (dir, "copy"), (other, "copy"), "")), OVER);

    w.rename(&root(), (dir, "copy"), (dir, "renamed"), "").unwrap();
    w.chmod(&root(), original, 0o600).unwrap();
    assert_eq!(used(&w, dir), 60);
    w.check();
}
