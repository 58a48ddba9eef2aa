//! Tests of the depth limit, and of the work of log entries by the rows that they read.

mod row_counts;
mod xattrs;

use super::*;
use crate::work::{ENTRY, Estimator};
use dfs_proto::limits::DEPTH_MAX;
use std::sync::atomic::{AtomicUsize, Ordering};

const LIMIT: usize = DEPTH_MAX as usize;
/// The last batch version without the limit.
const UNLIMITED: u32 = 14;

struct Counting<'k>(&'k MemKv, AtomicUsize);

impl Counting<'_> {
    fn read(&self) -> &MemKv {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0
    }
}

impl Kv for Counting<'_> {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.read().get(key)
    }
    fn scan(&self, from: &[u8], to: &[u8], each: &mut kv::Each<'_>) -> io::Result<()> {
        self.read().scan(from, to, each)
    }
    fn last(&self, from: &[u8], to: &[u8], skip: &kv::Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        self.read().last(from, to, skip)
    }
    fn apply(&self, writes: &WriteSet) -> io::Result<()> {
        self.0.apply(writes)
    }
    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        look(self);
    }
}

/// Applies one entry, and returns its results and the number of its reads.
fn run_entry(w: &World, version: u32, commands: Vec<v1::Command>) -> (Vec<FsResult<answer::Body>>, usize) {
    let (results, reads, _) = run_counted(w, &v1::Batch { version, commands });
    (results.into_iter().map(body).collect(), reads)
}

/// The results of an entry, its reads of the store, and the rows that it writes or deletes.
fn run_counted(w: &World, batch: &v1::Batch) -> (Vec<Applied>, usize, usize) {
    let kv = Counting(&w.kv, AtomicUsize::new(0));
    let (writes, results) = apply(&kv, batch).unwrap();
    kv.apply(&writes).unwrap();
    (results, kv.1.into_inner(), writes.len())
}

fn count_usage(w: &World) {
    let step = v1::TreeStep { op: Some(v1::tree_step::Op::CountUsage(v1::CountUsage::default())) };
    let body = Some(command::Body::System(v1::System { op: Some(system::Op::TreeStep(step)) }));
    let batch =
        v1::Batch { version: BATCH_VERSION, commands: vec![v1::Command { body, ..Default::default() }; 100] };
    while usage::recount::is_pending(&w.kv, &cluster_row(&w.kv).unwrap().unwrap()).unwrap() {
        w.kv.apply(&apply(&w.kv, &batch).unwrap().0).unwrap();
    }
}

fn mkdir(w: &World, parent: u64, name: &str) -> FsResult<u64> {
    w.make(&root(), parent, name, Kind::Dir, 0o755).map(|attr| attr.ino)
}

/// The directories of `/name/d/d/…` by their depth. Inode numbers are consecutive.
fn nest(w: &World, name: &str, depth: usize) -> Vec<u64> {
    let dirs: Vec<u64> = [ROOT].into_iter().chain(mkdir(w, ROOT, name).unwrap()..).take(depth + 1).collect();
    let create = |parent: &u64| w.command(&root(), mutation::Op::Create(new(*parent, "d", Kind::Dir, 0o755)));
    assert!(run_entry(w, UNLIMITED, dirs[1..depth].iter().map(create).collect()).0.iter().all(Result::is_ok));
    count_usage(w);
    dirs
}

fn create_file(dir: u64, number: usize) -> mutation::Op {
    mutation::Op::Create(new(dir, &number.to_string(), Kind::File, 0o644))
}

fn confined(w: &World, top: u64, op: mutation::Op) -> v1::Command {
    let scope = Some(v1::Scope { root: top, user: None });
    v1::Command { scope, actor: Some(v1::Actor::default()), ..w.command(&root(), op) }
}

#[test]
fn no_directory_gets_beyond_the_limit_and_an_older_tree_stays_usable() {
    let w = World::new();
    let deep = nest(&w, "deep", LIMIT + 3);
    let small = nest(&w, "small", 3);
    let rename = |from: (u64, &str), to: (u64, &str), flags: &str| w.rename(&root(), from, to, flags);

    mkdir(&w, deep[LIMIT - 1], "last").unwrap();
    assert_eq!(code(mkdir(&w, deep[LIMIT], "beyond")), ErrorCode::ErrorNameTooLong);
    for (from, to, flags) in [
        ((ROOT, "small"), (deep[LIMIT - 2], "small"), ""),
        ((deep[LIMIT - 1], "last"), (ROOT, "small"), "exchange"),
        ((ROOT, "deep"), (small[1], "deep"), ""),
    ] {
        assert_eq!(code(rename(from, to, flags)), ErrorCode::ErrorNameTooLong, "{from:?}");
    }

    // The height falls when the deepest branch goes.
    w.unlink(&root(), small[2], "d", true).unwrap();
    rename((ROOT, "small"), (deep[LIMIT - 2], "small"), "").unwrap();

    w.mutate(&root(), create_file(deep[LIMIT + 3], 0)).unwrap();
    rename((deep[LIMIT + 2], "d"), (deep[LIMIT + 1], "higher"), "").unwrap();
    w.unlink(&root(), deep[LIMIT + 1], "d", true).unwrap();
    rename((deep[500], "d"), (ROOT, "half"), "").unwrap();
    rename((ROOT, "deep"), (deep[501], "deep"), "").unwrap();
    w.check();
}

#[test]
fn the_state_check_finds_a_wrong_height() {
    let w = World::new();
    let dir = InodeNo(nest(&w, "top", 3)[2]);
    let row = v1::DirectoryRow { height: None, ..usage::row(&kv::Tx::new(&w.kv), dir).unwrap() };
    w.kv.apply(&write_set([(usage::key(dir), Some(prost::Message::encode_to_vec(&row)))])).unwrap();
    assert!(check_invariants(&w.kv).iter().any(|line| line.contains("height")));
}

#[test]
fn an_entry_reads_the_ancestors_of_a_directory_once() {
    const DEPTH: usize = 200;
    const FILES: usize = 200;
    let w = World::new();
    let dirs = nest(&w, "top", DEPTH);
    let change = |op| {
        w.mutate(
            &root(),
            mutation::Op::Tree(v1::TreeChange { ino: ROOT, op: Some(op), ..Default::default() }),
        )
    };
    let unlink = |parent, number: usize| {
        mutation::Op::Unlink(v1::Unlink { parent, name: number.to_string().into(), ..Default::default() })
    };
    change(v1::tree_change::Op::SetTrash(v1::SetTrash { seconds: Some(60) })).unwrap();

    for (name, op) in [("create", create_file as fn(u64, usize) -> mutation::Op), ("unlink", unlink)] {
        let snapshot = v1::CreateSnapshot { name: name.into(), ..Default::default() };
        change(v1::tree_change::Op::CreateSnapshot(snapshot)).unwrap();
        let commands = (0..FILES).map(|number| confined(&w, dirs[1], op(dirs[DEPTH], number)));
        let (results, reads) = run_entry(&w, BATCH_VERSION, commands.collect());
        assert!(results.iter().all(Result::is_ok));
        assert!(reads < DEPTH * FILES / 2, "{name}: {reads} reads");
    }
    w.check();
}

#[test]
fn a_directory_that_leaves_a_scope_is_refused_within_the_same_entry() {
    let w = World::new();
    let dirs = nest(&w, "top", 3);
    let leave = v1::Rename {
        parent: dirs[1],
        name: "d".into(),
        new_parent: ROOT,
        new_name: "d".into(),
        ..Default::default()
    };
    let create = |number| confined(&w, dirs[1], create_file(dirs[3], number));

    let commands = vec![create(0), w.command(&root(), mutation::Op::Rename(leave)), create(1)];
    let (results, _) = run_entry(&w, BATCH_VERSION, commands);
    assert_eq!(results.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, true, false]);
    w.check();
}

#[test]
fn depth_and_links_shorten_an_entry() {
    let w = World::new();
    let dirs = nest(&w, "top", 500);
    let commands_in_entry = |op| {
        let command = w.command(&root(), op);
        let mut estimator = Estimator::default();
        let next = |left: &u64| left.checked_sub(estimator.estimate(&w.kv, &command).unwrap());
        std::iter::successors(Some(ENTRY), next).count() - 1
    };
    assert!(commands_in_entry(create_file(dirs[20], 0)) >= 512);
    assert!(commands_in_entry(create_file(dirs[500], 0)) < 128);

    let ino = w.make(&root(), ROOT, "file", Kind::File, 0o644).unwrap().ino;
    let grow = || mutation::Op::SetAttr(v1::SetAttr { ino, size: Some(1), ..Default::default() });
    assert!(commands_in_entry(grow()) >= 512);

    let link = |number: u32| {
        mutation::Op::Link(v1::Link { ino, new_parent: ROOT, new_name: number.to_string().into() })
    };
    run_entry(&w, BATCH_VERSION, (0..4100).map(|number| w.command(&root(), link(number))).collect());
    assert_eq!(commands_in_entry(grow()), 0);
}
