//! The lease table: which session may cache which inode, and how other operations get past the holders.
//!
//! A read *lease* lets a session answer from its cache of an inode. A write lease also lets it buffer its writes for a while. Any
//! other use of the inode makes a *claim*. A claim passes when no lease of another session conflicts with it; conflicting leases
//! are recalled.
//!
//! | claim | passes when others hold | while it waits or lasts, others get |
//! |---|---|---|
//! | `Change`: a command is proposed and applied; lasts until [`LeaseTable::end`] | nothing | no lease |
//! | `Names`: the same, when only names change or an orphan is freed | only what a pending seal decides | no lease |
//! | `See`: a query that buffered writes would falsify; if it had to wait, it lasts until [`LeaseTable::end`] | no write lease | no write lease |
//! | `Take(Read)` | no write lease | no lease that it would have to wait for |
//! | `Take(Write)` | nothing | no lease |
//!
//! ```text
//!            granted              reply sent              somebody claims             returned
//!  nobody ──────────▶ held, unsent ─────────▶ held, sent ─────────────────▶ recalled ─────────▶ nobody,
//!                          └── claimed meanwhile: recalled as soon as it is sent ──┘            or less
//! ```
//!
//! Claims on one inode pass in order of arrival, with these exceptions. `Change` and `Names` pass together, as do several
//! `Take(Read)`, and all claims of one session. `See` waits for no claim, and only `Take(Write)` waits for it.
//!
//! No claim waits for a later one. A lease holder never waits for the claims that recall its lease, since the flush before the
//! return is a `Change` too. So claims cannot deadlock. Nor do they starve: a query that waited for one writer is answered before
//! the next writer begins, and that writer waits only for the queries that arrived during the first one's lease.
//!
//! A response may be cached only if the inode has not changed since it was read. The caller takes [`LeaseTable::clock`] before it
//! reads the state, and [`LeaseTable::grant`] refuses if a change of the inode has ended since or is in progress.
//!
//! After an election only the holders know their leases. A session that has not reclaimed yet blocks every claim on the inodes
//! that its lease hints cover ([`crate::state::lease_hints`]), and no other.

mod hints;
#[cfg(test)]
mod tests;
mod unused_hints;

use crate::state::lease_hints::bucket_of;
use dfs_env::defect::{self, Defect};
use dfs_proto::{InodeNo, SessionId};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;
use unused_hints::Look;

pub use hints::LeaseHints;

/// Counters of ended changes; inodes that share one only lose a chance to be cached.
const STAMPS: usize = 4096;
/// Beyond nine tenths of the limit a tenth of all leases is asked back.
const CROWDED: (usize, usize) = (9, 10);
/// Memory that one lease takes, in bytes, where every inode has one holder: the most that `tests::size` computes.
pub const BYTES_PER_LEASE: usize = 160;

/// Holds the write leases on inodes that nobody may look at before sealing has decided what they are.
const SEALING: SessionId = SessionId(u64::MAX);

/// What a lease allows; each allows what those before it do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub enum Kind {
    Read,
    Write,
}

/// Why somebody needs an inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub enum What {
    Change,
    /// A change of names, or the end of what has none: it does not wait for sealing.
    Names,
    See,
    Take(Kind),
}

impl What {
    /// Whether a command is proposed and applied.
    fn is_change(self) -> bool {
        matches!(self, Self::Change | Self::Names)
    }

    /// Whether a lease of another session is in the way.
    fn is_barred_by(self, lease: Kind) -> bool {
        match self {
            Self::Change | Self::Names | Self::Take(Kind::Write) => true,
            Self::See | Self::Take(Kind::Read) => lease == Kind::Write,
        }
    }

    /// What a holder may keep of a lease that is in the way.
    fn leaves(self) -> Option<Kind> {
        match self {
            Self::Change | Self::Names | Self::Take(Kind::Write) => None,
            Self::See | Self::Take(Kind::Read) => Some(Kind::Read),
        }
    }

    /// Whether this waits for an `earlier` claim of another session.
    fn yields_to(self, earlier: Self) -> bool {
        match (self, earlier) {
            (Self::See, _)
            | (Self::Change | Self::Names | Self::Take(Kind::Read), Self::See)
            | (Self::Change | Self::Names, Self::Change | Self::Names)
            | (Self::Take(Kind::Read), Self::Take(Kind::Read)) => false,
            (Self::Change | Self::Names | Self::Take(_), _) => true,
        }
    }

    /// Whether leases of this kind are given to others while the claim is there.
    fn lets_others_take(self, kind: Kind) -> bool {
        match self {
            Self::Change | Self::Names | Self::Take(Kind::Write) => false,
            Self::See | Self::Take(Kind::Read) => kind == Kind::Read,
        }
    }
}

/// Names a claim.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct ClaimId(u64);

/// A moment in the order of changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Clock(u64);

impl Clock {
    /// As an answer tells of it.
    #[must_use]
    pub fn to_proto(self) -> u64 {
        self.0 + 1
    }
}

/// A holder is to give a lease back, down to `keep`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct Recall {
    pub session: SessionId,
    pub ino: InodeNo,
    /// The number under which it was given.
    pub grant: u64,
    pub keep: Option<Kind>,
}

/// What follows from events, to be carried out in this order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Actions {
    /// Claims that have passed. A `Take` has ended and holds its lease, to be sent with the answer; others last.
    pub passed: Vec<ClaimId>,
    pub recalls: Vec<Recall>,
    /// Buckets that the log has to note before leases in them can be given.
    pub notes: Vec<(SessionId, Kind, u32)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Lease {
    session: SessionId,
    kind: Kind,
    /// What its holder was told of.
    sent: Option<Kind>,
    /// The number of the last grant that was sent; 0: it was asserted.
    grant: u64,
    /// Its holder believes nothing any more, and commits what is left.
    flushing: bool,
}

#[derive(Clone, Debug, Default)]
struct Node {
    /// Any number of read leases, or one write lease.
    leases: Vec<Lease>,
    /// Claims that wait or last, in order of arrival.
    claims: Vec<ClaimId>,
}

#[derive(Clone, Debug)]
struct Claim {
    session: SessionId,
    what: What,
    inos: Vec<InodeNo>,
}

#[derive(Clone, Debug, Default)]
struct Holder {
    notes: LeaseHints,
    inos: BTreeSet<InodeNo>,
}

#[derive(Clone, Copy, Debug)]
struct Recalled {
    keep: Option<Kind>,
    /// When it was asked for, or when the holder was last seen to be at it.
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
    holders: BTreeMap<SessionId, Holder>,
    claims: BTreeMap<ClaimId, Claim>,
    /// Those of them that have not passed: few, while a client alone makes thousands of changes.
    waiting: BTreeSet<ClaimId>,
    recalled: BTreeMap<(SessionId, InodeNo), Recalled>,
    /// Sessions of before the election that have not said what they hold.
    unclaimed: BTreeMap<SessionId, LeaseHints>,
    /// Whose leases are being looked through for notes that the log need not keep.
    look: Option<Look>,
    stamps: Vec<Stamp>,
    changes: u64,
    next_claim: u64,
    next_grant: u64,
    total: usize,
    limit: usize,
    actions: Actions,
}

impl LeaseTable {
    /// No leases; at most `limit` are given at a time. `unclaimed`: the sessions of before the election.
    #[must_use]
    pub fn new(limit: usize, unclaimed: impl IntoIterator<Item = (SessionId, LeaseHints)>) -> Self {
        let no_grace = defect::has(Defect::NoGrace);
        let silent = |notes: &LeaseHints| no_grace || notes.is_empty();
        Self {
            nodes: HashMap::new(),
            holders: BTreeMap::new(),
            claims: BTreeMap::new(),
            waiting: BTreeSet::new(),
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
        }
    }

    /// What is to be done since the last call.
    #[must_use]
    pub fn take_actions(&mut self) -> Actions {
        std::mem::take(&mut self.actions)
    }

    /// To be taken before the state is looked at.
    #[must_use]
    pub fn clock(&self) -> Clock {
        Clock(self.changes)
    }

    /// The session that buffers changes of an inode.
    #[must_use]
    pub fn writer(&self, ino: InodeNo) -> Option<SessionId> {
        let lease = self.nodes.get(&ino)?.leases.first()?;
        (lease.kind == Kind::Write).then_some(lease.session)
    }

    /// Whether nobody sees an inode before sealing has decided what it is, which takes as long as chunk daemons are away.
    #[must_use]
    pub fn awaits_sealing(&self, ino: InodeNo) -> bool {
        self.writer(ino) == Some(SEALING)
    }

    /// What a session holds on an inode.
    #[must_use]
    pub fn held(&self, session: SessionId, ino: InodeNo) -> Option<Kind> {
        self.lease(session, ino).map(|lease| lease.kind)
    }

    /// How many leases a session holds.
    #[must_use]
    pub fn count(&self, session: SessionId) -> usize {
        self.holders.get(&session).map_or(0, |holder| holder.inos.len())
    }

    /// How many leases there are.
    #[must_use]
    pub fn total(&self) -> usize {
        self.total
    }

    /// Whether a session can be given no lease on one inode more, not even one that it waits for: these have a tenth more.
    #[must_use]
    pub fn is_full(&self, session: SessionId, ino: InodeNo) -> bool {
        self.total >= self.limit + self.limit / CROWDED.1 && self.held(session, ino).is_none()
    }

    /// When nearly all leases that there may be are given: how many each session is to give back, in proportion, so that
    /// nobody has to do without.
    #[must_use]
    pub fn surplus(&self) -> Vec<(SessionId, usize)> {
        if self.total <= self.limit / CROWDED.1 * CROWDED.0 {
            return Vec::new();
        }
        let share = |(session, holder): (&SessionId, &Holder)| (*session, holder.inos.len() / CROWDED.1);
        self.holders.iter().map(share).filter(|(_, count)| *count > 0).collect()
    }

    // ---- sessions ----

    /// A session takes leases, or says again after a lost stream or an election which ones it holds: those it does not name
    /// it has none of. What it names without right it is told to drop.
    pub fn assert_session(
        &mut self,
        session: SessionId,
        held: impl IntoIterator<Item = (InodeNo, Kind)>,
        now: Duration,
    ) {
        let notes = self.unclaimed.remove(&session);
        let new_here = notes.is_some();
        let holder = self.holders.entry(session);
        let holder = holder
            .or_insert_with(|| Holder { notes: notes.clone().unwrap_or_default(), ..Holder::default() });
        let mut before = std::mem::take(&mut holder.inos);
        let mut lowered = Vec::new();
        for (ino, kind) in held {
            let known = self.held(session, ino);
            let kind = match known {
                Some(known) => Some(known.min(kind)).filter(|_| before.remove(&ino)),
                None => Some(kind).filter(|kind| new_here && self.is_assertable(session, ino, *kind)),
            };
            let Some(kind) = kind else {
                self.actions.recalls.push(Recall { session, ino, grant: 0, keep: None });
                continue;
            };
            self.put(Lease { session, kind, sent: Some(kind), grant: 0, flushing: false }, ino);
            if known > Some(kind) {
                lowered.push(ino);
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
            self.settle_noted(&notes, now);
        }
    }

    /// A holder has said that it holds `kind`: it is asked for the lease again unless that is little enough.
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

    /// The session is gone, or takes no leases, with its leases and claims that wait. Changes that have passed last until they end: they may
    /// still be applied.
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
            self.settle_noted(&notes, now);
        }
    }

    /// A session that is about to end, or has long ended, has prepared commits for these: nobody sees them before [`LeaseTable::decided`].
    pub fn undecided(&mut self, inos: &[InodeNo]) {
        self.holders.entry(SEALING).or_default();
        for ino in inos {
            let kind = Kind::Write;
            self.put(Lease { session: SEALING, kind, sent: Some(kind), grant: 0, flushing: false }, *ino);
        }
    }

    /// Sealing has decided what they are.
    pub fn decided(&mut self, inos: &[InodeNo], now: Duration) {
        let (change, _) = self.claim(SEALING, What::Change, inos.to_vec(), now);
        self.end(change, now);
        for ino in inos {
            self.forget(SEALING, *ino, now);
        }
    }

    /// The claims of a session that wait are given up.
    pub fn end_waiting(&mut self, session: SessionId, now: Duration) {
        let waiting: Vec<ClaimId> = self.waiting_of(session).map(|(id, _)| id).collect();
        for id in waiting {
            self.end(id, now);
        }
    }

    /// The claims of a session that wait.
    fn waiting_of(&self, session: SessionId) -> impl Iterator<Item = (ClaimId, &Claim)> {
        let waiting = self.waiting.iter().filter_map(|id| Some((*id, self.claims.get(id)?)));
        waiting.filter(move |(_, claim)| claim.session == session)
    }

    /// Whether a claim has not ended.
    #[must_use]
    pub fn is_claim(&self, id: ClaimId) -> bool {
        self.claims.contains_key(&id)
    }

    /// Whether another session may buffer changes of an inode: what the state says of it may be old.
    #[must_use]
    pub fn is_hidden(&self, session: SessionId, ino: InodeNo) -> bool {
        self.writer(ino).is_some_and(|writer| writer != session)
            || self.unclaimed_bar(session, What::See, ino)
    }

    /// Whether another session may have changed an inode since then.
    #[must_use]
    pub fn has_changed(&self, session: SessionId, ino: InodeNo, since: Clock) -> bool {
        let stamp = self.stamps[stamp_of(ino)];
        let changed = if stamp.by == Some(session) { stamp.before } else { stamp.last };
        changed > since.0
    }

    /// Sessions that were asked to give a lease back before `before` and were not seen to be at it since. Whose change of the inode is on
    /// its way into the log is at it, however long the log takes.
    #[must_use]
    pub fn overdue(&self, before: Duration) -> BTreeSet<SessionId> {
        let late = self.recalled.iter().filter(|(_, recalled)| recalled.since < before);
        let late = late.map(|(of, _)| *of).filter(|(session, ino)| !self.is_changing(*session, *ino));
        late.map(|(session, _)| session).collect()
    }

    /// Whether a change of an inode by a session has been proposed and not been applied yet.
    fn is_changing(&self, session: SessionId, ino: InodeNo) -> bool {
        let Some(node) = self.nodes.get(&ino) else { return false };
        let is_its_change = |claim: &Claim| claim.session == session && claim.what.is_change();
        let passed = |id: &ClaimId| !self.waiting.contains(id);
        node.claims.iter().any(|id| passed(id) && self.claims.get(id).is_some_and(is_its_change))
    }

    /// Leases that somebody waits for since before `before`, and that their holders were never told of, end: the answers that
    /// were to tell of them are lost.
    pub fn end_untold(&mut self, before: Duration, now: Duration) {
        let late = self.recalled.iter().filter(|(_, recalled)| recalled.since < before).map(|(of, _)| *of);
        for (session, ino) in late.collect::<Vec<_>>() {
            if self.lease(session, ino).is_some_and(|lease| lease.sent.is_none()) {
                self.forget(session, ino, now);
            }
        }
    }

    /// A holder commits what it buffered of an inode, or has changed it: a recall of it goes on well.
    pub fn progress(&mut self, session: SessionId, ino: InodeNo, now: Duration) {
        if let Some(recalled) = self.recalled.get_mut(&(session, ino)) {
            recalled.since = now;
        }
    }

    // ---- leases ----

    /// Gives a lease if nothing is in the way and nobody has changed the inode since `seen`; it is to be sent with the answer
    /// that was looked up then. False: what the answer says must not be cached, or the session holds the lease already.
    #[must_use]
    pub fn grant(&mut self, session: SessionId, ino: InodeNo, kind: Kind, seen: Clock) -> bool {
        if !self.holders.contains_key(&session) || self.recalled.contains_key(&(session, ino)) {
            return false;
        }
        let held = self.held(session, ino);
        if held >= Some(kind)
            || self.has_changed(session, ino, seen)
            || (held.is_none() && self.total >= self.limit)
            || !(self.is_free(session, ino, kind) || defect::has(Defect::GrantedTwice))
            || !self.is_noted(session, ino, kind)
        {
            return false;
        }
        self.give(session, ino, kind);
        true
    }

    /// A session is about to make an inode under a number of its own: it holds the write lease from before it is there, as nobody
    /// else can know of it.
    pub fn born(&mut self, session: SessionId, ino: InodeNo) {
        let known = self.nodes.get(&ino).is_some_and(|node| !node.leases.is_empty());
        if self.holders.contains_key(&session) && !known {
            let kind = Kind::Write;
            self.put(Lease { session, kind, sent: Some(kind), grant: 0, flushing: false }, ino);
        }
    }

    /// The answers that carry these grants are about to be sent. Says which of them hold, and under which number: leases
    /// that ended meanwhile are left out.
    pub fn sent(&mut self, session: SessionId, inos: &[InodeNo]) -> (u64, Vec<(InodeNo, Kind)>) {
        let number = self.next_grant;
        self.next_grant += 1;
        let mut grants = Vec::with_capacity(inos.len());
        for ino in inos {
            let Some(lease) = lease_mut(&mut self.nodes, session, *ino) else { continue };
            if lease.sent >= Some(lease.kind) {
                continue;
            }
            (lease.sent, lease.grant) = (Some(lease.kind), number);
            grants.push((*ino, lease.kind));
            if let Some(recalled) = self.recalled.get(&(session, *ino)) {
                self.actions.recalls.push(Recall { session, ino: *ino, grant: number, keep: recalled.keep });
            }
        }
        (number, grants)
    }

    /// A session and the master know both that a lease has ended: the inode lost its last name, and nobody has it open.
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

    /// A session holds no more than `keep` of what it was given under this number. A later grant that it has not seen yet is
    /// not meant.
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
        match keep {
            Some(keep) => {
                lease.kind = lease.kind.min(keep);
                lease.sent = Some(lease.kind);
                if self.recalled.get(&(session, ino)).is_some_and(|recalled| recalled.keep >= Some(keep)) {
                    self.recalled.remove(&(session, ino));
                }
            }
            None => self.end_lease(session, ino),
        }
        self.settle(ino, now);
    }

    /// A session gives a lease back that is recalled, but commits something before. Those who do this on one inode do not wait
    /// for each other: they hold nothing that another one's commit could make old.
    pub fn flushing(&mut self, session: SessionId, ino: InodeNo, grant: u64, now: Duration) {
        let Some(lease) = lease_mut(&mut self.nodes, session, ino) else { return };
        if lease.grant == grant && lease.sent.is_some() {
            lease.flushing = true;
            self.settle(ino, now);
        }
    }

    // ---- claims ----

    /// Makes a claim. True: it has passed, and has ended if it is no change. Else it turns up in [`Actions::passed`].
    pub fn claim(
        &mut self,
        session: SessionId,
        what: What,
        mut inos: Vec<InodeNo>,
        now: Duration,
    ) -> (ClaimId, bool) {
        inos.sort_unstable();
        inos.dedup();
        let id = ClaimId(self.next_claim);
        self.next_claim += 1;
        for ino in &inos {
            self.nodes.entry(*ino).or_default().claims.push(id);
        }
        self.claims.insert(id, Claim { session, what, inos });
        self.waiting.insert(id);
        let passed = self.try_pass(id, now);
        if passed && what == What::See {
            // Whoever need not wait looks at once.
            self.remove(id);
        }
        (id, passed)
    }

    /// A change was applied, or will never be; a question is answered; a claim that waits is given up. One that has ended by
    /// itself is left alone.
    pub fn end(&mut self, id: ClaimId, now: Duration) {
        let passed = !self.waiting.contains(&id);
        let Some(claim) = self.remove(id) else { return };
        if claim.what.is_change() && passed {
            self.changes += 1;
            for ino in &claim.inos {
                self.progress(claim.session, *ino, now);
                let stamp = &mut self.stamps[stamp_of(*ino)];
                if stamp.by != Some(claim.session) {
                    (stamp.by, stamp.before) = (Some(claim.session), stamp.last);
                }
                stamp.last = self.changes;
            }
        }
        for ino in claim.inos {
            self.settle(ino, now);
        }
    }

    fn remove(&mut self, id: ClaimId) -> Option<Claim> {
        let claim = self.claims.remove(&id)?;
        self.waiting.remove(&id);
        for ino in &claim.inos {
            self.unclaim(*ino, id);
        }
        Some(claim)
    }

    /// Lets a claim pass if nothing is in its way; else asks for what is.
    fn try_pass(&mut self, id: ClaimId, now: Duration) -> bool {
        let Some(claim) = self.claims.get(&id) else { return false };
        let (session, what, inos) = (claim.session, claim.what, claim.inos.clone());
        let mut passes = true;
        for ino in &inos {
            if !self.is_its_turn(id, session, what, *ino) {
                passes = false;
                continue;
            }
            passes &= !self.recall_others(session, what, *ino, now);
            passes &= !self.unclaimed_bar(session, what, *ino);
            if let What::Take(kind) = what {
                passes &= self.is_noted(session, *ino, kind);
            }
        }
        if !passes {
            return false;
        }
        let What::Take(kind) = what else {
            self.waiting.remove(&id);
            return true;
        };
        self.remove(id);
        for ino in inos {
            if self.holders.contains_key(&session) && self.held(session, ino) < Some(kind) {
                self.give(session, ino, kind);
            } else if let Some(lease) = lease_mut(&mut self.nodes, session, ino) {
                // It would not ask if it knew: it is told again.
                lease.sent = None;
            }
        }
        true
    }

    /// Whether no earlier claim is to be waited for.
    fn is_its_turn(&self, id: ClaimId, session: SessionId, what: What, ino: InodeNo) -> bool {
        let Some(node) = self.nodes.get(&ino) else { return true };
        // Claims that want its lease back wait for the holder, not the other way round.
        if what.is_change() && node.leases.iter().any(|lease| lease.session == session) {
            return true;
        }
        node.claims.iter().all(|other| {
            let Some(claim) = self.claims.get(other) else { return true };
            // Of those that came later, changes of holders have passed all the same.
            let before = *other < id || !self.waiting.contains(other);
            !before || claim.session == session || !what.yields_to(claim.what)
        })
    }

    /// Recalls the leases of others that are in the way. True: there are some.
    fn recall_others(&mut self, session: SessionId, what: What, ino: InodeNo, now: Duration) -> bool {
        let Some(node) = self.nodes.get(&ino) else { return false };
        let mut barred = false;
        let keep = what.leaves();
        let own = node.leases.iter().find(|lease| lease.session == session);
        let both_flush = what.is_change() && own.is_some_and(|lease| lease.flushing);
        let bars = |lease: &&Lease| {
            lease.session != session
                && what.is_barred_by(lease.kind)
                && !(both_flush && lease.flushing)
                && !(what == What::Names && lease.session == SEALING)
        };
        for lease in node.leases.iter().filter(bars) {
            barred = true;
            let recalled = self.recalled.entry((lease.session, ino));
            let news = match recalled {
                std::collections::btree_map::Entry::Vacant(vacant) => {
                    vacant.insert(Recalled { keep, since: now });
                    true
                }
                std::collections::btree_map::Entry::Occupied(mut old) => {
                    let more = keep < old.get().keep;
                    if more {
                        old.get_mut().keep = keep;
                    }
                    more
                }
            };
            // A holder that was not told of it yet is asked for it right after.
            if news && lease.sent == Some(lease.kind) {
                self.actions.recalls.push(Recall { session: lease.session, ino, grant: lease.grant, keep });
            }
        }
        barred
    }

    /// Whether a session that has not said what it holds may be in the way.
    fn unclaimed_bar(&self, session: SessionId, what: What, ino: InodeNo) -> bool {
        let bucket = bucket_of(ino);
        let bars = |notes: &LeaseHints| {
            [Kind::Read, Kind::Write]
                .into_iter()
                .any(|kind| what.is_barred_by(kind) && notes.of(kind).has(bucket))
        };
        // Where it may write itself, nobody else has anything.
        !self.unclaimed.is_empty()
            && self.held(session, ino) != Some(Kind::Write)
            && self.unclaimed.iter().any(|(other, notes)| *other != session && bars(notes))
    }

    /// Whether a session could be given a lease at once.
    fn is_free(&self, session: SessionId, ino: InodeNo, kind: Kind) -> bool {
        !self.unclaimed_bar(session, What::Take(kind), ino) && self.others_allow(session, ino, kind, |_| true)
    }

    /// Whether a session may have been given a lease before the election: nothing in this term contradicts it.
    fn is_assertable(&self, session: SessionId, ino: InodeNo, kind: Kind) -> bool {
        self.others_allow(session, ino, kind, |claim| !self.waiting.contains(claim))
    }

    /// Whether a lease for a session goes with those of others, and with those of their claims that count.
    fn others_allow(
        &self,
        session: SessionId,
        ino: InodeNo,
        kind: Kind,
        counts: impl Fn(&ClaimId) -> bool,
    ) -> bool {
        let Some(node) = self.nodes.get(&ino) else { return true };
        let bars = |lease: &Lease| lease.session != session && What::Take(kind).is_barred_by(lease.kind);
        let refuses = |claim: &Claim| claim.session != session && !claim.what.lets_others_take(kind);
        let mut claims = node.claims.iter().filter(|id| counts(id)).filter_map(|id| self.claims.get(id));
        !node.leases.iter().any(bars) && !claims.any(refuses)
    }

    /// Looks again at the claims of an inode, in their order.
    fn settle(&mut self, ino: InodeNo, now: Duration) {
        let Some(node) = self.nodes.get(&ino) else { return };
        if node.leases.is_empty() && node.claims.is_empty() {
            self.nodes.remove(&ino);
            return;
        }
        if self.waiting.is_empty() {
            return;
        }
        let waiting: Vec<ClaimId> =
            node.claims.iter().copied().filter(|id| self.waiting.contains(id)).collect();
        for id in waiting {
            if self.try_pass(id, now) {
                self.actions.passed.push(id);
            }
        }
    }

    fn lease(&self, session: SessionId, ino: InodeNo) -> Option<&Lease> {
        self.nodes.get(&ino)?.leases.iter().find(|lease| lease.session == session)
    }

    /// A session has a lease now that it is to be told of.
    fn give(&mut self, session: SessionId, ino: InodeNo, kind: Kind) {
        let before = self.lease(session, ino).copied();
        let (sent, grant) = before.map_or((None, 0), |lease| (lease.sent, lease.grant));
        self.put(Lease { session, kind, sent, grant, flushing: false }, ino);
    }

    fn put(&mut self, lease: Lease, ino: InodeNo) {
        if let Some(look) = &mut self.look {
            look.saw(lease.session, lease.kind, ino);
        }
        let node = self.nodes.entry(ino).or_default();
        match node.leases.iter_mut().find(|held| held.session == lease.session) {
            Some(held) => *held = lease,
            None => {
                // Mostly there is one: the table is full of these.
                node.leases.reserve_exact(1);
                node.leases.push(lease);
                self.total += 1;
            }
        }
        if let Some(holder) = self.holders.get_mut(&lease.session) {
            holder.inos.insert(ino);
        }
    }

    fn drop_lease(&mut self, session: SessionId, ino: InodeNo) {
        self.recalled.remove(&(session, ino));
        let Some(node) = self.nodes.get_mut(&ino) else { return };
        let before = node.leases.len();
        node.leases.retain(|lease| lease.session != session);
        self.total -= before - node.leases.len();
        if node.leases.is_empty() && node.claims.is_empty() {
            self.nodes.remove(&ino);
        }
    }

    fn unclaim(&mut self, ino: InodeNo, id: ClaimId) {
        if let Some(node) = self.nodes.get_mut(&ino) {
            // Mostly the oldest one.
            if let Some(at) = node.claims.iter().position(|claim| *claim == id) {
                node.claims.remove(at);
            }
            if node.leases.is_empty() && node.claims.is_empty() {
                self.nodes.remove(&ino);
            }
        }
    }
}

fn lease_mut(nodes: &mut HashMap<InodeNo, Node>, session: SessionId, ino: InodeNo) -> Option<&mut Lease> {
    nodes.get_mut(&ino)?.leases.iter_mut().find(|lease| lease.session == session)
}

fn stamp_of(ino: InodeNo) -> usize {
    usize::try_from(ino.get() % STAMPS as u64).expect("below STAMPS")
}
