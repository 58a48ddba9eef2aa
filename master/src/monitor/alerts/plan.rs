//! The life of an intrusion alert, and of the snapshot that a mass change gets, as pure decisions.
//!
//! ```text
//!  alert      open ──cleared, or its time is over──▶ ended ──displaced by newer ones──▶ gone
//!  snapshot   named ──▶ taken and locked ──the alert's time is over──▶ deleted
//! ```
//!
//! The alert names its snapshot before that is taken, and until it is deleted, so a new leader can finish
//! either step. Clearing an alert does not shorten its snapshot's life, and a flood of alerts displaces no
//! snapshot. One whose lock an operator has extended is left to the operator.
//!
//! `run.rs` carries out the decisions.

use dfs_proto::v1::alert::Rule;
use dfs_proto::v1::{Alert, AlertsRow, SnapshotRow};

/// A mass change that goes on for this long gets another alert and snapshot.
const REPEAT_MS: u64 = 3_600_000;
/// The alerts that are kept for each rule, and the snapshots of all alerts.
const ALERTS_MAX: usize = 32;
const SNAPSHOTS_MAX: usize = 16;

/// Adds an alert, unless it repeats an open one or none can make way for it.
pub fn insert(row: &mut AlertsRow, mut new: Alert) -> Option<Alert> {
    let source =
        |alert: &Alert| (alert.rule, alert.actor.clone().map(|actor| (actor.identity, actor.address)));
    let is_recent =
        |old: &Alert| old.rule() != Rule::MassChange || new.raised_ms.abs_diff(old.raised_ms) < REPEAT_MS;
    if row.alerts.iter().any(|old| old.open && is_recent(old) && source(old) == source(&new)) {
        return None;
    }

    new.id = row.alerts.last().map_or(1, |last| last.id + 1);
    if row.alerts.iter().filter(|old| old.rule == new.rule).count() >= ALERTS_MAX {
        let has_effect = |old: &Alert| !old.snapshot.is_empty() || (old.open && old.read_only);
        let (oldest, _) = row
            .alerts
            .iter()
            .enumerate()
            .filter(|(_, old)| old.rule == new.rule && !has_effect(old))
            .min_by_key(|(_, old)| old.open)?;
        row.alerts.remove(oldest);
    }

    if row.alerts.iter().filter(|old| !old.snapshot.is_empty()).count() >= SNAPSHOTS_MAX {
        new.snapshot.clear();
    }
    row.alerts.push(new.clone());
    Some(new)
}

#[derive(Debug, PartialEq, Eq)]
pub enum SnapshotStep {
    Take,
    Delete,
}

pub fn is_over(alert: &Alert, now_ms: u64) -> bool {
    alert.until_ms < now_ms
}

pub fn snapshot_step(alert: &Alert, now_ms: u64) -> Option<SnapshotStep> {
    if alert.snapshot.is_empty() {
        None
    } else if is_over(alert, now_ms) {
        Some(SnapshotStep::Delete)
    } else {
        (!alert.snapshot_taken).then_some(SnapshotStep::Take)
    }
}

/// Whether a snapshot of the root directory is the alert's to delete.
pub fn owns_snapshot(alert: &Alert, snapshot: &SnapshotRow) -> bool {
    let has_other_lock = snapshot.locked_until.is_some_and(|until| until.millis() != alert.until_ms);
    snapshot.name == alert.snapshot && !has_other_lock
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::{self, Timestamp};

    fn cleared_alert() -> Alert {
        Alert { snapshot: "s".to_owned(), until_ms: 50, open: false, ..Alert::default() }
    }

    #[test]
    fn a_snapshot_lasts_for_the_whole_time_even_of_a_cleared_alert() {
        let steps = |alert: Alert| [50, 51].map(|now_ms| snapshot_step(&alert, now_ms));
        assert_eq!(steps(cleared_alert()), [Some(SnapshotStep::Take), Some(SnapshotStep::Delete)]);
        assert_eq!(
            steps(Alert { snapshot_taken: true, ..cleared_alert() }),
            [None, Some(SnapshotStep::Delete)]
        );
        assert_eq!(steps(Alert::default()), [None, None]);
    }

    #[test]
    fn a_snapshot_with_another_name_or_an_extended_lock_stays() {
        let owns = |name: &'static str, until_ms: Option<u64>| {
            let locked_until = until_ms.map(Timestamp::from_millis);
            owns_snapshot(
                &cleared_alert(),
                &SnapshotRow { name: name.into(), locked_until, ..Default::default() },
            )
        };
        assert!(owns("s", Some(50)));
        assert!(owns("s", None));
        assert!(!owns("s", Some(51)));
        assert!(!owns("manual", None));
    }

    #[test]
    fn a_flood_of_alerts_is_bounded_and_displaces_no_snapshot() {
        let mut row = AlertsRow::default();
        for number in 0..100 {
            let actor = Some(v1::Actor { address: number.to_string(), ..Default::default() });
            let alert = Alert {
                rule: Rule::MassChange.into(),
                actor,
                open: true,
                snapshot: "s".to_owned(),
                ..Alert::default()
            };
            assert_eq!(insert(&mut row, alert.clone()).unwrap().id, number + 1);
            assert_eq!(insert(&mut row, alert), None);
        }

        let with_snapshot: Vec<_> =
            row.alerts.iter().filter(|alert| !alert.snapshot.is_empty()).map(|alert| alert.id).collect();
        assert_eq!((row.alerts.len(), with_snapshot), (ALERTS_MAX, (1..=16).collect()));
    }
}
