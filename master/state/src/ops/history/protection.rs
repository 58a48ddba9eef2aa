//! What the open mass-change alerts keep beyond its retention. All errors are the store's.
//!
//! Three conditions bound that. The item lies in a protected directory. It existed before the protection, so
//! nothing that is written later piles up. And it was lost less than one alert's period ago, so a series of
//! alerts keeps it no longer than one could.

use crate::access::parent_index::{NO_PARENT, last_ancestors, next_parent};
use crate::context::find_dentry;
use crate::history::keys::{listed, listed_by, trash};
use crate::keys;
use crate::kv::Tx;
use crate::ops::history::snapshots;
use crate::time::{Reading, TOLERANCE_MS};
use crate::usage::Directories;
use crate::usage::allowance::keys::snapshot_charge;
use bytes::Bytes;
use dfs_env::defect::{self, Defect};
use dfs_proto::InodeNo;
use dfs_proto::tree::is_within;
use dfs_proto::v1::alert::Rule;
use dfs_proto::v1::{
    Alert, AlertsRow, ChargeRow, ClusterRow, HistoryAccount, Protection, SnapshotRow, Timestamp, TrashKey,
    TrashRow,
};
use std::collections::BTreeSet;
use std::io;

/// The directories of one file that are looked at.
const PARENTS_MAX: usize = 64;

/// An inode, and the directories above its names or its last name.
pub fn lineage(tx: &Tx<'_>, ino: InodeNo) -> io::Result<BTreeSet<InodeNo>> {
    let mut lineage = BTreeSet::from([ino]);
    lineage.extend(last_ancestors(tx, ino)?);

    let mut directories = Directories::default();
    let mut after = NO_PARENT;
    for _ in 0..PARENTS_MAX {
        let Some(parent) = next_parent(tx, ino, after)? else { break };
        lineage.extend(directories.chain(tx, parent)?.iter().map(|(above, _)| *above));
        after = parent;
    }
    Ok(lineage)
}

fn millis(time: Option<Timestamp>) -> u64 {
    time.map_or(0, Timestamp::millis)
}

struct Directory {
    protection: Protection,
    since_ms: u64,
    period_ms: u64,
}

/// The protected directories at one time.
#[derive(Default)]
pub struct Protected {
    directories: Vec<Directory>,
    time: Reading,
    hash_key: [u8; 16],
    version: u64,
}

impl Protected {
    /// At the state's time. Reads nothing unless a mass-change alert is open.
    pub fn load(tx: &Tx<'_>, cluster: &ClusterRow) -> io::Result<Self> {
        if !cluster.pauses_expiry() {
            return Ok(Self::default());
        }

        let row: AlertsRow = tx.row(&[keys::tag::ALERTS])?.unwrap_or_default();
        let hash_key = cluster.hash_key.as_ref().try_into().unwrap_or_default();
        let mut directories = Vec::new();
        for alert in row.alerts.iter().filter(|alert| alert.open && alert.rule() == Rule::MassChange) {
            let protections = if row.is_scoped(alert) {
                row.protections_of(alert.id).cloned().collect()
            } else {
                vec![top_directory(tx, &hash_key, alert)?]
            };
            directories.extend(protections.into_iter().map(|protection| Directory {
                since_ms: alert.raised_ms + protection.delay_ms,
                period_ms: alert.until_ms.saturating_sub(alert.raised_ms),
                protection,
            }));
        }

        let time = Reading { now_ms: millis(cluster.now), steps: cluster.time.clone().unwrap_or_default() };
        let version = if directories.is_empty() { 0 } else { row.version };
        Ok(Self { directories, time, hash_key, version })
    }

    /// At the leader's time, which goes on while the cluster is idle.
    #[must_use]
    pub fn at(self, time: Reading) -> Self {
        Self { time, ..self }
    }

    /// Only the directories whose trash stays when a write finds no space.
    #[must_use]
    pub fn holding_space(mut self) -> Self {
        self.directories.retain(|one| one.protection.holds_space);
        self
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.directories.is_empty()
    }

    /// Whether a protection counts in this allowance.
    #[must_use]
    pub fn is_charged_to(&self, account: HistoryAccount) -> bool {
        self.directories.iter().any(|one| one.protection.account == Some(account))
    }

    /// Changes with the alerts.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// `lost_ms`: when the item was removed or superseded.
    fn covers(&self, directory: &Directory, created_ms: u64, lost_ms: u64) -> bool {
        // A stamp from the future was made before the time was set back.
        let is_older = created_ms <= directory.since_ms || created_ms > self.time.now_ms + TOLERANCE_MS;
        let is_recent = self.time.now_since(lost_ms) <= lost_ms + directory.period_ms;
        is_older && is_recent
    }

    pub fn keeps_entry(&self, tx: &Tx<'_>, entry: &TrashRow) -> io::Result<bool> {
        // The number finds a directory that was renamed, and the path one that was removed.
        let contains = |Directory { protection, .. }: &&Directory| {
            defect::has(Defect::AlertUnscoped)
                || entry.ancestors.contains(&protection.dir)
                || is_within(&entry.path, &protection.path)
        };
        let mut above = self.directories.iter().filter(contains).peekable();
        if above.peek().is_none() {
            return Ok(false);
        }

        let Some(inode) = tx.find_inode(InodeNo(entry.ino))? else { return Ok(false) };
        Ok(above.any(|directory| self.covers(directory, millis(inode.attr.btime), millis(entry.deleted))))
    }

    pub fn keeps_entry_at(&self, tx: &Tx<'_>, key: TrashKey) -> io::Result<bool> {
        tx.row::<TrashRow>(&trash(key))?.map_or(Ok(false), |entry| self.keeps_entry(tx, &entry))
    }

    pub fn keeps_version(&self, tx: &Tx<'_>, version: &SnapshotRow) -> io::Result<bool> {
        // Moving the file away must not end the protection.
        let was_in = |one: &&Directory| {
            version.places.iter().any(|place| place.ancestors.contains(&one.protection.dir))
        };
        let mut above: Vec<_> = self.directories.iter().filter(was_in).collect();
        if above.is_empty() {
            above = self.above(tx, InodeNo(version.owner))?;
        }
        if above.is_empty() {
            return Ok(false);
        }

        let later = (keys::successor(&listed(&self.hash_key, version)), listed_by(InodeNo(version.owner)).1);
        let successor = snapshots::list(tx, &later, 1)?.pop();
        let followed_ms = successor.map_or(self.time.now_ms, |next| millis(next.created));
        let charge = tx.row::<ChargeRow>(&snapshot_charge(version.id))?.unwrap_or_default();
        let lost_ms = followed_ms.min(charge.superseded_ms.unwrap_or(u64::MAX));
        Ok(above.iter().any(|directory| self.covers(directory, millis(version.created), lost_ms)))
    }

    /// `retention_ms`: how long its schedule keeps it. A snapshot of a directory further up holds the data of
    /// others too, and is not kept.
    pub fn keeps_scheduled(
        &self,
        tx: &Tx<'_>,
        snapshot: &SnapshotRow,
        retention_ms: u64,
    ) -> io::Result<bool> {
        let created_ms = millis(snapshot.created);
        let due_ms = created_ms + retention_ms;
        let above = self.above(tx, InodeNo(snapshot.owner))?;
        Ok(above.iter().any(|one| one.protection.needs_snapshot && self.covers(one, created_ms, due_ms)))
    }

    /// The protected directories at and above an inode.
    fn above(&self, tx: &Tx<'_>, ino: InodeNo) -> io::Result<Vec<&Directory>> {
        if self.is_empty() {
            return Ok(Vec::new());
        }
        let lineage = lineage(tx, ino)?;
        Ok(self.directories.iter().filter(|one| lineage.contains(&InodeNo(one.protection.dir))).collect())
    }
}

/// An alert from below level 7 has only its last path. It protects the first directory of that.
fn top_directory(tx: &Tx<'_>, hash_key: &[u8; 16], alert: &Alert) -> io::Result<Protection> {
    let length = alert.path.iter().skip(1).position(|byte| *byte == b'/');
    let path = length.map_or_else(Bytes::new, |length| alert.path.slice(..=length));
    let dir = match path.get(1..) {
        Some(name) => find_dentry(tx, hash_key, InodeNo::ROOT, name)?.map_or(0, |entry| entry.ino),
        None => InodeNo::ROOT.get(),
    };
    Ok(Protection { dir, path, needs_snapshot: !alert.snapshot.is_empty(), ..Protection::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_older_data_is_kept_and_for_one_period_from_its_loss() {
        let directory = Directory { protection: Protection::default(), since_ms: 9000, period_ms: 3000 };
        let protected = Protected::default().at(Reading::at_second(10));

        assert!(protected.covers(&directory, 9000, 9500));
        assert!(!protected.covers(&directory, 9001, 9500));
        assert!(protected.covers(&directory, 0, 7000));
        assert!(!protected.covers(&directory, 0, 6999));
    }
}
