//! Where a log entry ends, by the work of its commands. No I/O.
//!
//! A command beyond the budget, such as the growth of a file with 65,000 links, is an entry by itself, and
//! nothing is proposed behind it. Other sessions wait for that one command.
//!
//! While several identities are active, a session's share of an entry is adjusted so that the entry takes as
//! long to apply as to commit. A busy session then gets about half of the state machine's time.

use super::fair_queue::Flow;
use crate::commands::ENTRY_WORK;
use std::collections::BTreeMap;
use std::time::Duration;

/// What one session may add to an entry after its first command, while it is not alone. A command that
/// arrives next waits for the entries in flight.
const SHARE: u64 = ENTRY_WORK / 8;
/// The bounds of that share while another identity is active.
const TENANT_SHARE_MIN: u64 = ENTRY_WORK / 128;
const TENANT_SHARE_MAX: u64 = ENTRY_WORK / 4;
/// For how long after its last command a session counts as active.
const ACTIVE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct EntryBudget {
    last_flow: Option<Flow>,
    /// Until when several sessions are active, and several identities.
    contended_until: Duration,
    has_tenants_until: Duration,
    tenant_share: u64,
    now: Duration,
    total: u64,
    /// What each session may still add to the current entry.
    shares: BTreeMap<u64, u64>,
    /// The session that ended the current entry by using up a tenant's share.
    filled_by: Option<u64>,
    /// Those of the entries in flight.
    paused: Vec<u64>,
}

impl EntryBudget {
    pub fn new() -> Self {
        Self { tenant_share: TENANT_SHARE_MIN, ..Self::default() }
    }

    pub fn begin_entry(&mut self, now: Duration) {
        self.now = now;
        self.total = 0;
        self.shares.clear();
        self.filled_by = None;
    }

    /// The work of the current entry.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Adds a command. False: it must begin the next entry, which takes any command.
    pub fn add(&mut self, flow: Flow, work: u64) -> bool {
        let session = flow.session;
        if session != 0
            && let Some(last) = self.last_flow.replace(flow)
            && last != flow
        {
            self.contended_until = self.now + ACTIVE;
            if last.identity != flow.identity {
                self.has_tenants_until = self.contended_until;
            }
        }

        let has_tenants = self.now < self.has_tenants_until;
        let left = match self.shares.get(&session) {
            Some(left) => left.checked_sub(work),
            // A costly first command has read ancestors, which a few more can use at little cost.
            None if has_tenants => Some(self.tenant_share.max(work / 4)),
            None => Some(SHARE),
        };
        if left.is_none() && self.now < self.contended_until {
            self.filled_by = has_tenants.then_some(session);
            return false;
        }
        if self.total > 0 && self.total + work > ENTRY_WORK {
            return false;
        }

        self.shares.insert(session, left.unwrap_or(0));
        self.total += work;
        true
    }

    /// The current entry is in flight. Pauses and returns the session that filled it, so that the rest of the
    /// pipeline stays free for others.
    pub fn pause_filler(&mut self) -> Option<u64> {
        self.paused.extend(self.filled_by);
        self.filled_by
    }

    pub fn is_paused(&self, flow: Flow) -> bool {
        self.paused.contains(&flow.session)
    }

    /// That entry has ended after `latency`, of which the state machine worked for `applying`. The share
    /// tends to the size that takes as long to apply as to commit.
    pub fn resume(&mut self, session: u64, latency: Duration, applying: Duration) {
        self.paused.retain(|paused| *paused != session);

        let step = self.tenant_share / 8;
        let share = if applying > latency / 2 { self.tenant_share - step } else { self.tenant_share + step };
        self.tenant_share = share.clamp(TENANT_SHARE_MIN, TENANT_SHARE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(session: u64) -> Flow {
        Flow { identity: 1, session }
    }

    fn commands_in_entry(budget: &mut EntryBudget, now: Duration, work: u64) -> usize {
        budget.begin_entry(now);
        (0..1000).take_while(|_| budget.add(flow(1), work)).count()
    }

    #[test]
    fn a_command_beyond_the_budget_is_alone_in_its_entry() {
        let mut budget = EntryBudget::new();
        assert!(budget.add(flow(2), 1) && !budget.add(flow(1), 2 * ENTRY_WORK));
        assert_eq!(commands_in_entry(&mut budget, ACTIVE, 2 * ENTRY_WORK), 1);
        assert!(!budget.add(flow(2), 1));
    }

    #[test]
    fn entries_are_short_only_while_another_session_is_active() {
        let mut budget = EntryBudget::new();
        budget.add(flow(0), 1);
        assert_eq!(commands_in_entry(&mut budget, Duration::ZERO, SHARE / 8), 64);
        budget.add(flow(2), 1);
        assert_eq!(commands_in_entry(&mut budget, Duration::ZERO, SHARE / 8), 9);
        budget.add(Flow { identity: 2, session: 3 }, 1);
        assert_eq!(commands_in_entry(&mut budget, Duration::ZERO, TENANT_SHARE_MIN / 2), 3);
        assert_eq!(commands_in_entry(&mut budget, ACTIVE, SHARE / 8), 64);
    }

    #[test]
    fn a_session_is_paused_only_beside_another_identity() {
        for identity in [1, 2] {
            let mut budget = EntryBudget::new();
            let other = Flow { identity, session: 2 };
            budget.add(other, 1);
            commands_in_entry(&mut budget, Duration::ZERO, 64);
            budget.pause_filler();
            assert_eq!((budget.is_paused(flow(1)), budget.is_paused(other)), (identity == 2, false));

            budget.resume(1, ACTIVE, ACTIVE);
            assert!(!budget.is_paused(flow(1)));
        }
    }

    #[test]
    fn a_tenants_share_takes_as_long_to_apply_as_to_commit() {
        let command = Duration::from_micros(50);
        let mut budget = EntryBudget::new();
        budget.add(Flow { identity: 2, session: 2 }, 1);

        for (commit, expected) in [(100, 85..=115), (5000, 257..=257), (20, 17..=23), (1, 9..=9)] {
            let mut count = 0;
            for _ in 0..50 {
                count = u32::try_from(commands_in_entry(&mut budget, Duration::ZERO, 64)).unwrap();
                budget.resume(1, command * (commit + count), command * count);
            }
            assert!(expected.contains(&count), "{count} commands for a commit as long as {commit}");
        }
    }
}
