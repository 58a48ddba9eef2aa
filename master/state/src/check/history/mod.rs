//! Checks snapshots, versions and the trash: their indexes, and that history rows match held slices (I14).

mod allowances;
mod snapshots;

use super::found::Tables;
use super::{Found, Subject, Violations};
use crate::keys;
use crate::sort::{Decode, Encode, Table};
use std::collections::BTreeSet;

pub fn check(found: &mut Found, violations: &mut Violations) {
    allowances::check(found, violations);
    snapshots::check(found, violations);
    check_history_rows(&found.tables, violations);
    check_mirrors(found, violations);

    // Expiry removes a superfluous row of this index.
    for key in difference(&found.tables.handovers, &found.tables.handover_index) {
        violations.push(&Subject::Row(key), "a handover of versions is not indexed");
    }

    for (key, _) in found.trash_bits.drain() {
        violations.push(&Subject::Row(key), "the trash and its index disagree");
    }
    let mut inodes = found.tables.inodes.read();
    for ino in found.tables.trash.read().distinct().filter(|ino| !inodes.contains(ino)) {
        violations.push(&Subject::Nothing, format!("a trash entry of inode {ino}, which does not exist"));
    }
}

fn difference<T: Encode + Decode>(table: &Table<T>, other: &Table<T>) -> impl Iterator<Item = T> {
    let mut other = other.read();
    table.read().distinct().filter(move |record| !other.contains(record))
}

fn symmetric_difference<T: Encode + Decode>(a: &Table<T>, b: &Table<T>) -> impl Iterator<Item = T> {
    difference(a, b).chain(difference(b, a))
}

fn check_history_rows(tables: &Tables, violations: &mut Violations) {
    for key in symmetric_difference(&tables.history, &tables.history_index) {
        violations.push(&Subject::Row(key), "a history row and its index disagree");
    }

    let mut snapshots = tables.snapshots.read();
    let mut deleted = tables.deleted_snapshots.read();
    let mut before = None;
    for id in tables.history.read().filter_map(|key| keys::number(&key, 0)) {
        if before != Some(id) && !snapshots.contains(&id) && !deleted.contains(&id) {
            violations
                .push(&Subject::Nothing, format!("history rows of snapshot {id}, which does not exist"));
        }
        before = Some(id);
    }

    for (holder, at) in symmetric_difference(&tables.holder_slices, &tables.held) {
        let text = format!("the slice at {at} of holder {holder} and the history rows disagree");
        violations.push(&Subject::Nothing, text);
    }
}

fn check_mirrors(found: &Found, violations: &mut Violations) {
    let fences = found.cluster.tree.iter().flat_map(|tree| &tree.mirror_fences);
    let mut fenced: BTreeSet<u64> = fences.map(|fence| fence.dir).collect();
    let mut inodes = found.tables.inodes.read();
    for (dir, needs_fence) in found.tables.mirrors.read() {
        let agrees = fenced.remove(&dir) == needs_fence && inodes.contains(&dir);
        violations.unless(agrees, &Subject::Nothing, || format!("directory {dir} and its mirror disagree"));
    }

    for dir in fenced {
        violations.push(&Subject::Nothing, format!("directory {dir} is fenced, but has no mirror"));
    }
}
