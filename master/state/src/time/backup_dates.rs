//! The dates of a tier's backups. No I/O.
//!
//! A backup's `taken_ms` names and orders it, so it never decreases. After the cluster time was ahead it is
//! no date any more, and the tier's row has the date beside it.

use super::TOLERANCE_MS;
use dfs_proto::v1::{TierBackup, TierBackupDate, TierRow};

/// Records the date of a backup that has just begun, and returns it. None: its `taken_ms` is the date.
pub fn record(tier: &mut TierRow, backup: &TierBackup, now_ms: u64) -> Option<u64> {
    tier.backup_dates.retain(|date| tier.backups.iter().any(|kept| kept.id == date.id));

    let date_ms = (backup.taken_ms > now_ms + TOLERANCE_MS).then_some(now_ms)?;
    tier.backup_dates.push(TierBackupDate { id: backup.id, date_ms });
    Some(date_ms)
}

/// The row with dates in `taken_ms`, for schedules and reports. It must not be stored, or name objects.
pub fn dated(tier: &TierRow) -> TierRow {
    let mut dated = tier.clone();
    for backup in &mut dated.backups {
        let recorded = tier.backup_dates.iter().find(|date| date.id == backup.id);
        backup.taken_ms = recorded.map_or(backup.taken_ms, |date| date.date_ms);
    }
    dated
}

/// Follows a step back of the time: the backups of the future count as taken now.
pub fn rewind(tier: &mut TierRow, now_ms: u64) {
    for backup in dated(tier).backups.iter().filter(|backup| backup.taken_ms > now_ms) {
        tier.backup_dates.retain(|date| date.id != backup.id);
        tier.backup_dates.push(TierBackupDate { id: backup.id, date_ms: now_ms });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::DAY_MS;

    fn take(tier: &mut TierRow, id: u64, now_ms: u64) -> Option<u64> {
        let backup = TierBackup { id, taken_ms: DAY_MS + id, ..TierBackup::default() };
        tier.backups.push(backup);
        record(tier, &backup, now_ms)
    }

    #[test]
    fn dates_return_from_the_future_and_go_with_their_backups() {
        let mut tier = TierRow::default();
        assert_eq!(take(&mut tier, 1, DAY_MS), None);
        rewind(&mut tier, 5000);
        assert_eq!(take(&mut tier, 2, 7000), Some(7000));

        let dates: Vec<_> = dated(&tier).backups.iter().map(|backup| backup.taken_ms).collect();
        assert_eq!(dates, [5000, 7000]);

        tier.backups.clear();
        take(&mut tier, 3, DAY_MS);
        assert!(tier.backup_dates.is_empty());
    }
}
