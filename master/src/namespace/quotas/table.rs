//! Reservations: the parts of quotas that sessions may use up before the masters know. No I/O.
//!
//! Half of a reservation is the session's write window. The leader checks the quota again whenever it has
//! answered another quarter. The rest covers links, moves and concurrent calls.

use dfs_proto::quota::Account;
use dfs_proto::v1::{WindowOwner, WriteWindow};
use dfs_proto::{InodeNo, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub type QuotaId = (InodeNo, Account);

/// Bytes and names.
pub type Amount = [u64; 2];
/// The same, where a quota limits them.
pub type Limited = [Option<u64>; 2];
pub const BYTES: usize = 0;
pub const NAMES: usize = 1;

/// More than a client with default settings buffers. Such a reservation needs no window.
const FULL: Amount = [320 << 20, 4096];
const SMALLEST: Amount = [2 << 20, 64];
/// A reservation takes one part in this many of what is left.
const SHARE: Amount = [8, 4];
/// A reservation that narrows a window ends when its quota has not changed for this long.
const IDLE: Duration = Duration::from_secs(10);
/// Bounds on what a session tracks for the quotas of users and groups.
const OWNER_DIRECTORIES_MAX: usize = 64;
const OWNERS_MAX: usize = 256;

/// The size of a new reservation. None: too little is left.
pub fn size_for(unreserved: Limited) -> Option<Limited> {
    let mut size = [None; 2];
    for unit in [BYTES, NAMES] {
        let Some(left) = unreserved[unit] else { continue };
        let share = left / SHARE[unit];
        if share < SMALLEST[unit] {
            return None;
        }
        size[unit] = Some(share.min(FULL[unit]));
    }
    Some(size)
}

pub struct Reservation {
    size: Limited,
    /// The value of `Writer::answered` at which the quota is checked again.
    check_at: Amount,
    /// What was free at the last check, and since when.
    free: Limited,
    changed_at: Duration,
    /// It ends once the session's write leases below the quota are recalled.
    pub is_ending: bool,
}

impl Reservation {
    pub fn window(&self, unit: usize) -> Option<u64> {
        let size = self.size[unit]?;
        if self.is_ending { Some(0) } else { (size < FULL[unit]).then_some(size / 2) }
    }

    fn is_narrow(&self) -> bool {
        self.window(BYTES).or(self.window(NAMES)).is_some()
    }
}

/// A session that writes below quotas.
#[derive(Default)]
pub struct Writer {
    reservations: BTreeMap<QuotaId, Reservation>,
    /// A bound on the growth by its answered mutations, anywhere.
    answered: Amount,
    /// No reservation's check is due before this.
    check_at: Amount,
    /// The directories with quotas for users or groups, below which it has had write leases.
    pub owner_directories: BTreeSet<InodeNo>,
    /// The users and groups for whose quotas in those directories it has reservations.
    pub owners: BTreeSet<(u32, u32)>,
}

impl Writer {
    /// False: there are too many.
    pub fn add_owner_directory(&mut self, dir: InodeNo) -> bool {
        if self.owner_directories.len() < OWNER_DIRECTORIES_MAX && self.owner_directories.insert(dir) {
            self.owners.clear();
        }
        self.owner_directories.contains(&dir)
    }

    pub fn add_owner(&mut self, owner: (u32, u32)) {
        if self.owners.len() == OWNERS_MAX {
            self.owners.clear();
        }
        self.owners.insert(owner);
    }

    pub fn window(&self) -> WriteWindow {
        let smallest = |unit| self.reservations.values().filter_map(|held| held.window(unit)).min();
        WriteWindow {
            bytes: smallest(BYTES),
            names: smallest(NAMES),
            restricts_owners: !self.owner_directories.is_empty(),
            owners: self.owners.iter().map(|&(uid, gid)| WindowOwner { uid, gid }).collect(),
        }
    }

    /// Counts a mutation, and returns the quotas to check before it is answered.
    pub fn answer(&mut self, growth: Amount) -> Vec<QuotaId> {
        let answered = [BYTES, NAMES].map(|unit| self.answered[unit] + growth[unit].min(FULL[unit]));
        self.answered = answered;
        let is_due = |at: Amount| answered[BYTES] >= at[BYTES] || answered[NAMES] >= at[NAMES];
        let mut due = Vec::new();
        if !is_due(self.check_at) {
            return due;
        }

        self.check_at = [u64::MAX; 2];
        for (id, held) in self.reservations.iter_mut().filter(|(_, held)| !held.is_ending) {
            if is_due(held.check_at) {
                held.check_at = [BYTES, NAMES]
                    .map(|unit| held.size[unit].map_or(u64::MAX, |size| answered[unit] + size / 4));
                due.push(*id);
            }
            self.check_at = [BYTES, NAMES].map(|unit| self.check_at[unit].min(held.check_at[unit]));
        }
        due
    }

    /// The reservations that narrow the window.
    pub fn narrow(&self) -> Vec<QuotaId> {
        self.reservations.iter().filter(|(_, held)| held.is_narrow()).map(|(id, _)| *id).collect()
    }

    /// Records what a quota leaves, and returns whether it has been idle.
    pub fn is_idle(&mut self, id: QuotaId, free: Limited, now: Duration) -> bool {
        self.reservations.get_mut(&id).is_some_and(|held| {
            if std::mem::replace(&mut held.free, free) != free {
                held.changed_at = now;
            }
            now >= held.changed_at + IDLE
        })
    }
}

#[derive(Default)]
pub struct Reservations {
    pub writers: BTreeMap<SessionId, Writer>,
    /// An index of the writers' reservations.
    by_quota: BTreeSet<(QuotaId, SessionId)>,
}

impl Reservations {
    pub fn get(&self, session: SessionId, id: QuotaId) -> Option<&Reservation> {
        self.writers.get(&session)?.reservations.get(&id)
    }

    pub fn holders(&self, id: QuotaId) -> impl Iterator<Item = SessionId> {
        self.by_quota.range((id, SessionId(0))..=(id, SessionId(u64::MAX))).map(|(_, session)| *session)
    }

    pub fn reserved(&self, id: QuotaId, unit: usize) -> u64 {
        self.holders(id).filter_map(|session| self.get(session, id)?.size[unit]).sum()
    }

    /// The same without those that are ending.
    pub fn reserved_by_open_windows(&self, id: QuotaId, unit: usize) -> u64 {
        let held = self.holders(id).filter_map(|session| self.get(session, id));
        held.filter(|held| !held.is_ending).filter_map(|held| held.size[unit]).sum()
    }

    /// Adds a reservation, unless the session has one.
    pub fn add(&mut self, session: SessionId, id: QuotaId, size: Limited) {
        if self.by_quota.insert((id, session)) {
            let writer = self.writers.entry(session).or_default();
            let new = Reservation {
                size,
                check_at: [0; 2],
                free: [None; 2],
                changed_at: Duration::ZERO,
                is_ending: false,
            };
            writer.reservations.insert(id, new);
            writer.check_at = [0; 2];
        }
    }

    /// Closes the session's window. False: the reservation is ending already, or has ended.
    pub fn begin_end(&mut self, session: SessionId, id: QuotaId) -> bool {
        let held = self.writers.get_mut(&session).and_then(|writer| writer.reservations.get_mut(&id));
        held.is_some_and(|held| !std::mem::replace(&mut held.is_ending, true))
    }

    pub fn remove(&mut self, session: SessionId, id: QuotaId) {
        self.by_quota.remove(&(id, session));
        if let Some(writer) = self.writers.get_mut(&session) {
            writer.reservations.remove(&id);
            writer.owners.retain(|&(uid, gid)| ![Account::User(uid), Account::Group(gid)].contains(&id.1));
        }
    }

    /// Forgets the quotas of a directory below which no write lease exists.
    pub fn remove_directory(&mut self, dir: InodeNo) {
        for (session, writer) in &mut self.writers {
            writer.owner_directories.remove(&dir);
            // An ending one is removed by its recall.
            writer
                .reservations
                .retain(|id, held| id.0 != dir || held.is_ending || !self.by_quota.remove(&(*id, *session)));
        }
    }

    pub fn retain_sessions(&mut self, lives: impl Fn(SessionId) -> bool) {
        let before = self.writers.len();
        self.writers.retain(|session, _| lives(*session));
        if self.writers.len() < before {
            self.by_quota.retain(|(_, session)| self.writers.contains_key(session));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: SessionId = SessionId(1);
    const HOME: QuotaId = (InodeNo(2), Account::All);

    fn writers_admitted(bytes: u64) -> usize {
        let next = |left: &u64| Some(left - size_for([Some(*left), None])?[BYTES]?);
        std::iter::successors(Some(bytes), next).count() - 1
    }

    #[test]
    fn windows_let_many_writers_share_a_small_quota() {
        assert_eq!(writers_admitted(1 << 30), 32);
        assert_eq!(writers_admitted(16 << 20), 1);
        assert_eq!(size_for([Some(1 << 40), Some(255)]), None);
    }

    #[test]
    fn a_quota_is_checked_after_each_quarter_of_a_reservation() {
        let mut table = Reservations::default();
        table.add(SESSION, HOME, [None, Some(100)]);
        let writer = table.writers.get_mut(&SESSION).unwrap();
        let checks: Vec<_> = (0..60).filter(|_| writer.answer([u64::MAX, 1]) == [HOME]).collect();
        assert_eq!(checks, [0, 25, 50]);
    }

    #[test]
    fn an_ending_reservation_closes_the_window_and_counts_until_it_is_removed() {
        let mut table = Reservations::default();
        let window = |table: &Reservations| table.writers[&SESSION].window();
        table.add(SESSION, HOME, [Some(FULL[BYTES]), Some(100)]);
        assert_eq!((window(&table).bytes, window(&table).names), (None, Some(50)));

        assert!(table.begin_end(SESSION, HOME) && !table.begin_end(SESSION, HOME));
        assert_eq!((window(&table).bytes, table.reserved(HOME, NAMES)), (Some(0), 100));

        table.remove(SESSION, HOME);
        assert_eq!((window(&table), table.reserved(HOME, NAMES)), (WriteWindow::default(), 0));
    }
}
