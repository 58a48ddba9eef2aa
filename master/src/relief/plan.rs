//! What gives way next when space is short, as a pure decision.
//!
//! ```text
//!  older backups ──▶ unheld trash ──▶ the newest hold, once replaced ──▶ held trash ──▶ dormant orphans
//!                                        │                     ▲            │
//!              writes have waited too long: release a hold     └────────────┘
//! ```
//!
//! Trash that the newest backup holds frees nothing by itself, so purging it early would cost users their
//! undo and gain no space. Replacing that backup before any purge would keep more trash. But writes would
//! then depend on an export, and a slow one would cost the only restorable backup. A write outranks an
//! export.

use crate::chunks::space::USEFUL_BYTES_MIN;
use dfs_proto::limits::OPERATION_MS;
use dfs_proto::v1::AutomaticBackupsRow;
use std::time::Duration;

/// How long writes wait for one step. They need the rest of their time for the others.
const PATIENCE: Duration = Duration::from_millis(OPERATION_MS / 4);

/// The space of the chunk daemons. Bytes count every replica.
#[derive(Clone, Copy, Default)]
pub struct Space {
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// The unused chunks that only automatic backups hold.
    pub held_bytes: u64,
    /// The part of those that only the backup in progress holds.
    pub export_bytes: u64,
    /// Trash that is newer than every complete backup.
    pub unheld_trash_bytes: u64,
    pub demand: Demand,
}

impl Space {
    /// The free space and unheld trash that make a new backup unnecessary.
    pub fn margin(&self) -> u64 {
        self.held_bytes.min(self.total_bytes / 5)
    }
}

/// Who asks for space.
#[derive(Clone, Copy, Default)]
pub enum Demand {
    #[default]
    Nobody,
    /// The trash is about to be purged early.
    Trash,
    /// The trash has had to wait for the backups.
    Reserve,
    /// An allocation has just failed.
    Writes(Wait),
}

#[derive(Clone, Copy, Default)]
pub struct Wait {
    pub total: Duration,
    /// How much of it was for an export.
    pub for_export: Duration,
    /// Freed space has yet to reach the writers.
    pub is_freeing: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    Keep,
    Forget(Vec<u64>),
    PurgeUnheldTrash,
    /// Take a new backup in place of the newest, or wait for the one in progress.
    Replace,
    Release(u64),
    /// The holds keep no unused data. What they keep of this purge is freed by the steps above.
    PurgeOldestTrash,
}

/// `usable`: the newest backup that could be restored.
pub fn next_step(row: &AutomaticBackupsRow, usable: Option<u64>, space: Space) -> Step {
    let older = || row.complete().rev().skip(1).filter(|backup| Some(backup.id) != usable);
    let file_bytes: u64 = older().map(|backup| backup.bytes * backup.copies.len() as u64).sum();
    let gain = space.held_bytes + file_bytes;

    // Acting before writes fail leaves time for a long export, and room for repair and compaction.
    let is_low = space.free_bytes < gain.min(space.total_bytes / 5);
    let wait = match space.demand {
        Demand::Nobody if !is_low => return Step::Keep,
        Demand::Nobody | Demand::Trash | Demand::Reserve => Wait::default(),
        Demand::Writes(wait) => wait,
    };

    if gain >= USEFUL_BYTES_MIN && older().next().is_some() {
        return Step::Forget(older().map(|backup| backup.id).collect());
    }

    // A purge shows only after the grace period of garbage collection.
    let is_overdue = wait.total >= PATIENCE * 2;
    if wait.is_freeing && !is_overdue {
        return Step::Keep;
    }

    let is_last_chance = wait.total >= PATIENCE * 3;
    let may_be_relieved = wait.is_freeing && !is_last_chance;
    let would_fail = wait.for_export >= PATIENCE && !may_be_relieved;
    let end_hold = |id| if would_fail { Step::Release(id) } else { Step::Replace };

    // An export holds whatever is purged meanwhile, and the end of its hold costs no restorable backup.
    let export = row.incomplete().filter(|backup| backup.is_held());
    if let Some(export) = export.filter(|_| space.export_bytes >= USEFUL_BYTES_MIN) {
        return end_hold(export.id);
    }

    let holds_space = space.held_bytes >= USEFUL_BYTES_MIN;
    if space.unheld_trash_bytes >= USEFUL_BYTES_MIN && !is_last_chance {
        // The trash goes on giving way while a replacement is taken.
        let suffices = space.free_bytes + space.unheld_trash_bytes >= space.margin() && !is_overdue;
        let needs_export = holds_space && !suffices && !matches!(space.demand, Demand::Trash);
        return if needs_export { Step::Replace } else { Step::PurgeUnheldTrash };
    }
    if !holds_space {
        return Step::PurgeOldestTrash;
    }
    row.complete().find(|backup| backup.is_held()).map_or(Step::Keep, |backup| end_hold(backup.id))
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

    fn space(free: u64, held: u64) -> Space {
        Space { total_bytes: 100 * GIB, free_bytes: free * GIB, held_bytes: held * GIB, ..Space::default() }
    }

    /// Writes have waited for so many times their patience.
    fn full(times: u32, is_freeing: bool) -> Space {
        let total = PATIENCE * times;
        Space { demand: Demand::Writes(Wait { total, for_export: total, is_freeing }), ..space(0, 6) }
    }

    fn with_trash(space: Space) -> Space {
        Space { unheld_trash_bytes: 6 * GIB, ..space }
    }

    fn with_one_backup(space: Space) -> Step {
        next_step(&row(1, 1), Some(1), space)
    }

    #[test]
    fn nothing_gives_way_without_need() {
        for space in [space(20, 70), space(5, 4)] {
            assert_eq!(next_step(&row(3, 1), None, with_trash(space)), Step::Keep);
        }
    }

    #[test]
    fn older_backups_go_first_for_their_holds_or_for_their_files() {
        assert_eq!(next_step(&row(3, 1), None, space(5, 6)), Step::Forget(vec![2, 1]));
        assert_eq!(next_step(&row(3, 1), None, with_trash(full(0, false))), Step::Forget(vec![2, 1]));
        assert_eq!(next_step(&row(3, GIB), None, space(1, 0)), Step::Forget(vec![2, 1]));
    }

    #[test]
    fn the_last_usable_backup_is_spared() {
        assert_eq!(next_step(&row(3, 1), Some(2), space(5, 6)), Step::Forget(vec![1]));
        assert_eq!(next_step(&row(2, 1), Some(1), space(5, 6)), Step::Replace);
    }

    #[test]
    fn the_newest_hold_outlasts_the_trash_that_frees_space() {
        assert_eq!(with_one_backup(with_trash(space(5, 6))), Step::PurgeUnheldTrash);
        assert_eq!(with_one_backup(with_trash(full(1, false))), Step::PurgeUnheldTrash);
        assert_eq!(with_one_backup(with_trash(full(2, false))), Step::Replace);
    }

    #[test]
    fn too_little_trash_neither_delays_the_replacement_nor_fails_a_write() {
        let step = |space| with_one_backup(Space { unheld_trash_bytes: GIB, ..space });
        assert_eq!(step(space(15, 60)), Step::Replace);
        assert_eq!(step(Space { demand: Demand::Trash, ..space(0, 60) }), Step::PurgeUnheldTrash);
        assert_eq!(
            [0, 2, 3].map(|times| step(full(times, false))),
            [Step::Replace, Step::Replace, Step::Release(1)]
        );
    }

    #[test]
    fn the_backups_take_the_step_that_the_trash_waits_for() {
        for demand in [Demand::Trash, Demand::Reserve] {
            let space = Space { demand, ..space(2, 1) };
            assert_eq!(next_step(&row(2, 1), None, space), Step::Forget(vec![1]));
            assert_eq!(with_one_backup(space), Step::Replace);
        }
    }

    #[test]
    fn held_trash_goes_only_if_nothing_else_frees_space() {
        let asked = |held| Space { demand: Demand::Trash, ..space(1, held) };
        assert_eq!(with_one_backup(asked(1)), Step::Replace);
        assert_eq!(with_one_backup(with_trash(asked(0))), Step::PurgeUnheldTrash);
        for backups in [0, 1, 3] {
            assert_eq!(next_step(&row(backups, 1), None, asked(0)), Step::PurgeOldestTrash);
        }
    }

    #[test]
    fn the_newest_hold_ends_without_a_replacement_only_if_a_write_would_fail() {
        assert_eq!(with_one_backup(full(0, false)), Step::Replace);
        assert_eq!(with_one_backup(full(1, false)), Step::Release(1));

        let while_freeing = [1, 2, 3].map(|times| with_one_backup(full(times, true)));
        assert_eq!(while_freeing, [Step::Keep, Step::Replace, Step::Release(1)]);
    }

    #[test]
    fn a_slow_export_loses_its_hold_first_if_that_frees_space() {
        let mut second = row(2, 1);
        second.backups[1].bytes = 0;
        let blocked = |times| with_trash(Space { export_bytes: GIB, ..full(times, false) });

        assert_eq!(next_step(&second, Some(1), blocked(0)), Step::Replace);
        assert_eq!(next_step(&second, Some(1), blocked(1)), Step::Release(2));
        assert_eq!(next_step(&second, Some(1), full(1, false)), Step::Release(1));
        assert_eq!(next_step(&row(1, 0), None, blocked(1)), Step::Release(1));
    }
}
