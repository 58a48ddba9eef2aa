//! How much of the audit log is deleted, as a pure decision.
//!
//! The log loses only its oldest records, so the rest of its hash chain stays verifiable. Of the two limits,
//! age and size, the one that deletes more applies. The state has only the total size, so the number of
//! surplus records is estimated from their mean size. If that is too few, the next pass deletes more.
//!
//! `run.rs` proposes `Trim` until the log begins at the chosen record. The state machine deletes whole
//! blocks.

use dfs_proto::v1::AuditState;

/// The first record to keep. `first_unexpired` may come from a later state than `log`.
pub fn first_kept(log: &AuditState, first_unexpired: u64, max_bytes: u64) -> u64 {
    let records = log.next - log.first;
    let mean_bytes = (log.bytes / records.max(1)).max(1);
    let surplus = log.bytes.saturating_sub(max_bytes).div_ceil(mean_bytes);
    first_unexpired.max(log.first + surplus).min(log.next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log() -> AuditState {
        AuditState { first: 100, next: 200, bytes: 1000, ..AuditState::default() }
    }

    #[test]
    fn a_log_within_its_limits_loses_nothing() {
        assert_eq!(first_kept(&log(), 100, 1000), 100);
        assert_eq!(first_kept(&AuditState::default(), 0, 0), 0);
    }

    #[test]
    fn the_stricter_limit_applies() {
        assert_eq!(first_kept(&log(), 100, 999), 101);
        assert_eq!(first_kept(&log(), 120, 500), 150);
        assert_eq!(first_kept(&log(), 170, 500), 170);
    }

    #[test]
    fn records_that_were_added_meanwhile_stay() {
        assert_eq!(first_kept(&log(), 250, 1000), 200);
        assert_eq!(first_kept(&AuditState { bytes: 1099, ..log() }, 100, 0), 200);
    }
}
