//! The open file table: which session has which inode open, and which orphans may be freed.
//!
//! An inode whose last name is gone is an *orphan*. It exists while any session holds it open. The leader
//! counts opens in memory; they outlast the return of a lease. An orphan that is not open is *queued*, then
//! *reaping* while the command that frees it is in flight.
//!
//! ```text
//!  named ──last name gone──▶ orphan, open ──last close──▶ queued ──▶ reaping ──▶ gone
//!                │ nobody has it open                       ▲ │ opened        │ an Open now gets ERROR_STALE
//!                └──────────────────────────────────────────┘ └─▶ orphan, open (by a file handle)
//! ```
//!
//! A queued orphan that a dormant session may have open is *held* instead of reaped, until such a session
//! ends or the cluster is full.
//!
//! Two races shape the table. An Open is counted *before* it reads the inode, so either the reap sees the
//! count or the Open sees the reap. A Create that opens learns its inode only from its result. It takes a
//! [`Ticket`] before it is proposed, and an orphan queued meanwhile waits until every Create that could refer
//! to it has ended.
//!
//! The open also grants access to the data, because the kernel writes back shared pages without credentials.
//! After a failover the client reclaims each open with the credentials that made it. The leader accepts it if
//! that user could make it again, or owns the file.

use dfs_proto::{InodeNo, SessionId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Further unused orphans are only in the state, until the reaper reads them from there.
const QUEUE_MAX: usize = 1 << 16;
/// So are further orphans that a dormant session only may have open. After an election that can be every
/// file.
const HELD_MAX: usize = 1 << 16;

/// An in-flight Create with `open`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Ticket(u64);

/// What a session may do with an inode that it has open.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Access {
    pub read: bool,
    pub write: bool,
}

/// What is known of a dormant session and an orphan. On a full cluster the weaker holds give way first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hold {
    MaybeOpen,
    Open,
}

/// A session's opens of one inode. They share the union of their access modes.
#[derive(Debug, Default, Clone, Copy)]
struct Held {
    count: u32,
    access: Access,
    /// The user who last opened it for writing.
    writer: Option<u32>,
    has_several_writers: bool,
}

/// The open files of all sessions, and the orphans that wait to be freed.
#[derive(Debug, Default)]
pub struct OpenTable {
    counts: BTreeMap<InodeNo, BTreeMap<SessionId, Held>>,
    by_session: BTreeMap<SessionId, BTreeSet<InodeNo>>,
    orphans: BTreeSet<InodeNo>,
    /// Orphans to free, each with the first ticket that cannot refer to it.
    queue: VecDeque<(InodeNo, Ticket)>,
    queued: BTreeSet<InodeNo>,
    /// The least orphan for which the queue had no room.
    first_omitted: Option<InodeNo>,
    reaping: BTreeSet<InodeNo>,
    held: BTreeMap<InodeNo, Hold>,
    /// About how many further orphans are held. Each full scan counts them again.
    unlisted_held: usize,
    /// Those are being read and queued again.
    is_relisting: bool,
    /// Queued orphans that were held, and whose space is needed.
    yielding: BTreeSet<InodeNo>,
    creating: BTreeSet<Ticket>,
    next_ticket: u64,
}

impl OpenTable {
    /// Counts one open. False: the inode is being freed, nothing was counted.
    #[must_use]
    pub fn open(&mut self, session: SessionId, ino: InodeNo) -> bool {
        if self.reaping.contains(&ino) {
            return false;
        }
        let held = self.counts.entry(ino).or_default().entry(session).or_default();
        // A client may have asserted any number.
        held.count = held.count.saturating_add(1);
        self.by_session.entry(session).or_default().insert(ino);
        true
    }

    /// Adds the access mode of a counted open.
    pub fn allow(&mut self, session: SessionId, ino: InodeNo, access: Access) {
        if let Some(held) = self.counts.get_mut(&ino).and_then(|sessions| sessions.get_mut(&session)) {
            held.access.read |= access.read;
            held.access.write |= access.write;
        }
    }

    /// Names the user of a counted open for writing.
    pub fn set_writer(&mut self, session: SessionId, ino: InodeNo, uid: u32) {
        if let Some(held) = self.counts.get_mut(&ino).and_then(|sessions| sessions.get_mut(&session)) {
            held.has_several_writers |= held.writer.replace(uid).is_some_and(|earlier| earlier != uid);
        }
    }

    /// The user who has opened an inode for writing, or `default`. None: several have.
    #[must_use]
    pub fn writer(&self, session: SessionId, ino: InodeNo, default: u32) -> Option<u32> {
        let held = self.counts.get(&ino).and_then(|sessions| sessions.get(&session));
        held.map_or(Some(default), |held| (!held.has_several_writers).then(|| held.writer.unwrap_or(default)))
    }

    /// What the session may do; None: it has not opened the inode.
    #[must_use]
    pub fn access(&self, session: SessionId, ino: InodeNo) -> Option<Access> {
        self.counts.get(&ino)?.get(&session).map(|held| held.access)
    }

    /// Removes one open. True: the session no longer has the inode open.
    pub fn close(&mut self, session: SessionId, ino: InodeNo) -> bool {
        let Some(held) = self.counts.get_mut(&ino).and_then(|sessions| sessions.get_mut(&session)) else {
            return true;
        };
        held.count -= 1;
        if held.count > 0 {
            return false;
        }
        self.forget(session, ino);
        true
    }

    /// Replaces all opens of a session with those that its client reclaims. An open whose response the client
    /// never got is not in the list, and is counted when the request is resent. Inodes being freed are left
    /// out. Earlier access modes are kept.
    pub fn assert_held(
        &mut self,
        session: SessionId,
        opens: impl IntoIterator<Item = (InodeNo, u32, Access)>,
    ) {
        let before = self.by_session.remove(&session).unwrap_or_default();
        let mut now = BTreeSet::new();
        for (ino, count, access) in opens {
            if count > 0 && !self.reaping.contains(&ino) {
                self.counts.entry(ino).or_default().entry(session).or_default().count = count;
                self.allow(session, ino, access);
                now.insert(ino);
            }
        }

        let gone: Vec<InodeNo> = before.difference(&now).copied().collect();
        if !now.is_empty() {
            self.by_session.insert(session, now);
        }
        for ino in gone {
            self.forget(session, ino);
        }
    }

    /// The session is gone, and its opens with it.
    pub fn end_session(&mut self, session: SessionId) {
        for ino in self.by_session.remove(&session).unwrap_or_default() {
            self.forget(session, ino);
        }
    }

    /// A Create that opens is about to be proposed.
    pub fn creating(&mut self) -> Ticket {
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        self.creating.insert(ticket);
        ticket
    }

    /// Ends a Create that was answered and counted, or abandoned.
    pub fn created(&mut self, ticket: Ticket) {
        self.creating.remove(&ticket);
    }

    /// The last name of an inode is gone.
    pub fn orphaned(&mut self, ino: InodeNo) {
        if self.reaping.contains(&ino) || self.orphans.contains(&ino) {
            return;
        }

        if self.queue.len() >= QUEUE_MAX && !self.is_open(ino) {
            self.first_omitted = Some(self.first_omitted.map_or(ino, |first| first.min(ino)));
        } else {
            self.orphans.insert(ino);
            self.queue_if_unused(ino);
        }
    }

    /// Takes an orphan from a scan of the state. False: it is held and not listed, and the scan counts it.
    pub(crate) fn found(&mut self, ino: InodeNo, hold_on: impl Fn(InodeNo) -> Option<Hold>) -> bool {
        let has_no_room = self.held.len() >= HELD_MAX && !self.orphans.contains(&ino) && !self.is_open(ino);
        let stays_unlisted = has_no_room && hold_on(ino) == Some(Hold::MaybeOpen);
        if !stays_unlisted {
            self.orphaned(ino);
        }
        !stays_unlisted
    }

    /// Takes the count of a scan of all orphans.
    pub(crate) fn counted_unlisted(&mut self, held: usize) {
        self.unlisted_held = held;
    }

    /// Has the held orphans that are only in the state read again.
    fn rescan_unlisted(&mut self) {
        if std::mem::take(&mut self.unlisted_held) > 0 {
            self.first_omitted = Some(InodeNo(0));
            self.is_relisting = true;
        }
    }

    /// Whether a later scan will begin at or before this orphan.
    pub(crate) fn has_omitted_up_to(&self, ino: InodeNo) -> bool {
        self.first_omitted.is_some_and(|first| first <= ino)
    }

    /// Where to scan for the omitted orphans, once the queue has room for many.
    pub(crate) fn take_omitted(&mut self) -> Option<InodeNo> {
        if self.queue.len() <= QUEUE_MAX / 2 { self.first_omitted.take() } else { None }
    }

    /// An inode made without a name was given its first one.
    pub fn named(&mut self, ino: InodeNo) {
        self.orphans.remove(&ino);
    }

    /// Up to `max` orphans to free now: they are reaping from here on.
    pub fn take_unused(&mut self, max: usize) -> Vec<InodeNo> {
        self.take_unheld(max, |_| None)
    }

    /// The same, but holds the orphans for which `hold_on` gives a reason, up to `max` of them too.
    pub(crate) fn take_unheld(
        &mut self,
        max: usize,
        hold_on: impl Fn(InodeNo) -> Option<Hold>,
    ) -> Vec<InodeNo> {
        let mut taken = Vec::new();
        let held_max = self.held_count().saturating_add(max);
        while taken.len() < max
            && self.held_count() < held_max
            && let Some((ino, bound)) = self.queue.front().copied()
        {
            if self.creating.first().is_some_and(|oldest| *oldest < bound) {
                break;
            }
            self.queue.pop_front();
            self.queued.remove(&ino);
            self.held.remove(&ino);
            let yields = self.yielding.remove(&ino);

            // It may have been opened again by its handle, or named, while it was queued.
            if self.counts.contains_key(&ino) || !self.orphans.contains(&ino) {
                continue;
            }
            match hold_on(ino).filter(|_| !yields) {
                Some(Hold::MaybeOpen) if self.held.len() >= HELD_MAX => {
                    self.orphans.remove(&ino);
                    self.unlisted_held += 1;
                }
                Some(hold) => drop(self.held.insert(ino, hold)),
                None => {
                    self.orphans.remove(&ino);
                    self.reaping.insert(ino);
                    taken.push(ino);
                }
            }
        }

        self.is_relisting &= !self.queue.is_empty() || self.first_omitted.is_some();
        taken
    }

    /// Queues the held orphans again, because a dormant session has ended.
    pub(crate) fn review_held(&mut self) {
        self.rescan_unlisted();
        for ino in std::mem::take(&mut self.held).into_keys() {
            self.queue_if_unused(ino);
        }
    }

    /// Gives up the listed orphans with the weakest hold, and returns their number. While unlisted ones
    /// are about to take their place, it is at least 1.
    pub(crate) fn yield_held(&mut self) -> usize {
        self.rescan_unlisted();
        let weakest =
            if self.is_relisting { Some(Hold::MaybeOpen) } else { self.held.values().min().copied() };
        let given_up: Vec<_> = self.held.extract_if(.., |_, hold| Some(*hold) == weakest).collect();
        for (ino, _) in &given_up {
            self.queue_if_unused(*ino);
            self.yielding.extend(self.queued.get(ino));
        }
        given_up.len().max(usize::from(self.is_relisting))
    }

    /// Whether [`Self::yield_held`] has anything to give up.
    pub(crate) fn may_yield(&self) -> bool {
        self.held_count() > 0 || self.is_relisting
    }

    /// How many orphans are held for dormant sessions.
    pub(crate) fn held_count(&self) -> usize {
        self.held.len() + self.unlisted_held
    }

    /// The inodes that a session has open, in ascending order.
    pub(crate) fn of(&self, session: SessionId) -> impl Iterator<Item = InodeNo> {
        self.by_session.get(&session).into_iter().flatten().copied()
    }

    /// A page of the orphans that are not being freed, in ascending order.
    pub(crate) fn orphans_after(&self, after: InodeNo, limit: usize) -> Vec<InodeNo> {
        self.orphans.range(InodeNo(after.get() + 1)..).take(limit).copied().collect()
    }

    /// The command that frees them was applied.
    pub fn reaped(&mut self, inos: &[InodeNo]) {
        for ino in inos {
            self.reaping.remove(ino);
        }
    }

    /// Whether orphans wait to be freed.
    #[must_use]
    pub fn has_unused(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Whether anyone has it open.
    #[must_use]
    pub fn is_open(&self, ino: InodeNo) -> bool {
        self.counts.contains_key(&ino)
    }

    /// How many inodes a session has open.
    #[must_use]
    pub fn count(&self, session: SessionId) -> usize {
        self.by_session.get(&session).map_or(0, BTreeSet::len)
    }

    fn forget(&mut self, session: SessionId, ino: InodeNo) {
        if let Some(sessions) = self.counts.get_mut(&ino) {
            sessions.remove(&session);
            if sessions.is_empty() {
                self.counts.remove(&ino);
                self.queue_if_unused(ino);
            }
        }
        if let Some(inos) = self.by_session.get_mut(&session) {
            inos.remove(&ino);
            if inos.is_empty() {
                self.by_session.remove(&session);
            }
        }
    }

    fn queue_if_unused(&mut self, ino: InodeNo) {
        let is_unused_orphan = self.orphans.contains(&ino) && !self.counts.contains_key(&ino);
        if is_unused_orphan && self.queued.insert(ino) {
            self.queue.push_back((ino, Ticket(self.next_ticket)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const INO: InodeNo = InodeNo(7);

    #[test]
    fn a_full_queue_omits_unused_orphans_and_asks_for_them_later() {
        let mut opens = OpenTable::default();
        (100..).take(2 * QUEUE_MAX).for_each(|ino| opens.orphaned(InodeNo(ino)));
        assert!(opens.open(A, INO));
        opens.orphaned(INO);
        opens.orphaned(InodeNo(50));
        assert_eq!(opens.orphans.len(), QUEUE_MAX + 1);
        assert_eq!([49, 50].map(|ino| opens.has_omitted_up_to(InodeNo(ino))), [false, true]);

        assert_eq!(opens.take_omitted(), None);
        opens.take_unused(QUEUE_MAX / 2);
        assert_eq!([opens.take_omitted(), opens.take_omitted()], [Some(InodeNo(50)), None]);
    }

    #[test]
    fn an_orphan_is_freed_when_the_last_holder_closes_it() {
        let mut opens = OpenTable::default();
        assert!(opens.open(A, INO) && opens.open(A, INO) && opens.open(B, INO));
        opens.orphaned(INO);
        assert!(opens.take_unused(10).is_empty());
        assert!(!opens.close(A, INO));
        assert!(opens.close(A, INO));
        assert!(opens.take_unused(10).is_empty());
        opens.end_session(B);
        assert_eq!(opens.take_unused(10), vec![INO]);
        assert!(!opens.open(A, INO), "it is being freed");
        opens.reaped(&[INO]);
        assert!(!opens.has_unused());
    }

    #[test]
    fn held_orphans_give_way_in_the_order_of_their_holds_or_go_with_their_session() {
        let mut opens = OpenTable::default();
        let hold_on = |ino| Some(if ino == INO { Hold::Open } else { Hold::MaybeOpen });
        opens.orphaned(INO);
        opens.orphaned(InodeNo(8));
        assert!(opens.take_unheld(10, hold_on).is_empty());

        assert_eq!(opens.yield_held(), 1);
        assert_eq!(opens.take_unheld(10, hold_on), [InodeNo(8)]);

        opens.review_held();
        assert_eq!(opens.take_unused(10), [INO]);
        assert_eq!(opens.yield_held(), 0);
    }

    #[test]
    fn further_held_orphans_stay_in_the_state_until_there_is_room_or_their_session_ends() {
        let mut opens = OpenTable::default();
        let hold_on = |ino| Some(if ino == INO { Hold::Open } else { Hold::MaybeOpen });
        for ino in (100..).take(3 * HELD_MAX).map(InodeNo).chain([INO]) {
            opens.orphaned(ino);
            assert!(opens.take_unheld(1, hold_on).is_empty());
        }
        assert_eq!((opens.orphans.len(), opens.held_count()), (HELD_MAX + 1, 3 * HELD_MAX + 1));

        let unlisted = InodeNo(100 + 2 * HELD_MAX as u64);
        assert!(!opens.found(unlisted, hold_on) && !opens.has_unused());
        assert_eq!(opens.yield_held(), HELD_MAX);
        assert_eq!(opens.take_unheld(HELD_MAX, hold_on).len(), HELD_MAX);
        assert_eq!((opens.yield_held(), opens.has_unused()), (1, false), "the open one gives way last");
        assert_eq!(opens.take_omitted(), Some(InodeNo(0)));
        assert!(opens.found(unlisted, hold_on));

        opens.counted_unlisted(1);
        opens.review_held();
        assert_eq!((opens.take_omitted(), opens.held_count()), (Some(InodeNo(0)), 0));
    }

    #[test]
    fn a_client_that_asserts_the_greatest_count_may_open_once_more() {
        let mut opens = OpenTable::default();
        opens.assert_held(A, [(INO, u32::MAX, Access { read: true, write: false })]);
        assert!(opens.open(A, INO));
        assert!(!opens.close(A, INO), "it is open still");
    }

    #[test]
    fn an_orphan_opened_by_its_handle_while_queued_lives_on() {
        let mut opens = OpenTable::default();
        opens.orphaned(INO);
        assert!(opens.open(A, INO));
        assert!(opens.take_unused(10).is_empty());
        assert!(opens.close(A, INO));
        assert_eq!(opens.take_unused(10), vec![INO]);
    }

    #[test]
    fn an_inode_made_without_a_name_is_safe_once_it_has_one() {
        let mut opens = OpenTable::default();
        assert!(opens.open(A, INO));
        opens.orphaned(INO);
        opens.named(INO);
        assert!(opens.close(A, INO));
        assert!(opens.take_unused(10).is_empty());
    }

    #[test]
    fn a_create_under_way_protects_orphans_queued_after_it_began() {
        let mut opens = OpenTable::default();
        let ticket = opens.creating();
        opens.orphaned(INO);
        let later = opens.creating();
        assert!(opens.take_unused(10).is_empty());
        assert!(opens.open(A, INO));
        opens.created(ticket);
        assert!(opens.take_unused(10).is_empty());
        opens.close(A, INO);
        opens.created(later);
        assert_eq!(opens.take_unused(10), vec![INO]);
    }

    #[test]
    fn an_assertion_replaces_what_was_counted() {
        let mut opens = OpenTable::default();
        assert!(opens.open(A, INO) && opens.open(A, InodeNo(8)));
        opens.orphaned(INO);
        opens.orphaned(InodeNo(8));
        opens.allow(A, InodeNo(8), Access { read: true, write: false });

        let none = Access::default();
        opens.assert_held(A, [(InodeNo(8), 2, Access { write: true, ..none }), (InodeNo(9), 1, none)]);
        assert_eq!(opens.access(A, InodeNo(8)), Some(Access { read: true, write: true }));
        assert_eq!((opens.access(A, InodeNo(9)), opens.access(A, INO)), (Some(none), None));
        assert_eq!(opens.take_unused(10), vec![INO]);
        assert_eq!(opens.count(A), 2);
        assert!(!opens.close(A, InodeNo(8)));
        assert!(opens.close(A, InodeNo(8)));
        assert!(opens.close(A, InodeNo(8)), "one close too many is harmless");
        assert_eq!(opens.take_unused(10), vec![InodeNo(8)]);
    }
}
