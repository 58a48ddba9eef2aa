//! Checks that the parent index agrees with the directory entries and the orphans.

use super::{Found, Subject, Violations};
use crate::state::access::parent_index::NO_PARENT;
use crate::state::keys;
use dfs_proto::{InodeNo, v1};
use std::collections::BTreeSet;

pub(super) fn check(found: &Found, cluster: &v1::ClusterRow, violations: &mut Violations) {
    let mut surplus: BTreeSet<&Vec<u8>> = found.parents.iter().collect();
    if let Some(index) = &cluster.parent_index {
        for ((dir, hash, name), entry) in &found.dentries {
            let key = keys::parent(InodeNo(entry.ino), InodeNo(*dir), name);
            let is_due = index.complete || keys::dentry(InodeNo(*dir), *hash, name) < index.next;
            violations.unless(surplus.remove(&key) || !is_due, Subject::Row(key), || {
                format!("the parent index lacks an entry of inode {} in directory {dir}", entry.ino)
            });
        }

        let trashed = found.inodes.iter().filter(|(_, inode)| inode.trashed).map(|(ino, _)| ino);
        for ino in found.orphans.keys().chain(trashed) {
            surplus.remove(&keys::parent(InodeNo(*ino), NO_PARENT, &[]));
        }
    }

    for key in surplus {
        let ino = keys::number(key, 0).unwrap_or(0);
        violations.push(
            Subject::Row(key.clone()),
            format!("the parent index has an entry of inode {ino} that does not exist"),
        );
    }
}
