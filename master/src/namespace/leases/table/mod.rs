//! The lease table: which session may cache which inode, and how other operations get past the holders.
//!
//! A read *lease* lets a session answer from its cache of an inode. A write lease also lets it buffer its
//! writes for a while. Any other use of the inode makes a *claim*. A claim passes when no lease of another
//! session conflicts with it; conflicting leases are recalled.
//!
//! | claim | passes when others hold | while it waits or lasts, others get |
//! |---|---|---|
//! | `Change`: a command is proposed and applied; lasts until [`LeaseTable::end`] | nothing | no lease |
//! | `Names`: the same, when only names change or an orphan is freed | only what a pending seal decides | no lease |
//! | `See`: a query that buffered writes would falsify; if it had to wait, it lasts until [`LeaseTable::end`] | no write lease | no write lease |
//! | `Take(Read)` | no write lease | no lease that it would have to wait for |
//! | `Take(Write)` | nothing | no lease |
//! | `Share`: a write lease for some bytes (`ranges.rs`) | only range leases on other bytes | no lease |
//! | `Commit`: a `Change` under a range lease | only range leases | no lease, except through a `Share` |
//!
//! ```text
//!            granted              reply sent              somebody claims             returned
//!  nobody ──────────▶ held, unsent ─────────▶ held, sent ─────────────────▶ recalled ─────────▶ nobody,
//!                          └── claimed meanwhile: recalled as soon as it is sent ──┘            or less
//! ```
//!
//! Claims on one inode pass in order of arrival, with these exceptions. `Change` and `Names` pass together,
//! as do several `Take(Read)`, and all claims of one session. `See` waits for no claim, and only
//! `Take(Write)` waits for it.
//!
//! No claim waits for a later one. A lease holder never waits for the claims that recall its lease, since the
//! flush before the return is a `Change` too. So claims cannot deadlock. Nor do they starve: a query that
//! waited for one writer is answered before the next writer begins, and that writer waits only for the
//! queries that arrived during the first one's lease.
//!
//! A response may be cached only if the inode has not changed since it was read. The caller takes
//! [`LeaseTable::clock`] before it reads the state, and [`LeaseTable::grant`] refuses if a change of the
//! inode has ended since or is in progress.
//!
//! After an election only the holders know their leases. A session that has not reclaimed yet blocks every
//! claim on the inodes that its lease hints cover ([`crate::state::lease_hints`]), and no other.

mod claim_queue;
mod claims;
#[cfg(test)]
mod crowd_tests;
mod hint_expiry;
mod hints;
mod lease_set;
mod ranges;
#[cfg(test)]
mod tests;
mod writers;

use claim_queue::{ClaimQueue, Stage};
use dfs_env::defect::{self, Defect};
use dfs_proto::v1::{ByteRange, RangeRequest};
use dfs_proto::{InodeNo, SessionId};
use hint_expiry::HintScan;
use lease_set::LeaseSet;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::time::Duration;

pub use hints::LeaseHints;
pub use ranges::{Ranges, ranges_from};

/// The number of change stamps. Inodes that share one only lose a chance to be cached.
const STAMPS: usize = 4096;
/// Above nine tenths of the limit, a tenth of all leases is recalled.
const CROWDED: (usize, usize) = (9, 10);
/// Memory that one lease takes, in bytes, where every inode has one holder: the most that `tests::size`
/// computes.
pub const BYTES_PER_LEASE: usize = 160;

/// A pseudo-session that holds write leases on inodes that are hidden until a seal decides their contents.
const SEALING: SessionId = SessionId(u64::MAX);

/// What a lease allows; each allows what those before it do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub enum Kind {
    Read,
    Write,
}

/// The kind of a claim.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub enum Intent {
    Change,
    /// A change of names, or the freeing of an orphan. It does not wait for a seal.
    Names,
    See,
    Take(Kind),
    /// A write lease for some ranges, or for the whole file if no other session holds any.
    Share,
    /// A commit under a range lease.
    Commit,
}

impl Intent {
    /// Whether a command is proposed and applied.
    fn is_change(self) -> bool {
        matches!(self, Self::Change | Self::Names | Self::Commit)
    }

    /// The lease that it asks for.
    fn takes(self) -> Option<Kind> {
        match self {
            Self::Take(kind) => Some(kind),
            Self::Share => Some(Kind::Write),
            Self::Change | Self::Names | Self::Commit | Self::See => None,
        }
    }

    /// Whether another session's lease conflicts with this claim.
    fn conflicts_with(self, lease: Kind) -> bool {
        match self {
            Self::Change | Self::Names | Self::Commit | Self::Share | Self::Take(Kind::Write) => true,
            Self::See | Self::Take(Kind::Read) => lease == Kind::Write,
        }
    }

    /// What the holder of a conflicting lease may keep.
    fn leaves(self) -> Option<Kind> {
        match self {
            Self::Change | Self::Names | Self::Commit | Self::Share | Self::Take(Kind::Write) => None,
            Self::See | Self::Take(Kind::Read) => Some(Kind::Read),
        }
    }

    /// Whether this waits for an `earlier` claim of another session.
    fn yields_to(self, earlier: Self) -> bool {
        match (self, earlier) {
            (Self::See, _)
            | (Self::Change | Self::Names | Self::Commit | Self::Take(Kind::Read), Self::See)
            | (Self::Change | Self::Names | Self::Commit, Self::Change | Self::Names | Self::Commit)
            | (Self::Share, Self::Commit)
            | (Self::Take(Kind::Read), Self::Take(Kind::Read)) => false,
            (Self::Change | Self::Names | Self::Commit | Self::Share | Self::Take(_), _) => true,
        }
    }

    /// Whether other sessions may be granted this kind of lease while the claim exists.
    fn allows_grant(self, kind: Kind) -> bool {
        match self {
            Self::Change | Self::Names | Self::Commit | Self::Share | Self::Take(Kind::Write) => false,
            Self::See | Self::Take(Kind::Read) => kind == Kind::Read,
        }
    }
}

/// Names a claim.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct ClaimId(u64);

impl ClaimId {
    fn all_of(session: SessionId) -> RangeInclusive<(SessionId, Self)> {
        (session, Self(0))..=(session, Self(u64::MAX))
    }
}

/// A moment in the order of changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Clock(u64);

impl Clock {
    /// The value that a response carries.
    #[must_use]
    pub fn to_proto(self) -> u64 {
        self.0 + 1
    }
}

/// A request to a holder to return a lease, or to downgrade it to `keep`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct Recall {
    pub session: SessionId,
    pub ino: InodeNo,
    /// The lease's grant number.
    pub grant: u64,
    pub keep: Option<Kind>,
}

/// The consequences of events, which the caller carries out in this order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Actions {
    /// Claims that have passed. A `Take` has ended and holds its lease, to be sent with the response; other
    /// claims last.
    pub passed: Vec<ClaimId>,
    pub recalls: Vec<Recall>,
    /// Hints that the log must record before leases in their buckets can be granted.
    pub notes: Vec<(SessionId, Kind, u32)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Lease {
    session: SessionId,
    kind: Kind,
    /// The kind of lease that was sent to the holder.
    sent: Option<Kind>,
    /// The number of the last grant that was sent; 0: it was asserted.
    grant: u64,
    /// The holder has invalidated its cache and is committing its remaining writes.
    flushing: bool,
    /// An earlier grant was sent, even if the latest is not.
    was_sent: bool,
}

impl Lease {
    /// One that its holder knows of without a grant.
    const fn known(session: SessionId, kind: Kind) -> Self {
        Self { session, kind, sent: Some(kind), grant: 0, flushing: false, was_sent: true }
    }
}

#[derive(Clone, Debug, Default)]
struct Node {
    /// Any number of read leases or of range leases, or one write lease for the whole inode.
    leases: LeaseSet,
    /// Claims that wait or last.
    claims: ClaimQueue,
}

impl Node {
    fn is_unused(&self) -> bool {
        self.leases.is_empty() && self.claims.is_empty()
    }
}

#[derive(Clone, Debug)]
struct Claim {
    session: SessionId,
    intent: Intent,
    inos: Vec<InodeNo>,
    /// Of a `Share`, and an empty one of [`LeaseTable::see_rights`].
    ranges: Option<RangeRequest>,
}

/// A lease that a session reclaims.
pub struct Asserted {
    pub ino: InodeNo,
    pub kind: Kind,
    /// Of a range lease.
    pub ranges: Option<Ranges>,
}

#[derive(Clone, Debug, Default)]
struct Holder {
    notes: LeaseHints,
    inos: BTreeSet<InodeNo>,
}

#[derive(Clone, Copy, Debug)]
struct Recalled {
    keep: Option<Kind>,
    /// The holder may keep a range lease on other bytes.
    needed: Option<ByteRange>,
    /// The time of the recall, or of the holder's last progress on it.
    since: Duration,
}

/// The last changes of the inodes that share a stamp.
#[derive(Clone, Copy, Debug, Default)]
struct Stamp {
    by: Option<SessionId>,
    last: u64,
    /// The last one by another session than `by`.
    before: u64,
}

/// All leases and claims. A pure state machine: the caller carries out [`LeaseTable::take_actions`].
#[derive(Clone, Debug)]
pub struct LeaseTable {
    nodes: HashMap<InodeNo, Node>,
    ranges: ranges::RangeTable,
    holders: BTreeMap<SessionId, Holder>,
    claims: BTreeMap<ClaimId, Claim>,
    /// The claims that have not passed, and their inodes.
    waiting: BTreeSet<(SessionId, ClaimId)>,
    contended: BTreeSet<InodeNo>,
    recalled: BTreeMap<(SessionId, InodeNo), Recalled>,
    /// Sessions from before the election that have not reclaimed their leases.
    unclaimed: BTreeMap<SessionId, LeaseHints>,
    /// The position of the scan for unused hints.
    look: Option<HintScan>,
    stamps: Vec<Stamp>,
    changes: u64,
    next_claim: u64,
    next_grant: u64,
    total: usize,
    limit: usize,
    actions: Actions,
    /// Write leases are granted only to claims.
    pub pauses_write_grants: bool,
    /// How often a claim was tried on an inode.
    #[cfg(test)]
    tries: usize,
}

impl LeaseTable {
    /// An empty table that grants at most `limit` leases at a time. `unclaimed`: the sessions from before the
    /// election.
    #[must_use]
    pub fn new(limit: usize, unclaimed: impl IntoIterator<Item = (SessionId, LeaseHints)>) -> Self {
        let no_grace = defect::has(Defect::NoGrace);
        let silent = |notes: &LeaseHints| no_grace || notes.is_empty();
        Self {
            nodes: HashMap::new(),
            ranges: ranges::RangeTable::default(),
            holders: BTreeMap::new(),
            claims: BTreeMap::new(),
            waiting: BTreeSet::new(),
            contended: BTreeSet::new(),
            recalled: BTreeMap::new(),
            unclaimed: unclaimed.into_iter().filter(|(_, notes)| !silent(notes)).collect(),
            look: None,
            stamps: vec![Stamp::default(); STAMPS],
            changes: 0,
            next_claim: 1,
            next_grant: 1,
            total: 0,
            limit,
            actions: Actions::default(),
            pauses_write_grants: false,
            #[cfg(test)]
            tries: 0,
        }
    }

    /// Takes the actions that have accumulated since the last call.
    #[must_use]
    pub fn take_actions(&mut self) -> Actions {
        std::mem::take(&mut self.actions)
    }

    /// The current clock. The caller takes it before reading the state.
    #[must_use]
    pub fn clock(&self) -> Clock {
        Clock(self.changes)
    }

    /// The session with a write lease for the whole inode.
    #[must_use]
    pub fn writer(&self, ino: InodeNo) -> Option<SessionId> {
        let lease = self.nodes.get(&ino)?.leases.first()?;
        (lease.kind == Kind::Write && self.ranges.of(lease.session, ino).is_none()).then_some(lease.session)
    }

    /// Whether an inode is hidden until a seal decides its contents, which takes as long as chunk daemons are
    /// away.
    #[must_use]
    pub fn awaits_sealing(&self, ino: InodeNo) -> bool {
        self.writer(ino) == Some(SEALING)
    }

    /// What a session holds on an inode.
    #[must_use]
    pub fn held(&self, session: SessionId, ino: InodeNo) -> Option<Kind> {
        self.lease(session, ino).map(|lease| lease.kind)
    }

    /// Whether more than `most` other sessions have claims on an inode.
    #[must_use]
    pub fn has_more_contenders(&self, session: SessionId, ino: InodeNo, most: usize) -> bool {
        let Some(node) = self.nodes.get(&ino) else { return false };
        let claimants = [Stage::Waiting, Stage::Passed].map(|stage| node.claims.sessions(stage, |_| true));

        let mut others = BTreeSet::new();
        claimants
            .into_iter()
            .flatten()
            .any(|other| other != session && others.insert(other) && others.len() > most)
    }

    /// Whether a session is waiting for an inode's write lease.
    #[must_use]
    pub fn has_waiting_writer(&self, ino: InodeNo) -> bool {
        let takes_write = |intent: Intent| intent.takes() == Some(Kind::Write);
        self.nodes
            .get(&ino)
            .is_some_and(|node| node.claims.sessions(Stage::Waiting, takes_write).next().is_some())
    }

    /// How many leases a session holds.
    #[must_use]
    pub fn count(&self, session: SessionId) -> usize {
        self.holders.get(&session).map_or(0, |holder| holder.inos.len())
    }

    /// The inodes on which a session holds leases, in ascending order.
    pub(crate) fn of(&self, session: SessionId) -> impl Iterator<Item = InodeNo> {
        self.holders.get(&session).into_iter().flat_map(|holder| holder.inos.iter().copied())
    }

    /// How many leases there are.
    #[must_use]
    pub fn total(&self) -> usize {
        self.total
    }

    /// Whether the table is too full for a new lease on this inode, even for a `Take`, which may exceed the
    /// limit by a tenth.
    #[must_use]
    pub fn is_full(&self, session: SessionId, ino: InodeNo) -> bool {
        self.total >= self.limit + self.limit / CROWDED.1 && self.held(session, ino).is_none()
    }

    /// When the table is nearly full: how many leases each session must return, in proportion to its count,
    /// so that every session can still get some.
    #[must_use]
    pub fn surplus(&self) -> Vec<(SessionId, usize)> {
        if self.total <= self.limit / CROWDED.1 * CROWDED.0 {
            return Vec::new();
        }
        let share = |(session, holder): (&SessionId, &Holder)| (*session, holder.inos.len() / CROWDED.1);
        self.holders.iter().map(share).filter(|(_, count)| *count > 0).collect()
    }

    // ---- sessions ----

    /// Registers a session that takes leases, or reclaims its leases after a lost stream or an election.
    /// Leases that it does not list end. Leases that it lists without right are recalled.
    pub fn assert_leases(&mut self, session: SessionId, held: Vec<Asserted>, now: Duration) {
        let notes = self.unclaimed.remove(&session);
        let new_here = notes.is_some();
        let holder = self.holders.entry(session);
        let holder = holder
            .or_insert_with(|| Holder { notes: notes.clone().unwrap_or_default(), ..Holder::default() });
        let mut before = std::mem::take(&mut holder.inos);
        let mut lowered = Vec::new();

        for Asserted { ino, kind, ranges } in held {
            let known = self.held(session, ino);
            let is_allowed = match (&ranges, known) {
                (None, Some(_)) => self.ranges.of(session, ino).is_none(),
                (None, None) => new_here && self.is_assertable(session, ino, kind),
                (Some(ranges), Some(known)) => known == Kind::Write && self.may_keep(session, ino, ranges),
                (Some(ranges), None) => new_here && self.are_assertable(session, ino, ranges),
            };
            let kind = match known {
                _ if !is_allowed => None,
                Some(known) => before.remove(&ino).then_some(known.min(kind)),
                None => Some(kind),
            };
            let Some(kind) = kind else {
                self.actions.recalls.push(Recall { session, ino, grant: 0, keep: None });
                continue;
            };

            self.put(Lease::known(session, kind), ino);
            if known > Some(kind) || ranges.is_some() {
                lowered.push(ino);
            }
            // Without room, a known lease stays as large as it is.
            if let Some(ranges) =
                ranges.filter(|it| known.is_none() || self.ranges.has_room(session, ino, it))
            {
                self.ranges.set(session, ino, ranges);
            }
            self.recall_again(session, ino, kind, now);
        }

        for ino in &before {
            self.drop_lease(session, *ino);
        }
        for ino in before.into_iter().chain(lowered) {
            self.settle(ino, now);
        }
        if let Some(notes) = notes {
            self.settle_hinted(session, &notes, now);
        }
    }

    /// Repeats a pending recall after the holder has reclaimed `kind`, unless that already satisfies the
    /// recall.
    fn recall_again(&mut self, session: SessionId, ino: InodeNo, kind: Kind, now: Duration) {
        let Some(recalled) = self.recalled.get_mut(&(session, ino)) else { return };
        if recalled.keep >= Some(kind) {
            self.recalled.remove(&(session, ino));
            return;
        }
        recalled.since = now;
        let recall = Recall { session, ino, grant: 0, keep: recalled.keep };
        self.actions.recalls.push(recall);
    }

    /// Ends the leases and waiting claims of a session that has ended or takes no leases. Changes that have
    /// passed last until they end, because they may still be applied.
    pub fn end_session(&mut self, session: SessionId, now: Duration) {
        self.end_waiting(session, now);
        let inos = self.holders.remove(&session).map(|holder| holder.inos).unwrap_or_default();
        for ino in &inos {
            self.drop_lease(session, *ino);
        }
        for ino in inos {
            self.settle(ino, now);
        }
        if let Some(notes) = self.unclaimed.remove(&session) {
            self.settle_hinted(session, &notes, now);
        }
    }

    /// Hides inodes until [`LeaseTable::decided`], because an ending or ended session has prepared commits
    /// for them.
    pub fn undecided(&mut self, inos: &[InodeNo]) {
        self.holders.entry(SEALING).or_default();
        for ino in inos {
            self.put(Lease::known(SEALING, Kind::Write), *ino);
        }
    }

    /// Reveals inodes whose contents a seal has decided.
    pub fn decided(&mut self, inos: &[InodeNo], now: Duration) {
        let (change, _) = self.claim(SEALING, Intent::Change, inos.to_vec(), now);
        self.end(change, now);
        for ino in inos {
            self.forget(SEALING, *ino, now);
        }
    }

    /// Cancels the waiting claims of a session.
    pub fn end_waiting(&mut self, session: SessionId, now: Duration) {
        let waiting: Vec<ClaimId> = self.waiting_of(session).map(|(id, _)| id).collect();
        for id in waiting {
            self.end(id, now);
        }
    }

    /// The waiting claims of a session.
    fn waiting_of(&self, session: SessionId) -> impl Iterator<Item = (ClaimId, &Claim)> {
        let waiting = self.waiting.range(ClaimId::all_of(session));
        waiting.filter_map(|(_, id)| Some((*id, self.claims.get(id)?)))
    }

    /// Whether a claim has not ended.
    #[must_use]
    pub fn is_claim(&self, id: ClaimId) -> bool {
        self.claims.contains_key(&id)
    }

    /// Whether another session, or any under a range lease, may buffer changes of an inode, so that the state
    /// may be stale.
    #[must_use]
    pub fn is_hidden(&self, session: SessionId, ino: InodeNo) -> bool {
        self.hides_rights(session, ino) || self.range_holders(ino).next().is_some()
    }

    /// Whether another session may buffer more than data: changes of an inode's permissions or locks.
    #[must_use]
    pub fn hides_rights(&self, session: SessionId, ino: InodeNo) -> bool {
        self.writer(ino).is_some_and(|writer| writer != session)
            || self.unreclaimed_conflict(session, Intent::See, ino).is_some()
    }

    /// Whether another session may have changed an inode since then.
    #[must_use]
    pub fn has_changed(&self, session: SessionId, ino: InodeNo, since: Clock) -> bool {
        let stamp = self.stamps[stamp_of(ino)];
        let changed = if stamp.by == Some(session) { stamp.before } else { stamp.last };
        changed > since.0
    }

    /// Sessions that have made no progress on a recall since `before`. A session whose change of the inode is
    /// on its way into the log counts as making progress, however long the log takes.
    #[must_use]
    pub fn overdue(&self, before: Duration) -> BTreeSet<SessionId> {
        self.stalled_recalls(before).into_iter().map(|(session, ..)| session).collect()
    }

    /// The recalls that make sessions overdue, each with the time of its last progress.
    pub(crate) fn stalled_recalls(&self, before: Duration) -> Vec<(SessionId, InodeNo, Duration)> {
        let all = self.recalled.iter().map(|((session, ino), recalled)| (*session, *ino, recalled.since));
        all.filter(|(session, ino, since)| *since < before && !self.is_changing(*session, *ino)).collect()
    }

    /// Whether a change of an inode by a session has been proposed and not been applied yet.
    fn is_changing(&self, session: SessionId, ino: InodeNo) -> bool {
        let Some(node) = self.nodes.get(&ino) else { return false };
        node.claims.sessions(Stage::Passed, Intent::is_change).any(|other| other == session)
    }

    /// Ends leases that were recalled before `before` and never sent to their holders: the responses that
    /// carried them are lost.
    pub fn end_undelivered(&mut self, before: Duration, now: Duration) {
        let late = self.recalled.iter().filter(|(_, recalled)| recalled.since < before).map(|(of, _)| *of);
        for (session, ino) in late.collect::<Vec<_>>() {
            if self.lease(session, ino).is_some_and(|lease| !lease.was_sent) {
                self.forget(session, ino, now);
            }
        }
    }

    /// Records progress on a recall: the holder is committing its buffered writes to the inode, or has
    /// changed it.
    pub fn progress(&mut self, session: SessionId, ino: InodeNo, now: Duration) {
        if let Some(recalled) = self.recalled.get_mut(&(session, ino)) {
            recalled.since = now;
        }
    }

    // ---- leases ----

    /// Grants a lease if nothing conflicts and no other session has changed the inode since `seen`. The
    /// caller sends it with the response that it read then. False: the response must not be cached, or the
    /// session holds the lease already.
    #[must_use]
    pub fn grant(&mut self, session: SessionId, ino: InodeNo, kind: Kind, seen: Clock) -> bool {
        if !self.holders.contains_key(&session) || self.recalled.contains_key(&(session, ino)) {
            return false;
        }

        let held = self.held(session, ino);
        let is_forbidden =
            !ino.is_leasable() || (kind == Kind::Write && (self.pauses_write_grants || !ino.is_live()));
        let exceeds_limit = held.is_none() && self.total >= self.limit;
        let is_free = || self.is_free(session, ino, kind) || defect::has(Defect::GrantedTwice);
        if held >= Some(kind)
            || is_forbidden
            || self.has_changed(session, ino, seen)
            || exceeds_limit
            || !is_free()
            || !self.is_hinted(session, ino, kind)
        {
            return false;
        }

        self.give(session, ino, kind);
        true
    }

    /// Grants the write lease on an inode that a session is about to create under a reserved number. No other
    /// session can know of the inode yet.
    pub fn grant_for_create(&mut self, session: SessionId, ino: InodeNo) {
        let known = self.nodes.get(&ino).is_some_and(|node| !node.leases.is_empty());
        if self.holders.contains_key(&session) && !known {
            self.put(Lease::known(session, Kind::Write), ino);
        }
    }

    /// Marks grants as sent, just before their responses go out. Returns the grant number and the leases that
    /// still hold: those that ended meanwhile are left out.
    pub fn sent(&mut self, session: SessionId, inos: &[InodeNo]) -> (u64, Vec<(InodeNo, Kind)>) {
        let number = self.next_grant;
        self.next_grant += 1;
        let mut grants = Vec::with_capacity(inos.len());
        for ino in inos {
            let Some(lease) = lease_mut(&mut self.nodes, session, *ino) else { continue };
            if lease.sent >= Some(lease.kind) {
                continue;
            }
            lease.sent = Some(lease.kind);
            lease.was_sent = true;
            lease.grant = number;
            grants.push((*ino, lease.kind));
            if let Some(recalled) = self.recalled.get(&(session, *ino)) {
                self.actions.recalls.push(Recall { session, ino: *ino, grant: number, keep: recalled.keep });
            }
        }

        (number, grants)
    }

    /// Ends a lease without a recall. Both sides know that it has ended: the inode lost its last name and is
    /// not open.
    pub fn forget(&mut self, session: SessionId, ino: InodeNo, now: Duration) {
        if self.lease(session, ino).is_some() {
            self.end_lease(session, ino);
            self.settle(ino, now);
        }
    }

    fn end_lease(&mut self, session: SessionId, ino: InodeNo) {
        self.drop_lease(session, ino);
        if let Some(holder) = self.holders.get_mut(&session) {
            holder.inos.remove(&ino);
        }
    }

    /// Handles the return of the lease with this grant number, down to `keep`. A later grant that the session
    /// has not seen yet is unaffected.
    pub fn returned(
        &mut self,
        session: SessionId,
        ino: InodeNo,
        grant: u64,
        keep: Option<Kind>,
        now: Duration,
    ) {
        let Some(lease) = lease_mut(&mut self.nodes, session, ino) else { return };
        if lease.grant != grant || lease.sent.is_none() {
            return;
        }

        let kind = lease.kind;
        match keep.filter(|_| self.ranges.of(session, ino).is_none()) {
            Some(keep) => {
                lease.kind = lease.kind.min(keep);
                lease.sent = Some(lease.kind);
                if self.recalled.get(&(session, ino)).is_some_and(|recalled| recalled.keep >= Some(keep)) {
                    self.recalled.remove(&(session, ino));
                }
                self.wake_for_lease(session, ino);
            }
            None => self.end_lease(session, ino),
        }

        self.settle_after(kind, ino, now);
    }

    /// Retries the waiting claims after a holder has yielded, unless that cannot have helped any.
    fn settle_after(&mut self, yielded: Kind, ino: InodeNo, now: Duration) {
        let is_crowded = self.nodes.get(&ino).is_some_and(|node| node.leases.is_crowded());
        if yielded == Kind::Write || !is_crowded {
            self.settle(ino, now);
        }
    }

    /// Records that a session is flushing before it returns a recalled lease. Sessions that flush one inode
    /// do not wait for each other: they cache nothing that another's commit could make stale.
    pub fn flushing(&mut self, session: SessionId, ino: InodeNo, grant: u64, now: Duration) {
        let Some(&lease) = self.lease(session, ino) else { return };
        if lease.grant == grant && lease.sent.is_some() {
            self.put(Lease { flushing: true, ..lease }, ino);
            self.settle_after(lease.kind, ino, now);
        }
    }

    /// Whether a session could be given a lease at once.
    fn is_free(&self, session: SessionId, ino: InodeNo, kind: Kind) -> bool {
        self.unreclaimed_conflict(session, Intent::Take(kind), ino).is_none()
            && self.others_allow(session, ino, kind, &[Stage::Waiting, Stage::Passed])
    }

    /// Whether a session may have been given a lease before the election: nothing in this term contradicts
    /// it.
    fn is_assertable(&self, session: SessionId, ino: InodeNo, kind: Kind) -> bool {
        self.others_allow(session, ino, kind, &[Stage::Passed])
    }

    /// Whether a lease for a session is compatible with other sessions' leases, and with their claims in
    /// these stages.
    fn others_allow(&self, session: SessionId, ino: InodeNo, kind: Kind, stages: &[Stage]) -> bool {
        let Some(node) = self.nodes.get(&ino) else { return true };
        let bars = |lease: &Lease| lease.session != session && Intent::Take(kind).conflicts_with(lease.kind);
        let refuses = |intent: Intent| !intent.allows_grant(kind);
        let mut claimants = stages.iter().flat_map(|stage| node.claims.sessions(*stage, refuses));
        !node.leases.sample(Intent::Take(kind)).any(bars) && claimants.all(|other| other == session)
    }

    fn lease(&self, session: SessionId, ino: InodeNo) -> Option<&Lease> {
        self.nodes.get(&ino)?.leases.get(session)
    }

    /// Grants a lease, which has yet to be sent.
    fn give(&mut self, session: SessionId, ino: InodeNo, kind: Kind) {
        let unsent = Lease { sent: None, was_sent: false, ..Lease::known(session, kind) };
        let before = self.lease(session, ino).copied().unwrap_or(unsent);
        self.put(Lease { kind, flushing: false, ..before }, ino);
    }

    fn put(&mut self, lease: Lease, ino: InodeNo) {
        if let Some(look) = &mut self.look {
            look.saw(lease.session, lease.kind, ino);
        }

        let node = self.nodes.entry(ino).or_default();
        self.total += usize::from(node.leases.put(lease));

        if let Some(holder) = self.holders.get_mut(&lease.session) {
            holder.inos.insert(ino);
        }
        self.wake_for_lease(lease.session, ino);
    }

    fn drop_lease(&mut self, session: SessionId, ino: InodeNo) {
        self.recalled.remove(&(session, ino));
        self.ranges.remove(session, ino);
        self.wake_for_lease(session, ino);

        let Some(node) = self.nodes.get_mut(&ino) else { return };
        self.total -= usize::from(node.leases.remove(session));
        if node.is_unused() {
            self.nodes.remove(&ino);
        }
    }
}

fn lease_mut(nodes: &mut HashMap<InodeNo, Node>, session: SessionId, ino: InodeNo) -> Option<&mut Lease> {
    nodes.get_mut(&ino)?.leases.get_mut(session)
}

fn stamp_of(ino: InodeNo) -> usize {
    usize::try_from(ino.get() % STAMPS as u64).expect("below STAMPS")
}
