//! Range leases: write leases that several sessions hold on one file, each for other bytes.
//!
//! A range lease allows no caching, so it conflicts with every claim but three: a `Commit` by the holder of
//! another, a `Share` of other bytes, and the open of a further writer. A `Share` recalls a write lease with the
//! range that it needs, and the holder may then keep a range lease on what it buffers. A `Take` turns its
//! session's range lease into a whole one, as does a `Share` that finds no other holder.

use super::claim_queue::Stage;
use super::{Claim, ClaimId, Intent, Kind, LeaseTable, Recall};
use dfs_env::defect::{self, Defect};
use dfs_proto::limits::{LEASE_RANGES_MAX, RANGES_AHEAD_MAX};
use dfs_proto::v1::{ByteRange, RangeRequest};
use dfs_proto::{InodeNo, SessionId};
use rangemap::{RangeMap, RangeSet};
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::time::Duration;

/// The most ranges of all leases together. Beyond that, writers take turns with whole leases.
const TOTAL_MAX: usize = 1 << 21;

pub type Ranges = RangeSet<u64>;

/// None: there are too many.
pub fn ranges_from(ranges: &[ByteRange]) -> Option<Ranges> {
    (ranges.len() <= LEASE_RANGES_MAX).then(|| ranges.iter().filter_map(ByteRange::bytes).collect())
}

#[derive(Clone, Debug, Default)]
struct FileRanges {
    /// Never empty.
    held: BTreeMap<SessionId, Ranges>,
    /// The same, by offset.
    holders: RangeMap<u64, SessionId>,
}

/// The ranges of all range leases.
#[derive(Clone, Debug, Default)]
pub(super) struct RangeTable {
    files: HashMap<InodeNo, FileRanges>,
    total: usize,
}

impl RangeTable {
    pub fn of(&self, session: SessionId, ino: InodeNo) -> Option<&Ranges> {
        self.files.get(&ino)?.held.get(&session)
    }

    pub fn remove(&mut self, session: SessionId, ino: InodeNo) -> Option<Ranges> {
        let file = self.files.get_mut(&ino)?;
        let ranges = file.held.remove(&session)?;
        self.total -= ranges.len();

        if file.held.is_empty() {
            self.files.remove(&ino);
        } else {
            ranges.iter().for_each(|range| file.holders.remove(range.clone()));
        }
        Some(ranges)
    }

    pub fn set(&mut self, session: SessionId, ino: InodeNo, ranges: Ranges) {
        self.remove(session, ino);
        self.total += ranges.len();

        let file = self.files.entry(ino).or_default();
        file.holders.extend(ranges.iter().map(|range| (range.clone(), session)));
        file.held.insert(session, ranges);
    }

    /// Whether a lease may be set to these ranges.
    pub fn has_room(&self, session: SessionId, ino: InodeNo, ranges: &Ranges) -> bool {
        let growth = ranges.len().saturating_sub(self.of(session, ino).map_or(0, Ranges::len));
        growth == 0 || self.total + growth <= TOTAL_MAX
    }

    /// Adds the wanted bytes that nobody has.
    fn extend(&mut self, session: SessionId, ino: InodeNo, request: RangeRequest) {
        let file = self.files.entry(ino).or_default();
        let held = file.held.entry(session).or_default();
        self.total -= held.len();

        for wanted in request.wanted() {
            let room = LEASE_RANGES_MAX.saturating_sub(held.len());
            for free in file.holders.gaps(&wanted).take(room).collect::<Vec<_>>() {
                file.holders.insert(free.clone(), session);
                held.insert(free);
            }
        }
        if defect::has(Defect::RangesOverlap) {
            held.insert(request.needed());
        }
        self.total += held.len();
    }

    fn is_taken_by_others(&self, session: SessionId, ino: InodeNo, range: &Range<u64>) -> bool {
        let mut holders = self.files.get(&ino).into_iter().flat_map(|file| file.holders.overlapping(range));
        holders.any(|(_, holder)| *holder != session)
    }

    /// Whether a lease lets a claim pass, although its kind conflicts with it.
    pub fn lets_pass(&self, holder: SessionId, ino: InodeNo, claim: Claimant) -> bool {
        let Some(ranges) = self.of(holder, ino) else { return holder == claim.session };
        match claim.intent {
            Intent::Commit => self.of(claim.session, ino).is_some(),
            Intent::Share if holder == claim.session || defect::has(Defect::RangesOverlap) => true,
            Intent::Share => claim.needed.and_then(|it| it.bytes()).is_some_and(|it| !ranges.overlaps(&it)),
            // A session's own buffered data cannot be added to a response that others' commits overtake.
            Intent::See => claim.needed.is_some(),
            Intent::Change | Intent::Names | Intent::Take(_) => holder == claim.session,
        }
    }
}

/// What decides whether a claim conflicts with a lease.
#[derive(Clone, Copy)]
pub(super) struct Claimant {
    pub session: SessionId,
    pub intent: Intent,
    /// Of a `Share`. An empty one for a `See` that range leases do not hold up.
    pub needed: Option<ByteRange>,
}

impl Claim {
    pub(super) fn claimant(&self) -> Claimant {
        let needed = self.ranges.map(|request| request.needed().into());
        Claimant { session: self.session, intent: self.intent, needed }
    }
}

impl LeaseTable {
    /// As [`LeaseTable::claim`], for a write lease that may be a range lease.
    pub fn share(
        &mut self,
        session: SessionId,
        ino: InodeNo,
        request: RangeRequest,
        now: Duration,
    ) -> (ClaimId, bool) {
        let held = self.ranges.of(session, ino).map_or(0, Ranges::len);
        let has_room = held + (RANGES_AHEAD_MAX as usize) < LEASE_RANGES_MAX && self.ranges.total < TOTAL_MAX;
        if !has_room || request.needed().is_empty() {
            return self.claim(session, Intent::Take(Kind::Write), vec![ino], now);
        }
        self.add_claim(Claim { session, intent: Intent::Share, inos: vec![ino], ranges: Some(request) }, now)
    }

    /// As [`LeaseTable::claim`], for a `See` of a file's permissions only. The holder of its write lease may keep
    /// a range lease.
    pub fn see_rights(&mut self, session: SessionId, ino: InodeNo, now: Duration) -> (ClaimId, bool) {
        let ranges = Some(RangeRequest::default());
        self.add_claim(Claim { session, intent: Intent::See, inos: vec![ino], ranges }, now)
    }

    /// The ranges of a session's lease. None: it has no range lease.
    #[must_use]
    pub fn ranges_of(&self, session: SessionId, ino: InodeNo) -> Option<&Ranges> {
        self.ranges.of(session, ino)
    }

    /// The sessions with range leases on a file.
    pub fn range_holders(&self, ino: InodeNo) -> impl Iterator<Item = SessionId> {
        self.ranges.files.get(&ino).into_iter().flat_map(|file| file.held.keys().copied())
    }

    /// Whether a file has range leases, or its writer has been asked to keep only some ranges.
    #[must_use]
    pub fn is_being_shared(&self, ino: InodeNo) -> bool {
        let is_asked = |writer| self.needed_of(writer, ino).is_some();
        self.range_holders(ino).next().is_some() || self.writer(ino).is_some_and(is_asked)
    }

    /// The range for which a session's lease is being recalled. None: all of it is needed.
    #[must_use]
    pub fn needed_of(&self, session: SessionId, ino: InodeNo) -> Option<ByteRange> {
        self.recalled.get(&(session, ino))?.needed
    }

    /// Handles the return of all but some ranges of the write lease with this grant number.
    pub fn shrunk(&mut self, session: SessionId, ino: InodeNo, grant: u64, ranges: Ranges, now: Duration) {
        let is_current = self
            .lease(session, ino)
            .is_some_and(|lease| lease.grant == grant && lease.sent == Some(Kind::Write));
        let was_asked = self.needed_of(session, ino).is_some();
        let is_whole = self.ranges.of(session, ino).is_none();
        if !is_current || (is_whole && !was_asked) {
            return;
        }

        if !self.may_keep(session, ino, &ranges) || !self.ranges.has_room(session, ino, &ranges) {
            // The holder regards the recall as answered.
            if was_asked && let Some(recalled) = self.recalled.get_mut(&(session, ino)) {
                recalled.needed = None;
                self.actions.recalls.push(Recall { session, ino, grant, keep: recalled.keep });
            }
            return;
        }

        self.ranges.set(session, ino, ranges);
        if was_asked {
            self.recalled.remove(&(session, ino));
        }
        self.wake_for_lease(session, ino);
        self.settle(ino, now);
    }

    /// Whether a session's write lease covers these ranges.
    pub(super) fn may_keep(&self, session: SessionId, ino: InodeNo, ranges: &Ranges) -> bool {
        let held = self.ranges.of(session, ino);
        held.is_none_or(|held| ranges.iter().all(|range| held.gaps(range).next().is_none()))
    }

    /// Whether a session may have been given these ranges before the election.
    pub(super) fn are_assertable(&self, session: SessionId, ino: InodeNo, ranges: &Ranges) -> bool {
        // Twice the limit, so that the leases of the last term always fit.
        if self.ranges.total + ranges.len() > 2 * TOTAL_MAX {
            return false;
        }

        let Some(node) = self.nodes.get(&ino) else { return true };
        let mut claimants = node.claims.sessions(Stage::Passed, |intent| intent != Intent::Commit);
        node.leases.len() == self.range_holders(ino).count()
            && claimants.all(|other| other == session)
            && !ranges.iter().any(|range| self.ranges.is_taken_by_others(session, ino, range))
    }

    /// Gives the write lease that a claim has just got its extent: ranges beside other holders, or else the
    /// whole file.
    pub(super) fn fit_lease(&mut self, claim: &Claim, ino: InodeNo) {
        let is_shared = self.range_holders(ino).any(|holder| holder != claim.session);
        match claim.ranges.filter(|_| is_shared && self.held(claim.session, ino).is_some()) {
            Some(request) => self.ranges.extend(claim.session, ino, request),
            None => drop(self.ranges.remove(claim.session, ino)),
        }
    }

    /// A commit in progress whose range lease has ended. Its bytes must not be granted yet.
    pub(super) fn orphaned_commit(&self, ino: InodeNo) -> Option<ClaimId> {
        let mut commits = self.nodes.get(&ino)?.claims.passed(Intent::Commit);
        commits.find(|(_, session)| self.ranges.of(*session, ino).is_none()).map(|(id, _)| id)
    }
}

#[cfg(test)]
#[path = "range_tests.rs"]
mod tests;
