//! Checks that the parents of every linked directory lead to the root, by pointer jumping.
//!
//! Each directory points to an ancestor. A round replaces that by the ancestor's own pointer, which doubles
//! the distance, and drops the directories that have reached the root. A depth of 1,000 takes ten rounds.

use crate::check::{Found, Subject, Violations};
use crate::sort::{Table, Workspace};
use dfs_proto::InodeNo;

/// A directory, its ancestor, and the least number on the way there.
type Pointers = Table<(u64, u64, u64)>;

pub fn check(found: &Found, violations: &mut Violations) {
    let workspace = &found.workspace;
    let mut pointers = first_pointers(found);
    // While any directory can reach the root, each round drops at least one.
    let mut before = u64::MAX;
    while !pointers.is_empty() && pointers.len() < before {
        before = pointers.len();
        pointers = jump(workspace, &pointers);
    }
    if pointers.is_empty() {
        return;
    }

    // The others lead into cycles. After these rounds each points into its cycle, from where a further
    // pointer passes the whole cycle. Its least number thus identifies the detached tree.
    for _ in 0..=pointers.len().ilog2() {
        pointers = jump(workspace, &pointers);
    }

    let mut directories = found.tables.directory_inodes.read();
    let mut linked = Table::new(workspace);
    for (dir, ancestor, _) in pointers.read() {
        if directories.get(&dir).is_some_and(|(.., is_linked)| *is_linked) {
            linked.push(&(ancestor, dir));
        }
    }

    let mut ancestors = pointers.read();
    let mut by_cycle = Table::new(workspace);
    for (ancestor, dir) in linked.drain() {
        by_cycle.push(&(ancestors.get(&ancestor).map(|(.., least)| *least), dir));
    }

    // One line for each tree.
    let mut detached = by_cycle.drain();
    while let Some((cycle, dir)) = detached.next() {
        violations.push(&Subject::Nothing, format!("directory {dir} is not reachable from the root"));
        detached.group(&cycle).for_each(drop);
    }
}

/// Points each directory to its parent, or to itself if that is no directory.
fn first_pointers(found: &Found) -> Pointers {
    let root = InodeNo::ROOT.get();
    let mut by_parent = Table::new(&found.workspace);
    for (dir, parent, _) in found.tables.directory_inodes.read() {
        if dir != root && parent != root {
            by_parent.push(&(parent, dir));
        }
    }

    let mut directories = found.tables.directory_inodes.read();
    let mut pointers = Table::new(&found.workspace);
    for (parent, dir) in by_parent.drain() {
        let ancestor = if directories.contains(&parent) { parent } else { dir };
        pointers.push(&(dir, ancestor, dir));
    }
    pointers
}

fn jump(workspace: &Workspace, pointers: &Pointers) -> Pointers {
    let mut by_ancestor = Table::new(workspace);
    for (dir, ancestor, least) in pointers.read() {
        by_ancestor.push(&(ancestor, dir, least));
    }

    let mut ancestors = pointers.read();
    let mut next = Table::new(workspace);
    for (ancestor, dir, least) in by_ancestor.drain() {
        if let Some(&(_, above, least_above)) = ancestors.get(&ancestor) {
            next.push(&(dir, above, least.min(least_above)));
        }
    }
    next
}
