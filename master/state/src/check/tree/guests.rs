//! Checks that the guest counters equal a walk of the tree (I15). An estimate must only not be too low.

use super::ledgers::{Ancestors, recount, twice_as_far};
use crate::check::records::InodeFacts;
use crate::check::{Found, Violations};
use crate::sort::{Combiner, Proto, Table};
use crate::usage::links::guests::{self, Guests};
use crate::usage::policy;
use dfs_proto::v1::TreeState;
use std::ops::Add;

/// An inode, a directory with quotas, and whether a name that it has below that directory is a further one.
type Holders = Table<(u64, u64, bool)>;

/// One generation of counters.
struct Generation {
    number: u64,
    /// The first inode that it does not include.
    next_ino: u64,
    is_exact: bool,
}

pub fn check(found: &Found, tree: &TreeState, violations: &mut Violations) {
    let Some(links) = guests::state(tree) else { return };
    let holders = holders(found);

    if links.generation > 0 && !links.survey.is_some_and(|survey| survey.is_repair) {
        let is_exact = !links.is_estimate && links.survey.is_none();
        compare(
            found,
            &holders,
            &Generation { number: links.generation, next_ino: u64::MAX, is_exact },
            violations,
        );
    }
    if let Some(survey) = links.survey {
        let is_exact = !links.is_estimate;
        compare(
            found,
            &holders,
            &Generation { number: survey.generation, next_ino: survey.next_ino, is_exact },
            violations,
        );
    }
}

fn compare(found: &Found, holders: &Holders, generation: &Generation, violations: &mut Violations) {
    let mut surpluses = Combiner::<(u64, u64), Guests>::new(&found.workspace, Guests::add);
    let mut not_counted = Table::<u64>::new(&found.workspace);
    for (_, dir, account, counter) in found.tables.guests.read().group(&generation.number) {
        if account == guests::NOT_COUNTED.number() {
            not_counted.push(&dir);
        }
        surpluses.add((dir, account), counter);
    }

    let mut inodes = found.tables.inodes.read();
    let mut previous = None;
    for (ino, dir, is_further) in holders.read().take_while(|(ino, ..)| *ino < generation.next_ino) {
        // The first name sorts before the others.
        let is_guest = previous.replace((ino, dir)) != Some((ino, dir)) && is_further;
        if is_guest && let Some(inode) = inodes.get(&ino) {
            for account in inode.weight().accounts() {
                surpluses.add((dir, account.number()), -Guests::one(inode.weight()));
            }
        }
    }

    let mut not_counted = not_counted.read().peekable();
    for ((dir, account), surplus) in surpluses.drain() {
        while not_counted.next_if(|other| *other < dir).is_some() {}
        let is_too_low = (surplus.bytes < 0 || surplus.files < 0) && not_counted.peek() != Some(&dir);
        if is_too_low || (generation.is_exact && surplus != Guests::default()) {
            let text =
                format!("directory {dir} miscounts the hard links of account {account} by {surplus:?}");
            violations.push(&recount(), text);
        }
    }
}

fn holders(found: &Found) -> Holders {
    // Directory, inode, and whether it is a further name.
    let mut names = Table::<(u64, u64, bool)>::new(&found.workspace);
    let mut links = found.tables.links.read();
    for inode in found.tables.inodes.read().filter(InodeFacts::has_several_names) {
        for (index, link) in links.group(&inode.ino).enumerate() {
            names.push(&(link.dir, inode.ino, index > 0));
        }
    }

    let mut holders = Holders::new(&found.workspace);
    if !names.is_empty() {
        join(
            names.drain().map(|(dir, ino, is_further)| (dir, (ino, is_further))),
            &quotas_above(found),
            |(ino, is_further), dir| {
                holders.push(&(ino, dir, is_further));
            },
        );
    }
    holders
}

/// Each directory with each one at or above it that has quotas. Each round doubles the levels that are covered.
fn quotas_above(found: &Found) -> Ancestors {
    let mut quotas = Ancestors::new(&found.workspace);
    let mut ancestors = Ancestors::new(&found.workspace);
    for (dir, Proto(row)) in found.tables.directories.read() {
        if policy::has_quotas(&row) {
            quotas.push(&(dir, dir));
        }
        if row.parent != 0 {
            ancestors.push(&(dir, row.parent));
        }
    }

    // Only a cycle is deeper than this.
    let depth_max = ancestors.len();
    let mut levels = 1;
    while !ancestors.is_empty() && levels <= depth_max {
        let mut by_ancestor = Ancestors::new(&found.workspace);
        ancestors.read().for_each(|(dir, ancestor)| by_ancestor.push(&(ancestor, dir)));

        let mut doubled = Ancestors::new(&found.workspace);
        quotas.read().distinct().for_each(|pair| doubled.push(&pair));
        join(by_ancestor.drain(), &quotas, |dir, above| doubled.push(&(dir, above)));

        quotas = doubled;
        ancestors = twice_as_far(&found.workspace, &ancestors);
        levels *= 2;
    }
    quotas
}

/// Calls `each` with every value and every ancestor of its directory. The values are sorted by directory.
fn join<T: Copy>(
    values: impl Iterator<Item = (u64, T)>,
    ancestors: &Ancestors,
    mut each: impl FnMut(T, u64),
) {
    let mut ancestors = ancestors.read();
    let mut current = None;
    let mut above = Vec::new();
    for (dir, value) in values {
        if current.replace(dir) != Some(dir) {
            above = ancestors.group(&dir).map(|(_, ancestor)| ancestor).collect();
            above.dedup();
        }
        for ancestor in &above {
            each(value, *ancestor);
        }
    }
}
