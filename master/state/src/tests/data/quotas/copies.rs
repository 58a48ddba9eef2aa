//! A quota that holds a marked copy and its original counts their data once.

use super::*;

pub fn mark(w: &World, cred: &Cred, copy: u64, original: u64, is_part: bool) -> FsResult<()> {
    w.mutate(
        cred,
        Change::MarkCopy(v1::MarkCopy { original, is_part, ..Default::default() }).on(InodeNo(copy)),
    )
    .map(drop)
}

fn clone(w: &World, from: u64, to: u64) {
    let copy = v1::CopyRange { from, to, length: 60, ..Default::default() };
    w.mutate(&root(), mutation::Op::CopyRange(copy)).unwrap();
}

/// A quota of 100 bytes, with the file `keys/original` of 60.
struct Bucket {
    w: World,
    dir: u64,
    keys: u64,
    original: u64,
}

impl Bucket {
    fn new() -> Self {
        let w = counted_world();
        let dir = mkdir(&w, ROOT, "bucket");
        limit(&w, dir, Account::All, Some(100)).unwrap();
        let keys = mkdir(&w, dir, "keys");
        let original = written(&w, keys, "original", 60);
        Self { w, dir, keys, original }
    }

    fn add_twin(&self, original: u64) -> u64 {
        let twin = tmpfile(&self.w, self.dir).unwrap().ino;
        assert_eq!(code(mark(&self.w, &user(7), twin, original, false)), ErrorCode::ErrorNotPermitted);
        mark(&self.w, &root(), twin, original, false).unwrap();
        clone(&self.w, original, twin);
        self.w.link(&root(), twin, self.dir, "twin").unwrap();

        assert_eq!(self.used(), 60);
        twin
    }

    /// Takes the file for a part, and returns the draft that is joined from it.
    fn join(&self) -> u64 {
        let draft = tmpfile(&self.w, self.dir).unwrap().ino;
        mark(&self.w, &root(), self.original, draft, true).unwrap();
        assert_eq!(self.used(), 60);
        clone(&self.w, self.original, draft);
        draft
    }

    fn used(&self) -> u64 {
        self.w.check();
        used(&self.w, self.dir)
    }
}

#[test]
fn a_twin_counts_once_its_original_has_left() {
    let departures: [fn(&Bucket) -> FsResult<()>; 6] = [
        |b| b.w.unlink(&root(), b.keys, "original", false).map(drop),
        |b| remove_open(&b.w, b.keys, "original"),
        |b| truncate(&b.w, b.original, 0).map(drop),
        |b| b.w.rename(&root(), (b.keys, "original"), (ROOT, "moved"), "").map(drop),
        |b| b.w.rename(&root(), (b.dir, "keys"), (ROOT, "moved"), "").map(drop),
        |b| {
            b.w.link(&root(), b.original, mkdir(&b.w, ROOT, "outside"), "link")?;
            b.w.unlink(&root(), b.keys, "original", false).map(drop)
        },
    ];
    for leave in departures {
        let b = Bucket::new();
        b.add_twin(b.original);
        leave(&b).unwrap();
        b.w.reap_all();
        assert_eq!(b.used(), 60);
    }
}

#[test]
fn an_original_outside_a_full_quota_can_be_changed_and_removed() {
    let b = Bucket::new();
    b.add_twin(b.original);
    b.w.rename(&root(), (b.dir, "keys"), (ROOT, "moved"), "").unwrap();
    limit(&b.w, b.dir, Account::All, Some(1)).unwrap();

    write(&b.w, b.original, 0, 1).unwrap();
    b.w.unlink(&root(), b.keys, "original", false).unwrap();
    assert_eq!(b.used(), 60);
}

#[test]
fn each_owner_and_each_quota_pays_for_the_side_that_it_has() {
    let b = Bucket::new();
    let twin = b.add_twin(b.original);
    limit(&b.w, b.dir, Account::User(0), Some(100)).unwrap();
    chown(&b.w, b.original, 7, 7).unwrap();
    assert_eq!(report(&b.w, b.dir, Topic::Quotas), [(Account::All, 60), (Account::User(0), 60)]);

    let other = mkdir(&b.w, ROOT, "other");
    limit(&b.w, other, Account::All, Some(59)).unwrap();
    assert_eq!(code(b.w.link(&root(), twin, other, "link")), OVER);
    assert_eq!(code(b.w.rename(&root(), (b.dir, "twin"), (other, "twin"), "")), OVER);
    assert_eq!(code(b.w.rename(&root(), (b.dir, "keys"), (other, "keys"), "")), OVER);
}

#[test]
fn an_edit_needs_room_for_both_and_that_is_predicted() {
    let b = Bucket::new();
    for ino in [b.original, b.add_twin(b.original)] {
        let predicted = allocation::of(&b.w.kv, InodeNo(ino), &[]).unwrap();
        assert_eq!((predicted.shared, predicted.covered_to), (60, 0));
        assert_eq!(code(write(&b.w, ino, 0, 1)), OVER);
    }

    limit(&b.w, b.dir, Account::All, Some(120)).unwrap();
    write(&b.w, b.original, 0, 1).unwrap();
    assert_eq!(b.used(), 120);
}

#[test]
fn files_that_were_compared_are_marked_only_while_they_are_unchanged() {
    let b = Bucket::new();
    limit(&b.w, b.dir, Account::All, Some(120)).unwrap();
    let twin = b.w.make(&root(), b.dir, "twin", Kind::File, 0o666).unwrap().ino;
    clone(&b.w, b.original, twin);

    let compare = || {
        let [copy_version, original_version] = [twin, b.original].map(|ino| b.w.attr(ino).unwrap().version);
        let mark = v1::MarkCopy { original: b.original, is_part: false, copy_version, original_version };
        Change::MarkCopy(mark).on(InodeNo(twin))
    };
    for changed in [twin, b.original] {
        let mark = compare();
        write(&b.w, changed, 0, 1).unwrap();
        assert_eq!(code(b.w.mutate(&root(), mark)), ErrorCode::ErrorConflict);
    }

    b.w.mutate(&root(), compare()).unwrap();
    assert_eq!(b.used(), 60);
}

#[test]
fn parts_count_until_their_object_has_a_name() {
    let b = Bucket::new();
    b.join();
    assert_eq!(b.used(), 120);
    b.w.reap_all();
    assert_eq!(b.used(), 60);

    let object = b.join();
    b.w.link(&root(), object, b.dir, "object").unwrap();
    b.add_twin(object);

    // A part that its owner has kept pays for one object only.
    let second = tmpfile(&b.w, b.dir).unwrap().ino;
    assert_eq!(code(mark(&b.w, &root(), b.original, second, true)), ErrorCode::ErrorExists);
    assert_eq!(code(write(&b.w, b.original, 0, 1)), OVER);

    b.w.unlink(&root(), b.keys, "original", false).unwrap();
    assert_eq!(b.used(), 60);
}
