//! I23: whatever the tenants do, their neighbour's history lasts exactly as long as its own settings say, and
//! theirs stays bounded. The scenario itself checks that no write fails.

use crate::mishaps::Outcome;
use dfs_master::state::{self, Kv, snapshots, trash};
use dfs_proto::InodeNo;
use dfs_proto::v1::{TrashKey, TrashRow};
use std::collections::BTreeSet;
use std::io;

/// A tenant's trash, in quotas: its allowance, and what the three protections of a day can add.
const TRASH_QUOTAS: u64 = 4;

/// The history that must exist, and no more.
#[derive(Default)]
pub struct History {
    /// The inodes in the neighbour's trash.
    pub removed: BTreeSet<u64>,
    /// Files with their numbers of versions, and directories with their numbers of snapshots.
    pub listed: Vec<(InodeNo, usize)>,
}

pub fn trash_below(kv: &dyn Kv, dir: &str) -> io::Result<Vec<(TrashKey, TrashRow)>> {
    let mut entries = trash::entries(kv, TrashKey::default(), usize::MAX)?;
    entries.retain(|(_, entry)| entry.path.starts_with(dir.as_bytes()));
    Ok(entries)
}

impl History {
    pub fn check(&self, kv: &dyn Kv, dir: &str) -> Outcome<()> {
        let kept: BTreeSet<u64> = trash_below(kv, dir)?.iter().map(|(_, entry)| entry.ino).collect();
        if kept != self.removed {
            return Err(format!("I23: the trash of {dir} has {kept:?}, expected {:?}", self.removed).into());
        }

        for (ino, expected) in &self.listed {
            let rows = snapshots::of_directory(kv, *ino)?;
            if rows.len() != *expected {
                return Err(format!("I23: inode {ino} keeps {rows:?}, expected {expected}").into());
            }
        }
        Ok(())
    }
}

/// Sums the files' sizes, without the masters' charges. The allowance is as large as the quota.
pub fn check_contained(kv: &dyn Kv, dir: &str, quota: u64) -> Outcome<()> {
    let row = state::audit::read::alerts(kv)?;
    let mut protected_until_ms = 0;
    for alert in &row.alerts {
        for protection in row.protections_of(alert.id).filter(|one| one.path.starts_with(dir.as_bytes())) {
            protected_until_ms = protected_until_ms.max(alert.raised_ms + protection.delay_ms);
        }
    }

    let mut bytes = 0;
    let mut unprotected = 0;
    for (_, entry) in trash_below(kv, dir)? {
        let attr = state::attr(kv, InodeNo(entry.ino))?.unwrap_or_default();
        bytes += attr.size;
        let created_ms = attr.btime.unwrap_or_default().millis();
        // A dormant session keeps it, so purging its entry would free nothing.
        let is_open = state::is_orphan(kv, InodeNo(entry.ino))?;
        if created_ms > protected_until_ms && !is_open {
            unprotected += attr.size;
        }
    }

    if unprotected > quota || bytes > TRASH_QUOTAS * quota {
        return Err(format!("I23: {dir} has {bytes} bytes of trash, {unprotected} unprotected").into());
    }
    Ok(())
}
