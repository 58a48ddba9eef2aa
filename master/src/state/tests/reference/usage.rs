//! Checks that the usage counters equal a walk of the tree (I15), and that the directory rows agree with the
//! entries and with the rows of user and group quotas.

use super::{Found, Subject, Violations};
use crate::state::keys::{self, tag};
use crate::state::rows::{decode, number};
use crate::state::usage::ledger::{self, Ledger};
use crate::state::usage::{self, Totals, Weight, charges, owner_quotas, policy};
use dfs_proto::quota::Account;
use dfs_proto::{InodeNo, v1};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// By directory and account.
type Counters = BTreeMap<(u64, Account), Totals>;

#[derive(Default)]
pub(super) struct Rows {
    /// By ledger.
    spilled: BTreeMap<u64, Counters>,
    /// The directory of each charged orphan.
    charges: BTreeMap<u64, u64>,
    /// How many each directory has.
    owner_quotas: BTreeMap<u64, u64>,
}

impl Rows {
    pub(super) fn note(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let first = number(key, 0)?;
        if key[0] == tag::COUNTER {
            let (account, totals) = ledger::read_counter(&decode(key, value)?)?;
            self.spilled.entry(first).or_default().insert((number(key, 1)?, account), totals);
        } else if key[0] == tag::ORPHAN_CHARGE {
            self.charges.insert(first, decode::<v1::OrphanChargeRow>(key, value)?.dir);
        } else {
            owner_quotas::read_row(key, value)?;
            *self.owner_quotas.entry(first).or_default() += 1;
        }
        Ok(())
    }
}

/// The repair of this key recounts everything.
fn recount() -> Subject {
    Subject::Row(vec![tag::DIRECTORY])
}

pub(super) fn check(found: &Found, cluster: &v1::ClusterRow, violations: &mut Violations) {
    let Some(tree) = &cluster.tree else { return };
    let is_being_repaired = tree.recount.as_ref().is_some_and(|recount| recount.is_repair);
    let in_force = (!is_being_repaired).then(|| Ledger::in_force(tree));

    for ledger in in_force.into_iter().chain(Ledger::of_recount(tree)) {
        let walked = walk(found, &ledger, violations);
        let stored = stored(found, &ledger, violations);
        let differs = |key: &&(u64, Account)| walked.get(*key) != stored.get(*key);
        let wrong: BTreeSet<_> = walked.keys().chain(stored.keys()).filter(differs).collect();

        for key @ (dir, account) in wrong {
            let [counted, walked] = [&stored, &walked].map(|all| all.get(key).copied().unwrap_or_default());
            let text = format!("directory {dir} counts {counted:?} for {account:?}, a walk finds {walked:?}");
            violations.push(recount(), text);
        }
    }

    for dir in found
        .directories
        .iter()
        .filter(|(dir, row)| {
            usage::depth::is_miscounted(
                row,
                tree,
                found
                    .directories
                    .values()
                    .filter(|sub| sub.parent == **dir)
                    .map(|sub| usage::depth::stored(sub, tree).counted),
            )
        })
        .map(|(dir, _)| *dir)
    {
        violations.push(recount(), format!("directory {dir} miscounts the heights of its subdirectories"));
    }
    if tree.ledger > 0 && !is_being_repaired {
        check_xattr_sizes(found, violations);
    }
    for ino in found.usage.charges.keys() {
        let is_orphan = found.inodes.get(ino).is_some_and(charges::is_orphan)
            && found.parents.contains(&charges::link(InodeNo(*ino)));
        violations.unless(is_orphan, Subject::Row(charges::key(InodeNo(*ino))), || {
            format!("inode {ino} counts in a quota as an orphan, but is none")
        });
    }
    check_policies(found, violations);
}

fn exists(found: &Found, dir: u64) -> bool {
    found.inodes.get(&dir).is_some_and(|inode| inode.is_dir() && inode.attr.nlink > 0)
}

fn add(counters: &mut Counters, dir: u64, shares: impl IntoIterator<Item = (Account, Totals)>) {
    for (account, totals) in shares.into_iter().filter(|(_, totals)| *totals != Totals::default()) {
        let sum = counters.entry((dir, account)).or_default();
        *sum = *sum + totals;
    }
}

/// What a ledger must count.
fn walk(found: &Found, ledger: &Ledger, violations: &mut Violations) -> Counters {
    let mut own = Counters::new();
    let mut parents = BTreeMap::new();

    for ((dir, _, name), entry) in &found.dentries {
        let is_counted = ledger.includes(&keys::parent(InodeNo(entry.ino), InodeNo(*dir), name));
        let Some(inode) = found.inodes.get(&entry.ino).filter(|_| is_counted) else { continue };
        add(&mut own, *dir, ledger.shares(Weight::of(inode)));

        if inode.is_dir() {
            parents.insert(entry.ino, *dir);
            let agrees = found
                .directories
                .get(&entry.ino)
                .is_some_and(|row| row.parent == *dir && row.name == name[..]);
            violations.unless(agrees, recount(), || {
                format!("the usage row of directory {} has the wrong parent or name", entry.ino)
            });
        }
    }

    for (ino, dir) in &found.usage.charges {
        let is_counted = exists(found, *dir) && ledger.includes(&charges::link(InodeNo(*ino)));
        if let Some(inode) = found.inodes.get(ino).filter(|inode| is_counted && charges::is_orphan(inode)) {
            add(&mut own, *dir, ledger.shares(Weight::of(inode).unnamed()));
        }
    }

    let mut walked = Counters::new();
    for ((dir, account), totals) in own {
        for above in std::iter::successors(Some(dir), |dir| parents.get(dir).copied()).take(parents.len() + 1)
        {
            add(&mut walked, above, [(account, totals)]);
        }
    }
    walked
}

/// What a ledger counts.
fn stored(found: &Found, ledger: &Ledger, violations: &mut Violations) -> Counters {
    let mut counters = found.usage.spilled.get(&ledger.number).cloned().unwrap_or_default();
    for (dir, row) in &found.directories {
        let spilled =
            counters.range((*dir, Account::All)..).take_while(|((other, _), _)| other == dir).count();
        match ledger.inline(row) {
            Ok(inline) if spilled as u64 == ledger.spilled(row) => add(&mut counters, *dir, inline),
            _ => violations.push(recount(), format!("the counters of directory {dir} are inconsistent")),
        }
    }
    counters
}

fn check_xattr_sizes(found: &Found, violations: &mut Violations) {
    let mut sizes = BTreeMap::<u64, u64>::new();
    for ((ino, name, part), bytes) in &found.xattrs {
        *sizes.entry(*ino).or_default() += (keys::xattr(InodeNo(*ino), name, *part).len() + bytes) as u64;
    }

    // A recount reaches inodes through their links, and the root has none.
    for ino in found.dentries.values().map(|entry| entry.ino) {
        let size = sizes.get(&ino).copied().unwrap_or(0);
        let agrees = found.inodes.get(&ino).is_none_or(|inode| inode.xattr_bytes == size);
        violations.unless(agrees, recount(), || format!("inode {ino} miscounts its {size} bytes of xattrs"));
    }
}

fn check_policies(found: &Found, violations: &mut Violations) {
    let is_removed = |dir: &u64| found.inodes.get(dir).is_some_and(|dir| dir.is_dir() && dir.attr.nlink == 0);
    let with_owner_quotas = found.usage.owner_quotas.keys().filter(|dir| !is_removed(dir));

    for dir in found.directories.keys().chain(&found.policies).chain(with_owner_quotas) {
        let row = found.directories.get(dir);
        let is_indexed = row.is_some_and(policy::is_listed) == found.policies.contains(dir);
        let knows_its_quotas =
            row.map_or(0, |row| row.owner_quotas) == found.usage.owner_quotas.get(dir).copied().unwrap_or(0);

        let holds = exists(found, *dir) && is_indexed && knows_its_quotas;
        violations.unless(holds, Subject::Row(usage::key(InodeNo(*dir))), || {
            format!("the policy rows of directory {dir} are dangling or inconsistent")
        });
    }
}
