//! Checks that the usage counters equal a walk of the tree (I15), and that the directory rows agree with the
//! entries.

use super::{Found, Subject, Violations};
use crate::state::keys::{self, tag};
use crate::state::usage::{self, Totals, accounting, policy};
use dfs_proto::{InodeNo, v1};
use std::collections::BTreeMap;

pub(super) fn check(found: &Found, cluster: &v1::ClusterRow, violations: &mut Violations) {
    let Some(tree) = &cluster.tree else { return };
    // The repair of this key recounts everything.
    let recount = || Subject::Row(vec![tag::DIRECTORY]);
    let mut own = BTreeMap::<u64, Totals>::new();
    let mut parents = BTreeMap::new();

    for ((dir, _, name), entry) in &found.dentries {
        let is_counted = accounting::is_counted(tree, &keys::parent(InodeNo(entry.ino), InodeNo(*dir), name));
        let Some(inode) = found.inodes.get(&entry.ino).filter(|_| is_counted) else { continue };
        let sum = own.entry(*dir).or_default();
        *sum = *sum + Totals::of_inode(inode);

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

    let mut walked: BTreeMap<u64, Totals> =
        found.directories.keys().map(|dir| (*dir, Totals::default())).collect();
    for (dir, totals) in own {
        for above in std::iter::successors(Some(dir), |dir| parents.get(dir).copied()).take(parents.len() + 1)
        {
            let sum = walked.entry(above).or_default();
            *sum = *sum + totals;
        }
    }

    for (dir, walked) in walked {
        let counted = found.directories.get(&dir).map(|row| Totals::of_row(row, tree)).unwrap_or_default();
        violations.unless(counted == walked, recount(), || {
            format!("directory {dir} counts {counted:?}, a walk finds {walked:?}")
        });
    }

    for dir in found.directories.keys().chain(&found.policies) {
        let exists = found.inodes.get(dir).is_some_and(|inode| inode.is_dir() && inode.attr.nlink > 0);
        let is_indexed =
            found.directories.get(dir).is_some_and(policy::is_listed) == found.policies.contains(dir);
        violations.unless(exists && is_indexed, Subject::Row(usage::key(InodeNo(*dir))), || {
            format!("the policy rows of directory {dir} are dangling or inconsistent")
        });
    }
}
