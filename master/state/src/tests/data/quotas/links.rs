//! A file counts once in each quota that holds a name of it.

use super::*;
use std::collections::BTreeMap;

fn is_estimate(w: &World) -> bool {
    recount::is_pending(&w.kv, &cluster_row(&w.kv).unwrap().unwrap()).unwrap()
}

/// Gives each of `count` new files of 10 bytes in `dir` a name in each of `others`.
fn linked_files(w: &World, dir: u64, others: &[u64], count: usize) {
    for name in (0..count).map(|number| number.to_string()) {
        let ino = sized(w, 7, dir, &name, 10);
        for other in others {
            w.link(&root(), ino, *other, &name).unwrap();
        }
    }
}

#[test]
fn a_file_counts_once_in_each_quota() {
    let w = counted_world();
    let [one, two] = ["one", "two"].map(|name| mkdir(&w, ROOT, name));
    for dir in [ROOT, one, two] {
        limit(&w, dir, Account::All, Some(100)).unwrap();
    }

    let ino = sized(&w, 7, two, "a", 60);
    for (dir, name) in [(two, "b"), (one, "a"), (one, "b")] {
        w.link(&root(), ino, dir, name).unwrap();
    }
    resize(&w, ino, 100).unwrap();
    assert_eq!([ROOT, one, two].map(|dir| used(&w, dir)), [100; 3]);

    w.unlink(&root(), one, "a", false).unwrap();
    assert_eq!([ROOT, one, two].map(|dir| used(&w, dir)), [100; 3]);
    w.unlink(&root(), one, "b", false).unwrap();
    assert_eq!([ROOT, one, two].map(|dir| used(&w, dir)), [100, 0, 100]);
    w.check();
}

#[test]
fn a_file_is_exchanged_with_a_directory_that_has_another_name_of_it() {
    let w = counted_world();
    let [early, inner, late] = ["early", "inner", "late"].map(|name| mkdir(&w, ROOT, name));
    w.rename(&root(), (ROOT, "inner"), (late, "0"), "").unwrap();
    linked_files(&w, early, &[inner], 1);
    for dir in [early, late] {
        limit(&w, dir, Account::All, Some(10)).unwrap();
    }

    for _ in 0..2 {
        w.rename(&root(), (early, "0"), (late, "0"), "exchange").unwrap();
        assert_eq!([early, late].map(|dir| used(&w, dir)), [10; 2]);
        w.check();
    }
}

#[test]
fn a_quota_on_files_bounds_their_names() {
    let w = counted_world();
    let ino = w.file("0");
    w.mutate(&root(), Change::SetQuota(v1::Quota { bytes: None, files: Some(1) }).on(InodeNo(ROOT))).unwrap();
    let refused = (1..200).find(|number| w.link(&root(), ino, ROOT, &number.to_string()).is_err());
    assert_eq!(refused, Some(100));
}

#[test]
fn a_large_tree_moves_at_once_within_its_quotas_or_without_outside_links() {
    let w = counted_world();
    let [backups, home] = ["backups", "home"].map(|name| mkdir(&w, ROOT, name));
    let [first, second, old] = ["first", "second", "old"].map(|name| mkdir(&w, backups, name));
    linked_files(&w, first, &[second], 20);
    for dir in [backups, home] {
        limit(&w, dir, Account::All, Some(200)).unwrap();
    }

    w.rename(&root(), (backups, "first"), (old, "first"), "").unwrap();
    w.rename(&root(), (ROOT, "backups"), (home, "backups"), "").unwrap();
    assert!(!is_estimate(&w));
    assert_eq!([backups, home].map(|dir| used(&w, dir)), [200; 2]);
    w.check();
}

#[test]
fn no_move_of_a_tree_with_outside_links_evades_a_quota() {
    for files in [2, 20] {
        for moved in ["first", "second"] {
            let w = counted_world();
            let [full, small] = ["full", "small"].map(|name| mkdir(&w, ROOT, name));
            let [first, second] = ["first", "second"].map(|name| mkdir(&w, full, name));
            linked_files(&w, first, &[second], files);
            let bytes = 10 * files as u64;
            limit(&w, full, Account::All, Some(bytes)).unwrap();
            limit(&w, small, Account::All, Some(bytes - 1)).unwrap();

            assert_eq!(code(w.rename(&root(), (full, moved), (small, moved), "")), OVER);
            w.rename(&root(), (full, moved), (ROOT, moved), "").unwrap();
            assert_eq!(is_estimate(&w), files > 2);

            let extra = w.make(&root(), full, "extra", Kind::File, 0o644).unwrap().ino;
            while count(&w) {
                assert_eq!(code(resize(&w, extra, 1)), OVER);
                w.check();
            }
            assert_eq!(used(&w, full), bytes);
        }
    }
}

#[test]
fn a_large_tree_needs_no_room_in_the_quota_that_has_its_other_names() {
    let w = counted_world();
    let [backups, new] = ["backups", "new"].map(|name| mkdir(&w, ROOT, name));
    linked_files(&w, backups, &[new], 20);
    limit(&w, backups, Account::All, Some(200)).unwrap();

    w.rename(&root(), (ROOT, "new"), (backups, "new"), "").unwrap();
    assert_eq!(used(&w, backups), 200);
    w.check();
}

#[test]
fn the_first_and_the_last_quota_of_a_tree_with_many_owners_take_bounded_work() {
    let w = counted_world();
    let [outside, inside] = ["outside", "inside"].map(|name| mkdir(&w, ROOT, name));
    for uid in 1..=20 {
        let name = uid.to_string();
        w.link(&root(), sized(&w, uid, outside, &name, 10), inside, &name).unwrap();
    }
    let rows = || kv::Tx::new(&w.kv).keys(&keys::table(tag::GUESTS), usize::MAX).unwrap().len();

    limit(&w, inside, Account::All, Some(200)).unwrap();
    assert_eq!((rows(), used(&w, inside)), (1, 200));
    w.check();
    while count(&w) {}
    assert_eq!((rows(), used(&w, inside)), (41, 200));

    limit(&w, inside, Account::All, None).unwrap();
    assert_eq!(rows(), 37);
    w.check();
    while count(&w) {}
    assert_eq!(rows(), 0);
    w.check();
}

#[test]
fn an_upgrade_counts_by_size_until_it_can_count_each_file_once() {
    let w = World::over(MemKv::new(), 1_000_000);
    let old = |op| {
        w.run_as_of(
            17,
            v1::Command {
                body: Some(command::Body::System(v1::System { op: Some(op) })),
                ..Default::default()
            },
        )
    };
    let hash_key = bytes::Bytes::from_static(b"0123456789abcdef");
    old(system::Op::Init(v1::Init {
        hash_key,
        replicas: 1,
        chunk_size: CHUNK,
        level: 7,
        ..Default::default()
    }));
    let w = World { session: w.open_session(), ..w };

    let [outside, dir] = ["outside", "dir"].map(|name| mkdir(&w, ROOT, name));
    let inner = mkdir(&w, dir, "inner");
    linked_files(&w, outside, &[dir, inner], 8);
    let sparse =
        truncate(&w, w.make(&root(), dir, "sparse", Kind::File, 0o644).unwrap().ino, 1000).unwrap().ino;
    limit(&w, dir, Account::All, Some(80)).unwrap();

    let mut stages = vec![used(&w, dir)];
    while count(&w) {
        stages.push(used(&w, dir));
        assert_eq!(code(resize(&w, sparse, 1001)), OVER);
        w.check();
    }
    stages.dedup();
    assert_eq!(stages, [1160, 160, 80]);
}

/// The files below a directory, by their inodes.
fn walk(w: &World, dir: u64, files: &mut BTreeMap<u64, Attr>) {
    for entry in w.page(dir, 0, 1000).entries.iter().filter(|entry| !context::is_dots(&entry.name)) {
        let attr = w.attr(entry.ino).unwrap();
        if attr.kind() == Kind::Dir {
            walk(w, attr.ino, files);
        } else {
            files.insert(attr.ino, attr);
        }
    }
}

/// What each quota counts, and what a walk finds for it.
fn counted_and_walked(w: &World, dirs: &[u64]) -> Vec<(u64, u64)> {
    let mut pairs = Vec::new();
    for dir in dirs {
        for (account, uid) in [(Account::All, None), (Account::User(7), Some(7))] {
            let Some(limit) = crate::usage::limit(&w.kv, InodeNo(*dir), account).unwrap() else { continue };
            let mut files = BTreeMap::new();
            walk(w, *dir, &mut files);
            files.retain(|_, file| uid.is_none_or(|uid| uid == file.uid));

            pairs.push((limit.usage.bytes, files.values().map(|file| file.size).sum()));
            pairs.push((limit.usage.files, files.len() as u64));
        }
    }
    pairs
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_time: 20_000, ..ProptestConfig::with_cases(24) })]

    #[test]
    fn quotas_count_what_a_walk_finds(ops in prop::collection::vec((0_u8..20, 0_usize..8, 0_usize..8, 0_usize..24), 0..250)) {
        let w = counted_world();
        w.chmod(&root(), ROOT, 0o777).unwrap();
        let mut dirs = vec![ROOT];
        for number in 1..8 {
            dirs.push(mkdir(&w, dirs[number / 3], &format!("dir{number}")));
        }
        let files: Vec<_> = (0..8).map(|number| sized(&w, 7, dirs[number], "0", 1 << number)).collect();

        for (kind, a, b, c) in ops {
            let name = (c % 4).to_string();
            let moved = (w.attr(dirs[a]).unwrap().parent, format!("dir{a}"));
            let account = [Account::All, Account::EachUser][c % 2];
            let _refused = match kind {
                0..=5 => w.link(&root(), files[a], dirs[b], &name).map(drop),
                6 => w.unlink(&root(), dirs[a], &name, false).map(drop),
                7 => w.rename(&root(), (dirs[a], &name), (dirs[b], &(c % 3).to_string()), "").map(drop),
                8 => w.rename(&root(), (dirs[a], &name), (dirs[b], "0"), "exchange").map(drop),
                9..=11 => w.rename(&root(), (moved.0, &moved.1), (dirs[b], &moved.1), "").map(drop),
                12..=13 => limit(&w, dirs[a], account, (b > 1).then_some(1 << 20)),
                // Only a file with a name, since an orphan would count too.
                14 if w.attr(files[a]).is_ok_and(|file| file.nlink > 0) => resize(&w, files[a], c as u64).map(drop),
                15 => chown(&w, files[a], 7 + c as u32 % 2, 7).map(drop),
                16 if c == 0 => {
                    begin_recount(&w);
                    Ok(())
                }
                _ => step(&w, Step::CountUsage(v1::CountUsage::default())),
            };

            let is_exact = !is_estimate(&w);
            for (counted, walked) in counted_and_walked(&w, &dirs) {
                assert!(counted == walked || (counted > walked && !is_exact), "{counted} for {walked}");
            }
            w.check();
        }

        while count(&w) {}
        assert!(counted_and_walked(&w, &dirs).iter().all(|(counted, walked)| counted == walked));
    }
}
