//! How automatic backups give space back, as a pure decision.
//!
//! ```text
//!  space is short ──▶ forget the older backups ──still short──▶ take a new one ──writes wait for it
//!                          ▲                                         │           too long──▶ release a hold
//!                          └──────── the newest is now an older one ─┘
//! ```
//!
//! Meanwhile allocation and the trash count the held space as about to be freed (`chunks/space.rs`).

use crate::chunks::space::USEFUL_BYTES_MIN;
use dfs_proto::limits::OPERATION_MS;
use dfs_proto::v1::AutomaticBackupsRow;
use std::time::Duration;

/// How long writes wait for a new backup. They need the rest of their time for the deletion of the chunks.
const PATIENCE: Duration = Duration::from_millis(OPERATION_MS / 4);

/// The space of the chunk daemons. Bytes count every replica.
#[derive(Clone, Copy)]
pub struct Space {
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// The chunks that only automatic backups hold.
    pub held_bytes: u64,
    /// An allocation has just failed.
    pub is_exhausted: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    Keep,
    Forget(Vec<u64>),
    /// Take a new backup in place of this one.
    Replace(u64),
    Release(u64),
}

/// `usable`: the newest backup that could be restored. `waited`: how long the answer has been `Replace` while
/// the space was exhausted.
pub fn next_step(row: &AutomaticBackupsRow, usable: Option<u64>, space: Space, waited: Duration) -> Step {
    let Some(newest) = row.newest() else { return Step::Keep };
    let older = || row.complete().rev().skip(1).filter(|backup| Some(backup.id) != usable);
    let file_bytes: u64 = older().map(|backup| backup.bytes * backup.copies.len() as u64).sum();
    let gain = space.held_bytes + file_bytes;

    // Acting before writes fail leaves time for a long export, and room for repair and compaction.
    let is_low = space.free_bytes < gain.min(space.total_bytes / 5);
    let is_short = is_low || space.is_exhausted;
    if !is_short || gain < USEFUL_BYTES_MIN {
        return Step::Keep;
    }
    if older().next().is_some() {
        return Step::Forget(older().map(|backup| backup.id).collect());
    }

    // An upload keeps its hold, or a slow export on a full cluster would never yield a usable backup.
    match row.complete().find(|backup| backup.is_held()) {
        Some(backup) if space.is_exhausted && waited >= PATIENCE => Step::Release(backup.id),
        Some(_) => Step::Replace(newest.id),
        None => Step::Keep,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::{AutomaticBackup, BackupCopy};

    const GIB: u64 = 1 << 30;

    fn row(count: u64, bytes: u64) -> AutomaticBackupsRow {
        let copies = vec![BackupCopy::default()];
        let backup = AutomaticBackup { bytes, copies, held_since_s: Some(0), ..Default::default() };
        let backups = (1..=count).map(|id| AutomaticBackup { id, ..backup.clone() }).collect();
        AutomaticBackupsRow { backups }
    }

    fn space(free: u64, held: u64, is_exhausted: bool) -> Space {
        Space { total_bytes: 100 * GIB, free_bytes: free * GIB, held_bytes: held * GIB, is_exhausted }
    }

    #[test]
    fn nothing_gives_way_without_need_or_without_gain() {
        for space in [space(20, 70, false), space(5, 4, false), space(0, 0, true)] {
            assert_eq!(next_step(&row(3, 1), None, space, PATIENCE), Step::Keep);
        }
    }

    #[test]
    fn older_backups_go_first_for_their_holds_or_for_their_files() {
        assert_eq!(next_step(&row(3, 1), None, space(5, 6, false), PATIENCE), Step::Forget(vec![2, 1]));
        assert_eq!(next_step(&row(3, 1), None, space(50, 1, true), PATIENCE), Step::Forget(vec![2, 1]));
        assert_eq!(next_step(&row(3, GIB), None, space(1, 0, false), PATIENCE), Step::Forget(vec![2, 1]));
    }

    #[test]
    fn the_last_usable_backup_and_an_upload_are_spared() {
        assert_eq!(next_step(&row(3, 1), Some(2), space(5, 6, false), PATIENCE), Step::Forget(vec![1]));
        assert_eq!(next_step(&row(2, 1), Some(1), space(5, 6, false), PATIENCE), Step::Replace(2));

        let mut uploading = row(2, 1);
        uploading.backups[0].held_since_s = None;
        uploading.backups[1].bytes = 0;
        assert_eq!(next_step(&uploading, None, space(0, 6, true), PATIENCE), Step::Keep);
    }

    #[test]
    fn the_newest_hold_ends_without_a_replacement_only_if_a_write_would_fail() {
        assert_eq!(next_step(&row(1, 1), None, space(5, 6, false), PATIENCE), Step::Replace(1));
        assert_eq!(next_step(&row(1, 1), None, space(0, 6, true), PATIENCE / 2), Step::Replace(1));
        assert_eq!(next_step(&row(1, 1), None, space(0, 6, true), PATIENCE), Step::Release(1));
    }
}
