//! The cost of a change list, and what it must not list.

use super::*;
use crate::keys::tag;
use dfs_proto::ByteOffset;
use dfs_proto::mirror::INODES_MAX;
use dfs_proto::v1::{ChangesCursor, WalkedDirectory};
use proptest::prelude::*;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Counts each call, and each row that a scan passes.
struct RowCounter<'k>(&'k MemKv, AtomicUsize);

impl RowCounter<'_> {
    fn read(&self) -> &MemKv {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0
    }
}

impl Kv for RowCounter<'_> {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.read().get(key)
    }
    fn scan(&self, from: &[u8], to: &[u8], each: &mut kv::Each<'_>) -> io::Result<()> {
        self.read().scan(from, to, &mut |key, value| {
            self.read();
            each(key, value)
        })
    }
    fn last(&self, from: &[u8], to: &[u8], skip: &kv::Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        self.read().last(from, to, &|key| {
            self.read();
            skip(key)
        })
    }
    fn apply(&self, _: &WriteSet) -> io::Result<()> {
        panic!("a query writes nothing")
    }
    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        look(self);
    }
}

fn list(kv: &dyn Kv, cred: &Cred, dir: u64, query: &ChangesQuery) -> FsResult<Vec<SnapshotChange>> {
    follow(Bytes::new(), |cursor| page_of(kv, cred, dir, query, cursor))
}

fn ranges(changes: &[SnapshotChange]) -> Vec<(u64, u64)> {
    let contents = changes.iter().filter_map(|change| change.contents.as_ref());
    contents.flat_map(|contents| &contents.ranges).map(|range| (range.start, range.end)).collect()
}

#[test]
fn the_rows_read_grow_neither_with_the_tree_nor_with_a_file() {
    let reads = |size: u64| {
        let w = settled();
        let mut writer = w.writer();
        let moved = w.dir_in(ROOT, "moved");
        let large = w.file("large");
        for number in 0..size {
            w.file(&number.to_string());
            w.file_in(moved, &number.to_string());
            w.commit(large, vec![writer.slice(2 * number, 1)]).unwrap();
        }

        let old = w.snapshot(ROOT, "old").unwrap();
        w.rename(&root(), (ROOT, "moved"), (w.dir_in(ROOT, "new"), "moved"), "").unwrap();
        w.unlink(&root(), moved, "3", false).unwrap();
        w.commit(large, vec![writer.slice(size, 1)]).unwrap();
        let new = w.snapshot(ROOT, "new").unwrap();

        let kv = RowCounter(&w.kv, AtomicUsize::new(0));
        for query in [between(old, new), between(new, old)] {
            assert_eq!(ranges(&list(&kv, &root(), ROOT, &query).unwrap()), [(size, size + 1)]);
        }
        kv.1.into_inner()
    };

    assert_eq!(reads(600), reads(150));
}

/// A file of two slices and 20 bytes, in a sealed chunk.
fn fragmented(w: &World) -> (u64, u64) {
    let file = w.file("file");
    let mut writer = w.writer();
    w.commit(file, vec![writer.slice(10, 10)]).unwrap();
    w.commit(file, vec![writer.slice(0, 10)]).unwrap();
    (file, w.seal(writer.chunk.chunk).chunk)
}

fn reserve(w: &World, length: u64) -> (u64, Option<v1::NewChunk>) {
    let reserved = w.system(system::Op::ReserveChunk(v1::ReserveChunk::default())).unwrap();
    let system_answer::Body::Chunks(list) = reserved else { panic!("{reserved:?}") };
    (list.chunks[0], Some(v1::NewChunk { length, nodes: vec![1, 2, 3], replicas: 3, ..Default::default() }))
}

#[test]
fn relocation_adds_no_range_to_a_changed_file() {
    let w = settled();
    let (file, chunk) = fragmented(&w);
    let old = w.snapshot(ROOT, "old").unwrap();
    w.commit(file, vec![w.writer().slice(3, 2)]).unwrap();

    let (to, new) = reserve(&w, 20);
    let moves =
        [0, 10].map(|extent| v1::Move { chunk, extent, length: 10, to_offset: 10 - extent, part: None });
    w.system(system::Op::Relocate(v1::Relocate { to, new, moves: moves.into() })).unwrap();
    assert_eq!(w.bytes(file)[0], place(to, 0));

    let query = between(old, w.snapshot(ROOT, "new").unwrap());
    assert_eq!(ranges(&list(&w.kv, &root(), ROOT, &query).unwrap()), [(3, 5)]);
}

fn defragment(w: &World, ino: u64) {
    let (to, new) = reserve(w, w.attr(ino).unwrap().size);
    let rows = slices(&w.kv, InodeNo(ino), ByteOffset(0), usize::MAX).unwrap();
    let run = v1::Run { ino, slices: rows.into_iter().map(|(_, row)| row).collect(), ..Default::default() };
    w.system(system::Op::Defragment(v1::Defragment { to, new, runs: vec![run] })).unwrap();
    assert_eq!(w.bytes(ino)[0], place(to, 0));
}

#[test]
fn a_page_passes_the_former_slices_of_a_defragmented_file_at_most_once() {
    const SLICES: u64 = 250;
    /// What a page reads besides.
    const OTHER_READS: usize = 300;

    let w = settled();
    let ino = w.file("file");
    let mut writer = w.writer();
    for offset in (0..SLICES).rev() {
        w.commit(ino, vec![writer.slice(offset, 1)]).unwrap();
    }
    let old = w.snapshot(ROOT, "old").unwrap();
    defragment(&w, ino);
    w.commit(ino, vec![writer.slice(0, 1)]).unwrap();
    let new = w.snapshot(ROOT, "new").unwrap();

    let kv = RowCounter(&w.kv, AtomicUsize::new(0));
    let last_byte = v1::GetSlices { ino: new - ROOT + ino, offset: SLICES - 1, length: 1, max_slices: 1 };
    query(&kv, &root(), &v1::Query { op: Some(v1::query::Op::GetSlices(last_byte)) }).unwrap();
    let one_search = kv.1.swap(0, Ordering::Relaxed);

    let mut most = 0;
    let changes = follow(Bytes::new(), |cursor| {
        let page = page_of(&kv, &root(), ROOT, &between(old, new), cursor);
        most = most.max(kv.1.swap(0, Ordering::Relaxed));
        page
    });
    assert_eq!(ranges(&changes.unwrap())[0].0, 0);
    assert!(most <= one_search + OTHER_READS, "{most} reads in a page, {one_search} in a search");
}

#[test]
fn defragmentation_lists_no_range_even_of_a_file_that_was_read() {
    let w = settled();
    let (ino, _) = fragmented(&w);
    let old = w.snapshot(ROOT, "old").unwrap();

    defragment(&w, ino);

    let since = |name| list(&w.kv, &root(), ROOT, &between(old, w.snapshot(ROOT, name).unwrap())).unwrap();
    assert!(since("defragmented").iter().all(|change| change.ino != ino));

    let items = vec![v1::TouchItem { ino, atime: Some(w.now()), found: None }];
    w.mutate(&root(), mutation::Op::Touch(v1::Touch { items, notes_reads: false })).unwrap();
    let changes = since("read");
    assert!(changes.iter().any(|change| change.ino == ino));
    assert_eq!(ranges(&changes), []);
}

#[test]
fn a_user_gets_only_what_a_walk_would_show() {
    let w = settled();
    let closed = w.make(&root(), ROOT, "closed", Kind::Dir, 0o700).unwrap().ino;
    let old = w.snapshot(ROOT, "old").unwrap();
    let since = |name| list(&w.kv, &user(5), ROOT, &between(old, w.snapshot(ROOT, name).unwrap()));

    let (file, _) = fragmented(&w);
    w.set_xattr(&root(), file, "trusted.a", b"a").unwrap();
    let readable = since("readable").unwrap();
    assert_eq!(ranges(&readable), [(0, 20)]);
    assert!(readable.iter().flat_map(|change| &change.contents).all(|contents| contents.xattrs.is_empty()));

    w.chmod(&root(), file, 0o600).unwrap();
    assert_eq!(ranges(&since("unreadable").unwrap()), []);

    w.file_in(closed, "hidden");
    assert_eq!(code(since("unlistable")), ErrorCode::ErrorAccess);
}

#[test]
fn a_query_names_snapshots_of_its_own_directory_and_few_inodes() {
    let w = settled();
    let dir = w.dir_in(ROOT, "dir");
    let above = w.snapshot(ROOT, "s").unwrap();
    let own = w.snapshot(dir, "s").unwrap();
    let deleted = w.snapshot(dir, "deleted").unwrap();
    w.change_tree(dir, deletion("deleted")).unwrap();

    let refusal = |query| code(list(&w.kv, &root(), dir, &query));
    for other in [above, above - ROOT + dir, own - dir + ROOT, deleted, dir, u64::MAX] {
        assert_eq!(refusal(between(own, other)), ErrorCode::ErrorStale);
        assert_eq!(refusal(between(other, own)), ErrorCode::ErrorStale);
    }

    let inodes = vec![dir; INODES_MAX + 1];
    assert_eq!(refusal(ChangesQuery { inodes, ..between(0, own) }), ErrorCode::ErrorInvalid);
}

/// A tree, and the roots of two of its snapshots. Every name that neither has begins with "secret".
fn beside_secrets(w: &World) -> (u64, [u64; 2]) {
    let outside = w.dir_in(ROOT, "secret");
    let top = w.dir_in(ROOT, "secret top");
    let leaving = w.dir_in(top, "leaving");
    let coming = w.dir_in(outside, "secret coming");
    let linked = w.file_in(top, "linked");
    w.commit(linked, vec![w.writer().slice(5, 5)]).unwrap();
    w.link(&root(), linked, outside, "secret link").unwrap();
    w.file_in(coming, "secret earlier");
    let returning = w.dir_in(top, "returning");
    let old = w.snapshot(top, "old").unwrap();

    let passing = || (0..9).map(|number| format!("secret {number}"));
    w.rename(&root(), (top, "returning"), (outside, "secret visit"), "").unwrap();
    for name in passing() {
        w.file_in(returning, &name);
    }
    w.snapshot(ROOT, "all").unwrap();
    for name in passing() {
        w.unlink(&root(), returning, &name, false).unwrap();
    }
    w.rename(&root(), (outside, "secret visit"), (top, "returning"), "").unwrap();

    w.rename(&root(), (top, "leaving"), (outside, "secret left"), "").unwrap();
    w.rename(&root(), (coming, "secret earlier"), (leaving, "secret later"), "").unwrap();
    w.rename(&root(), (outside, "secret coming"), (top, "come"), "").unwrap();
    w.link(&root(), linked, coming, "link").unwrap();
    w.link(&root(), linked, leaving, "secret link").unwrap();
    let new = w.snapshot(top, "new").unwrap();

    w.file_in(coming, "secret future");
    (top, [old, new])
}

#[test]
fn a_cursor_cannot_point_among_the_names_of_another_tree() {
    let w = settled();
    let (top, [old, new]) = beside_secrets(&w);
    let outside = w.lookup(&root(), ROOT, "secret").unwrap().ino;
    let linked = w.lookup(&root(), top, "linked").unwrap().ino;
    let names = ChangesQuery { inodes: vec![linked], ..between(0, new) };

    for (query, key) in [
        (between(old, new), keys::key(tag::DENTRY, &[outside, 1], b"s")),
        (names, keys::key(tag::PARENT, &[linked, outside], b"s")),
    ] {
        let cursor = ChangesCursor { stage: Action::Added.into(), key: key.into(), ..Default::default() };
        let page = page_of(&w.kv, &root(), top, &query, cursor.encode_to_vec().into());
        assert_eq!(code(page), ErrorCode::ErrorInvalid);
    }
}

fn made_up_number(roots: [u64; 2]) -> impl Strategy<Value = u64> {
    prop_oneof![
        8 => 0_u64..10,
        2 => (0_u64..5).prop_map(|epoch| epoch << 32),
        1 => (0_usize..2, 0_u64..10).prop_map(move |(which, ino)| roots[which] >> 32 << 32 | ino),
        1 => Just(u64::MAX),
    ]
}

fn made_up_cursor(roots: [u64; 2]) -> impl Strategy<Value = Vec<u8>> {
    let number = || made_up_number(roots);
    let key = || {
        let table = prop::sample::select(vec![0, tag::INODE, tag::DENTRY, tag::PARENT, 0xff]);
        (table, number(), number(), 0_usize..24).prop_map(|(table, first, second, length)| {
            keys::key(table, &[first, second], b"l\0").into_iter().take(length).collect::<Bytes>()
        })
    };

    let walk =
        prop::collection::vec((number(), key()).prop_map(|(ino, key)| WalkedDirectory { ino, key }), 0..2);
    let cursor = (0..5, number(), key(), walk, number(), number()).prop_map(
        |(stage, position, key, walk, file, offset)| {
            ChangesCursor { stage, position, key, walk, file, offset }.encode_to_vec()
        },
    );
    prop_oneof![9 => cursor, 1 => prop::collection::vec(any::<u8>(), 0..4)]
}

#[test]
fn made_up_cursors_and_inodes_show_no_name_from_outside_the_tree() {
    let w = settled();
    let (top, roots @ [old, new]) = beside_secrets(&w);
    let listed = Cell::new(0);

    let inputs = (
        prop::sample::select(vec![(old, new), (new, old), (0, old), (0, new)]),
        prop::collection::vec(made_up_number(roots), 0..8),
        made_up_cursor(roots),
    );

    // `proptest!` would let PROPTEST_CASES replace this number, and few of the cursors are valid.
    let mut runner = prop::test_runner::TestRunner::new(ProptestConfig::with_cases(100 * history::cases()));
    let result = runner.run(&inputs, |((old, new), inodes, cursor)| {
        let query = ChangesQuery { inodes, ..between(old, new) };
        let changes = follow(cursor.into(), |cursor| {
            let page = page_of(&w.kv, &root(), top, &query, cursor)?;
            assert!(!page.encode_to_vec().windows(6).any(|bytes| bytes == b"secret"), "{page:?}");
            Ok(page)
        });
        match changes {
            Ok(changes) => listed.set(listed.get() + changes.len()),
            Err(error) => assert_eq!(error.code, ErrorCode::ErrorInvalid),
        }
        Ok(())
    });
    result.unwrap();
    assert!(listed.get() > 1000, "most cursors are refused: {listed:?}");
}
