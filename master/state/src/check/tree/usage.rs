//! Checks the directory rows: their counters, heights and policies, and what else counts in quotas.

use super::ledgers::{self, recount};
use super::{guests, xattrs};
use crate::check::found::Tables;
use crate::check::records::InodeFacts;
use crate::check::{Found, Subject, Violations};
use crate::keys::NO_PARENT;
use crate::sort::{Proto, Table};
use crate::usage::ledger::Ledger;
use crate::usage::{self, charges, depth, policy};
use dfs_proto::InodeNo;
use dfs_proto::v1::TreeState;

pub fn check(found: &mut Found, violations: &mut Violations) {
    let Some(tree) = &found.cluster.tree else { return };
    let is_being_repaired = tree.recount.as_ref().is_some_and(|recount| recount.is_repair);
    let in_force = (!is_being_repaired).then(|| Ledger::in_force(tree));
    for ledger in in_force.into_iter().chain(Ledger::of_recount(tree)) {
        ledgers::check(found, &ledger, violations);
    }

    if !is_being_repaired {
        guests::check(found, tree, violations);
    }

    check_heights(found, tree, violations);
    if tree.ledger > 0 && !is_being_repaired {
        check_xattr_sizes(&found.tables, violations);
    }
    check_charges(&found.tables, violations);
    check_policies(&found.tables, violations);
}

fn check_heights(found: &Found, tree: &TreeState, violations: &mut Violations) {
    let mut children = Table::new(&found.workspace);
    for (_, Proto(row)) in found.tables.directories.read() {
        children.push(&(row.parent, depth::stored(&row, tree).counted));
    }

    let mut children = children.drain();
    for (dir, Proto(row)) in found.tables.directories.read() {
        if depth::is_miscounted(&row, tree, children.group(&dir).map(|(_, height)| height)) {
            let text = format!("directory {dir} miscounts the heights of its subdirectories");
            violations.push(&recount(), text);
        }
    }
}

fn check_xattr_sizes(tables: &Tables, violations: &mut Violations) {
    let mut parts = tables.xattrs.read();
    let mut links = tables.links.read();
    for InodeFacts { ino, xattr_bytes, .. } in tables.inodes.read() {
        let size: u64 = parts.group(&ino).map(|part| xattrs::key_of(&part).len() as u64 + part.length).sum();
        // A recount reaches inodes through their links, and the root has none.
        if xattr_bytes != size && links.contains(&ino) {
            violations.push(&recount(), format!("inode {ino} miscounts its {size} bytes of xattrs"));
        }
    }
}

fn check_charges(tables: &Tables, violations: &mut Violations) {
    let mut inodes = tables.inodes.read();
    let mut parents = tables.parents.read();
    for (ino, _) in tables.orphan_charges.read() {
        let is_orphan = inodes.get(&ino).is_some_and(InodeFacts::is_orphan)
            && parents.contains(&(ino, NO_PARENT.get(), Vec::<u8>::new()));
        violations.unless(is_orphan, &Subject::Row(charges::key(InodeNo(ino))), || {
            format!("inode {ino} counts in a quota as an orphan, but is none")
        });
    }
}

fn check_policies(tables: &Tables, violations: &mut Violations) {
    let mut inodes = tables.directory_inodes.read();
    let mut rows = tables.directories.read();
    let mut policies = tables.policies.read();
    let mut quotas = tables.owner_quotas.read();

    loop {
        let next = [rows.peek().map(|(dir, _)| dir), policies.peek(), quotas.peek()];
        let Some(&dir) = next.into_iter().flatten().min() else { break };
        let row = rows.group(&dir).last().map(|(_, Proto(row))| row);
        let is_indexed = policies.group(&dir).last().is_some();
        let quotas = quotas.group(&dir).count() as u64;

        let holds = match inodes.get(&dir) {
            Some((.., true)) => {
                row.as_ref().is_some_and(policy::is_listed) == is_indexed
                    && row.map_or(0, |row| row.owner_quotas) == quotas
            }
            // The quotas of a removed directory are deleted in steps.
            Some((.., false)) => row.is_none() && !is_indexed,
            None => false,
        };
        if !holds {
            let text = format!("the policy rows of directory {dir} are dangling or inconsistent");
            violations.push(&Subject::Row(usage::key(InodeNo(dir))), text);
        }
    }
}
