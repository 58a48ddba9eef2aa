//! What moves into a directory gets its versions and replicas.

use super::*;
use crate::adoption;
use dfs_proto::v1::tree_change::Op as Change;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::tree_step::Op as Step;

struct Site {
    w: World,
    /// It keeps 5 versions, and has the cluster's 3 replicas.
    kept: u64,
    /// It has 1 replica.
    scratch: u64,
}

impl Site {
    fn new() -> Self {
        let w = World::new();
        w.settle();
        let [kept, scratch] = ["kept", "scratch"].map(|name| w.make(&root(), ROOT, name, Kind::Dir, 0o755));
        let [kept, scratch] = [kept, scratch].map(|made| made.unwrap().ino);
        w.change_tree(kept, Change::SetVersions(5)).unwrap();
        w.set_attr(&root(), v1::SetAttr { ino: scratch, replicas: Some(1), ..Default::default() }).unwrap();
        Self { w, kept, scratch }
    }

    fn file(&self, dir: u64, name: &str) -> u64 {
        let ino = self.w.make(&root(), dir, name, Kind::File, 0o644).unwrap().ino;
        self.w.commit(ino, vec![self.w.writer().slice(0, 4)]).unwrap();
        ino
    }

    /// `scratch/tree`, and all inodes of it.
    fn tree(&self, files: usize) -> Vec<u64> {
        let mut all = Vec::new();
        let mut dir = self.scratch;
        for name in ["tree", "middle", "bottom"] {
            dir = self.w.make(&root(), dir, name, Kind::Dir, 0o755).unwrap().ino;
            all.push(dir);
            all.extend((0..files).map(|number| self.file(dir, &number.to_string())));
        }
        all
    }

    fn move_tree(&self) -> v1::Renamed {
        self.w.rename(&root(), (self.scratch, "tree"), (self.kept, "tree"), "").unwrap()
    }

    fn step(&self) -> bool {
        adoption::next_step(&self.w.kv, 0).unwrap().map(|step| self.w.step(Step::Adopt(step))).is_some()
    }

    fn finish(&self) {
        while self.step() {
            self.w.check();
        }
    }

    /// The settings of versions and replicas.
    fn protection(&self, ino: u64) -> (u32, u32) {
        let attr = self.w.attr(ino).unwrap();
        (attr.versions, attr.replicas)
    }
}

#[test]
fn a_moved_tree_keeps_its_content_as_a_version_and_its_ctimes() {
    let site = Site::new();
    let all = site.tree(7);
    let last = site.w.attr(*all.last().unwrap()).unwrap();

    assert!(site.move_tree().is_adopting);
    assert!(site.w.pages(all[0], Topic::Adoption, "")[0].is_adopting);
    site.finish();

    assert!(!site.w.pages(all[0], Topic::Adoption, "")[0].is_adopting);
    assert!(all.iter().all(|ino| site.protection(*ino) == (5, 0)));
    assert_eq!(site.w.pages(last.ino, Topic::Snapshots, "")[0].snapshots.len(), 1);
    assert_eq!(pending_replication_changes(&site.w.kv, InodeNo(0), 99).unwrap().len(), 21);

    let now = site.w.attr(last.ino).unwrap();
    assert!(now.ctime == last.ctime && now.version > last.version);
}

#[test]
fn a_step_changes_only_what_was_recalled() {
    let site = Site::new();
    let all = site.tree(2);
    site.move_tree();

    site.w.step(Step::Adopt(v1::Adopt { top: all[0], recalled: Vec::new() }));
    assert!(all[1..].iter().all(|ino| site.protection(*ino) == (0, 1)));

    site.finish();
    assert!(all.iter().all(|ino| site.protection(*ino) == (5, 0)));
}

#[test]
fn entries_that_are_renamed_past_the_cursor_are_not_missed() {
    let site = Site::new();
    let all = site.tree(20);
    site.move_tree();
    (0..4).for_each(|_| assert!(site.step()));

    for number in 0..20 {
        site.w
            .rename(&root(), (all[0], &number.to_string()), (all[0], &format!("new-{number}")), "")
            .unwrap();
    }
    site.finish();
    assert!(all.iter().all(|ino| site.protection(*ino) == (5, 0)));
}

#[test]
fn a_second_move_during_the_walk_reaches_every_entry() {
    for steps in 0..6 {
        let site = Site::new();
        let w = &site.w;
        let all = site.tree(1);
        let safer = w.make(&root(), ROOT, "safer", Kind::Dir, 0o755).unwrap().ino;
        w.change_tree(safer, Change::SetVersions(9)).unwrap();

        site.move_tree();
        (0..steps).for_each(|_| _ = site.step());
        w.rename(&root(), (site.kept, "tree"), (safer, "tree"), "").unwrap();
        site.finish();
        assert!(all.iter().all(|ino| site.protection(*ino) == (9, 0)), "after {steps} steps");
    }
}

#[test]
fn a_files_own_quorum_does_not_give_way_to_the_masters_setting() {
    let site = Site::new();
    let w = &site.w;
    let file = site.file(ROOT, "file");
    w.set_attr(&root(), v1::SetAttr { ino: file, min_replicas: Some(2), ..Default::default() }).unwrap();
    w.set_attr(&root(), v1::SetAttr { ino: site.kept, replicas: Some(5), ..Default::default() }).unwrap();

    let moved = w.rename(&root(), (ROOT, "file"), (site.kept, "file"), "").unwrap().moved.unwrap();
    assert_eq!((moved.replicas, moved.min_replicas), (5, 3));
}

#[test]
fn a_tree_may_be_removed_before_it_is_adopted() {
    let site = Site::new();
    let all = site.tree(0);
    site.move_tree();

    for (dir, name) in [(all[1], "bottom"), (all[0], "middle"), (site.kept, "tree")] {
        site.w.unlink(&root(), dir, name, true).unwrap();
    }
    site.w.settle();
    site.finish();
    assert_eq!(adoption::next_step(&site.w.kv, 0).unwrap(), None);
}

#[test]
fn a_file_adopts_by_a_move_a_link_or_an_exchange_and_loses_nothing() {
    let site = Site::new();
    let w = &site.w;
    let [moved, linked, exchanged] =
        ["moved", "linked", "exchanged"].map(|name| site.file(site.scratch, name));
    let other = site.file(site.kept, "other");

    w.rename(&root(), (site.scratch, "moved"), (site.kept, "moved"), "").unwrap();
    w.link(&root(), linked, site.kept, "linked").unwrap();
    w.rename(&root(), (site.scratch, "exchanged"), (site.kept, "other"), "exchange").unwrap();

    assert_eq!([moved, linked, exchanged, other].map(|ino| site.protection(ino)), [(5, 0); 4]);
    w.check();
}

#[test]
fn a_new_name_in_the_same_directory_keeps_a_lower_setting() {
    let site = Site::new();
    let file = site.file(site.kept, "a");
    site.w.set_attr(&root(), v1::SetAttr { ino: file, replicas: Some(1), ..Default::default() }).unwrap();

    site.w.rename(&root(), (site.kept, "a"), (site.kept, "b"), "").unwrap();
    site.w.link(&root(), file, site.kept, "c").unwrap();
    assert_eq!(site.protection(file), (5, 1));
}
