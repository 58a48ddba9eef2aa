//! The change list under random histories: replayed in order on a model of one snapshot, it gives the other.

use super::super::history::{Run, cases};
use super::*;
use dfs_proto::v1::tree_step::Op as Step;
use proptest::prelude::*;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq)]
struct Node {
    attr: Attr,
    bytes: Vec<u64>,
    xattr: Option<Vec<u8>>,
    entries: BTreeMap<String, u64>,
}

/// Inodes have their numbers outside snapshots.
#[derive(Clone)]
struct Model {
    top: u64,
    nodes: BTreeMap<u64, Node>,
}

fn names(path: &[u8]) -> Vec<&str> {
    str::from_utf8(path).unwrap().split('/').filter(|name| !name.is_empty()).collect()
}

fn copied(attr: Attr) -> Attr {
    let Attr { kind, mode, uid, gid, size, atime, mtime, flags, .. } = attr;
    Attr { kind, mode, uid, gid, size, atime, mtime, flags, ..Attr::default() }
}

impl Model {
    fn empty(top: u64) -> Self {
        Self { top, nodes: [(top, Node::default())].into() }
    }

    fn read(w: &World, top: u64) -> Self {
        let mut nodes = BTreeMap::<u64, Node>::new();
        for (parent, path, attr) in w.walk(top) {
            let bytes = if attr.kind() == Kind::File { w.bytes(attr.ino) } else { Vec::new() };
            let xattr = w.get_xattr(&root(), attr.ino, "user.a").ok();
            nodes.insert(attr.ino, Node { attr: copied(attr), bytes, xattr, entries: BTreeMap::new() });
            if let Some((_, name)) = path.rsplit_once('/') {
                nodes.get_mut(&parent).unwrap().entries.insert(name.to_owned(), attr.ino);
            }
        }
        Self { top, nodes }
    }

    fn descend(&self, from: u64, names: &[&str]) -> u64 {
        names.iter().fold(from, |dir, name| self.nodes[&dir].entries[*name])
    }

    fn find(&self, path: &[u8]) -> u64 {
        self.descend(self.top, &names(path))
    }

    fn apply(&mut self, change: &SnapshotChange, old: &Self, new: &Self) {
        let ino = change.ino;
        let (own, other) = if change.action() == Action::Removed { (old, new) } else { (new, old) };
        let is_in_both = other.nodes.get(&ino).is_some_and(|node| *node != Node::default());
        assert_eq!(own.find(&change.path), ino);
        assert_eq!(change.other_path.as_ref().map(|path| other.find(path)), is_in_both.then_some(ino));

        let anchor = old.find(&change.anchor);
        let path = names(&change.path);
        let relative = &path[path.len() - change.depth as usize..];
        if matches!(change.action(), Action::Permissions | Action::Updated) {
            assert_eq!(self.descend(anchor, relative), ino);
            return self.update(change, &new.nodes[&ino]);
        }

        let (name, dirs) = relative.split_last().unwrap();
        let dir = self.descend(anchor, dirs);
        let dir = self.nodes.get_mut(&dir).unwrap();
        // As in a real tree, so a later change must set it.
        dir.attr.mtime = None;
        let present = dir.entries.remove(*name);
        assert!(present.is_none_or(|present| present == ino), "the name is another's: {change:?}");

        if change.action() == Action::Removed {
            assert!(is_in_both || self.nodes[&ino].entries.is_empty(), "not empty: {change:?}");
        } else {
            dir.entries.insert((*name).to_owned(), ino);
            self.update(change, &new.nodes[&ino]);
        }
    }

    fn update(&mut self, change: &SnapshotChange, original: &Node) {
        let node = self.nodes.entry(change.ino).or_default();
        let Some(contents) = change.contents.as_ref().filter(|_| change.action() != Action::Permissions)
        else {
            return;
        };

        node.bytes.resize(original.bytes.len(), 0);
        for range in &contents.ranges {
            let listed = range.start as usize..range.end as usize;
            let bytes = &original.bytes[listed.clone()];
            assert!(bytes.iter().all(|byte| (*byte == 0) == range.is_hole), "{change:?}");
            node.bytes[listed].copy_from_slice(bytes);
        }

        if !contents.continues {
            node.attr = copied(change.attr.unwrap());
            node.xattr = contents.xattrs.first().map(|xattr| xattr.value.to_vec());
        }
    }
}

/// A snapshot's root, and what it shows.
type Taken = (u64, Model);

fn check_replay(w: &World, old: &Taken, new: &Taken, bytes_max: u64, mut before_page: impl FnMut()) {
    let query = ChangesQuery { bytes_max, ..between(old.0, new.0) };
    let old = &old.1;
    let new = &new.1;
    let changes = follow(Bytes::new(), |cursor| {
        before_page();
        let page = page_of(&w.kv, &root(), new.top, &query, cursor)?;
        let named: u64 = page.changes.iter().map(|change| data_offsets(change).count() as u64).sum();
        assert!(named <= bytes_max);
        Ok(page)
    });

    let mut model = old.clone();
    for change in changes.unwrap() {
        model.apply(&change, old, new);

        let byte = |side: &Model, at: u64| side.nodes.get(&change.ino)?.bytes.get(at as usize).copied();
        assert!(data_offsets(&change).all(|at| byte(old, at) != byte(new, at)), "equal bytes: {change:?}");
    }

    for (ino, expected) in &new.nodes {
        assert_eq!(model.nodes.get(ino), Some(expected), "inode {ino}");
    }
}

fn data_offsets(change: &SnapshotChange) -> impl Iterator<Item = u64> {
    let ranges = change.contents.iter().flat_map(|contents| &contents.ranges);
    ranges.filter(|range| !range.is_hole).flat_map(|range| range.start..range.end)
}

fn act(run: &mut Run, op: (u8, usize, usize, u64)) {
    let (kind, which, length, offset) = op;
    // In place of quotas, which would refuse most later operations.
    if kind != 29 {
        return drop(run.act(op));
    }

    let all = run.w.walk(ROOT);
    let (.., attr) = all[which % all.len()];
    if attr.kind() == Kind::File {
        run.w.punch(attr.ino, offset, 1 + length as u64);
    } else {
        run.w.chmod(&root(), attr.ino, length as u32).unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_time: 20_000, ..ProptestConfig::with_cases(2 * cases()) })]

    #[test]
    fn a_change_list_turns_either_snapshot_into_the_other(
        ops in prop::collection::vec((0_u8..33, 0_usize..64, 0_usize..64, 0_u64..40), 21..200),
        bytes_max in 1_u64..60,
        pages_per_release in 1_usize..6,
    ) {
        let mut run = Run::new(settled());
        let top = run.w.dir_in(ROOT, "top");
        for dir in [run.w.dir_in(run.w.dir_in(top, "a"), "a"), top, run.w.dir_in(ROOT, "a")] {
            run.w.file_in(dir, "b");
        }

        // The first snapshot keeps the directory from being removed.
        let take = |w: &World, number: usize| {
            (w.snapshot(top, &format!("s{number}")).unwrap(), Model::read(w, top))
        };
        let mut taken = vec![take(&run.w, 0)];
        for period in ops.chunks(20) {
            period.iter().for_each(|op| act(&mut run, *op));
            taken.push(take(&run.w, taken.len()));
        }

        let w = &run.w;
        for pair in taken.windows(2) {
            check_replay(w, &pair[0], &pair[1], bytes_max, || ());
            check_replay(w, &pair[1], &pair[0], bytes_max, || ());
            check_replay(w, &(0, Model::empty(top)), &pair[1], bytes_max, || ());
        }

        let mut ends = [1, taken.len() - 1];
        let mut others: Vec<_> = (2..ends[1]).map(|number| (top, format!("s{number}"))).collect();
        others.extend(run.snapshots.iter().map(|(dir, name, ..)| (*dir, name.clone())));
        let mut pages = 0;
        let mut release = || {
            pages += 1;
            if pages % pages_per_release == 0 && !others.is_empty() {
                let (dir, name) = others.swap_remove(pages % others.len());
                w.change_tree(dir, deletion(&name)).unwrap();
            }
            (0..pages_per_release).for_each(|_| w.step(Step::ReleaseHistory(v1::ReleaseHistory {})));
        };

        ends.rotate_left(ops.len() % 2);
        check_replay(w, &taken[ends[0]], &taken[ends[1]], bytes_max, &mut release);
        check_replay(w, &taken[ends[1]], &taken[ends[0]], bytes_max, &mut release);
    }
}
