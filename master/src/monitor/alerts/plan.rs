//! The life of an intrusion alert, and of the protections that a mass change gets, as pure decisions.
//!
//! ```text
//!  alert      open ──cleared, or its time is over──▶ ended ──displaced by newer ones──▶ gone
//!  snapshots  awaited ──▶ taken and locked ──the alert's time is over──▶ deleted
//! ```
//!
//! The alert names its snapshots before they are taken, and until they are deleted, so a new leader can
//! finish either step. Clearing an alert does not shorten their life, and a flood of alerts displaces none.
//! One whose lock an operator has extended is left to the operator.
//!
//! Each protection may hold as much space as its directory, so each author has a budget. It is renewed in a
//! third of an alert's period: a false alarm never leaves a later attack with less than the other two.
//!
//! `run.rs` carries out the decisions.
//!
//! Any user can raise an alert, so it protects only directories, and each item for a bounded time from its
//! own loss. The earliest protection has the data from before an attack, so it never makes way for a later
//! one.

use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::tree::is_within;
use dfs_proto::v1::alert::Rule;
use dfs_proto::v1::{Alert, AlertsRow, HistoryAccount, Protection, SnapshotRow};
use std::collections::BTreeSet;

/// A mass change that goes on for this long gets another alert.
const REPEAT_MS: u64 = 3_600_000;
/// The alerts without effect that are kept for each rule.
const ALERTS_MAX: usize = 32;
/// The most protections, and the most alerts with an effect.
const ROWS_MAX: usize = 1024;

/// An author's budget, once with snapshots and once without: the directories, the occasions under a quota,
/// and the occasions on which a directory that it has already hit is protected again.
const DIRECTORIES_MAX: usize = 32;
const TENANT_ROUNDS_MAX: usize = 3;
const RENEWING_ROUNDS_MAX: usize = 2;

pub struct Place {
    /// None: it has been removed.
    pub dir: Option<InodeNo>,
    pub path: Bytes,
    /// The directory and its ancestors.
    pub lineage: BTreeSet<InodeNo>,
}

/// A directory that a mass change affects.
pub struct Area {
    pub place: Place,
    pub needs_snapshot: bool,
    /// Under a quota: all that the author owns there, which the last round of its budget protects.
    pub tenancy: Option<Place>,
    /// The author's history allowance there.
    pub account: Option<HistoryAccount>,
    /// Its trash stays on a full cluster too, or the author could purge it by writing.
    pub holds_space: bool,
}

/// What the detector has found.
pub struct Incident {
    /// The alert that it would raise, without an id and a snapshot.
    pub alert: Alert,
    pub snapshot_name: String,
    /// The identity has a directory of its own. Its uids and addresses count as one author.
    pub is_confined: bool,
}

impl Incident {
    fn budget_period_ms(&self) -> u64 {
        (self.alert.until_ms - self.alert.raised_ms) / 3
    }

    fn continues(&self, old: &Alert, within_ms: u64) -> bool {
        let author = self.alert.actor.clone().unwrap_or_default();
        let other = old.actor.clone().unwrap_or_default();
        if !old.open || old.rule != self.alert.rule || other.identity != author.identity {
            return false;
        }
        if old.rule() != Rule::MassChange {
            return other.address == author.address;
        }
        (self.is_confined || other == author) && self.alert.raised_ms.abs_diff(old.raised_ms) < within_ms
    }

    /// The open alert that this is a part of.
    pub fn repeats(&self, row: &AlertsRow) -> Option<u64> {
        let within_ms = REPEAT_MS.min(self.budget_period_ms());
        let is_alike = |old: &Alert| old.rule() != Rule::MassChange || row.is_scoped(old);
        row.alerts.iter().rfind(|old| is_alike(old) && self.continues(old, within_ms)).map(|old| old.id)
    }

    /// Adds the alert, unless none can make way for it.
    pub fn insert(&self, row: &mut AlertsRow) -> Option<u64> {
        let id = row.alerts.last().map_or(1, |last| last.id + 1);
        let mut idle: Vec<_> =
            row.alerts.iter().filter(|old| old.rule == self.alert.rule && !has_effect(row, old)).collect();
        if row.alerts.len() - idle.len() >= ROWS_MAX {
            return None;
        }

        idle.sort_by_key(|old| old.open);
        let displaced: BTreeSet<u64> = idle.iter().rev().skip(ALERTS_MAX - 1).map(|old| old.id).collect();
        row.alerts.retain(|old| !displaced.contains(&old.id));
        row.protections.retain(|protection| !displaced.contains(&protection.alert));

        row.first_scoped.get_or_insert(id);
        row.alerts.push(Alert { id, ..self.alert.clone() });
        Some(id)
    }

    /// Makes an alert protect the areas, as far as that is needed and the budget lasts.
    pub fn protect(&self, row: &mut AlertsRow, id: u64, areas: &[Area]) {
        let Some(at) = row.alerts.iter().position(|alert| alert.id == id) else { return };

        for area in areas {
            let protection = self.protection(row, &row.alerts[at], area);
            row.protections.extend(protection);
        }

        let needs_snapshot = row.protections_of(id).any(|protection| protection.awaits_snapshot);
        let alert = &mut row.alerts[at];
        if needs_snapshot && alert.snapshot.is_empty() {
            alert.snapshot.clone_from(&self.snapshot_name);
        }
    }

    fn protection(&self, row: &AlertsRow, alert: &Alert, area: &Area) -> Option<Protection> {
        let needs_snapshot = area.needs_snapshot;
        let delay_ms = self.alert.raised_ms.saturating_sub(alert.raised_ms);
        let own_alerts = row.alerts.iter().filter(|old| self.continues(old, self.budget_period_ms()));
        let recent: Vec<_> = own_alerts.flat_map(|old| row.protections_of(old.id)).collect();

        let spent = || recent.iter().filter(|old| old.needs_snapshot == needs_snapshot);
        let mut rounds: BTreeSet<_> = spent().map(|old| (old.alert, old.delay_ms)).collect();
        rounds.insert((alert.id, delay_ms));

        let covers = |old: &&Protection| {
            let is_fresh = old.alert == alert.id || rounds.len() > RENEWING_ROUNDS_MAX;
            let is_above = area.place.lineage.contains(&InodeNo(old.dir));
            let suffices = if needs_snapshot {
                old.needs_snapshot && is_above
            } else {
                is_above || is_within(&area.place.path, &old.path)
            };
            is_fresh && suffices
        };
        let has_room = spent().count() < DIRECTORIES_MAX && row.protections.len() < ROWS_MAX;
        if recent.iter().any(covers) || !has_room {
            return None;
        }

        let place = match &area.tenancy {
            Some(_) if rounds.len() > TENANT_ROUNDS_MAX => return None,
            Some(tenancy) if rounds.len() == TENANT_ROUNDS_MAX => tenancy,
            _ => &area.place,
        };
        Some(Protection {
            alert: alert.id,
            dir: place.dir.map_or(0, InodeNo::get),
            path: place.path.clone(),
            delay_ms,
            needs_snapshot,
            awaits_snapshot: needs_snapshot,
            account: area.account,
            holds_space: area.holds_space,
        })
    }
}

fn has_effect(row: &AlertsRow, alert: &Alert) -> bool {
    let protects = || row.protections_of(alert.id).next().is_some();
    !alert.snapshot.is_empty() || (alert.open && (alert.read_only || protects()))
}

/// Drops the protections that have ended.
pub fn tidy(row: &mut AlertsRow) {
    let lasting = row.alerts.iter().filter(|alert| alert.open || !alert.snapshot.is_empty());
    let ids: BTreeSet<u64> = lasting.map(|alert| alert.id).collect();
    row.protections.retain(|protection| ids.contains(&protection.alert));
}

pub fn is_over(alert: &Alert, now_ms: u64) -> bool {
    alert.until_ms < now_ms
}

/// The directories whose snapshots an alert still lacks.
pub fn awaited_snapshots(row: &AlertsRow, alert: &Alert) -> Vec<InodeNo> {
    if alert.snapshot.is_empty() {
        Vec::new()
    } else if row.is_scoped(alert) {
        row.protections_of(alert.id).filter(|one| one.awaits_snapshot).map(|one| InodeNo(one.dir)).collect()
    } else {
        Vec::from_iter((!alert.snapshot_taken).then_some(InodeNo::ROOT))
    }
}

/// Records that a snapshot was taken, or that its directory was removed first.
pub fn settle_snapshot(row: &mut AlertsRow, id: u64, dir: InodeNo, is_taken: bool) {
    for protection in &mut row.protections {
        if protection.alert == id && protection.dir == dir.get() && protection.awaits_snapshot {
            protection.awaits_snapshot = false;
            protection.needs_snapshot = is_taken;
        }
    }

    let is_complete = row.protections_of(id).all(|protection| !protection.awaits_snapshot);
    let has_any = is_taken || row.protections_of(id).any(|protection| protection.needs_snapshot);
    if let Some(alert) = row.alerts.iter_mut().find(|alert| alert.id == id) {
        alert.snapshot_taken |= is_complete && has_any;
    }
}

/// Whether one of its snapshots is still the alert's to delete.
pub fn owns_snapshot(alert: &Alert, snapshot: &SnapshotRow) -> bool {
    snapshot.locked_until.is_none_or(|until| until.millis() == alert.until_ms)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::{Actor, Timestamp};

    const HOUR: u64 = 3_600_000;
    const HOME: u64 = 2;

    fn incident(uid: u32, raised_ms: u64) -> Incident {
        let alert = Alert {
            rule: Rule::MassChange.into(),
            actor: Some(Actor { uid: Some(uid), ..Actor::default() }),
            open: true,
            raised_ms,
            until_ms: raised_ms + 72 * HOUR,
            ..Alert::default()
        };
        Incident { alert, snapshot_name: "s".to_owned(), is_confined: false }
    }

    fn area(dir: u64) -> Area {
        let lineage = [dir, HOME].map(InodeNo).into();
        let place = Place { dir: Some(InodeNo(dir)), path: format!("/{dir}").into(), lineage };
        Area { place, needs_snapshot: true, tenancy: None, account: None, holds_space: true }
    }

    /// Returns the directory that is newly protected.
    fn report(row: &mut AlertsRow, incident: &Incident, area: Area) -> Option<u64> {
        let before = row.protections.len();
        let id = incident.repeats(row).or_else(|| incident.insert(row))?;
        incident.protect(row, id, &[area]);
        row.protections.get(before).map(|protection| protection.dir)
    }

    #[test]
    fn an_hourly_job_gets_two_snapshots_a_day_and_extends_no_alert() {
        let mut row = AlertsRow::default();
        let is_protected = |hour: &u64| report(&mut row, &incident(0, hour * HOUR), area(5)).is_some();

        assert_eq!(Vec::from_iter((0..50).filter(is_protected)), [0, 1, 24, 25, 48, 49]);
        assert_eq!(row.alerts[0].until_ms, 72 * HOUR);
    }

    #[test]
    fn a_tenant_has_three_rounds_and_the_last_protects_all_that_it_owns() {
        let mut row = AlertsRow::default();
        let protected = [5, 6, 7, 8].map(|dir| {
            let incident = Incident { is_confined: true, ..incident(dir, dir.into()) };
            report(&mut row, &incident, Area { tenancy: Some(area(HOME).place), ..area(dir.into()) })
        });
        assert_eq!(protected, [Some(5), Some(6), Some(HOME), None]);
    }

    #[test]
    fn a_cleanup_gets_no_snapshot_and_hides_no_later_attack() {
        let mut row = AlertsRow::default();
        report(&mut row, &incident(0, 0), Area { needs_snapshot: false, ..area(5) });
        assert!(row.alerts[0].snapshot.is_empty());

        report(&mut row, &incident(0, 0), area(5));
        assert_eq!(awaited_snapshots(&row, &row.alerts[0]), [InodeNo(5)]);

        settle_snapshot(&mut row, 1, InodeNo(5), true);
        assert!(row.alerts[0].snapshot_taken && awaited_snapshots(&row, &row.alerts[0]).is_empty());
    }

    #[test]
    fn an_alert_from_below_level_7_gets_its_snapshot_of_the_root() {
        let alert = Alert { id: 1, snapshot: "s".to_owned(), ..incident(0, 0).alert };
        let mut row = AlertsRow { alerts: vec![alert], ..AlertsRow::default() };
        assert_eq!(awaited_snapshots(&row, &row.alerts[0]), [InodeNo::ROOT]);

        settle_snapshot(&mut row, 1, InodeNo::ROOT, true);
        assert!(row.alerts[0].snapshot_taken && awaited_snapshots(&row, &row.alerts[0]).is_empty());
    }

    #[test]
    fn one_author_cannot_use_up_the_protections_of_others() {
        let mut row = AlertsRow::default();
        let granted = (10..2000).filter_map(|dir| report(&mut row, &incident(0, dir), area(dir))).count();

        assert_eq!(granted, DIRECTORIES_MAX);
        assert!((1..100).all(|uid| report(&mut row, &incident(uid, 2000), area(5)).is_some()));
    }

    #[test]
    fn a_flood_of_alerts_is_bounded_and_displaces_no_snapshot() {
        let mut row = AlertsRow::default();
        for uid in 0..100 {
            let incident = incident(uid, 0);
            let id = incident.insert(&mut row).unwrap();
            let areas = if uid < 16 { vec![area(5)] } else { Vec::new() };
            incident.protect(&mut row, id, &areas);
        }

        let with_snapshot = row.alerts.iter().filter(|alert| !alert.snapshot.is_empty());
        assert!(with_snapshot.map(|alert| alert.id).eq(1..=16));
        assert_eq!(row.alerts.len(), ALERTS_MAX + 16);
    }

    #[test]
    fn a_snapshot_with_an_extended_lock_stays() {
        let owns = |until_ms: Option<u64>| {
            let locked_until = until_ms.map(Timestamp::from_millis);
            owns_snapshot(&incident(0, 0).alert, &SnapshotRow { locked_until, ..Default::default() })
        };
        assert_eq!([None, Some(72 * HOUR), Some(73 * HOUR)].map(owns), [true, true, false]);
    }
}
