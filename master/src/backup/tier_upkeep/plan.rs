//! When a tier gets a backup, and which backups are deleted from it, as pure decisions.
//!
//! ```text
//!  due ──SetTiers──▶ begun ──export, upload, SetTiers──▶ complete ──newer ones are complete──┐
//!                      └──failure or failover: the next backup takes its place──▶ expired ◀──┘
//!                                                                                    └──▶ objects deleted
//! ```
//!
//! 1. A backup enters the tiers' row before its export begins. From then on it retains the objects that it
//!    may refer to. It retains no local chunk: data that has moved to a tier must leave the disks.
//! 2. Its parts are uploaded and read back, the manifest last.
//! 3. One command marks it complete and takes older backups out of the row. So no backup expires before its
//!    replacement is verified.
//! 4. A backup that has left the row is deleted from the bucket. Ids are not reused, so even a deposed leader
//!    may act on that.
//! 5. Only then are the chunks' objects swept (`chunks/tiers/plan.rs`).
//!
//! Steps 4 and 5 wait while a copy of the cluster may need the objects (`chunks/tiers/claims/`). A copy that
//! runs 0.2.0 has no claim, and keeps the owner. So the leader also looks for backups that it has not taken,
//! before its first backup and before step 4. If it finds one, it disowns the tier.
//!
//! `run.rs` carries out the decisions.
//!
//! An interim backup follows uploads, a change of keys or an election, unless scheduled backups are off. The
//! next backup replaces it, and it does not count towards those that are kept.

use crate::chunks::tiers::upkeep_state::UpkeepState;
use dfs_proto::v1::{TierBackup, TierRow};
use std::time::Duration;

/// How often a bucket is listed without a known cause.
const LIST_EVERY: Duration = Duration::from_secs(6 * 3600);
/// How long after an election a former leader's uploads may go on.
const SETTLED_AFTER: Duration = Duration::from_secs(30);
/// The least pause before an interim backup, and the same as a multiple of the last backup's duration.
const INTERIM_PAUSE: Duration = Duration::from_secs(10);
const INTERIM_FACTOR: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupKind {
    /// Scheduled or requested. The tier keeps a number of them.
    Regular,
    /// Taken in between, because the last backup is outdated. The next backup replaces it.
    Interim,
}

/// The leader's clocks.
#[derive(Clone, Copy)]
pub struct Now {
    pub unix_ms: u64,
    pub since_boot: Duration,
    /// The time since boot at the election.
    pub elected: Duration,
}

/// The backup to take now. It consumes an operator's request.
pub fn take_due_backup(tier: &TierRow, state: &mut UpkeepState, now: Now) -> Option<BackupKind> {
    // A restored copy must not displace the original's backups as the newest.
    if tier.awaits_adoption {
        return None;
    }

    let interval_s = tier.settings().backup_every_s;
    let has_schedule = interval_s > 0;
    let is_scheduled = has_schedule && regular_age_s(tier, state, now).is_none_or(|age| age >= interval_s);
    let is_requested = std::mem::take(&mut state.is_backup_requested);
    let unfinished = tier.backups.last().filter(|last| !is_complete(last));
    if is_requested || is_scheduled || unfinished.is_some_and(|backup| !backup.is_interim) {
        return Some(BackupKind::Regular);
    }

    // Earlier backups refer to the local chunks of newly uploaded data, and these are about to be deleted.
    let is_outdated = has_schedule && !state.is_backed_up && state.next_interim_at <= now.since_boot;
    (is_outdated || unfinished.is_some()).then_some(BackupKind::Interim)
}

fn is_complete(backup: &TierBackup) -> bool {
    backup.chunk_bound.is_some()
}

/// The age of the newest regular backup. If the clock was set back, it comes from this leader's own timer.
fn regular_age_s(tier: &TierRow, state: &UpkeepState, now: Now) -> Option<u64> {
    let newest = tier.backups.iter().rfind(|backup| is_complete(backup) && !backup.is_interim)?;
    let by_clock = now.unix_ms.saturating_sub(newest.taken_ms) / 1000;
    let by_timer = now.since_boot.saturating_sub(state.backed_up_at.max(now.elected)).as_secs();
    Some(by_clock.max(by_timer))
}

/// Step 1: lists a new backup, in place of an unfinished one.
pub fn begin_backup(tier: &mut TierRow, last_backup: &mut u64, kind: BackupKind, now_ms: u64) -> TierBackup {
    *last_backup += 1;
    let backup = TierBackup {
        id: *last_backup,
        // A restore finds the newest backup by this time.
        taken_ms: now_ms.max(tier.backups.last().map_or(0, |last| last.taken_ms + 1)),
        owner: tier.owner,
        chunk_bound: None,
        is_interim: kind == BackupKind::Interim,
    };

    tier.backups.retain(is_complete);
    tier.backups.push(backup);
    backup
}

/// Step 3: marks a backup as complete, and expires those that it replaces.
pub fn complete_backup(tier: &mut TierRow, backup: &TierBackup, chunk_bound: u64) {
    debug_assert!(!is_complete(backup), "it is passed as it was begun");
    for listed in tier.backups.iter_mut().filter(|listed| *listed == backup) {
        listed.chunk_bound = Some(chunk_bound);
    }

    tier.backups.retain(|other| !other.is_interim || other.id == backup.id);
    let kept = tier.settings().backups_kept.max(1) as usize + usize::from(backup.is_interim);
    tier.backups.drain(..tier.backups.len().saturating_sub(kept));
}

/// Restarts the timers after a complete backup.
pub fn restart_timers(state: &mut UpkeepState, kind: BackupKind, began: Duration, ended: Duration) {
    state.next_interim_at = ended + INTERIM_PAUSE.max(ended.saturating_sub(began) * INTERIM_FACTOR);
    if kind == BackupKind::Regular {
        state.backed_up_at = ended;
    }
}

/// Step 4: whether a backup that was found in the bucket is deleted. `keeps_newer`: the cluster was restored,
/// and keeps what is newer than its backup.
pub fn is_expired(tier: &TierRow, last_backup: u64, keeps_newer: bool, found: &TierBackup) -> bool {
    let is_listed = tier.backups.iter().any(|kept| kept.owner == found.owner && kept.id == found.id);
    let has_left_the_row = found.id <= last_backup && !is_listed;
    if found.owner == tier.owner {
        return has_left_the_row;
    }

    // A former owner's backups that are newer than the restored one were never in the row. They go once they
    // are older than all that are.
    let is_adopted = tier.owners().any(|owner| owner == found.owner);
    let is_older = tier.backups.first().is_some_and(|oldest| found.taken_ms < oldest.taken_ms);
    is_adopted && (is_older || (has_left_the_row && !keeps_newer))
}

/// Whether a backup has this cluster's owner, although this cluster has not taken it. `last_backup` must have
/// been read after the backup was found.
pub fn is_of_a_copy(tier: &TierRow, last_backup: u64, found: &TierBackup) -> bool {
    let clashes = |own: &TierBackup| own.id == found.id && own.taken_ms != found.taken_ms;
    found.owner == tier.owner && (found.id > last_backup || tier.backups.iter().any(clashes))
}

/// Whether to search the bucket for abandoned uploads now. If so, it schedules the next search.
pub fn take_due_listing(state: &mut UpkeepState, now: Now) -> bool {
    let leader_has_settled = now.since_boot >= now.elected + SETTLED_AFTER;
    let is_due = leader_has_settled && now.since_boot >= state.next_listing_at;
    if is_due {
        state.next_listing_at = now.since_boot + LIST_EVERY;
    }
    is_due
}

#[cfg(test)]
mod tests {
    use super::BackupKind::{Interim, Regular};
    use super::*;
    use crate::chunks::tiers::claims::plan::Step;
    use dfs_proto::v1::TierSettings;
    use proptest::prelude::*;

    fn at(seconds: u64) -> Now {
        Now { unix_ms: seconds * 1000, since_boot: Duration::from_secs(seconds), elected: Duration::ZERO }
    }

    struct Tier {
        row: TierRow,
        state: UpkeepState,
        last_backup: u64,
    }

    impl Tier {
        fn new(backup_every_s: u64, backups_kept: u32) -> Self {
            let settings = Some(TierSettings { backup_every_s, backups_kept, ..TierSettings::default() });
            let row = TierRow { owner: 7, settings, ..TierRow::default() };
            Self { row, state: UpkeepState::default(), last_backup: 0 }
        }

        fn due(&mut self, now: Now) -> Option<BackupKind> {
            take_due_backup(&self.row, &mut self.state, now)
        }

        fn begin(&mut self, kind: BackupKind, now: Now) -> TierBackup {
            self.state.is_backed_up = true;
            begin_backup(&mut self.row, &mut self.last_backup, kind, now.unix_ms)
        }

        fn back_up(&mut self, kind: BackupKind, now: Now) -> TierBackup {
            let backup = self.begin(kind, now);
            complete_backup(&mut self.row, &backup, 1);
            restart_timers(&mut self.state, kind, now.since_boot, now.since_boot);
            backup
        }
    }

    #[test]
    fn the_schedule_ignores_interim_backups_and_survives_a_clock_that_was_set_back() {
        let mut tier = Tier::new(100, 2);
        assert_eq!(tier.due(at(50)), Some(Regular));
        tier.back_up(Regular, at(50));
        tier.back_up(Interim, at(140));

        assert_eq!(tier.due(at(149)), None);
        assert_eq!(tier.due(Now { unix_ms: 0, ..at(150) }), Some(Regular));
        assert_eq!(tier.due(Now { elected: at(149).since_boot, ..at(150) }), Some(Regular));
    }

    #[test]
    fn an_outdated_backup_is_followed_by_an_interim_one_after_a_pause() {
        let mut tier = Tier::new(1000, 2);
        tier.back_up(Regular, at(0));
        tier.state.is_backed_up = false;
        assert_eq!([9, 10].map(|now| tier.due(at(now))), [None, Some(Interim)]);

        restart_timers(&mut tier.state, Interim, at(10).since_boot, at(15).since_boot);
        assert_eq!([64, 65].map(|now| tier.due(at(now))), [None, Some(Interim)]);
    }

    #[test]
    fn without_a_schedule_only_requested_and_unfinished_backups_are_taken() {
        let mut tier = Tier::new(0, 2);
        tier.state.is_backup_requested = true;
        assert_eq!([1, 2].map(|now| tier.due(at(now))), [Some(Regular), None]);

        for kind in [Regular, Interim] {
            tier.begin(kind, at(3));
            assert_eq!(tier.due(at(4)), Some(kind));
        }
    }

    #[test]
    fn a_restored_cluster_takes_and_deletes_no_backup_until_it_adopts_the_tier() {
        let mut tier = Tier::new(100, 1);
        let older = tier.back_up(Regular, at(1));
        let restored = tier.back_up(Regular, at(2));
        let newer = TierBackup { id: 3, taken_ms: 3000, ..restored };
        let foreign = TierBackup { owner: 99, ..older };
        let expired = |tier: &Tier| {
            [older, restored, newer, foreign]
                .map(|found| is_expired(&tier.row, tier.last_backup, true, &found))
        };

        tier.row.disown();
        tier.row.owner = 8;
        assert_eq!(tier.due(at(500)), None);
        assert_eq!(expired(&tier), [false; 4]);

        tier.row.awaits_adoption = false;
        assert_eq!(expired(&tier), [true, false, false, false]);
        tier.back_up(Regular, at(500));
        assert_eq!(expired(&tier), [true, true, true, false]);
    }

    #[test]
    fn a_backup_that_this_cluster_has_not_taken_reveals_a_copy_and_stays() {
        let mut tier = Tier::new(100, 1);
        let own = tier.back_up(Regular, at(1));
        for found in [TierBackup { id: 2, ..own }, TierBackup { taken_ms: 5, ..own }] {
            assert!(is_of_a_copy(&tier.row, 1, &found));
            assert!(!is_expired(&tier.row, 1, false, &found));
            assert!(!is_of_a_copy(&tier.row, 1, &TierBackup { owner: 99, ..found }));
        }
    }

    #[test]
    fn the_first_listing_waits_for_the_uploads_of_the_former_leader() {
        let mut state = UpkeepState::default();
        let times = [29, 30, 31, 30 + LIST_EVERY.as_secs()];
        assert_eq!(times.map(|now| take_due_listing(&mut state, at(now))), [false, true, false, true]);
    }

    proptest! {
        #[test]
        fn exactly_the_promised_backups_survive_failures_elections_and_clock_steps(
            kept in 0_u32..4,
            attempts in prop::collection::vec((any::<bool>(), any::<bool>(), 0_u64..100), 1..30),
        ) {
            let mut tier = Tier::new(100, kept);
            let mut begun = Vec::new();
            let mut complete = Vec::new();
            for (is_interim, succeeds, now) in attempts {
                if now.is_multiple_of(3) {
                    let owner = tier.row.owner + 1;
                    Step::DrawOwner.apply(&mut tier.row, owner);
                }

                let kind = if is_interim { Interim } else { Regular };
                let latest = if succeeds { tier.back_up(kind, at(now)) } else { tier.begin(kind, at(now)) };
                begun.push(latest);
                complete.extend(succeeds.then_some(latest));

                let regular = complete.iter().rev().filter(|backup| !backup.is_interim);
                let promised: Vec<_> =
                    regular.take(kept.max(1) as usize).chain(complete.last()).chain([&latest]).collect();
                for found in &begun {
                    let survives = !is_expired(&tier.row, tier.last_backup, false, found);
                    prop_assert_eq!(survives, promised.contains(&found));
                    prop_assert!(!is_of_a_copy(&tier.row, tier.last_backup, found));
                }
            }
            prop_assert!(begun.is_sorted_by(|earlier, later| earlier.taken_ms < later.taken_ms));
        }
    }
}
