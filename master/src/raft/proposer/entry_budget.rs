//! Where a log entry ends, by the work of its commands. No I/O.

use crate::commands::ENTRY_WORK;
use std::collections::BTreeMap;
use std::time::Duration;

/// What one session may add to an entry after its first command, while it is not alone. A command that
/// arrives next waits for the entries in flight.
const SHARE: u64 = ENTRY_WORK / 8;
/// For how long after its last command a session counts as active.
const ACTIVE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct EntryBudget {
    last_session: u64,
    contended_until: Duration,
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
    pub fn add(&mut self, session: u64, work: u64) -> bool {
        if session != 0 && ![0, session].contains(&std::mem::replace(&mut self.last_session, session)) {
            self.contended_until = self.now + ACTIVE;
        }

        let share = self.shares.get(&session).map_or(0, |share| share + work);
        let exceeds_share = self.now < self.contended_until && share > SHARE;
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

    fn commands_in_entry(budget: &mut EntryBudget, now: Duration, work: u64) -> usize {
        budget.begin_entry(now);
        (0..1000).take_while(|_| budget.add(1, work)).count()
    }

    #[test]
    fn a_command_beyond_the_budget_is_alone_in_its_entry() {
        let mut budget = EntryBudget::default();
        assert!(budget.add(2, 1) && !budget.add(1, 2 * ENTRY_WORK));
        assert_eq!(commands_in_entry(&mut budget, ACTIVE, 2 * ENTRY_WORK), 1);
        assert!(!budget.add(2, 1));
    }

    #[test]
    fn entries_are_short_only_while_another_session_is_active() {
        let mut budget = EntryBudget::default();
        budget.add(0, 1);
        assert_eq!(commands_in_entry(&mut budget, Duration::ZERO, SHARE / 8), 64);
        budget.add(2, 1);
        assert_eq!(commands_in_entry(&mut budget, Duration::ZERO, SHARE / 8), 9);
        assert_eq!(commands_in_entry(&mut budget, ACTIVE, SHARE / 8), 64);
    }
}
