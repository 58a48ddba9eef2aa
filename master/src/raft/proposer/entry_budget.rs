//! Where a log entry ends, by the work of its commands. No I/O.

use super::fair_queue::Flow;
use crate::commands::ENTRY_WORK;
use std::collections::BTreeMap;
use std::time::Duration;

/// What one session may add to an entry after its first command, while it is not alone. A command that
/// arrives next waits for the entries in flight.
const SHARE: u64 = ENTRY_WORK / 8;
/// The same while another identity is active.
const TENANT_SHARE: u64 = ENTRY_WORK / 32;
/// For how long after its last command a session counts as active.
const ACTIVE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct EntryBudget {
    last_flow: Option<Flow>,
    /// Until when several sessions are active, and several identities.
    contended_until: Duration,
    has_tenants_until: Duration,
    now: Duration,
    total: u64,
    shares: BTreeMap<u64, u64>,
}

impl EntryBudget {
    pub fn begin_entry(&mut self, now: Duration) {
        self.now = now;
        self.total = 0;
        self.shares.clear();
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

        let most = if self.now < self.has_tenants_until { TENANT_SHARE } else { SHARE };
        let share = self.shares.get(&session).map_or(0, |share| share + work);
        let exceeds_share = self.now < self.contended_until && share > most;
        let exceeds_entry = self.total > 0 && self.total + work > ENTRY_WORK;
        if exceeds_share || exceeds_entry {
            return false;
        }

        self.shares.insert(session, share);
        self.total += work;
        true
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
        let mut budget = EntryBudget::default();
        assert!(budget.add(flow(2), 1) && !budget.add(flow(1), 2 * ENTRY_WORK));
        assert_eq!(commands_in_entry(&mut budget, ACTIVE, 2 * ENTRY_WORK), 1);
        assert!(!budget.add(flow(2), 1));
    }

    #[test]
    fn entries_are_short_only_while_another_session_is_active() {
        let mut budget = EntryBudget::default();
        budget.add(flow(0), 1);
        assert_eq!(commands_in_entry(&mut budget, Duration::ZERO, SHARE / 8), 64);
        budget.add(flow(2), 1);
        assert_eq!(commands_in_entry(&mut budget, Duration::ZERO, SHARE / 8), 9);
        budget.add(Flow { identity: 2, session: 3 }, 1);
        assert_eq!(commands_in_entry(&mut budget, Duration::ZERO, SHARE / 8), 3);
        assert_eq!(commands_in_entry(&mut budget, ACTIVE, SHARE / 8), 64);
    }
}
