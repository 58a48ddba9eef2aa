//! Tests of operations that remove many slices, and therefore run in bounded steps.

use super::*;

#[test]
fn a_big_file_is_freed_in_steps() {
    let w = World::new();
    let ino = w.file("f");
    let mut writer = w.writer();
    let total = REAP_ROWS_MAX as u64 * 2 + 10;
    for first in (0..total).step_by(1000) {
        let slices = (first..total.min(first + 1000)).map(|at| writer.slice(at * 2, 1)).collect();
        w.commit(ino, slices).unwrap();
    }

    w.set_xattr(&root(), ino, "user.x", b"y").unwrap();
    w.unlink(&root(), ROOT, "f", false).unwrap();
    for (rows, left) in [(0, total - REAP_ROWS_MAX as u64), (4000, 106), (u32::MAX, 0)] {
        assert!(!orphans(&w.kv, InodeNo(0), 1).unwrap().is_empty());
        w.system(system::Op::Reap(v1::Reap { inos: vec![ino, 999], rows })).unwrap();
        w.check();
        assert_eq!(cluster_row(&w.kv).unwrap().unwrap().live_bytes, left);
    }
    assert!(orphans(&w.kv, InodeNo(0), 1).unwrap().is_empty());
}

#[test]
fn a_change_that_passed_its_first_step_may_take_all_until_it_is_answered() {
    let w = World::new();
    let ino = w.file("f");
    let mut writer = w.writer();
    w.commit(ino, (0..5).map(|at| writer.slice(at * 10, 5)).collect()).unwrap();
    w.chmod(&root(), ino, 0o666).unwrap();

    let cut = |size| mutation::Op::SetAttr(v1::SetAttr { ino, size: Some(size), ..Default::default() });
    let whole = w.command(&user(5), cut(5));
    let step = |op, begun, goes_on| {
        let change = Some(command::Body::Mutation(v1::Mutation { op: Some(op) }));
        let step = v1::Command { now: Some(w.now()), body: change, begun, goes_on, ..whole.clone() };
        body(w.run(step)).map(|answer| attr_of(answer).size)
    };

    // Other commands keep the stepped mutation unanswered.
    let beside = |cred: &Cred, op| {
        let command = w.command(cred, op);
        body(w.run(v1::Command { lowest_unanswered: whole.seq, ..command }))
    };
    assert_eq!(step(cut(30), false, true).unwrap(), 30);

    beside(&root(), cut(15)).unwrap();
    let fixed = v1::SetAttr {
        ino,
        mode: Some(0o600),
        flags: Some(dfs_proto::posix::attr::FLAG_IMMUTABLE),
        ..Default::default()
    };
    beside(&root(), mutation::Op::SetAttr(fixed)).unwrap();
    assert_eq!(code(beside(&user(5), cut(5))), ErrorCode::ErrorNotPermitted);
    assert_eq!(step(cut(20), true, true).unwrap(), 15, "no step makes a file longer");

    let punch = v1::Fallocate { ino, length: 10, punch_hole: true, keep_size: true, ..Default::default() };
    assert_eq!(step(mutation::Op::Fallocate(punch), true, true).unwrap(), 15);
    assert_eq!(step(cut(5), true, false).unwrap(), 5);

    // A step that comes late.
    assert_eq!(step(cut(0), true, true).unwrap(), 5);
    assert_eq!(w.attr(ino).unwrap().size, 5);
    w.check();
}

/// A file with twice as many slices as one command removes: a byte, a hole, a byte, and so on.
fn in_pieces(w: &World) -> u64 {
    let ino = w.file("f");
    let mut writer = w.writer();
    let most = REAP_ROWS_MAX as u64;
    for first in [0, most] {
        let slices = (first..first + most).map(|at| writer.slice(at * 2, 1)).collect();
        w.commit(ino, slices).unwrap();
    }
    ino
}

#[test]
fn a_copy_over_very_many_pieces_ends_early() {
    let w = World::new();
    let hole = w.file("hole");
    let ino = in_pieces(&w);
    let most = REAP_ROWS_MAX as u64;
    let length = most * 4;
    w.set_attr(&root(), v1::SetAttr { ino: hole, size: Some(length), ..Default::default() }).unwrap();

    for (at, left) in [(0, most), (most * 2, 0)] {
        let op = v1::CopyRange {
            from: hole,
            from_offset: at,
            to: ino,
            to_offset: at,
            length: length - at,
            ..Default::default()
        };

        let copied = w.mutate(&root(), mutation::Op::CopyRange(op)).unwrap();
        assert!(matches!(copied, answer::Body::Copied(v1::Copied { length, .. }) if length == most * 2));
        assert_eq!(cluster_row(&w.kv).unwrap().unwrap().live_bytes, left);
        w.check();
    }
}

#[test]
fn entries_of_before_there_were_steps_remove_as_much_at_once_as_they_did_then() {
    let w = World::new();
    let hole = w.file("hole");
    let ino = in_pieces(&w);
    let most = REAP_ROWS_MAX as u64;
    let live_bytes = || cluster_row(&w.kv).unwrap().unwrap().live_bytes;
    let before = |op| body(w.run_as_of(STEPS_SINCE - 1, w.command(&root(), op))).unwrap();

    // A corrupt file, with slices beyond its size.
    let mut tx = kv::Tx::new(&w.kv);
    let mut inode = tx.inode(InodeNo(ino)).unwrap();
    inode.attr.size = most * 3;
    tx.put_inode(&inode);
    w.kv.apply(&tx.into_writes()).unwrap();
    before(mutation::Op::SetAttr(v1::SetAttr { ino, size: Some(most * 3 - 2), ..Default::default() }));
    assert_eq!(live_bytes(), most * 3 / 2 - 1);

    w.check();
    let length = most * 3 - 2;
    w.set_attr(&root(), v1::SetAttr { ino: hole, size: Some(length), ..Default::default() }).unwrap();
    before(mutation::Op::CopyRange(v1::CopyRange { from: hole, to: ino, length, ..Default::default() }));
    assert_eq!(live_bytes(), 0);
    w.check();
}
