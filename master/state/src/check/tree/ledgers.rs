//! Checks that the usage counters of a ledger equal a walk of the tree (I15), without walking it.
//!
//! A counter's *residual* is the usage of the directory's own entries, plus the counters of its
//! subdirectories, minus the counter. All counters are right exactly if all residuals are zero. Otherwise a
//! counter is off by the sum of the residuals at and below its directory.

use crate::check::records::InodeFacts;
use crate::check::{Found, Subject, Violations};
use crate::keys::{self, tag};
use crate::sort::{Combiner, Proto, Table, Workspace};
use crate::usage::ledger::Ledger;
use crate::usage::{Totals, Weight, charges, links};
use dfs_proto::InodeNo;
use dfs_proto::quota::Account;
use std::ops::Add;

/// By directory and account number.
type Sums = Combiner<(u64, u64), Totals>;
type Counters = Table<((u64, u64), Totals)>;
/// A directory and an ancestor.
pub type Ancestors = Table<(u64, u64)>;

/// The repair of this key recounts everything.
pub fn recount() -> Subject {
    Subject::Row(vec![tag::DIRECTORY])
}

pub fn check(found: &Found, ledger: &Ledger, violations: &mut Violations) {
    let workspace = &found.workspace;
    let mut residuals = Sums::new(workspace, Totals::add);
    let parents = add_entries(found, ledger, &mut residuals, violations);
    add_orphans(found, ledger, &mut residuals);

    let stored = stored(found, ledger, violations);
    add_to_ancestors(&stored, &parents, &mut residuals);
    stored.read().for_each(|(key, totals)| residuals.add(key, -totals));

    let mut stored = stored.read();
    for (key @ (dir, account), error) in sum_subtrees(workspace, residuals, parents).drain() {
        let account = Account::from_number(account).expect("the number of an account");
        let counted = stored.group(&key).map(|(_, totals)| totals).fold(Totals::default(), Totals::add);
        let walked = counted + error;
        let text = format!("directory {dir} counts {counted:?} for {account:?}, a walk finds {walked:?}");
        violations.push(&recount(), text);
    }
}

fn add_weight(sums: &mut Sums, ledger: &Ledger, dir: u64, weight: Weight) {
    for (account, totals) in ledger.shares(weight) {
        sums.add((dir, account.number()), totals);
    }
}

/// Adds each entry that the ledger includes to its directory. Returns the parents that those entries give.
fn add_entries(found: &Found, ledger: &Ledger, sums: &mut Sums, violations: &mut Violations) -> Ancestors {
    let tree = found.cluster.tree.clone().unwrap_or_default();
    let mut links = found.tables.links.read();
    let mut rows = found.tables.directories.read();
    let mut parents = Table::new(&found.workspace);

    for inode in found.tables.inodes.read() {
        let ino = inode.ino;
        let counted = links.group(&ino).enumerate().filter(|(_, link)| {
            ledger.is_complete()
                || ledger.includes(&keys::parent(InodeNo(ino), InodeNo(link.dir), &link.name))
        });

        let mut parent = None;
        for (index, link) in counted {
            let mut weight = inode.weight();
            if inode.has_several_names() {
                weight = weight.at_name(index == 0, inode.nlink, links::hash(&tree, InodeNo(ino)));
            }

            add_weight(sums, ledger, link.dir, weight);
            if inode.is_dir() {
                parent = Some(link.dir);
                let row = rows.get(&ino);
                if !row.is_some_and(|(_, Proto(row))| row.parent == link.dir && row.name == link.name) {
                    let text = format!("the usage row of directory {ino} has the wrong parent or name");
                    violations.push(&recount(), text);
                }
            }
        }

        if let Some(parent) = parent {
            parents.push(&(ino, parent));
        }
    }
    parents
}

fn add_orphans(found: &Found, ledger: &Ledger, sums: &mut Sums) {
    let mut charged = Sums::new(&found.workspace, Totals::add);
    let mut inodes = found.tables.inodes.read();
    for (ino, dir) in found.tables.orphan_charges.read() {
        let is_counted = ledger.includes(&charges::link(InodeNo(ino)));
        if let Some(inode) = inodes.get(&ino).filter(|inode| is_counted && inode.is_orphan()) {
            add_weight(&mut charged, ledger, dir, inode.weight().unnamed());
        }
    }

    let mut inodes = found.tables.inodes.read();
    for (key @ (dir, _), totals) in charged.drain() {
        if inodes.get(&dir).is_some_and(InodeFacts::is_linked_dir) {
            sums.add(key, totals);
        }
    }
}

/// What the ledger counts. In a damaged state a key may have several records.
fn stored(found: &Found, ledger: &Ledger, violations: &mut Violations) -> Counters {
    let inconsistent = |dir: u64| format!("the counters of directory {dir} are inconsistent");
    let mut counters = Table::new(&found.workspace);

    let mut spilled = found.tables.spilled_counters.read();
    for (dir, Proto(row)) in found.tables.directories.read() {
        let spilled = spilled.group(&(ledger.number, dir)).count() as u64;
        match ledger.inline(&row) {
            Ok(inline) if spilled == ledger.spilled(&row) => {
                for (account, totals) in inline {
                    counters.push(&((dir, account.number()), totals));
                }
            }
            _ => violations.push(&recount(), inconsistent(dir)),
        }
    }

    for (_, dir, account, totals) in found.tables.spilled_counters.read().group(&ledger.number) {
        if totals == Totals::default() {
            violations.push(&recount(), inconsistent(dir));
        }
        counters.push(&((dir, account), totals));
    }
    counters
}

fn add_to_ancestors(counters: &Counters, ancestors: &Ancestors, sums: &mut Sums) {
    let mut ancestors = ancestors.read();
    for ((dir, account), totals) in counters.read() {
        if let Some((_, ancestor)) = ancestors.get(&dir) {
            sums.add((*ancestor, account), totals);
        }
    }
}

/// Adds to each directory the values of all below it. Each round doubles the levels that a sum covers.
fn sum_subtrees(workspace: &Workspace, mut sums: Sums, mut ancestors: Ancestors) -> Sums {
    // Only a cycle is deeper than this.
    let depth_max = ancestors.len();
    let mut levels = 1;
    while !ancestors.is_empty() && levels <= depth_max {
        let mut covered = Table::new(workspace);
        let mut doubled = Sums::new(workspace, Totals::add);
        for (key, totals) in sums.drain() {
            covered.push(&(key, totals));
            doubled.add(key, totals);
        }
        if covered.is_empty() {
            return doubled;
        }

        add_to_ancestors(&covered, &ancestors, &mut doubled);
        sums = doubled;
        ancestors = twice_as_far(workspace, &ancestors);
        levels *= 2;
    }
    sums
}

pub fn twice_as_far(workspace: &Workspace, ancestors: &Ancestors) -> Ancestors {
    let mut by_ancestor = Table::new(workspace);
    ancestors.read().for_each(|(dir, ancestor)| by_ancestor.push(&(ancestor, dir)));

    let mut above = ancestors.read();
    let mut further = Table::new(workspace);
    for (ancestor, dir) in by_ancestor.drain() {
        if let Some((_, above)) = above.get(&ancestor) {
            further.push(&(dir, *above));
        }
    }
    further
}
