//! Versions across the ways in which programs save, and their scope.

mod adoption;

use super::*;
use crate::access::scope::{self, Location};
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::tree_change::Op as Change;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::tree_step::Op as Step;

/// The trash is off. A content is known by its size.
fn world(versions: u32) -> World {
    let w = World::new();
    w.settle();
    w.change_tree(ROOT, Change::SetVersions(versions)).unwrap();
    w
}

fn write(w: &World, file: u64, size: u64) {
    w.commit(file, vec![w.writer().slice(0, size)]).unwrap();
}

fn close(w: &World, file: u64) {
    w.change_tree(file, Change::KeepVersion(v1::KeepVersion::default())).unwrap();
}

fn save(w: &World, dir: u64, name: &str, size: u64) -> u64 {
    let file =
        w.create(&root(), v1::Create { exclusive: false, ..new(dir, name, Kind::File, 0o644) }).unwrap();
    write(w, file.ino, size);
    close(w, file.ino);
    file.ino
}

/// Runs steps such as `mv f f~; put f` in the root directory, and frees the orphans after each.
fn run(w: &World, script: &str, size: u64) {
    let ino = |name| w.lookup(&root(), ROOT, name).unwrap().ino;
    for step in script.split("; ") {
        let done = match step.split(' ').collect::<Vec<_>>()[..] {
            ["put", name] => w.attr(save(w, ROOT, name, size)).map(drop),
            ["mv", from, to] => w.rename(&root(), (ROOT, from), (ROOT, to), "").map(drop),
            ["swap", from, to] => w.rename(&root(), (ROOT, from), (ROOT, to), "exchange").map(drop),
            ["ln", from, to] => w.link(&root(), ino(from), ROOT, to).map(drop),
            ["rm", name] => w.unlink(&root(), ROOT, name, false).map(drop),
            ["touch", name] => w
                .set_attr(&root(), v1::SetAttr { ino: ino(name), mtime_now: true, ..Default::default() })
                .map(drop),
            _ => panic!("{step}"),
        };
        done.unwrap();
        w.reap_all();
        w.check();
    }
}

fn listed(w: &World, file: u64) -> Vec<v1::Snapshot> {
    w.pages(file, Topic::Snapshots, "").into_iter().flat_map(|page| page.snapshots).collect()
}

/// The number and the bytes of data of each version.
fn history(w: &World, name: &str) -> Vec<(u64, usize)> {
    let data = |view: Attr| w.bytes(view.ino).iter().filter(|byte| **byte != 0).count();
    let versions = listed(w, w.lookup(&root(), ROOT, name).unwrap().ino);
    versions.iter().map(|version| (version.number, data(version.attr.unwrap()))).collect()
}

fn contents(w: &World, name: &str) -> Vec<usize> {
    history(w, name).into_iter().map(|(_, size)| size).collect()
}

#[test]
fn each_way_of_saving_adds_exactly_one_version() {
    for script in [
        "put f",
        "mv f f~; put f; rm f~",
        "mv f f~; put f",
        "mv f b; rm b; put f",
        "rm f; put f",
        "put t; mv t f",
        "put t; touch t; mv t f",
        "touch f; put f.tmp; mv f.tmp f",
        "put t; mv f b; mv t f; rm b",
        "put t; rm f; mv t f",
        "put t; rm f; ln t f; rm t",
        "ln f f.bak; put t; mv t f; rm f.bak",
        "put t; swap t f; rm t",
    ] {
        let w = world(4);
        run(&w, "put f", 1);
        for size in 2..=5 {
            run(&w, script, size);
        }
        w.settle();
        assert_eq!(history(&w, "f"), [(2, 2), (3, 3), (4, 4), (5, 5)], "{script}");
    }
}

#[test]
fn a_temporary_name_carries_nothing_from_one_file_to_the_next() {
    let w = world(4);
    for (size, script) in
        (1..).zip(["put tmp; mv tmp a", "put tmp; mv tmp b", "put t; mv t a", "put t; mv t b"])
    {
        run(&w, script, size);
    }
    assert_eq!((contents(&w, "a"), contents(&w, "b")), (vec![1, 3], vec![2, 4]));
}

#[test]
fn a_file_that_stepped_aside_keeps_its_content_and_passes_its_own_policy_on() {
    let w = world(0);
    w.change_tree(save(&w, ROOT, "f", 1), Change::SetVersions(3)).unwrap();
    run(&w, "mv f g; put f", 2);
    run(&w, "put g", 3);
    assert_eq!((contents(&w, "f"), contents(&w, "g")), (vec![1, 2], vec![1, 3]));
}

#[test]
fn neither_a_late_file_nor_another_user_gets_versions() {
    let w = world(9);
    w.chmod(&root(), ROOT, 0o777).unwrap();
    for size in 1..=5 {
        run(&w, "put late; put foreign", size);
    }
    run(&w, "rm late; rm foreign", 0);

    w.make(&user(7), ROOT, "foreign", Kind::File, 0o644).unwrap();
    w.settle();
    w.file("late");
    assert!(history(&w, "late").is_empty() && history(&w, "foreign").is_empty());
    assert_eq!(cluster_row(&w.kv).unwrap().unwrap().live_bytes, 0);
}

#[test]
fn the_owner_gets_the_versions_that_root_has_moved_aside() {
    let w = world(9);
    w.chmod(&root(), ROOT, 0o777).unwrap();
    w.make(&user(7), ROOT, "f", Kind::File, 0o644).unwrap();
    run(&w, "put f; mv f f.bak", 1);
    w.make(&user(7), ROOT, "f", Kind::File, 0o644).unwrap();
    assert_eq!(contents(&w, "f"), [1]);
}

#[test]
fn versions_count_as_work_of_a_log_entry() {
    let w = world(9);
    let unlink = mutation::Op::Unlink(v1::Unlink { parent: ROOT, name: "f".into(), ..Default::default() });
    let [one, two] = [1, 2].map(|size| {
        run(&w, "put f", size);
        crate::work::Estimator::default().estimate(&w.kv, &w.command(&root(), unlink.clone())).unwrap()
    });
    assert!(one < two);
}

#[test]
fn a_truncation_keeps_what_no_close_has_kept() {
    for (count, kept) in [(4, vec![5, 0]), (1, vec![5])] {
        let w = world(count);
        let file = w.file("f");
        write(&w, file, 5);
        for _ in 0..2 {
            w.set_attr(&root(), v1::SetAttr { ino: file, size: Some(0), ..Default::default() }).unwrap();
        }
        w.settle();
        assert_eq!(contents(&w, "f"), kept);
    }
}

#[test]
fn a_restore_that_fails_leaves_the_versions_in_the_trash() {
    let w = world(2);
    w.change_tree(ROOT, Change::SetTrash(v1::SetTrash { seconds: Some(3600) })).unwrap();
    run(&w, "put f; put taken", 1);
    let removed = w.attr(save(&w, ROOT, "f", 2)).unwrap();
    run(&w, "rm f", 0);

    for name in ["taken", "restored"] {
        w.settle();
        let to = w
            .create(&root(), v1::Create { anonymous: true, ..new(ROOT, "", Kind::File, 0o644) })
            .unwrap()
            .ino;
        let from = InodeClass::Trash(InodeNo(removed.ino)).number().get();
        let copy = v1::CopyRange { from, to, length: 2, ..Default::default() };
        w.mutate(&root(), mutation::Op::CopyRange(copy)).unwrap();
        w.set_attr(&root(), v1::SetAttr { ino: to, mtime: removed.mtime, ..Default::default() }).unwrap();
        assert_eq!(w.link(&root(), to, ROOT, name).is_ok(), name == "restored");
    }
    w.settle();
    assert_eq!(history(&w, "restored"), [(1, 1), (2, 2)]);
}

#[test]
fn earlier_contents_stay_outside_a_scope_that_the_file_enters() {
    for (way, is_old) in
        ["rename", "link", "directory"].into_iter().flat_map(|way| [(way, false), (way, true)])
    {
        let w = world(9);
        let dir = |parent, name, mode| w.make(&root(), parent, name, Kind::Dir, mode).unwrap().ino;
        let drafts = dir(ROOT, "drafts", 0o700);
        let site = dir(drafts, "site", 0o755);
        let web = dir(ROOT, "web", 0o755);
        let file = w.make(&root(), site, "page", Kind::File, 0o644).unwrap().ino;

        for size in 1..=4 {
            write(&w, file, size);
            let keep = Change::KeepVersion(v1::KeepVersion::default()).on(InodeNo(file));
            body(w.run_as_of(if is_old { 14 } else { BATCH_VERSION }, w.command(&root(), keep))).unwrap();
        }

        let entered = match way {
            "rename" => w.rename(&root(), (site, "page"), (web, "page"), "").map(drop),
            "link" => w.link(&root(), file, web, "page").map(drop),
            _ => {
                (0..2).for_each(|_| w.step(Step::PlaceVersions(v1::PlaceVersions {})));
                w.rename(&root(), (drafts, "site"), (web, "site"), "").map(drop)
            }
        };
        entered.unwrap();

        let seen = |root, user| -> Vec<u64> {
            let scope = v1::Scope { root, user };
            let is_inside =
                |view: &Attr| scope::locate(&w.kv, &scope, InodeNo(view.ino)).unwrap() == Location::Inside;
            listed(&w, file)
                .iter()
                .filter_map(|row| row.attr)
                .filter(is_inside)
                .map(|view| view.size)
                .collect()
        };
        assert_eq!(seen(web, None), [4], "{way}");

        write(&w, file, 5);
        close(&w, file);
        assert_eq!((seen(web, None), seen(ROOT, Some(user(33)))), (vec![4, 5], vec![4, 5]), "{way}");
        assert_eq!(seen(ROOT, Some(root())), [1, 2, 3, 4, 5], "{way}");
    }
}
