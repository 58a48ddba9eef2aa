//! The table of dormant sessions and contested locks: the leader's copy of their rows, and its decisions.

use super::record::{self, conflict, covers};
use crate::chunks::nodes::millis;
use crate::namespace::opens::Hold;
use crate::state::dormancy::Stored;
use dfs_proto::v1::contested_row::Grant;
use dfs_proto::v1::dormancy_step::{Contest, Remove};
use dfs_proto::v1::{ContestedRow, DormantRow, LockSpan};
use dfs_proto::{InodeNo, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Beyond this many dormant sessions, the oldest ones end.
const SESSIONS_MAX: usize = 4096;
/// Beyond this many contested files, sessions whose locks are unknown lose them all.
const FILES_MAX: usize = 65_536;
/// The key of the row that records that loss.
const ALL_FILES: InodeNo = InodeNo(0);
/// Beyond this many grants on one file, the two closest ones are merged.
const GRANTS_MAX: usize = 64;
/// The most files whose grants are logged together.
const CONTESTED_AT_ONCE: usize = 256;
/// The most rows of each kind that one command removes.
const REMOVED_AT_ONCE: usize = 1024;

/// How a session got a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Request,
    /// From this dormant session of the same client.
    Predecessor(SessionId),
}

#[derive(Debug, Default)]
pub struct DormantSessions {
    records: BTreeMap<SessionId, DormantRow>,
    contested: BTreeMap<InodeNo, ContestedRow>,
    /// Records that wait for their removal. They cannot be inherited, but a next leader might still find
    /// them, so their locks are contested as before.
    released: BTreeSet<SessionId>,
    /// The dormancy clock at the election, and the boot clock then. Time without a leader does not count.
    elected_ms: u64,
    elected: Duration,
}

impl DormantSessions {
    pub fn new(stored: Stored, elected: Duration) -> Self {
        Self {
            records: stored.sessions.into_iter().collect(),
            contested: stored.contested.into_iter().collect(),
            released: BTreeSet::new(),
            elected_ms: stored.clock_ms,
            elected,
        }
    }

    /// The dormancy clock at this time since boot.
    pub fn clock_ms(&self, now: Duration) -> u64 {
        self.elected_ms + millis(now.saturating_sub(self.elected))
    }

    pub fn records(&self) -> &BTreeMap<SessionId, DormantRow> {
        &self.records
    }

    /// The record that a client with this nonce may inherit.
    pub fn inheritable(&self, id: SessionId, nonce: u64) -> Option<&DormantRow> {
        self.records.get(&id).filter(|row| row.nonce == nonce && !self.released.contains(&id))
    }

    pub fn add(&mut self, id: SessionId, row: DormantRow) {
        self.records.insert(id, row);
    }

    /// Schedules a record's removal. False: there is no such record.
    pub fn release(&mut self, id: SessionId) -> bool {
        let exists = self.records.contains_key(&id);
        if exists {
            self.released.insert(id);
        }
        exists
    }

    /// Why an orphan must be kept, if it must.
    pub fn hold_on(&self, ino: InodeNo) -> Option<Hold> {
        let hold = |row: &DormantRow| {
            if record::contains(&row.open, ino) {
                Some(Hold::Open)
            } else {
                record::contains(&row.maybe_open, ino).then_some(Hold::MaybeOpen)
            }
        };
        self.records.values().filter_map(hold).max()
    }

    /// The logged grants on a file since a session became dormant. None: it has lost the file's locks.
    fn grants_against(&self, id: SessionId, ino: u64) -> Option<Vec<LockSpan>> {
        let row = self.records.get(&id)?;
        let counts = |grant: &&Grant| grant.at_ms >= row.since_ms && grant.predecessor != id.get();
        let logged = |ino| self.contested.get(&ino).into_iter().flat_map(all_grants).filter(counts);
        let lost_all = ino < row.unknown_below && logged(ALL_FILES).next().is_some();

        let grants: Vec<_> = logged(InodeNo(ino)).map(|grant| span_of(ino, grant)).collect();
        let file = self.contested.get(&InodeNo(ino));
        let requested = file.map_or(0, |file| file.grants.iter().filter(counts).count());
        (!lost_all && !record::has_forfeited(row, ino, &grants, requested)).then_some(grants)
    }

    /// The sessions that could still inherit a lock that conflicts with this one.
    fn rivals<'t>(&'t self, lock: &'t LockSpan, origin: Origin) -> impl Iterator<Item = &'t DormantRow> {
        let is_new = |grants: Vec<LockSpan>| !grants.iter().any(|grant| covers(grant, lock));
        self.records.iter().filter_map(move |(id, row)| {
            let may_conflict = origin != Origin::Predecessor(*id) && record::may_conflict(row, lock);
            (may_conflict && self.grants_against(*id, lock.ino).is_some_and(is_new)).then_some(row)
        })
    }

    /// Whether no dormant session can inherit a lock on a file, so that its locks may be delegated.
    pub fn have_no_locks_on(&self, ino: InodeNo) -> bool {
        self.rivals(&record::whole_file(ino), Origin::Request).next().is_none()
    }

    /// The next rows that must be logged before these grants are sent. Empty: they may be sent.
    pub fn contests(&self, locks: &[LockSpan], origin: Origin, now: Duration) -> Vec<Contest> {
        let mut rows = BTreeMap::new();
        for lock in locks {
            let Some(rival) = self.rivals(lock, origin).next() else { continue };
            let is_full = self.contested.len() >= FILES_MAX && lock.ino < rival.unknown_below;
            let lock = if is_full { record::whole_file(ALL_FILES) } else { *lock };

            let stored = || self.contested.get(&InodeNo(lock.ino)).cloned().unwrap_or_default();
            let at_ms = self.clock_ms(now).max(rival.since_ms);
            add_grant(rows.entry(lock.ino).or_insert_with(stored), &lock, origin, at_ms);
            if rows.len() == CONTESTED_AT_ONCE {
                break;
            }
        }

        rows.into_iter().map(|(ino, row)| Contest { ino, row: Some(row) }).collect()
    }

    pub fn contest_logged(&mut self, contest: Contest) {
        self.contested.insert(InodeNo(contest.ino), contest.row.unwrap_or_default());
    }

    /// Whether the log shows no grant that conflicts with a lock of a returning client.
    pub fn is_uncontested(&self, id: SessionId, lock: &LockSpan) -> bool {
        let grants = self.grants_against(id, lock.ino);
        grants.zip(self.records.get(&id)).is_some_and(|(grants, row)| {
            !grants.iter().chain(&row.locks_of_others).any(|other| conflict(other, lock))
        })
    }

    /// The records that are released, older than `period` or beyond the limit, and the grants that concern no
    /// record any more.
    pub fn removals(&self, period: Duration, now: Duration) -> Remove {
        let now_ms = self.clock_ms(now);
        let mut by_age: Vec<_> = self.records.iter().map(|(id, row)| (row.since_ms, *id)).collect();
        by_age.sort_unstable();

        let surplus = by_age.len().saturating_sub(SESSIONS_MAX);
        let sessions = by_age.iter().enumerate().filter_map(|(place, (since_ms, id))| {
            let is_over = now_ms.saturating_sub(*since_ms) >= millis(period);
            (is_over || place < surplus || self.released.contains(id)).then_some(id.get())
        });

        let oldest_ms = by_age.first().map_or(u64::MAX, |(since_ms, _)| *since_ms);
        let is_obsolete = |row: &ContestedRow| all_grants(row).all(|grant| grant.at_ms < oldest_ms);
        let contested = self.contested.iter().filter(|(_, row)| is_obsolete(row)).map(|(ino, _)| ino.get());
        Remove {
            sessions: sessions.take(REMOVED_AT_ONCE).collect(),
            contested: contested.take(REMOVED_AT_ONCE).collect(),
        }
    }

    /// Call this before the removal is proposed: no grant may rely on a row that the log is about to drop.
    pub fn begin_removal(&mut self, removal: &Remove) {
        for ino in &removal.contested {
            self.contested.remove(&InodeNo(*ino));
        }
    }

    pub fn removal_logged(&mut self, removal: &Remove) {
        for id in removal.sessions.iter().copied().map(SessionId) {
            self.records.remove(&id);
            self.released.remove(&id);
        }
    }
}

fn span_of(ino: u64, grant: &Grant) -> LockSpan {
    LockSpan { ino, start: grant.start, end: grant.end, exclusive: grant.exclusive }
}

fn all_grants(row: &ContestedRow) -> impl Iterator<Item = &Grant> {
    row.grants.iter().chain(&row.inherited)
}

/// Inherited locks have their own list, so that they never undo a forfeit by replacing a requested grant.
fn add_grant(row: &mut ContestedRow, lock: &LockSpan, origin: Origin, at_ms: u64) {
    let (grants, predecessor) = match origin {
        Origin::Request => (&mut row.grants, 0),
        Origin::Predecessor(id) => (&mut row.inherited, id.get()),
    };

    grants.retain(|grant| span_of(lock.ino, grant) != *lock || grant.predecessor != predecessor);
    grants.push(Grant { start: lock.start, end: lock.end, exclusive: lock.exclusive, at_ms, predecessor });
    if grants.len() > GRANTS_MAX {
        merge_closest(grants);
    }
    debug_assert!(grants.len() <= GRANTS_MAX);
}

fn merge_closest(grants: &mut Vec<Grant>) {
    grants.sort_by_key(|grant| grant.start);
    let gap_before = |at: &usize| grants[*at].start.saturating_sub(grants[at - 1].end);
    let Some(at) = (1..grants.len()).min_by_key(gap_before) else { return };

    let second = grants.remove(at);
    let first = &mut grants[at - 1];
    first.end = first.end.max(second.end);
    first.exclusive |= second.exclusive;
    if first.predecessor != second.predecessor {
        first.predecessor = 0;
    }
    first.at_ms = first.at_ms.max(second.at_ms);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FILE: u64 = 7;
    const FIRST: SessionId = SessionId(1);
    const SECOND: SessionId = SessionId(2);
    const NOW: Duration = Duration::from_secs(100);

    fn lock(start: u64, end: u64, exclusive: bool) -> LockSpan {
        LockSpan { ino: FILE, start, end, exclusive }
    }

    fn table_with(row: &DormantRow) -> DormantSessions {
        let mut table = DormantSessions::default();
        table.add(FIRST, row.clone());
        table
    }

    /// Returns how many commands the grant needed.
    fn grant(table: &mut DormantSessions, lock: LockSpan) -> usize {
        let mut logged = 0;
        while let Some(contest) = table.contests(&[lock], Origin::Request, NOW).pop() {
            table.contest_logged(contest);
            logged += 1;
        }
        logged
    }

    /// The locks of one file need one command.
    fn inherit(table: &mut DormantSessions, locks: &[LockSpan], from: SessionId) {
        let [contest] = table.contests(locks, Origin::Predecessor(from), NOW).try_into().unwrap();
        table.contest_logged(contest);
        assert!(table.contests(locks, Origin::Predecessor(from), NOW).is_empty());
    }

    #[test]
    fn only_the_first_grant_that_conflicts_with_a_known_lock_is_logged() {
        let held = lock(0, 9, false);
        let row = DormantRow { locks: vec![held], ..DormantRow::default() };
        let mut table = table_with(&row);
        assert_eq!(grant(&mut table, lock(0, 9, false)) + grant(&mut table, lock(10, 19, true)), 0);
        assert!(table.is_uncontested(FIRST, &held) && !table.have_no_locks_on(InodeNo(FILE)));

        assert_eq!(grant(&mut table, lock(9, 9, true)), 1);
        assert_eq!(grant(&mut table, lock(0, 0, true)), 0);
        assert!(!table.is_uncontested(FIRST, &held) && table.have_no_locks_on(InodeNo(FILE)));
    }

    #[test]
    fn a_grant_costs_nothing_to_a_session_that_became_dormant_later() {
        let early = DormantRow { delegated: vec![FILE], ..DormantRow::default() };
        let mut table = table_with(&early);
        assert_eq!(grant(&mut table, lock(0, 9, true)), 1);
        assert!(table.is_uncontested(FIRST, &lock(10, 19, true)));

        let late = DormantRow { since_ms: table.clock_ms(NOW) + 1, ..early };
        table.add(SECOND, late);
        assert!(table.is_uncontested(SECOND, &lock(0, 9, true)));
        assert_eq!(grant(&mut table, lock(0, 9, true)), 1);
        assert!(!table.is_uncontested(SECOND, &lock(0, 9, true)));
    }

    #[test]
    fn inherited_locks_cost_only_other_sessions_and_only_their_conflicting_locks() {
        let row = DormantRow { unknown_below: u64::MAX, ..DormantRow::default() };
        let mut table = table_with(&row);
        let locks: Vec<_> = (0..100).map(|byte| lock(byte, byte, true)).collect();
        assert!(table.contests(&locks, Origin::Predecessor(FIRST), NOW).is_empty());

        table.add(SECOND, row);
        inherit(&mut table, &locks, SECOND);
        assert!(
            locks.iter().all(|lock| table.is_uncontested(SECOND, lock) && !table.is_uncontested(FIRST, lock))
        );
        assert!(table.is_uncontested(FIRST, &lock(100, 100, true)));
    }

    #[test]
    fn an_inherited_lock_does_not_undo_a_forfeit() {
        let row = DormantRow { unknown_below: u64::MAX, ..DormantRow::default() };
        let mut table = table_with(&row);
        let logged = [0, 1, 2, 3, 4, 5].map(|byte| grant(&mut table, lock(byte, byte, true)));
        assert_eq!(logged, [1, 1, 1, 1, 1, 0]);

        table.add(SECOND, DormantRow { since_ms: table.clock_ms(NOW) + 1, ..row });
        inherit(&mut table, &[lock(0, 0, true)], SessionId(3));
        assert!(!table.is_uncontested(FIRST, &lock(5, 5, true)));
    }

    #[test]
    fn unknown_locks_are_lost_beyond_the_limit_of_contested_files() {
        let row = DormantRow { unknown_below: u64::MAX, ..DormantRow::default() };
        let mut table = table_with(&row);
        let on = |ino| LockSpan { ino, ..lock(0, 0, true) };
        assert!((2..FILES_MAX as u64 + 2).all(|ino| grant(&mut table, on(ino)) == 1));
        assert!(table.is_uncontested(FIRST, &on(1)));

        assert_eq!([grant(&mut table, on(1 << 20)), grant(&mut table, on(1 << 21))], [1, 0]);
        assert!(!table.is_uncontested(FIRST, &on(1)));
    }

    #[test]
    fn a_record_lasts_for_its_period_across_an_election_and_takes_its_grants_along() {
        let row = DormantRow { since_ms: 1000, delegated: vec![FILE], ..DormantRow::default() };
        let stored = Stored { clock_ms: 5000, sessions: vec![(SessionId(1), row)], contested: Vec::new() };
        let mut table = DormantSessions::new(stored, NOW);
        grant(&mut table, lock(0, 0, true));
        let period = Duration::from_secs(10);
        assert_eq!(table.removals(period, NOW + Duration::from_secs(5)), Remove::default());

        let removal = table.removals(period, NOW + Duration::from_secs(6));
        assert_eq!(removal, Remove { sessions: vec![1], contested: vec![] });
        table.removal_logged(&removal);
        assert_eq!(table.removals(period, NOW).contested, [FILE]);
    }

    proptest! {
        #[test]
        fn no_lock_survives_a_conflicting_grant(
            locks in prop::collection::vec((0..3000_u64, 0..20_u64, any::<bool>()), 2..300),
        ) {
            let locks: Vec<_> = locks.iter().map(|(at, len, write)| lock(*at, at + len, *write)).collect();
            let (held, granted) = locks.split_at(locks.len() / 4);
            for row in [
                DormantRow { locks: held.to_vec(), ..DormantRow::default() },
                DormantRow { delegated: vec![FILE], ..DormantRow::default() },
                DormantRow { unknown_below: FILE + 1, ..DormantRow::default() },
            ] {
                let mut table = table_with(&row);
                prop_assert!(granted.iter().all(|lock| grant(&mut table, *lock) <= 1));
                prop_assert!(table.contested.values().all(|row| row.grants.len() <= GRANTS_MAX));
                for lost in held.iter().filter(|held| granted.iter().any(|lock| conflict(held, lock))) {
                    prop_assert!(!table.is_uncontested(FIRST, lost));
                }
            }
        }
    }
}
