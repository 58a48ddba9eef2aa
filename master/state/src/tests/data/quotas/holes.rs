//! Holes count only once they are filled.

use super::*;

#[test]
fn holes_are_free_until_they_are_written_or_preallocated() {
    let w = counted_world();
    limit(&w, ROOT, Account::All, Some(100)).unwrap();
    let ino = w.file("sparse");
    truncate(&w, ino, 1 << 40).unwrap();
    write(&w, ino, 1000, 60).unwrap();
    assert_eq!(code(write(&w, ino, 0, 41)), OVER);

    let preallocate = |offset, length| {
        let op = v1::Fallocate { ino, offset, length, keep_size: true, ..Default::default() };
        w.mutate(&root(), mutation::Op::Fallocate(op))
    };
    assert_eq!(code(preallocate(1 << 41, 41)), OVER);
    preallocate(1050, 50).unwrap();
    write(&w, ino, 1000, 100).unwrap();
    assert_eq!(used(&w, ROOT), 100);

    w.punch(ino, 1000, 30);
    assert_eq!(used(&w, ROOT), 70);
    w.check();
}

#[test]
fn a_prepared_commit_counts_what_it_may_fill() {
    let w = counted_world();
    limit(&w, ROOT, Account::All, Some(100)).unwrap();
    let prepare = |ino, length| {
        let op = v1::Commit {
            ino,
            slices: vec![w.writer().slice(0, length)],
            prepare: true,
            ..Default::default()
        };
        w.mutate(&root(), mutation::Op::Commit(op))
    };

    let sparse = truncate(&w, w.file("sparse"), 1000).unwrap().ino;
    prepare(written(&w, ROOT, "dense", 80), 80).unwrap();
    assert_eq!(code(prepare(sparse, 21)), OVER);
    prepare(sparse, 20).unwrap();
    assert_eq!(used(&w, ROOT), 100);
    w.check();
}

proptest! {
    #[test]
    fn what_writes_add_is_predicted(
        changes in prop::collection::vec((0_u8..4, 0_u64..200, 1_u64..60), 0..12),
        start in 0_u64..250,
        length in 1_u64..60,
    ) {
        let w = counted_world();
        limit(&w, ROOT, Account::All, Some(1000)).unwrap();
        let ino = w.file("file");
        for (kind, offset, length) in changes {
            let keep_size = kind > 1 || length % 2 == 0;
            let op = v1::Fallocate { ino, offset, length, keep_size, punch_hole: kind == 3, ..Default::default() };
            if kind == 0 {
                write(&w, ino, offset, length).unwrap();
            } else {
                w.mutate(&root(), mutation::Op::Fallocate(op)).unwrap();
            }
        }

        let range = v1::ByteRange { start, end: start + length };
        let predicted = allocation::of(&w.kv, InodeNo(ino), &[range]).unwrap();
        assert_eq!(predicted.bytes, used(&w, ROOT));
        write(&w, ino, start, length).unwrap();
        assert_eq!(predicted.bytes + predicted.growth, used(&w, ROOT));
    }
}
