//! When an automatic backup is taken, where it goes, and which ones are deleted, as pure decisions.

use dfs_proto::limits::BACKUP_KEEP_S;
use dfs_proto::v1::{AutomaticBackup, AutomaticBackupsRow, BackupKey, ChunkRange};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

const COPIES: usize = 3;
/// The wait for a new cluster's first backup. Its daemons join meanwhile.
const FIRST_AFTER: Duration = Duration::from_secs(15 * 60);
/// How long a due backup may be absent before that is a warning.
const TOLERANCE: Duration = Duration::from_secs(3600);
/// Each so many bytes of the newest backup add a second to that, and to the longest rest.
const ALLOWANCE_BYTES_PER_S: u64 = 2 << 20;
/// Without a schedule: how long a backup counts as recent, and keeps its hold.
const UNSCHEDULED_LIFE: Duration = Duration::from_secs(BACKUP_KEEP_S);
/// The least time between two backups for revocations.
pub const REVOCATION_REST: Duration = Duration::from_secs(60);
const REST_MIN: Duration = Duration::from_secs(5);
const REST_MAX: Duration = Duration::from_secs(600);

/// A registered chunk daemon that is not dead.
#[derive(Clone, Debug, Default)]
pub struct Daemon {
    pub node: u64,
    pub address: String,
    pub host: String,
    pub rack: String,
    pub free_bytes: u64,
    pub is_up: bool,
    pub is_draining: bool,
    pub is_beside_master: bool,
    /// It has failed to store a backup, and none has succeeded there since.
    pub has_failed: bool,
}

/// What the decisions are based on.
#[derive(Clone, Default)]
pub struct Situation {
    pub row: AutomaticBackupsRow,
    pub daemons: Vec<Daemon>,
    /// Zero: there is no schedule.
    pub every: Duration,
    pub now_ms: u64,
    pub founded_ms: u64,
    /// The fingerprint of the key that a new backup would be encrypted with.
    pub wrapping_key: u64,
    /// The chunk ids of the histories that restores have replaced, until `forget-newer`.
    pub lost_chunks: Vec<ChunkRange>,
    /// As in [`AutomaticBackup`]. Only the schedule counts them.
    pub revocations: u64,
}

/// Why a backup is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    Schedule,
    /// The newest backup's hold must give way.
    Space,
    HoldReleased,
    NewKey,
    /// Another restore would otherwise choose a backup of the replaced history.
    Restored,
    FewCopies,
    /// A restore would make a revoked identity or a retired authority valid again.
    Revocation,
}

/// Why the newest automatic backup does not protect the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Gap {
    #[error("there is no recent backup of the metadata")]
    NoneRecent,
    #[error("no live chunk daemon has a copy of the newest automatic backup")]
    NoCopy,
    #[error("the newest automatic backup no longer holds its file data")]
    NotHeld,
    #[error("the newest automatic backup is only on the masters' machines")]
    BesideMasters,
}

/// How well copies on some daemons survive. Greater is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Spread {
    is_away_from_masters: bool,
    hosts: usize,
    copies: usize,
}

fn spread<'a>(daemons: impl Iterator<Item = &'a Daemon>) -> Spread {
    let staying: Vec<_> = daemons.filter(|daemon| !daemon.is_draining).collect();
    Spread {
        is_away_from_masters: staying.iter().any(|daemon| !daemon.is_beside_master),
        hosts: staying.iter().map(|daemon| &daemon.host).collect::<BTreeSet<_>>().len(),
        copies: staying.len(),
    }
}

impl Situation {
    /// A time in the future counts as past, so that a clock that was set back cannot suspend the backups.
    fn age(&self, time_ms: u64) -> Duration {
        Duration::from_millis(self.now_ms.abs_diff(time_ms))
    }

    fn has_current_key(&self, backup: &AutomaticBackup) -> bool {
        backup.header.get(8..16) == Some(&self.wrapping_key.to_be_bytes()[..])
    }

    pub fn holders<'a>(&'a self, backup: &'a AutomaticBackup) -> impl Iterator<Item = &'a Daemon> {
        self.daemons.iter().filter(|daemon| backup.copies.iter().any(|copy| copy.node == daemon.node))
    }

    /// The id of the newest backup that has its hold and a live copy.
    pub fn newest_usable(&self) -> Option<u64> {
        let usable = self.row.complete().rfind(|one| one.is_held() && self.holders(one).next().is_some());
        usable.map(|backup| backup.id)
    }

    /// The daemons for a new backup: on different hosts, away from the masters, and in different racks.
    pub fn targets(&self) -> Vec<&Daemon> {
        let mut left: Vec<_> = self.daemons.iter().filter(|one| one.is_up && !one.is_draining).collect();
        let mut chosen: Vec<&Daemon> = Vec::new();
        while chosen.len() < COPIES && !left.is_empty() {
            left.sort_by_key(|one| {
                let shares_host = chosen.iter().any(|other| other.host == one.host);
                let shares_rack = chosen.iter().any(|other| other.rack == one.rack);
                (one.has_failed, shares_host, one.is_beside_master, shares_rack, Reverse(one.free_bytes))
            });
            chosen.push(left.remove(0));
        }
        chosen
    }

    /// `to_replace`: see `relief/plan.rs`.
    pub fn due(&self, to_replace: u64) -> Option<Reason> {
        if self.every.is_zero() {
            return None;
        }
        let Some(newest) = self.row.newest() else {
            let waited = self.age(self.founded_ms);
            return (waited >= self.every.min(FIRST_AFTER)).then_some(Reason::Schedule);
        };

        let scheduled = self.row.complete().rfind(|one| !one.is_for_revocation).unwrap_or(newest);
        let attained = spread(self.holders(newest));
        let possible = spread(self.targets().into_iter().filter(|daemon| !daemon.has_failed));
        let reasons = [
            (newest.id == to_replace, Reason::Space),
            (self.age(scheduled.taken_ms) >= self.every, Reason::Schedule),
            (!newest.is_held(), Reason::HoldReleased),
            (!self.has_current_key(newest), Reason::NewKey),
            (self.lost_chunks.iter().any(|lost| newest.chunk_bound < lost.to), Reason::Restored),
            (attained < possible, Reason::FewCopies),
            (newest.revocations < self.revocations, Reason::Revocation),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    /// The complete backups to forget. It spares the newest, and the last recent one that is safer.
    pub fn surplus(&self, kept: usize) -> Vec<u64> {
        let Some(newest) = self.row.newest() else { return Vec::new() };
        let safer = self.row.complete().rfind(|one| {
            let is_recent = one.is_held() && self.age(one.taken_ms) < UNSCHEDULED_LIFE;
            is_recent && (!newest.is_held() || spread(self.holders(one)) > spread(self.holders(newest)))
        });

        let has_new_key = self.has_current_key(newest);
        let is_useless = |backup: &AutomaticBackup| {
            !backup.is_held() || backup.copies.is_empty() || (has_new_key && !self.has_current_key(backup))
        };

        // Revocations often follow damage, so their backups must not displace those from before it.
        let counted = self.row.complete().rev().filter(|one| !one.is_for_revocation);
        let wanted: Vec<u64> = counted.take(kept).map(|one| one.id).collect();

        let older = self.row.complete().rev().skip(1).filter(|one| Some(*one) != safer);
        older.filter(|one| !wanted.contains(&one.id) || is_useless(one)).map(|one| one.id).collect()
    }

    /// The holds to release, because no schedule will replace their backups. `now_since`: the time without
    /// the clock's steps since the given one.
    pub fn expired_holds(&self, now_since: impl Fn(u64) -> u64) -> Vec<u64> {
        let is_over = |since_s: u64| since_s + UNSCHEDULED_LIFE.as_secs() < now_since(since_s * 1000) / 1000;
        let is_expired =
            |one: &&AutomaticBackup| self.every.is_zero() && one.held_since_s.is_some_and(is_over);
        self.row.complete().filter(is_expired).map(|backup| backup.id).collect()
    }

    /// Whether the leader of `term` deletes files that it has found on a daemon.
    pub fn is_garbage(&self, term: u64, key: BackupKey, manifest: Option<&AutomaticBackup>) -> bool {
        let is_of_successor = key.term > term;
        if is_of_successor || self.row.backups.iter().any(|listed| listed.key() == key) {
            return false;
        }
        let Some(backup) = manifest else { return true };

        // The operator may have restored the wrong backup.
        let is_of_lost_history =
            self.lost_chunks.iter().any(|lost| (lost.from..lost.to).contains(&backup.chunk_bound));
        let is_superseded = self.row.newest().is_some_and(|newest| key < newest.key());
        is_superseded && !is_of_lost_history
    }

    /// What to warn of. `other_ms`: when the newest explicit backup, or the newest in a tier, was taken.
    pub fn gap(&self, other_ms: Option<u64>) -> Option<Gap> {
        let bytes = self.row.newest().map_or(0, |newest| newest.bytes);
        let tolerance = TOLERANCE + allowance_for(bytes);
        let limit = if self.every.is_zero() { UNSCHEDULED_LIFE } else { self.every + tolerance };
        if other_ms.is_some_and(|taken_ms| self.age(taken_ms) <= limit) {
            return None;
        }

        match self.row.newest() {
            None => (self.age(self.founded_ms) > FIRST_AFTER + TOLERANCE).then_some(Gap::NoneRecent),
            Some(newest) if self.age(newest.taken_ms) > limit => Some(Gap::NoneRecent),
            Some(newest) if self.holders(newest).next().is_none() => Some(Gap::NoCopy),
            Some(newest) if !newest.is_held() => Some(Gap::NotHeld),
            Some(newest) => {
                let could_be_away = spread(self.daemons.iter()).is_away_from_masters;
                let is_beside = self.holders(newest).all(|daemon| daemon.is_beside_master);
                (is_beside && could_be_away).then_some(Gap::BesideMasters)
            }
        }
    }
}

/// Whether the backup in progress has lost its hold, and a restore would prefer it to one that has all its
/// data. If there is no such backup, recent metadata is better than none.
pub fn abandons_export(row: &AutomaticBackupsRow) -> bool {
    let has_whole_backup = row.complete().any(|backup| backup.is_held() && !backup.copies.is_empty());
    has_whole_backup && row.incomplete().is_some_and(|backup| !backup.is_held())
}

/// The pause after an attempt, so that neither failures nor a flapping daemon keep the leader exporting.
/// Its limit grows with the newest backup's `bytes`, and not with `took`, which a suspended machine stretches.
pub fn rest(took: Duration, failures: u32, bytes: u64) -> Duration {
    let most = REST_MAX + allowance_for(bytes);
    (took * 4).max(REST_MIN).saturating_mul(2_u32.saturating_pow(failures)).min(most)
}

/// The further time that a large export and the rest after it may take.
fn allowance_for(bytes: u64) -> Duration {
    Duration::from_secs(bytes / ALLOWANCE_BYTES_PER_S)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::BackupCopy;

    const HOUR_MS: u64 = 3_600_000;

    fn daemon(node: u64, host: &str) -> Daemon {
        Daemon { node, host: host.to_owned(), is_up: true, ..Daemon::default() }
    }

    fn backup(id: u64) -> AutomaticBackup {
        AutomaticBackup {
            id,
            term: 2,
            taken_ms: id * HOUR_MS,
            held_since_s: Some(id * 3600),
            chunk_bound: id * 10,
            bytes: 1,
            header: vec![0; 48].into(),
            copies: [1, 2, 3].map(|node| BackupCopy { node, ..Default::default() }).into(),
            ..Default::default()
        }
    }

    /// Hourly backups 5 to 7, just after the last, on three of four hosts; and then a change.
    fn after(change: impl FnOnce(&mut Situation)) -> Situation {
        let mut situation = Situation {
            row: AutomaticBackupsRow { backups: [5, 6, 7].map(backup).into() },
            daemons: vec![daemon(1, "a"), daemon(2, "b"), daemon(3, "c"), daemon(4, "d")],
            every: Duration::from_millis(HOUR_MS),
            now_ms: 7 * HOUR_MS,
            ..Situation::default()
        };
        change(&mut situation);
        situation
    }

    fn due(change: impl FnOnce(&mut Situation)) -> Option<Reason> {
        after(change).due(0)
    }

    #[test]
    fn a_new_cluster_gets_a_backup_before_it_gets_a_warning() {
        let aged = |minutes: u64| Situation { now_ms: minutes * 60_000, ..after(|s| s.row.backups.clear()) };
        assert_eq!([14, 15].map(|minutes| aged(minutes).due(0)), [None, Some(Reason::Schedule)]);
        assert_eq!([75, 76].map(|minutes| aged(minutes).gap(None)), [None, Some(Gap::NoneRecent)]);
    }

    #[test]
    fn the_schedule_continues_whichever_way_the_time_moves() {
        assert_eq!(due(|s| s.now_ms += HOUR_MS - 1), None);
        assert_eq!(due(|s| s.now_ms += HOUR_MS), Some(Reason::Schedule));
        assert_eq!(due(|s| s.now_ms = 0), Some(Reason::Schedule));
        assert_eq!(due(|s| s.every = Duration::ZERO), None);
    }

    #[test]
    fn an_impaired_backup_is_replaced_early() {
        assert_eq!([6, 7].map(|id| after(|_| ()).due(id)), [None, Some(Reason::Space)]);
        assert_eq!(due(|s| s.row.backups[2].held_since_s = None), Some(Reason::HoldReleased));
        assert_eq!(due(|s| s.revocations = 1), Some(Reason::Revocation));
        assert_eq!(due(|s| s.wrapping_key = 1), Some(Reason::NewKey));
        assert_eq!(due(|s| s.lost_chunks.push(ChunkRange { from: 70, to: 99 })), Some(Reason::Restored));
        assert_eq!(due(|s| s.daemons[0].is_draining = true), Some(Reason::FewCopies));
        assert_eq!(due(|s| drop(s.daemons.remove(0))), Some(Reason::FewCopies));
    }

    #[test]
    fn no_backup_is_repeated_that_cannot_get_more_copies() {
        assert_eq!(due(|s| s.daemons.truncate(2)), None);
        assert_eq!(due(|s| s.daemons[0].is_up = false), None);

        let mut situation = after(|s| s.daemons[3].has_failed = true);
        situation.daemons.remove(0);
        assert_eq!(situation.due(0), None);
    }

    #[test]
    fn copies_go_to_different_hosts_and_away_from_the_masters() {
        let targets = |s: Situation| s.targets().iter().map(|daemon| daemon.node).collect::<Vec<_>>();
        assert_eq!(targets(after(|s| s.daemons[1] = daemon(2, "a"))), [1, 3, 4]);
        assert_eq!(targets(after(|s| s.daemons[0].is_beside_master = true)), [2, 3, 4]);
        assert_eq!(targets(after(|s| s.daemons = vec![daemon(1, "a"), daemon(2, "a")])), [1, 2]);
    }

    #[test]
    fn a_backup_goes_only_after_a_complete_one_has_replaced_it() {
        assert_eq!(after(|_| ()).surplus(2), [5]);
        assert_eq!(after(|s| s.row.backups[2].bytes = 0).surplus(1), [5]);

        let mut rotated = after(|s| s.wrapping_key = u64::MAX);
        assert!(rotated.surplus(3).is_empty());
        rotated.row.backups[2].header = vec![0xff; 48].into();
        assert_eq!(rotated.surplus(3), [6, 5]);
    }

    #[test]
    fn a_backup_with_fewer_copies_does_not_displace_the_last_good_one() {
        assert_eq!(after(|s| s.row.backups[2].copies.truncate(1)).surplus(1), [5]);
        assert_eq!(after(|s| s.row.backups[2].copies.clear()).newest_usable(), Some(6));
    }

    #[test]
    fn a_backup_beside_the_masters_is_replaced_once_a_daemon_is_elsewhere() {
        let mut situation = after(|s| s.daemons[..3].iter_mut().for_each(|one| one.is_beside_master = true));
        assert_eq!(situation.gap(None), Some(Gap::BesideMasters));
        assert_eq!(situation.due(0), Some(Reason::FewCopies));

        situation.daemons.pop();
        assert_eq!((situation.gap(None), situation.due(0)), (None, None));
    }

    #[test]
    fn a_backup_without_a_hold_does_not_displace_one_with_a_hold() {
        let mut situation = after(|s| s.row.backups[2].held_since_s = None);
        assert_eq!(situation.surplus(1), [5]);

        situation.row.backups[2].bytes = 0;
        assert!(abandons_export(&situation.row));
        situation.row.backups.drain(..2);
        assert!(!abandons_export(&situation.row));
        assert!(!abandons_export(&after(|s| s.row.backups[2].bytes = 0).row));
    }

    #[test]
    fn backups_for_revocations_neither_displace_nor_delay_scheduled_ones() {
        let situation = after(|s| s.row.backups[1..].iter_mut().for_each(|one| one.is_for_revocation = true));
        assert_eq!(situation.surplus(1), [6]);
        assert_eq!(situation.due(0), Some(Reason::Schedule));
    }

    #[test]
    fn holds_expire_only_without_a_schedule() {
        let late = after(|s| s.now_ms = 999 * HOUR_MS);
        assert!(late.expired_holds(|_| 54 * HOUR_MS).is_empty());
        assert_eq!(Situation { every: Duration::ZERO, ..late }.expired_holds(|_| 54 * HOUR_MS), [5]);
    }

    #[test]
    fn a_sweep_spares_every_backup_that_a_restore_may_want() {
        let situation = after(|s| s.lost_chunks.push(ChunkRange { from: 30, to: 40 }));
        let is_garbage = |id| situation.is_garbage(2, backup(id).key(), Some(&backup(id)));
        assert_eq!([2, 3, 4, 5, 8].map(is_garbage), [true, false, true, false, false]);

        let is_abandoned = |term| situation.is_garbage(2, BackupKey { term, id: 8 }, None);
        assert_eq!([1, 2, 3].map(is_abandoned), [true, true, false]);
    }

    #[test]
    fn a_warning_needs_a_gap_that_no_other_backup_fills() {
        assert_eq!(after(|s| s.now_ms = 9 * HOUR_MS).gap(None), None);
        assert_eq!(after(|s| s.now_ms = 10 * HOUR_MS).gap(Some(0)), Some(Gap::NoneRecent));
        assert_eq!(after(|s| s.now_ms = 10 * HOUR_MS).gap(Some(9 * HOUR_MS)), None);
        assert_eq!(after(|s| s.daemons.clear()).gap(None), Some(Gap::NoCopy));
        assert_eq!(after(|s| s.row.backups[2].held_since_s = None).gap(None), Some(Gap::NotHeld));
    }

    #[test]
    fn the_rest_grows_with_failures_up_to_a_limit() {
        assert_eq!([0, 1, 99].map(|failures| rest(Duration::ZERO, failures, 0).as_secs()), [5, 10, 600]);
    }

    #[test]
    fn a_long_export_takes_a_fifth_of_the_time_and_is_not_overdue_meanwhile() {
        let took = Duration::from_secs(2 * 3600);
        assert_eq!(rest(took, 0, 80 << 30), 4 * took);
        assert_eq!(rest(took, 0, 1 << 20), REST_MAX, "the machine was suspended");

        let gap_after = |hours: u64, bytes| {
            let row = AutomaticBackupsRow { backups: vec![AutomaticBackup { bytes, ..backup(1) }] };
            let every = Duration::from_secs(3600);
            let now_ms = (1 + hours) * HOUR_MS;
            Situation { row, daemons: vec![daemon(1, "a")], every, now_ms, ..Situation::default() }.gap(None)
        };
        assert_eq!(gap_after(12, 80 << 30), None);
        assert_eq!([gap_after(14, 80 << 30), gap_after(3, 1 << 20)], [Some(Gap::NoneRecent); 2]);
    }
}
