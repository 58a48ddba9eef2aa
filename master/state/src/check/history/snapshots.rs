//! Checks that snapshots and versions agree with their two indexes and their owners.

use crate::check::{Found, Subject, Violations};
use crate::history::keys::{listed, snapshot, snapshot_root};
use crate::ops::history::snapshots;
use crate::sort::{Proto, Table};
use dfs_proto::InodeNo;
use prost::Message;

pub fn check(found: &Found, violations: &mut Violations) {
    if let Some(hash_key) = found.hash_key() {
        check_indexes(found, &hash_key, violations);
        check_owners(found, violations);
    }
}

fn check_indexes(found: &Found, hash_key: &[u8; 16], violations: &mut Violations) {
    let mut expected = Table::new(&found.workspace);
    for (id, Proto(row)) in found.tables.snapshots.read() {
        expected.push(&(listed(hash_key, &row), id, Some(snapshots::entry_of(&row).encode_to_vec())));
        expected.push(&(snapshot_root(InodeNo(row.root), id), id, None));
    }

    let mut index = found.tables.snapshot_index.read();
    let mut surplus = found.tables.snapshot_index.len();
    let mut unindexed = Table::new(&found.workspace);
    for (key, id, value) in expected.drain() {
        let row = index.group(&key).next();
        surplus -= u64::from(row.is_some());
        if row.is_none_or(|(_, stored)| value.is_some_and(|value| value != stored)) {
            unindexed.push(&id);
        }
    }

    for id in unindexed.drain().distinct() {
        violations.push(&Subject::Row(snapshot(id)), format!("snapshot {id} is not indexed"));
    }
    violations.unless(surplus == 0, &Subject::Nothing, || {
        format!("{surplus} index rows name snapshots that do not exist")
    });
}

fn check_owners(found: &Found, violations: &mut Violations) {
    let mut by_owner = Table::new(&found.workspace);
    for (id, Proto(row)) in found.tables.snapshots.read() {
        by_owner.push(&(row.owner, id, row.name.is_empty()));
    }

    let mut inodes = found.tables.inodes.read();
    let mut outlived = found.tables.outlived.read();
    for (ino, id, is_version) in by_owner.read() {
        let owner = inodes.get(&ino);
        let is_shown = if is_version {
            owner.is_some_and(|owner| owner.has_versions) || outlived.contains(&ino)
        } else {
            owner.is_some_and(|owner| owner.has_snapshots)
        };
        violations.unless(is_shown, &Subject::Row(snapshot(id)), || {
            format!("inode {ino} does not show its snapshot {id}")
        });
    }

    let mut owners = by_owner.read();
    for ino in found.tables.snapshot_owners.read().filter(|ino| !owners.contains(ino)) {
        let text = format!("directory {ino} is marked as having snapshots, but has none");
        violations.push(&Subject::Nothing, text);
    }
}
