//! Checks snapshots, versions and the trash: their indexes and counters, and that history rows and held
//! slices match (I14).

use super::{Found, Subject, Violations};
use crate::state::history::keys::{
    handover_by_age, history_by_id, listed, snapshot, snapshot_root, split_history,
};
use crate::state::keys::{self, tag};
use crate::state::ops::history::snapshots;
use crate::state::ops::namespace::trash;
use crate::state::rows::{decode, number};
use dfs_proto::InodeNo;
use dfs_proto::tree::{InodeClass, LIVE_END};
use dfs_proto::v1::history_row::Old;
use dfs_proto::v1::{ClusterRow, HandoverRow, HistoryRow, SnapshotRow};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

#[derive(Default)]
pub struct Rows {
    snapshots: BTreeMap<u64, SnapshotRow>,
    /// The rows of the indexes by root and by name.
    snapshot_index: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The keys of the index by id that lack their history row, or are missing themselves.
    unmatched: BTreeSet<Vec<u8>>,
    ids_with_history: BTreeSet<u64>,
    deleted: BTreeSet<u64>,
    /// The missing keys of the index of handovers. Expiry removes a superfluous one.
    unindexed_handovers: BTreeSet<Vec<u8>>,
    /// The removed files whose versions outlive them.
    outlived: BTreeSet<u64>,
    /// The slices that history rows refer to, by holder and offset.
    held: BTreeSet<(u64, u64)>,
    /// The number of trash entries of each inode.
    trash: BTreeMap<u64, u64>,
}

impl Rows {
    pub fn note(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        match key[0] {
            tag::SNAPSHOT => self.snapshots.extend([(number(key, 0)?, decode(key, value)?)]),
            tag::HISTORY => {
                let (row, id) = split_history(key)?;
                self.toggle(history_by_id(id, row));
                self.ids_with_history.insert(id);
                if let Some(Old::Holder(holder)) = decode::<HistoryRow>(key, value)?.old {
                    self.held.insert((holder, number(row, 1)?));
                }
            }
            tag::HANDOVER => {
                let row: HandoverRow = decode(key, value)?;
                let ino = number(key, 0)?;
                let name = keys::tail(key, 1).unwrap_or_default();
                self.unindexed_handovers.insert(handover_by_age(row.since_s, InodeNo(ino), name));
                self.outlived.extend((row.file == ino).then_some(ino));
            }
            tag::HANDOVER_BY_AGE => {
                self.unindexed_handovers.remove(key);
            }
            tag::HISTORY_BY_ID => self.toggle(key.to_vec()),
            tag::RELEASE => self.deleted.extend([number(key, 0)?]),
            tag::TRASH => *self.trash.entry(trash::read_row(key, value)?.1.ino).or_default() += 1,
            _ => self.snapshot_index.extend([(key.to_vec(), value.to_vec())]),
        }

        Ok(())
    }

    fn toggle(&mut self, key: Vec<u8>) {
        if !self.unmatched.remove(&key) {
            self.unmatched.insert(key);
        }
    }
}

pub(super) fn check(found: &Found, cluster: &ClusterRow, violations: &mut Violations) {
    let rows = &found.history;
    check_snapshots(found, cluster, violations);
    check_counters(found, cluster, violations);
    found.trash_index.check(violations);
    for key in &rows.unindexed_handovers {
        violations.push(Subject::Row(key.clone()), "a handover of versions is not indexed");
    }
    for key in &rows.unmatched {
        violations.push(Subject::Row(key.clone()), "a history row and its index disagree");
    }
    for id in rows
        .ids_with_history
        .iter()
        .filter(|id| !rows.snapshots.contains_key(id) && !rows.deleted.contains(id))
    {
        violations.push(Subject::Nothing, format!("history rows of snapshot {id}, which does not exist"));
    }

    let in_holders: BTreeSet<_> = found.slices.range((LIVE_END, 0)..).map(|(place, _)| *place).collect();
    for (holder, at) in in_holders.symmetric_difference(&rows.held) {
        violations.push(
            Subject::Nothing,
            format!("the slice at {at} of holder {holder} and the history rows disagree"),
        );
    }

    for (ino, inode) in &found.inodes {
        let entries = rows.trash.get(ino).copied().unwrap_or(0);
        violations.unless(
            inode.trash_entries == entries && (entries > 0 || !inode.trashed),
            Subject::Nothing,
            || format!("inode {ino} counts {} trash entries of {entries}", inode.trash_entries),
        );
    }

    for ino in rows.trash.keys().filter(|ino| !found.inodes.contains_key(ino)) {
        violations.push(Subject::Nothing, format!("a trash entry of inode {ino}, which does not exist"));
    }
}

fn check_snapshots(found: &Found, cluster: &ClusterRow, violations: &mut Violations) {
    let Ok(hash_key) = cluster.hash_key.as_ref().try_into() else { return };
    let mut index = found.history.snapshot_index.clone();
    let mut owners = BTreeSet::new();
    for (id, row) in &found.history.snapshots {
        let by_root = index.remove(&snapshot_root(InodeNo(row.root), *id)).is_some();
        let by_name = index.remove(&listed(hash_key, row)) == Some(snapshots::entry_of(row).encode_to_vec());
        violations.unless(by_root && by_name, Subject::Row(snapshot(*id)), || {
            format!("snapshot {id} is not indexed")
        });

        let owner = found.inodes.get(&row.owner).map(|owner| owner.attr).unwrap_or_default();
        let has_versions = owner.versions > 0 || found.history.outlived.contains(&row.owner);
        violations.unless(
            if row.name.is_empty() { has_versions } else { owner.has_snapshots },
            Subject::Row(snapshot(*id)),
            || format!("inode {} does not show its snapshot {id}", row.owner),
        );
        owners.insert(row.owner);
    }

    violations.unless(index.is_empty(), Subject::Nothing, || {
        format!("{} index rows name snapshots that do not exist", index.len())
    });

    for (ino, _) in
        found.inodes.iter().filter(|(ino, inode)| inode.attr.has_snapshots && !owners.contains(ino))
    {
        violations
            .push(Subject::Nothing, format!("directory {ino} is marked as having snapshots, but has none"));
    }
}

/// For each counter: what it counts, its value, and the actual total.
pub(super) fn counters(found: &Found, cluster: &ClusterRow) -> [(&'static str, u64, u64); 4] {
    let tree = cluster.tree.clone().unwrap_or_default();
    let rows = &found.history;
    let retained = || found.inodes.values().filter(|inode| inode.is_retained());
    [
        ("snapshots and versions", tree.snapshots, rows.snapshots.len() as u64),
        ("trash entries", tree.trash_entries, rows.trash.values().sum()),
        (
            "bytes in the trash",
            tree.trash_bytes,
            retained().filter(|inode| inode.trashed).map(|inode| inode.mapped.get()).sum(),
        ),
        ("retained inodes", tree.retained_inodes, retained().count() as u64),
    ]
}

fn check_counters(found: &Found, cluster: &ClusterRow, violations: &mut Violations) {
    let tree = cluster.tree.clone().unwrap_or_default();
    let rows = &found.history;
    for (what, counted, there) in counters(found, cluster) {
        violations.unless(counted == there, Subject::Counters, || {
            format!("the cluster counts {counted} {what}, there are {there}")
        });
    }
    let are_free = rows.snapshots.keys().next_back() <= Some(&tree.last_snapshot)
        && found.inodes.keys().next_back() <= Some(&InodeClass::Holder(tree.last_holder).number().get());
    violations.unless(are_free, Subject::Nothing, || "the next snapshot id or holder number is taken".into());
}
