//! Retention: which log entries and checkpoints a master keeps for the others. Decides without I/O.
//!
//! A follower that catches up from a checkpoint, a *receiver*, needs all later entries. If they were purged
//! meanwhile it would need another checkpoint, and under load it would never finish. The leader repeats its
//! followers' needs in every append, so that its successor has those entries too.
//!
//! ```text
//!   Unknown ──► Building ──► Receiving ──► Verifying ──► Installing ──► Replaying ──► (caught up)
//! ```

use super::codec::{NeedsRow, PartRow};
use crate::storage::checkpoint::{Kept, ReadPosition};
use crate::storage::raft_meta::LogId;
use dfs_proto::limits::LEARNER_LAG_ENTRIES;
use dfs_proto::units::format_bytes;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// For a receiver the log may grow to the size of the state, or to this if that is more.
const RECEIVER_LOG_BYTES: u64 = 4 << 30;
/// The log's index is in memory, so the number of extra entries is bounded too.
const RECEIVER_ENTRIES: u64 = 5_000_000;
/// Beyond half of them, the leader leaves this much time between entries. Each then has more commands, and
/// the other half lasts for three hours under any load.
const SLOW_ENTRY_INTERVAL: Duration = Duration::from_millis(5);
/// It does so only for a receiver that has answered this recently.
const ACTIVE_FOR: Duration = Duration::from_secs(60);
/// A trusted store of this size keeps entries for any follower, which is cheaper than writing a checkpoint.
const LARGE_STATE_BYTES: u64 = 256 << 20;
/// The limits for that, besides a quarter of the state's size. A start reads the whole log.
const FOLLOWER_LOG_BYTES: u64 = 1 << 30;
const FOLLOWER_ENTRIES: u64 = 1_000_000;
/// A receiver that has not answered for this long is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(24 * 3600);

/// What a receiver is doing.
#[derive(Clone, Copy, Default, PartialEq)]
pub enum Stage {
    /// Another leader or an earlier process served it.
    #[default]
    Unknown,
    Building,
    Receiving(PartRow),
    Verifying(PartRow),
    Installing(PartRow),
    Replaying,
}

/// The progress of this master's latest checkpoint.
#[derive(Default)]
pub enum Build {
    #[default]
    NotStarted,
    LacksSpace,
    /// So many rows are written.
    Writing(u64),
    Verifying(ReadPosition),
}

#[derive(Default)]
pub struct Receiver {
    pub stage: Stage,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// The file that it gets, which stays readable after newer ones have replaced it.
    pub checkpoint: Option<Kept>,
    /// The boot time of its last answer. None: it has answered since the leader last looked.
    answered: Option<Duration>,
    matched: u64,
}

/// What the limits depend on.
#[derive(Clone, Copy)]
pub struct Sizes {
    pub log_bytes: u64,
    pub state_bytes: u64,
    pub has_space: bool,
    pub trusts_store: bool,
}

#[derive(Default)]
pub struct Retention {
    pub build: Build,
    /// The log is purged up to here, or is about to be.
    floor: Option<LogId>,
    /// The last index that every follower has.
    slowest: u64,
    receivers: BTreeMap<u64, Receiver>,
    entry_interval: Option<Duration>,
}

impl Retention {
    pub fn floor(&self) -> Option<LogId> {
        self.floor
    }

    pub fn raise_floor(&mut self, floor: Option<LogId>) {
        self.floor = self.floor.max(floor);
    }

    /// Whether the log has all entries after `index`.
    pub fn reaches_log(&self, index: u64) -> bool {
        self.floor.is_none_or(|floor| floor.index <= index)
    }

    /// Records an answer of a follower that needs a checkpoint.
    pub fn receiver(&mut self, id: u64) -> &mut Receiver {
        let receiver = self.receivers.entry(id).or_default();
        receiver.answered = None;
        receiver
    }

    pub fn note_error(&mut self, id: u64, error: String) {
        if let Some(receiver) = self.receivers.get_mut(&id) {
            receiver.error = Some(error);
        }
    }

    pub fn has_receivers(&self) -> bool {
        !self.receivers.is_empty()
    }

    pub fn is_build_awaited(&self) -> bool {
        self.receivers.values().any(|receiver| receiver.stage == Stage::Building)
    }

    /// The checkpoints that receivers are getting.
    pub fn pinned(&self) -> Vec<Kept> {
        self.receivers.values().filter_map(|receiver| receiver.checkpoint.clone()).collect()
    }

    pub fn needs(&self) -> NeedsRow {
        let receivers = self.receivers.iter().map(|(id, receiver)| (*id, receiver.matched)).collect();
        NeedsRow { slowest: self.slowest, receivers }
    }

    /// Takes over what the leader reports. Master `own_id` keeps nothing for itself.
    pub fn follow(&mut self, mut needs: NeedsRow, own_id: u64) {
        needs.receivers.remove(&own_id);
        self.entry_interval = None;
        self.slowest = needs.slowest;
        self.receivers.retain(|id, _| needs.receivers.contains_key(id));
        for (id, matched) in needs.receivers {
            let receiver = self.receiver(id);
            *receiver = Receiver { checkpoint: receiver.checkpoint.take(), matched, ..Receiver::default() };
        }
    }

    /// Takes over the last index of each member, as this leader knows it. Its own need for the log ends at
    /// `target`.
    pub fn lead(&mut self, matched: &BTreeMap<u64, u64>, target: u64, now: Duration) {
        self.slowest = matched.values().copied().min().unwrap_or(0);
        let last = matched.values().copied().max().unwrap_or(0);
        let floor = self.floor.map_or(0, |floor| floor.index);
        let caught_up_at = last.saturating_sub(LEARNER_LAG_ENTRIES).max(target).max(floor);

        self.receivers.retain(|id, receiver| {
            let Some(&matched) = matched.get(id) else { return false };
            if matched != receiver.matched {
                receiver.matched = matched;
                receiver.answered = None;
            }
            let silence = now.saturating_sub(*receiver.answered.get_or_insert(now));
            matched < caught_up_at && silence < FORGET_AFTER
        });

        let is_advancing = |receiver: &Receiver| {
            receiver.error.is_none()
                && receiver.answered.is_some_and(|at| now.saturating_sub(at) < ACTIVE_FOR)
        };
        let is_near_limit = self.extra_entries(target) > RECEIVER_ENTRIES / 2;
        let slows_down = is_near_limit && self.receivers.values().any(is_advancing);
        self.entry_interval = slows_down.then_some(SLOW_ENTRY_INTERVAL);
    }

    /// The least time between two entries, while a receiver would otherwise exceed the limit of their number.
    pub fn entry_interval(&self) -> Option<Duration> {
        self.entry_interval
    }

    /// Forgets and returns the receivers for which the log would exceed its limits.
    pub fn abandon_receivers(&mut self, target: u64, sizes: Sizes) -> Vec<u64> {
        let fits = sizes.has_space
            && sizes.log_bytes <= sizes.state_bytes.max(RECEIVER_LOG_BYTES)
            && self.extra_entries(target) <= RECEIVER_ENTRIES;
        if fits || self.extra_entries(target) == 0 {
            return Vec::new();
        }
        std::mem::take(&mut self.receivers).into_keys().collect()
    }

    /// The index up to which the log may be purged now, if that is beyond the floor.
    pub fn purgeable(&self, target: u64, sizes: Sizes) -> Option<u64> {
        let waits_for_all = sizes.trusts_store
            && sizes.has_space
            && sizes.state_bytes >= LARGE_STATE_BYTES
            && sizes.log_bytes <= (sizes.state_bytes / 4).min(FOLLOWER_LOG_BYTES)
            && self.extra_entries(target) <= FOLLOWER_ENTRIES;
        // The log is of no use to a follower that is behind its start already.
        let follower = Some(self.slowest).filter(|slowest| {
            let is_unknown = *slowest == 0;
            waits_for_all && (is_unknown || self.reaches_log(*slowest))
        });

        let needs = self.receivers.values().map(|receiver| receiver.matched).chain(follower);
        Some(needs.fold(target, u64::min)).filter(|index| self.extra_entries(*index) > 0)
    }

    fn extra_entries(&self, target: u64) -> u64 {
        target.saturating_sub(self.floor.map_or(0, |floor| floor.index))
    }

    /// A line of progress for each receiver that this master serves.
    pub fn describe(&self) -> Vec<String> {
        let line = |(id, receiver): (&u64, &Receiver)| {
            let step = self.describe_stage(receiver)?;
            let error = receiver.error.as_ref().map(|error| format!(" (last error: {error})"));
            Some(format!("master {id} is catching up: {step}{}", error.unwrap_or_default()))
        };
        self.receivers.iter().filter_map(line).collect()
    }

    fn describe_stage(&self, receiver: &Receiver) -> Option<String> {
        let share = |verb: &str, at: PartRow| {
            let percent = at.offset as f64 * 100.0 / at.file.length.max(1) as f64;
            format!("it has {verb} {percent:.1}% of a checkpoint of {}", format_bytes(at.file.length))
        };

        Some(match receiver.stage {
            Stage::Unknown => return None,
            Stage::Building => match &self.build {
                Build::NotStarted => "it waits for a checkpoint".to_owned(),
                Build::LacksSpace => "the leader's disk has no space for a checkpoint".to_owned(),
                Build::Writing(rows) => format!("the leader has written {rows} rows of a checkpoint"),
                Build::Verifying(position) => {
                    let bytes = format_bytes(position.load(Ordering::Relaxed));
                    format!("the leader has verified {bytes} of a checkpoint")
                }
            },
            Stage::Receiving(at) => share("received", at),
            Stage::Verifying(at) => share("verified", at),
            Stage::Installing(at) => share("installed", at),
            Stage::Replaying => "it is receiving the log after a checkpoint".to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    const SMALL: Sizes =
        Sizes { log_bytes: 1 << 20, state_bytes: 1 << 20, has_space: true, trusts_store: true };
    const TARGET: u64 = 5_000;

    fn purged_to_100() -> Retention {
        Retention { floor: Some(LogId::new(CommittedLeaderId::new(1, 1), 100)), ..Retention::default() }
    }

    fn lead(retention: &mut Retention, matched: u64, now: Duration) {
        retention.lead(&BTreeMap::from([(1, 9_000), (2, matched)]), TARGET, now);
    }

    #[test]
    fn leader_and_follower_keep_the_log_until_a_receiver_has_caught_up() {
        let mut leader = purged_to_100();
        let mut follower = purged_to_100();
        leader.receiver(2);

        for (matched, purgeable) in
            [(0, None), (300, Some(300)), (7_000, Some(TARGET)), (8_500, Some(TARGET))]
        {
            lead(&mut leader, matched, Duration::ZERO);
            follower.follow(leader.needs(), 3);
            for master in [&leader, &follower] {
                assert_eq!(master.purgeable(TARGET, SMALL), purgeable);
                assert_eq!(master.has_receivers(), matched < 8_000);
            }
        }
    }

    #[test]
    fn a_receiver_is_abandoned_at_each_limit() {
        let long_log = Sizes { log_bytes: RECEIVER_LOG_BYTES + 1, ..SMALL };
        let full_disk = Sizes { has_space: false, ..SMALL };
        for (target, sizes) in [(TARGET, long_log), (TARGET, full_disk), (RECEIVER_ENTRIES + 101, SMALL)] {
            let mut retention = purged_to_100();
            retention.receiver(2);
            assert!(
                retention.abandon_receivers(TARGET, Sizes { state_bytes: 1 << 40, ..long_log }).is_empty()
            );
            assert_eq!(retention.abandon_receivers(target, sizes), [2]);
            assert_eq!(retention.purgeable(target, sizes), Some(target));
        }
    }

    #[test]
    fn a_receiver_keeps_nothing_for_itself() {
        let mut receiver = purged_to_100();
        receiver.follow(NeedsRow { slowest: 0, receivers: [(2, 0)].into() }, 2);
        assert!(!receiver.has_receivers());
    }

    #[test]
    fn entries_are_spaced_near_the_limit_but_only_for_a_receiver_that_advances() {
        let mut retention = purged_to_100();
        retention.receiver(2);
        let mut slows_down = |target, now, error: Option<&str>| {
            retention.receivers.get_mut(&2).unwrap().error = error.map(str::to_owned);
            retention.lead(&BTreeMap::from([(1, target), (2, 0)]), target, now);
            retention.entry_interval().is_some()
        };

        assert!(!slows_down(RECEIVER_ENTRIES / 2, Duration::ZERO, None));
        assert!(slows_down(RECEIVER_ENTRIES, Duration::ZERO, None));
        assert!(!slows_down(RECEIVER_ENTRIES, Duration::ZERO, Some("no space")));
        assert!(!slows_down(RECEIVER_ENTRIES, ACTIVE_FOR, None));
    }

    #[test]
    fn a_silent_or_removed_receiver_is_forgotten() {
        let mut retention = purged_to_100();
        retention.receiver(2);
        retention.receiver(3);
        lead(&mut retention, 0, Duration::ZERO);
        assert!(retention.needs().receivers.into_keys().eq([2]));

        lead(&mut retention, 0, FORGET_AFTER);
        assert!(!retention.has_receivers());
    }

    #[test]
    fn only_a_large_trusted_store_waits_for_a_follower_that_is_down() {
        let large = Sizes { state_bytes: 1 << 30, ..SMALL };
        let mut retention = purged_to_100();
        lead(&mut retention, 300, Duration::ZERO);

        assert_eq!(retention.purgeable(TARGET, large), Some(300));
        for sizes in [SMALL, Sizes { trusts_store: false, ..large }, Sizes { log_bytes: 300 << 20, ..large }]
        {
            assert_eq!(retention.purgeable(TARGET, sizes), Some(TARGET));
        }
    }
}
