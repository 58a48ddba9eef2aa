//! Snapshots, versions, trash and usage under random operations: each snapshot must stay equal to the tree at
//! its creation (I14), the counters must equal a walk (I15), and nothing may be left once all history is
//! deleted.

use super::*;
use crate::keys::tag;
use crate::ops::history::release;
use crate::ops::namespace::trash;
use dfs_proto::v1::tree_change::Op as Change;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::tree_step::Op as Step;
use proptest::prelude::*;
use std::collections::BTreeMap;

/// By path: the attributes that do not depend on the view, the bytes and an xattr.
type Dump = BTreeMap<String, (Attr, Vec<u64>, Option<Vec<u8>>)>;

impl World {
    pub(super) fn change_tree(&self, ino: u64, change: Change) -> FsResult<v1::TreeReport> {
        self.mutate(&root(), change.on(InodeNo(ino))).map(report_of)
    }

    pub(super) fn step(&self, step: Step) {
        self.system(system::Op::TreeStep(v1::TreeStep { op: Some(step) })).unwrap();
    }

    pub(super) fn pages(&self, ino: u64, topic: Topic, name: &str) -> Vec<v1::TreeReport> {
        let page = |cursor| {
            let query = v1::TreeQuery {
                ino,
                topic: topic.into(),
                name: name.to_owned().into(),
                cursor,
                ..Default::default()
            };
            report_of(self.ask(&root(), v1::query::Op::Tree(query)).unwrap())
        };
        std::iter::successors(Some(page(bytes::Bytes::new())), |last| {
            (!last.next.is_empty()).then(|| page(last.next.clone()))
        })
        .collect()
    }

    fn row(&self) -> v1::ClusterRow {
        cluster_row(&self.kv).unwrap().unwrap()
    }

    /// Finishes the background work.
    pub(in crate::tests) fn settle(&self) {
        while usage::recount::is_pending(&self.kv, &self.row()).unwrap() {
            self.step(Step::CountUsage(v1::CountUsage::default()));
        }
        while self.row().tree.is_some_and(|tree| tree.has_handovers) {
            self.step(Step::ExpireHandovers(v1::ExpireHandovers::default()));
        }
        self.reap_all();
        while release::is_pending(&self.kv).unwrap() {
            self.step(Step::ReleaseHistory(v1::ReleaseHistory {}));
        }
        self.check();
    }

    pub(super) fn snapshot(&self, dir: u64, name: &str) -> FsResult<u64> {
        let create = v1::CreateSnapshot { name: name.to_owned().into(), ..Default::default() };
        Ok(self.change_tree(dir, Change::CreateSnapshot(create))?.snapshots[0].attr.unwrap().ino)
    }

    fn purge(&self, count: usize) {
        let keys = trash::entries(&self.kv, v1::TrashKey::default(), count)
            .unwrap()
            .iter()
            .map(|(key, _)| *key)
            .collect();
        self.step(Step::PurgeTrash(v1::TrashKeys { keys }));
    }

    /// Every name at and below an inode, parents first: its directory, its path and its attributes.
    pub(super) fn walk(&self, top: u64) -> Vec<(u64, String, Attr)> {
        let mut found = vec![(0, String::new(), self.attr(top).unwrap())];
        let mut next = 0;
        while let Some((_, path, attr)) = found.get(next).cloned() {
            let mut cookie = 0;
            let mut end = attr.kind() != Kind::Dir;
            while !end {
                let page = self.page(attr.ino, cookie, 2);
                cookie = page.entries.last().map_or(0, |last| last.cookie);
                end = page.end;
                found.extend(
                    page.entries
                        .iter()
                        .map(|e| (attr.ino, format!("{path}/{}", e.name.escape_ascii()), e.attr.unwrap())),
                );
            }
            next += 1;
        }

        found
    }

    fn dump(&self, top: u64) -> Dump {
        let describe = |(_, path, attr): (u64, String, Attr)| {
            let bytes = if attr.kind() == Kind::File { self.bytes(attr.ino) } else { Vec::new() };
            check_open(&self.kv, &root(), &v1::Open { ino: attr.ino, read: true, ..Default::default() })
                .unwrap()
                .unwrap();
            (
                path,
                (
                    Attr { ino: 0, parent: 0, has_snapshots: false, ..attr },
                    bytes,
                    self.get_xattr(&root(), attr.ino, "user.a").ok(),
                ),
            )
        };
        self.walk(top).into_iter().map(describe).collect()
    }

    pub(super) fn count_rows(&self, table: u8) -> usize {
        kv::Tx::new(&self.kv).collect(&keys::table(table), usize::MAX, |_, _| Ok(())).unwrap().len()
    }
}

fn report_of(body: answer::Body) -> v1::TreeReport {
    let answer::Body::Tree(report) = body else { panic!("{body:?}") };
    report
}

fn base(path: &str) -> &str {
    path.rsplit('/').next().unwrap()
}

pub(super) struct Run {
    pub(super) w: World,
    writer: Writer,
    /// The directory, name and root of each snapshot, and what it must show.
    pub(super) snapshots: Vec<(u64, String, u64, Dump)>,
    /// The bytes of each version, by its inode.
    versions: BTreeMap<u64, Vec<u64>>,
}

impl Run {
    pub(super) fn new(w: World) -> Self {
        Self { writer: w.writer(), w, snapshots: Vec::new(), versions: BTreeMap::new() }
    }

    /// Many of these operations are refused, which must change nothing either.
    pub(super) fn act(&mut self, (kind, a, b, c): (u8, usize, usize, u64)) -> FsResult<()> {
        let w = &self.w;
        let all = self.w.walk(ROOT);
        let pick = |kind, at: usize| {
            all.iter()
                .filter(|(.., attr)| attr.kind() == kind)
                .cycle()
                .nth(at)
                .map_or(ROOT, |(.., attr)| attr.ino)
        };

        let dir = pick(Kind::Dir, b);
        let file = pick(Kind::File, a);
        let (parent, path, any) = &all[a % all.len()];
        let name = ["a", "ab", "abc", "b"][usize::try_from(c % 4).unwrap()];
        match kind {
            0..=2 => w.make(&root(), dir, name, Kind::File, 0o644).map(drop)?,
            3..=4 => w.make(&root(), dir, name, Kind::Dir, 0o755).map(drop)?,
            5..=8 => w.commit(file, vec![self.writer.slice(c, 1 + b as u64 % 20)]).map(drop)?,
            9 => w.commit(file, vec![self.writer.slice(w.attr(file)?.size, 3)]).map(drop)?,
            10 => w
                .set_attr(&root(), v1::SetAttr { ino: file, size: Some(c), ..Default::default() })
                .map(drop)?,
            11 => w.link(&root(), file, dir, name).map(drop)?,
            12..=13 => w.unlink(&root(), *parent, base(path), any.kind() == Kind::Dir).map(drop)?,
            14..=17 => w
                .rename(&root(), (*parent, base(path)), (dir, name), if kind == 14 { "exchange" } else { "" })
                .map(drop)?,
            18 => w.set_xattr(&root(), any.ino, "user.a", &[c.to_le_bytes()[0]]).map(drop)?,
            19 => {
                let sources =
                    self.snapshots.last().map_or_else(|| all.clone(), |(_, _, top, _)| w.walk(*top));
                let copy = v1::CopyRange {
                    from: sources[b % sources.len()].2.ino,
                    to: file,
                    to_offset: c,
                    length: 30,
                    ..Default::default()
                };
                w.mutate(&root(), mutation::Op::CopyRange(copy))?;
            }
            20..=22 => {
                let name = w.clock.get().to_string();
                let top = w.snapshot(dir, &name)?;
                self.snapshots.push((dir, name, top, w.dump(dir)));
            }
            23..=24 if !self.snapshots.is_empty() => {
                let (dir, name, top, dump) = self.snapshots.remove(a % self.snapshots.len());
                assert_eq!(w.dump(top), dump);
                w.change_tree(dir, Change::DeleteSnapshot(name.into())).unwrap();
                assert_eq!(code(w.attr(top)), ErrorCode::ErrorStale);
            }
            25 => w.step(Step::ReleaseHistory(v1::ReleaseHistory {})),
            26 => w.reap_all(),
            27 => w.purge(2),
            28 => w.change_tree(dir, Change::SetTrash(v1::SetTrash { seconds: Some(c % 3) })).map(drop)?,
            29 => w
                .change_tree(dir, Change::SetQuota(v1::Quota { bytes: Some(20 * c), files: Some(c) }))
                .map(drop)?,
            30 => w.change_tree(any.ino, Change::SetVersions(u32::try_from(c % 4).unwrap())).map(drop)?,
            31..=32 if file != ROOT => {
                w.change_tree(file, Change::KeepVersion(v1::KeepVersion::default()))?;
                let versions: Vec<_> =
                    w.pages(file, Topic::Snapshots, "").into_iter().flat_map(|page| page.snapshots).collect();
                assert!(versions.len() <= w.attr(file)?.versions as usize);
                self.versions
                    .extend(versions.last().map(|version| (version.attr.unwrap().ino, w.bytes(file))));
            }
            _ => w.step(Step::CountUsage(v1::CountUsage::default())),
        }

        Ok(())
    }

    fn verify(&self) {
        self.w.check();
        for (_, name, top, dump) in &self.snapshots {
            assert_eq!(&self.w.dump(*top), dump, "snapshot {name}");
        }
        for (version, bytes) in self.versions.iter().filter(|(version, _)| self.w.attr(**version).is_ok()) {
            assert_eq!(&self.w.bytes(*version), bytes, "version {version}");
        }
    }
}

#[allow(clippy::disallowed_methods, reason = "the size of the test, not an input of the state machine")]
pub(super) fn cases() -> u32 {
    if std::env::var("DFS_TEST_SIZE").is_ok_and(|size| size == "short") { 12 } else { 300 }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_time: 20_000, ..ProptestConfig::with_cases(cases()) })]

    #[test]
    fn history_never_changes_and_leaves_nothing(
        ops in prop::collection::vec((0_u8..35, 0_usize..64, 0_usize..64, 0_u64..40), 0..300),
    ) {
        let mut run = Run::new(World::new());
        for (at, op) in ops.into_iter().enumerate() {
            let _refused = run.act(op);
            match at {
                40 => run.w.settle(),
                // As after a restore: snapshots then span two blocks of inode numbers, and a recount runs
                // beside the operations.
                100 => {
                    let mut row = v1::ClusterRow { next_ino: 1 << 50, ..run.w.row() };
                    usage::recount::restart(row.tree.as_mut().unwrap());
                    run.w
                        .kv
                        .apply(&write_set([(keys::cluster(), Some(prost::Message::encode_to_vec(&row)))]))
                        .unwrap();
                }
                _ if at % 25 == 0 => run.verify(),
                _ => {}
            }
        }
        run.w.settle();
        let all = run.w.walk(ROOT);
        for (.., dir) in all.iter().filter(|(.., attr)| attr.kind() == Kind::Dir) {
            let (dirs, files): (Vec<_>, Vec<_>) =
                run.w.walk(dir.ino).into_iter().partition(|(.., attr)| attr.kind() == Kind::Dir);
            let stored =
                files.iter().flat_map(|(.., attr)| run.w.bytes(attr.ino)).filter(|byte| *byte != 0).count();
            let bytes = files.iter().map(|(.., attr)| attr.size).sum();
            let walked = v1::Usage {
                bytes,
                stored_bytes: stored as u64,
                files: files.len() as u64,
                directories: dirs.len() as u64 - 1,
            };
            assert_eq!(run.w.pages(dir.ino, Topic::Usage, "")[0].usages[0].usage, Some(walked));
        }
        while !run.snapshots.is_empty() {
            run.verify();
            let (dir, name, ..) = run.snapshots.remove(run.snapshots.len() / 2);
            let exclusive: u64 =
                run.w.pages(dir, Topic::ExclusiveBytes, &name).iter().map(|page| page.exclusive_bytes).sum();
            let before = run.w.row().live_bytes;
            run.w.change_tree(dir, Change::DeleteSnapshot(name.into())).unwrap();
            run.w.settle();
            assert_eq!(before - run.w.row().live_bytes, exclusive);
        }
        for (parent, path, attr) in all[1..].iter().rev() {
            run.w.unlink(&root(), *parent, base(path), attr.kind() == Kind::Dir).unwrap();
        }
        run.w.settle();
        run.w.purge(256);
        run.w.settle();
        assert_eq!((run.w.row().files, run.w.row().live_bytes), (1, 0));
        assert_eq!((tag::SNAPSHOT..=tag::TRASH).map(|table| run.w.count_rows(table)).sum::<usize>(), 0);
    }
}

#[test]
fn a_snapshot_keeps_nothing_of_other_trees_or_of_temporary_files() {
    let w = World::new();
    w.settle();
    let dir = w.make(&root(), ROOT, "dir", Kind::Dir, 0o755).unwrap().ino;
    let outside = w.file("outside");
    let mut writer = w.writer();
    w.commit(outside, vec![writer.slice(0, 10)]).unwrap();

    let top = w.snapshot(dir, "s").unwrap();
    w.rename(&root(), (ROOT, "outside"), (dir, "moved in"), "").unwrap();
    let forged = v1::Open { ino: top - dir + outside, read: true, ..Default::default() };
    assert_eq!(code(check_open(&w.kv, &root(), &forged).unwrap()), ErrorCode::ErrorAccess);

    w.unlink(&root(), dir, "moved in", false).unwrap();
    w.settle();
    assert_eq!(
        (w.row().live_bytes, w.count_rows(tag::HISTORY)),
        (0, 1),
        "only the directory's times are kept"
    );
}

#[test]
fn preallocated_files_whose_sizes_wrap_around_do_not_fit_a_quota() {
    let w = World::new();
    w.settle();
    let [limited, huge] =
        ["limited", "huge"].map(|name| w.make(&root(), ROOT, name, Kind::Dir, 0o755).unwrap().ino);
    w.change_tree(limited, Change::SetQuota(v1::Quota { bytes: Some(100), files: None })).unwrap();
    for name in ["a", "b", "c", "d"] {
        let ino = w.make(&root(), huge, name, Kind::File, 0o644).unwrap().ino;
        let op = v1::Fallocate { ino, length: 1 << 62, ..Default::default() };
        w.mutate(&root(), mutation::Op::Fallocate(op)).unwrap();
    }
    assert_eq!(code(w.rename(&root(), (ROOT, "huge"), (limited, "huge"), "")), ErrorCode::ErrorQuota);
    w.check();
}

#[test]
fn a_snapshot_is_listed_in_short_steps_however_many_names_came_later() {
    let w = World::new();
    w.settle();
    w.file("one");
    w.file("two");
    let ino = w.snapshot(ROOT, "s").unwrap();
    for number in 0..90 {
        w.file(&format!("later{number}"));
    }

    let mut op = v1::ReadDir { ino, ..Default::default() };
    let mut names = Vec::new();
    let mut steps = 0;
    loop {
        let page = w.page(ino, op.cookie, 100);
        while let Some(cookie) = skip_later_names(&w.kv, &root(), &op).unwrap() {
            op.cookie = cookie;
            steps += 1;
        }
        assert_eq!(w.page(ino, op.cookie, 100), page);

        names.extend(page.entries.iter().map(|entry| entry.name.to_vec()));
        if page.end {
            break;
        }
        op.cookie = page.entries.last().unwrap().cookie;
    }

    names.sort();
    assert_eq!(names, [b"one".to_vec(), b"two".to_vec()]);
    assert!(steps >= 27, "{steps}");
}

#[test]
fn fsck_finds_each_lost_row_and_rebuilds_the_derived_ones() {
    for table in (tag::DIRECTORY..=tag::TRASH).filter(|table| *table != tag::RELEASE) {
        let w = World::new();
        w.settle();
        let dir = w.make(&root(), ROOT, "dir", Kind::Dir, 0o755).unwrap().ino;
        let file = w.file("file");
        w.commit(file, vec![w.writer().slice(0, 10)]).unwrap();
        w.change_tree(dir, Change::SetQuota(v1::Quota { bytes: Some(100), files: None })).unwrap();
        w.change_tree(ROOT, Change::SetTrash(v1::SetTrash { seconds: Some(9) })).unwrap();
        w.snapshot(ROOT, "s").unwrap();
        w.unlink(&root(), ROOT, "file", false).unwrap();

        let lost =
            kv::Tx::new(&w.kv).collect(&keys::table(table), 1, |key, _| Ok((key.to_vec(), None))).unwrap();
        w.kv.apply(&write_set(lost)).unwrap();

        let mut check = Check::default();
        let note = |key: &[u8], value: &[u8]| {
            check.row(key, value);
            Ok(())
        };
        kv::Tx::new(&w.kv).collect(&keys::everything(), usize::MAX, note).unwrap();

        let Findings { problems, faults, mended } = check.findings();
        assert!(!problems.is_empty(), "table {table:x}");
        w.system(system::Op::Mend(v1::Mend { mended, faults })).unwrap();
        if ![tag::SNAPSHOT, tag::HISTORY, tag::TRASH].contains(&table) {
            w.settle();
        }
    }
}

#[test]
fn a_view_can_be_copied_onto_the_file_that_it_shows() {
    for class in 0..3 {
        let w = World::new();
        w.settle();
        let file = w.file("file");
        w.commit(file, vec![w.writer().slice(0, 10)]).unwrap();

        let from = if class == 0 {
            w.snapshot(ROOT, "s").unwrap() - ROOT + file
        } else if class == 1 {
            w.change_tree(file, Change::SetVersions(1)).unwrap();
            w.pages(file, Topic::Snapshots, "")[0].snapshots[0].attr.unwrap().ino
        } else {
            w.change_tree(ROOT, Change::SetTrash(v1::SetTrash { seconds: Some(9) })).unwrap();
            w.link(&root(), file, ROOT, "link").unwrap();
            w.unlink(&root(), ROOT, "link", false).unwrap();
            w.pages(ROOT, Topic::Trash, "")[0].trash[0].attr.unwrap().ino
        };

        let before = w.bytes(file);
        w.mutate(
            &root(),
            mutation::Op::CopyRange(v1::CopyRange { from, to: file, length: 10, ..Default::default() }),
        )
        .unwrap();
        assert_eq!((&w.bytes(file), &w.bytes(from)), (&before, &before));
        w.check();
    }
}

#[test]
fn a_prepared_commit_uses_its_quota_at_once() {
    let w = World::new();
    w.settle();
    w.change_tree(ROOT, Change::SetQuota(v1::Quota { bytes: Some(100), files: None })).unwrap();

    let mut writer = w.writer();
    let mut prepare = |name| {
        w.mutate(
            &root(),
            mutation::Op::Commit(v1::Commit {
                ino: w.file(name),
                slices: vec![writer.slice(0, 60)],
                prepare: true,
                ..Default::default()
            }),
        )
    };
    prepare("a").unwrap();
    assert_eq!(code(prepare("b")), ErrorCode::ErrorQuota);

    w.seal(writer.chunk.chunk);
    w.check();
}

#[test]
fn a_repaired_link_is_repaired_in_snapshots_too() {
    let w = World::new();
    w.settle();
    let file = w.file("file");
    let top = w.snapshot(ROOT, "s").unwrap();
    let before = w.dump(top);
    let link = keys::parent(InodeNo(file), InodeNo::ROOT, b"file");
    w.kv.apply(&write_set([(link.clone(), None)])).unwrap();
    w.system(system::Op::Mend(v1::Mend {
        mended: 0,
        faults: vec![v1::Fault { what: Some(v1::fault::What::Row(link.into())) }],
    }))
    .unwrap();
    w.unlink(&root(), ROOT, "file", false).unwrap();
    w.settle();
    assert_eq!(w.dump(top), before);
}
