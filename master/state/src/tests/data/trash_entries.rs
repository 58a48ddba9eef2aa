//! The trash: its index, its listings, and who may reach its entries.

use super::*;
use crate::access::scope::{self, Location};
use crate::access::trash_viewer;
use crate::history::trash::index;
use crate::keys::tag;
use crate::ops::namespace::trash;
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::tree_change::Op as Change;
use dfs_proto::v1::tree_step::Op as Step;
use dfs_proto::v1::{TrashKey, TrashQuery, TrashRow};
use proptest::prelude::*;

/// The last batch version whose entries have no index and no permissions.
const OLD: u32 = 14;

struct Trash(World);

impl Trash {
    fn new() -> Self {
        let this = Self(World::new());
        while !this.tree().ready {
            this.step(Step::CountUsage(v1::CountUsage::default()));
        }
        this.keep(ROOT, 1000);
        this
    }

    fn tree(&self) -> v1::TreeState {
        cluster_row(&self.0.kv).unwrap().unwrap().tree.unwrap_or_default()
    }

    fn step(&self, step: Step) {
        self.0.system(system::Op::TreeStep(v1::TreeStep { op: Some(step) })).unwrap();
    }

    fn catch_up(&self) {
        while index::is_behind(&self.tree()) {
            self.step(Step::IndexTrash(v1::IndexTrash { notes_paths: true }));
        }
    }

    fn keep(&self, dir: u64, seconds: u64) {
        self.0
            .mutate(&root(), Change::SetTrash(v1::SetTrash { seconds: Some(seconds) }).on(InodeNo(dir)))
            .unwrap();
    }

    fn mkdir(&self, parent: u64, name: &str, mode: u32) -> u64 {
        self.0.make(&root(), parent, name, Kind::Dir, mode).unwrap().ino
    }

    fn chmod(&self, ino: u64, mode: u32) {
        self.0.set_attr(&root(), v1::SetAttr { ino, mode: Some(mode), ..Default::default() }).unwrap();
    }

    /// Root removes a file of user 1000.
    fn discard(&self, parent: u64, version: u32) -> u64 {
        let ino = self.0.make(&root(), parent, "f", Kind::File, 0o644).unwrap().ino;
        self.0.set_attr(&root(), v1::SetAttr { ino, uid: Some(1000), ..Default::default() }).unwrap();

        let unlink = mutation::Op::Unlink(v1::Unlink { parent, name: "f".into(), ..Default::default() });
        body(self.0.run_as_of(version, self.0.command(&root(), unlink))).unwrap();
        ino
    }

    fn rename(&self, from: (u64, &str), to: (u64, &str)) {
        self.0.rename(&root(), from, to, "").unwrap();
    }

    fn entries(&self) -> Vec<(TrashKey, TrashRow)> {
        let mut all = trash::entries(&self.0.kv, TrashKey::default(), usize::MAX).unwrap();
        all.sort_by_key(|(key, _)| key.number);
        all
    }

    fn purge(&self, position: usize) {
        let keys = self.entries().get(position).map(|(key, _)| *key).into_iter().collect();
        self.step(Step::PurgeTrash(v1::TrashKeys { keys }));
    }

    /// The entries' numbers, and how many pages they took.
    fn list(&self, cred: &Cred, base: u64, path: &str, options: TrashQuery) -> (Vec<u64>, usize) {
        let page = |cursor| {
            let topic = v1::tree_query::Topic::Trash.into();
            let op = v1::TreeQuery {
                ino: base,
                topic,
                name: path.to_owned().into(),
                cursor,
                trash: Some(options),
                accounts: None,
                ..Default::default()
            };
            let request = v1::Query { op: Some(v1::query::Op::Tree(op)) };
            match query_below(&self.0.kv, InodeNo(base), cred, &request).unwrap().body {
                Some(answer::Body::Trash(page)) => page,
                other => panic!("{other:?}"),
            }
        };
        let following = |last: &v1::TrashPage| (!last.next.is_empty()).then(|| page(last.next.clone()));
        let pages: Vec<_> = std::iter::successors(Some(page(bytes::Bytes::new())), following).collect();

        let items = pages.iter().flat_map(|page| &page.items);
        (items.map(|item| item.entry.as_ref().unwrap().key.unwrap().number).collect(), pages.len())
    }

    /// Whether a user reaches a removed file. Listing, purging and its inode numbers must agree.
    fn reaches(&self, cred: &Cred, base: u64, ino: u64) -> bool {
        let (key, _) = self.entries().into_iter().find(|(_, row)| row.ino == ino).unwrap();
        let lists = self.list(cred, base, "", TrashQuery::default()).0.contains(&key.number);
        assert_eq!(
            trash_viewer::visible(&self.0.kv, cred, InodeNo(base), &[key]).unwrap().contains(&key),
            lists
        );

        let confined = v1::Scope { root: base, user: Some(cred.clone()) };
        for number in [InodeNo(ino), InodeClass::Trash(InodeNo(ino)).number()] {
            assert_eq!(scope::locate(&self.0.kv, &confined, number).unwrap() == Location::Inside, lists);
        }
        lists
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_search_finds_what_a_scan_finds(
        old in 0..10_usize,
        steps in prop::collection::vec((0..6_u8, 0..6_usize), 0..60),
    ) {
        let t = Trash::new();
        let mut dirs = vec![ROOT];
        for depth in 0..5 {
            dirs.push(t.mkdir(dirs[depth], "d", 0o755));
        }
        t.keep(dirs[2], 10);

        for at in 0..old {
            t.discard(dirs[at % dirs.len()], OLD);
        }
        for (step, at) in steps {
            match step {
                0 => t.purge(at),
                1 => t.step(Step::IndexTrash(v1::IndexTrash { notes_paths: true })),
                _ => _ = t.discard(dirs[at], BATCH_VERSION),
            }
        }
        t.catch_up();
        t.0.check();

        for (depth, dir) in dirs.into_iter().enumerate() {
            let below = t.entries().into_iter().filter(|(_, row)| row.ancestors.contains(&dir));
            let mut numbers: Vec<_> = below.map(|(key, _)| key.number).collect();
            assert_eq!(t.list(&root(), dir, "", TrashQuery::default()).0, numbers);

            numbers.retain(|number| (3..21).contains(number));
            numbers.reverse();
            let options = TrashQuery { after: 2, before: Some(21), newest_first: true, ..TrashQuery::default() };
            assert_eq!(t.list(&root(), ROOT, &"/d".repeat(depth), options).0, numbers);
        }
    }

    #[test]
    fn a_path_is_found_wherever_the_sessions_root_was(
        steps in prop::collection::vec((0..6_u8, 0..4_usize), 0..80),
    ) {
        let t = Trash::new();
        let outer = t.mkdir(ROOT, "a", 0o755);
        let inner = t.mkdir(outer, "a", 0o755);
        let places = [(ROOT, "b"), (ROOT, "c"), (outer, "b"), (inner, "b")];
        let base = t.mkdir(ROOT, "b", 0o755);
        let sub = t.mkdir(base, "sub", 0o755);

        let mut place = places[0];
        let mut wanted = Vec::new();
        for (step, at) in steps {
            match step {
                0 => t.rename(std::mem::replace(&mut place, places[at]), places[at]),
                1 => t.step(Step::IndexTrash(v1::IndexTrash { notes_paths: true })),
                2 => _ = t.discard(sub, BATCH_VERSION),
                _ => {
                    t.discard(base, BATCH_VERSION);
                    wanted.push(t.tree().last_trash);
                }
            }
            assert_eq!(t.list(&root(), base, "/f", TrashQuery::default()).0, wanted);
        }
        t.0.check();
    }
}

#[test]
fn a_confined_listing_skips_the_other_paths_of_its_root() {
    let t = Trash::new();
    let home = t.mkdir(ROOT, "home", 0o755);
    let small = t.mkdir(home, "small", 0o755);
    let fill = || {
        t.discard(small, BATCH_VERSION);
        for _ in 0..60 {
            t.discard(home, BATCH_VERSION);
        }
        t.catch_up();
    };
    let list = |after, newest_first| {
        t.list(&root(), home, "/small/f", TrashQuery { after, newest_first, ..TrashQuery::default() })
    };

    fill();
    let (numbers, pages) = list(0, false);
    assert_eq!(numbers, [1]);
    assert!(pages <= 4, "{pages} pages");

    t.rename((ROOT, "home"), (ROOT, "moved"));
    fill();
    assert_eq!(list(0, true).0, [62, 1]);
    let (numbers, pages) = list(61, false);
    assert_eq!(numbers, [62]);
    assert!(pages <= 4, "{pages} pages");

    // A removed root has no row, and so no path.
    t.0.unlink(&root(), home, "small", true).unwrap();
    t.0.unlink(&root(), ROOT, "moved", true).unwrap();
    assert_eq!(list(0, false).0, [1, 62]);
}

#[test]
fn a_listing_skips_other_directories_and_fsck_repairs_its_index() {
    let t = Trash::new();
    let small = t.mkdir(ROOT, "small", 0o755);
    t.discard(small, BATCH_VERSION);
    for _ in 0..60 {
        t.discard(ROOT, BATCH_VERSION);
    }
    t.catch_up();

    let rows = keys::table(tag::TRASH_INDEX);
    let lost = kv::Tx::new(&t.0.kv).collect(&rows, usize::MAX, |key, _| Ok((key.to_vec(), None))).unwrap();
    t.0.kv.apply(&write_set(lost)).unwrap();

    let mut check = Check::default();
    let note = |key: &[u8], value: &[u8]| {
        check.row(key, value);
        Ok(())
    };
    kv::Tx::new(&t.0.kv).collect(&keys::everything(), usize::MAX, note).unwrap();
    let Findings { faults, mended, .. } = check.findings();
    t.0.system(system::Op::Mend(v1::Mend { mended, faults })).unwrap();
    t.0.check();

    for (base, path) in [(ROOT, "/small"), (ROOT, "/small/f"), (small, "")] {
        let (numbers, pages) = t.list(&root(), base, path, TrashQuery::default());
        assert_eq!(numbers, [1]);
        assert!(pages <= 4, "{pages} pages");
    }
}

#[test]
fn a_closed_directory_hides_its_entries_even_when_it_is_gone() {
    for version in [OLD, BATCH_VERSION] {
        let t = Trash::new();
        let closed = t.mkdir(ROOT, "closed", 0o750);
        let inner = t.mkdir(closed, "inner", 0o755);
        let file = t.discard(inner, version);
        let member = Cred { groups: vec![0], ..user(1000) };
        assert!(!t.reaches(&user(1000), ROOT, file));
        assert!(t.reaches(&user(1000), inner, file));
        assert!(t.reaches(&member, ROOT, file));

        t.0.unlink(&root(), closed, "inner", true).unwrap();
        t.0.unlink(&root(), ROOT, "closed", true).unwrap();
        t.purge(2);
        t.0.reap_all();
        assert!(!t.reaches(&user(1000), ROOT, file));
        assert_eq!(t.reaches(&member, ROOT, file), version != OLD);
    }
}

#[test]
fn a_directory_must_be_open_both_at_the_removal_and_now() {
    let t = Trash::new();
    let dir = t.mkdir(ROOT, "dir", 0o755);
    let while_open = t.discard(dir, BATCH_VERSION);
    t.chmod(dir, 0o700);
    let while_closed = t.discard(dir, BATCH_VERSION);
    assert!(!t.reaches(&user(1000), ROOT, while_open));

    t.chmod(dir, 0o755);
    assert!(t.reaches(&user(1000), ROOT, while_open));
    assert!(!t.reaches(&user(1000), ROOT, while_closed));
}

#[test]
fn a_directory_counts_its_latest_removals_if_the_unlinks_ask_for_it() {
    let t = Trash::new();
    let ids = [1, 2, 1, 1, 3, 4, 1, 2];
    for at in 0..ids.len() {
        t.0.make(&root(), ROOT, &at.to_string(), Kind::File, 0o644).unwrap();
    }
    for (at, id) in ids.into_iter().enumerate() {
        let removal = Some(v1::Removal { id, is_counted: at != 3, ..Default::default() });
        let unlink = v1::Unlink {
            parent: ROOT,
            name: at.to_string().into(),
            directory: false,
            removal,
            expected: None,
        };
        t.0.mutate(&root(), mutation::Op::Unlink(unlink)).unwrap();
    }

    let counts: Vec<_> = t.entries().iter().map(|(_, row)| row.tally.unwrap_or_default().names).collect();
    assert_eq!(counts, [1, 1, 2, 0, 1, 1, 3, 1]);
    t.0.check();
}

#[test]
fn settings_move_once_and_only_between_the_callers_directories() {
    let t = Trash::new();
    t.chmod(ROOT, 0o777);
    let [old, first, second, foreign] = [("old", 1000), ("first", 1000), ("second", 1000), ("foreign", 2000)]
        .map(|(name, uid)| t.0.make(&user(uid), ROOT, name, Kind::Dir, 0o777).unwrap().ino);
    for change in [
        Change::SetQuota(v1::Quota { bytes: Some(5), files: None }),
        Change::SetSchedule(v1::Schedule { daily: 3, ..Default::default() }),
        Change::SetTrash(v1::SetTrash { seconds: Some(77) }),
        Change::SetAuditOpens(true),
    ] {
        t.0.mutate(&root(), change.on(InodeNo(old))).unwrap();
    }

    let settings = |dir| {
        let row = crate::usage::row(&kv::Tx::new(&t.0.kv), InodeNo(dir)).unwrap();
        (row.quota, row.schedule, row.trash_s, row.audit_opens)
    };
    let before = settings(old);
    t.0.unlink(&user(1000), ROOT, "old", true).unwrap();

    let restore = |uid, dir| t.0.mutate(&user(uid), t.entries()[0].0.restore_settings(InodeNo(dir)));
    assert_eq!(code(restore(2000, foreign)), ErrorCode::ErrorNotFound);
    assert_eq!(code(restore(1000, foreign)), ErrorCode::ErrorNotPermitted);
    assert_eq!(code(restore(0, ROOT)), ErrorCode::ErrorNotPermitted);

    restore(1000, first).unwrap();
    restore(1000, second).unwrap();
    assert_eq!([settings(first), settings(second)], [before, (None, None, None, false)]);
    t.0.check();
}
