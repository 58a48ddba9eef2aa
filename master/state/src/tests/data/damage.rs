//! The check finds every lost row, also in deep trees and beyond its limits, and never hides its own failure.

use super::*;
use crate::keys::tag;
use dfs_proto::v1::tree_change::Op as Change;
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

/// A state with links, shared extents, several owners, a quota, a snapshot and the trash.
fn sample() -> World {
    let w = World::new();
    w.settle();
    let dir = w.make(&root(), ROOT, "dir", Kind::Dir, 0o755).unwrap().ino;
    w.change_tree(ROOT, Change::SetTrash(v1::SetTrash { seconds: Some(900) })).unwrap();
    w.change_tree(dir, Change::SetQuota(v1::Quota { bytes: Some(9000), files: None })).unwrap();

    let mut writer = w.writer();
    let files = [1_u32, 2, 3, 4].map(|uid| {
        let file = w.make(&root(), dir, &uid.to_string(), Kind::File, 0o644).unwrap().ino;
        w.set_attr(&root(), v1::SetAttr { ino: file, uid: Some(uid), ..Default::default() }).unwrap();
        w.commit(file, vec![writer.slice(0, 100)]).unwrap();
        w.set_xattr(&root(), file, "user.colour", b"blue").unwrap();
        file
    });
    w.link(&root(), files[0], dir, "link").unwrap();

    let snapshot = v1::CreateSnapshot { name: "s".into(), ..Default::default() };
    w.change_tree(dir, Change::CreateSnapshot(snapshot)).unwrap();
    w.punch(files[1], 40, 10);
    w.make(&root(), dir, "removed", Kind::File, 0o644).unwrap();
    w.unlink(&root(), dir, "removed", false).unwrap();
    w.settle();
    w
}

fn rows(w: &World) -> Vec<(Vec<u8>, Vec<u8>)> {
    let copy = |key: &[u8], value: &[u8]| Ok((key.to_vec(), value.to_vec()));
    kv::Tx::new(&w.kv).collect(&keys::everything(), usize::MAX, copy).unwrap()
}

fn change<M: Message + Default>(w: &World, key: Vec<u8>, change: impl FnOnce(&mut M)) {
    let mut row: M = kv::Tx::new(&w.kv).row(&key).unwrap().unwrap();
    change(&mut row);
    w.kv.apply(&write_set([(key, Some(row.encode_to_vec()))])).unwrap();
}

/// Returns the directories of a deep chain, by depth.
fn deep_tree() -> (World, Vec<u64>) {
    let w = World::new();
    w.settle();
    let below = |dir: &u64| Some(w.make(&root(), *dir, "d", Kind::Dir, 0o755).unwrap().ino);
    let dirs = std::iter::successors(Some(ROOT), below).take(41).collect();
    w.check();
    (w, dirs)
}

#[test]
fn the_loss_of_any_row_that_another_depends_on_is_found() {
    let rows = rows(&sample());
    let is_optional = |key: &[u8]| match key[0] {
        tag::ANSWER | tag::LEASED => true,
        tag::PARENT => keys::number(key, 1) == Some(keys::NO_PARENT.get()),
        _ => false,
    };

    for (lost, _) in rows.iter().filter(|(key, _)| !is_optional(key)) {
        let mut check = Check::default();
        rows.iter().filter(|(key, _)| key != lost).for_each(|(key, value)| check.row(key, value));
        assert!(!check.findings().problems.is_empty(), "{lost:02x?}");
    }
}

#[test]
fn each_detached_tree_is_reported_once() {
    let (w, dirs) = deep_tree();
    for (dir, parent) in [(dirs[9], dirs[19]), (dirs[30], 4711)] {
        let key = keys::inode(InodeNo(dir));
        change(&w, key, |row: &mut v1::InodeRow| row.attr.as_mut().unwrap().parent = parent);
    }

    let mut problems = check_invariants(&w.kv);
    problems.retain(|line| !line.contains("wrong parent"));
    assert_eq!(problems, [9, 30].map(|at| format!("directory {} is not reachable from the root", dirs[at])));
}

#[test]
fn exactly_the_wrong_usage_counters_are_reported() {
    let (w, dirs) = deep_tree();
    for dir in &dirs[3..35] {
        change(&w, usage::key(InodeNo(*dir)), |row: &mut v1::DirectoryRow| {
            row.ledgers[0].counters[0].files = 7;
        });
    }

    let problems = check_invariants(&w.kv);
    assert_eq!(problems.len(), 32, "{problems:#?}");
    for (line, dir) in problems.iter().zip(&dirs[3..]) {
        let (counted, walked) = line.split_once("a walk finds").unwrap();
        assert!(counted.starts_with(&format!("directory {dir} ")) && walked.contains(" files: 0"), "{line}");
    }
}

#[test]
fn paths_are_found_with_and_without_the_parent_index() {
    let (w, dirs) = deep_tree();
    let wanted = [2, 40].map(|depth| (InodeNo(dirs[depth]), b"/d".repeat(depth)));
    let find = || Vec::from_iter(paths(&w.kv, &wanted.iter().map(|(ino, _)| *ino).collect()).unwrap());
    assert_eq!(find(), wanted);

    let index = rows(&w).into_iter().filter(|(key, _)| key[0] == tag::PARENT);
    w.kv.apply(&write_set(index.map(|(key, _)| (key, None)))).unwrap();
    assert_eq!(find(), wanted);

    let cycle = keys::parent(InodeNo(dirs[9]), InodeNo(dirs[19]), b"d");
    w.kv.apply(&write_set([(cycle, Some(vec![]))])).unwrap();
    assert_eq!(find(), wanted[..1]);
}

/// One of its calls fails: the one at which the count reaches zero.
struct Flaky(AtomicI64);

struct FlakyFile(Arc<Flaky>, Vec<Vec<u8>>);

impl Flaky {
    fn call(&self) -> io::Result<()> {
        if self.0.fetch_sub(1, Ordering::Relaxed) == 0 { Err(io::Error::other("bad sector")) } else { Ok(()) }
    }
}

impl Scratch for Flaky {
    fn create(self: Arc<Self>) -> Box<dyn BlockFile> {
        Box::new(FlakyFile(self, Vec::new()))
    }
}

impl BlockFile for FlakyFile {
    fn append(&mut self, block: &[u8]) -> io::Result<u64> {
        self.1.push(block.to_vec());
        self.0.call().map(|()| self.1.len() as u64)
    }

    fn read(&self, position: u64) -> io::Result<(Vec<u8>, u64)> {
        self.0.call().map(|()| (self.1[position as usize].clone(), position + 1))
    }
}

#[test]
fn a_failure_of_the_scratch_at_any_point_fails_the_check() {
    let mut rows = rows(&sample());
    rows.retain(|(key, _)| key[0] != tag::PARENT);

    for calls in 0.. {
        let scratch = Arc::new(Flaky(AtomicI64::new(calls)));
        let mut check = Check::new(Arc::<Flaky>::clone(&scratch));
        rows.iter().for_each(|(key, value)| check.row(key, value));

        let faults = check.finish(&|_| {}).and_then(|mut report| report.next_faults(usize::MAX));
        assert_eq!(faults.is_err(), scratch.0.load(Ordering::Relaxed) < 0);
        if faults.is_ok() {
            assert!(calls > 100);
            break;
        }
    }
}
