//! When the hold of a backup is narrowed and released, as a pure decision.
//!
//! ```text
//!  BeginHold ──▶ unbounded ──the export has ended──▶ bounded ──its time is over──▶ released
//! ```
//!
//! Both steps let garbage collection drop chunks, so neither is taken while a backup runs. `run.rs` reads the
//! holds first and checks for a running backup afterwards: if there is none, all their exports have ended.

use crate::state::retention::UNBOUNDED;
use dfs_proto::v1::{BackupHold, Timestamp};

#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    Keep,
    /// Stop holding the chunks that are created from now on.
    Bound,
    Release,
}

pub fn next_step(hold: &BackupHold, is_backup_running: bool, now: Timestamp) -> Step {
    if is_backup_running {
        Step::Keep
    } else if hold.until.unwrap_or_default().key() < now.key() {
        Step::Release
    } else if hold.chunk_bound == UNBOUNDED {
        Step::Bound
    } else {
        Step::Keep
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The steps at the last moment of a hold, and just after it.
    fn steps(chunk_bound: u64, is_backup_running: bool) -> [Step; 2] {
        let hold = BackupHold { until: Some(Timestamp::from_millis(50)), chunk_bound, ..Default::default() };
        [50, 51].map(|now_ms| next_step(&hold, is_backup_running, Timestamp::from_millis(now_ms)))
    }

    #[test]
    fn a_hold_is_bounded_once_and_released_only_after_its_time() {
        assert_eq!(steps(UNBOUNDED, false), [Step::Bound, Step::Release]);
        assert_eq!(steps(9, false), [Step::Keep, Step::Release]);
    }

    #[test]
    fn no_hold_changes_during_a_backup() {
        assert_eq!(steps(UNBOUNDED, true), [Step::Keep, Step::Keep]);
    }
}
