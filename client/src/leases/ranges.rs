//! Range leases: write leases on some bytes of a file, which other clients write too.
//!
//! They allow no caching, so most of the table treats them as no lease. They are recalled, revoked and lost like
//! any write lease. The leader always regards at least the ranges that are recorded here as this client's.

use super::{HeldLease, Kind, LeaseTerm, Leases, Seen};
use dfs_proto::InodeNo;
use dfs_proto::v1::{ByteRange, RangeLease};
use parking_lot::{Mutex, MutexGuard};
use rangemap::RangeSet;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The longest that the leader's callback pauses writes.
const PAUSE_MAX: Duration = Duration::from_secs(1);

pub type Ranges = RangeSet<u64>;

#[derive(Default)]
pub(super) struct HeldRanges {
    ranges: Ranges,
    /// Since boot.
    paused_until: Duration,
}

/// The ranges of the leases that are marked `is_partial`. Its lock is taken after a shard's.
#[derive(Default)]
pub(super) struct RangeTable {
    held: Mutex<HashMap<InodeNo, HeldRanges>>,
    grants: AtomicU64,
}

impl RangeTable {
    fn lock(&self) -> MutexGuard<'_, HashMap<InodeNo, HeldRanges>> {
        self.held.lock()
    }

    /// Makes a lease a range lease, or with None a whole one.
    pub fn set(&self, ino: InodeNo, held: &mut HeldLease, ranges: Option<Ranges>) {
        match ranges {
            Some(ranges) => {
                held.is_partial = true;
                self.lock().entry(ino).or_default().ranges = ranges;
            }
            None if std::mem::take(&mut held.is_partial) => drop(self.lock().remove(&ino)),
            None => {}
        }
    }

    /// Records the extent of a grant.
    pub fn granted(&self, ino: InodeNo, held: &mut HeldLease, ranges: Option<&[ByteRange]>, since: Seen) {
        if held.is_partial || ranges.is_some() {
            // Other clients have changed the file until now.
            held.since = since;
            self.grants.fetch_add(ranges.is_some().into(), Ordering::Relaxed);
        }
        self.set(ino, held, ranges.map(|ranges| ranges.iter().filter_map(ByteRange::bytes).collect()));
    }

    /// Whether a lease covers these ranges. Data of a mapping can remain from an earlier lease.
    fn covers(&self, ino: InodeNo, ranges: &Ranges) -> bool {
        let held = self.lock();
        held.get(&ino).is_none_or(|held| ranges.iter().all(|range| held.ranges.gaps(range).next().is_none()))
    }

    pub fn clear(&self) {
        self.lock().clear();
    }

    pub fn to_proto(&self, ino: InodeNo) -> RangeLease {
        let ranges = self.lock().get(&ino).map(|held| to_proto(&held.ranges)).unwrap_or_default();
        RangeLease { ino: ino.get(), ranges }
    }
}

fn to_proto(ranges: &Ranges) -> Vec<ByteRange> {
    ranges.iter().cloned().map(ByteRange::from).collect()
}

/// What a lease allows for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    Covered,
    /// The leader is finding out the file's size.
    Paused,
    Lacking,
}

/// The ranges that remain of the lease with this grant number, for the leader.
pub struct Kept {
    pub grant: u64,
    pub ranges: Vec<ByteRange>,
}

impl Leases {
    /// Whether the lease on a file is a range lease, even one that is being returned.
    #[must_use]
    pub fn has_ranges(&self, ino: InodeNo) -> bool {
        self.shard(ino).peek(&ino).is_some_and(|held| held.is_partial)
    }

    /// How many separate ranges its lease has.
    pub(crate) fn range_count(&self, ino: InodeNo) -> usize {
        self.ranges.lock().get(&ino).map_or(0, |held| held.ranges.len())
    }

    /// How many range leases the leader has granted or extended.
    pub(crate) fn range_grants(&self) -> u64 {
        self.ranges.grants.load(Ordering::Relaxed)
    }

    /// As [`Leases::tenure`], but also of a range lease.
    #[must_use]
    pub fn any_tenure(&self, ino: InodeNo) -> Option<LeaseTerm> {
        self.shard(ino).peek(&ino).map(|held| held.term)
    }

    /// The term of the range lease under which the master read state at `seen`.
    pub(crate) fn range_tenure_at(&self, ino: InodeNo, seen: Seen) -> Option<LeaseTerm> {
        let held = self.shard(ino).peek(&ino).copied();
        held.filter(|held| held.is_partial && seen.is_under(held.since)).map(|held| held.term)
    }

    fn coverage_by(&self, ino: InodeNo, held: &HeldLease, range: &Range<u64>) -> Coverage {
        let is_usable = held.kind == Kind::Write && held.returning_to.is_none();
        if !is_usable || self.lost_at(ino).is_some() || self.left().is_zero() {
            return Coverage::Lacking;
        }
        if !held.is_partial {
            return Coverage::Covered;
        }

        match self.ranges.lock().get(&ino).filter(|held| held.ranges.gaps(range).next().is_none()) {
            Some(held) if self.now() < held.paused_until => Coverage::Paused,
            Some(_) => Coverage::Covered,
            None => Coverage::Lacking,
        }
    }

    pub(crate) fn coverage(&self, ino: InodeNo, range: &Range<u64>) -> Coverage {
        self.shard(ino).peek(&ino).map_or(Coverage::Lacking, |held| self.coverage_by(ino, held, range))
    }

    /// As [`Leases::writing`], but a range lease on these bytes suffices.
    pub fn writing_at<T>(&self, ino: InodeNo, offset: u64, len: usize, act: impl FnOnce() -> T) -> Option<T> {
        let range = offset..offset.saturating_add(len as u64);
        let mut shard = self.shard(ino);
        let held =
            shard.get_mut(&ino).filter(|held| self.coverage_by(ino, held, &range) == Coverage::Covered)?;

        let done = act();
        self.record_use(held);
        Some(done)
    }

    /// Stops or resumes the writes under a range lease, and runs `report` between two writes. None: the lease
    /// has become a whole one, or what is buffered awaits recovery.
    pub(crate) fn pause_writes<T>(
        &self,
        ino: InodeNo,
        pauses: bool,
        report: impl FnOnce() -> T,
    ) -> Option<T> {
        let shard = self.shard(ino);
        if let Some(held) = self.ranges.lock().get_mut(&ino) {
            held.paused_until = if pauses { self.now() + PAUSE_MAX } else { Duration::ZERO };
        }

        let is_whole = shard.peek(&ino).is_some_and(|held| !held.is_partial);
        (!is_whole && self.lost_at(ino).is_none()).then(report)
    }

    /// A recall needs more than a range, so no part of the lease may stay.
    pub(crate) fn forbid_split(&self, ino: InodeNo) {
        if let Some(held) = self.shard(ino).peek_mut(&ino) {
            held.must_not_split = true;
        }
    }

    /// Turns the downgrade of the lease of this term into its return. False: it cannot be split.
    pub(crate) fn begin_split(&self, ino: InodeNo, term: Option<LeaseTerm>) -> bool {
        let mut shard = self.shard(ino);
        let may_split = |held: &&mut HeldLease| {
            Some(held.term) == term
                && held.returning_to.is_some()
                && !held.must_not_split
                && !held.has_kernel_writes
        };
        shard.peek_mut(&ino).filter(may_split).map(|held| held.begin_return(None)).is_some()
    }

    /// Ends the return of a write lease by keeping a range lease on what is `buffered`, which must not access the
    /// lease table. None: the lease must be returned.
    pub(crate) fn split(
        &self,
        ino: InodeNo,
        term: LeaseTerm,
        buffered: impl FnOnce() -> Option<Ranges>,
    ) -> Option<Kept> {
        let mut shard = self.shard(ino);
        let held =
            shard.peek_mut(&ino).filter(|held| held.term == term && held.returning_to == Some(None))?;
        let is_plain = !held.must_not_split && !held.is_revoked && !held.has_kernel_writes;
        if !is_plain || held.kind != Kind::Write || self.lost_at(ino).is_some() {
            return None;
        }

        let ranges = buffered().filter(|ranges| self.ranges.covers(ino, ranges))?;
        let kept = Kept { grant: held.grant, ranges: to_proto(&ranges) };
        // Nothing that was cached becomes valid again if the lease is whole once more.
        let term = LeaseTerm(self.next_term.fetch_add(1, Ordering::Relaxed));
        *held =
            HeldLease { version: held.version, ..HeldLease::new(Kind::Write, held.grant, held.since, term) };
        self.ranges.set(ino, held, Some(ranges));
        Some(kept)
    }

    /// Gives up the ranges of a range lease in which nothing is `buffered`.
    pub(crate) fn shrink(&self, ino: InodeNo, buffered: impl FnOnce() -> Ranges) -> Option<Kept> {
        let mut shard = self.shard(ino);
        let is_settled = |held: &&mut HeldLease| held.returning_to.is_none() && self.lost_at(ino).is_none();
        let held = shard.peek_mut(&ino).filter(|held| held.is_partial).filter(is_settled)?;

        let ranges = buffered();
        if !self.ranges.covers(ino, &ranges) {
            return None;
        }

        let kept = Kept { grant: held.grant, ranges: to_proto(&ranges) };
        self.ranges.set(ino, held, Some(ranges));
        Some(kept)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leases::testing::{SEEN, leases};

    const INO: InodeNo = InodeNo(7);

    /// A whole lease whose return has begun.
    fn recalled() -> (std::sync::Arc<Leases>, LeaseTerm) {
        let leases = leases().0;
        leases.granted(INO, Kind::Write, 1, SEEN);
        let term = leases.term(INO).unwrap();
        leases.recalled(INO, 1, None).unwrap();
        (leases, term)
    }

    fn buffered() -> Option<Ranges> {
        Some(std::iter::once(10..20).collect()).filter(|ranges: &Ranges| !ranges.is_empty())
    }

    #[test]
    fn a_range_lease_allows_only_writes_to_its_ranges() {
        let (leases, term) = recalled();
        assert_eq!(leases.split(INO, term, buffered).unwrap().ranges, [ByteRange { start: 10, end: 20 }]);

        assert_eq!(leases.writing_at(INO, 10, 10, || ()), Some(()));
        assert_eq!(leases.writing_at(INO, 10, 11, || ()), None);
        assert_eq!((leases.term(INO), leases.tenure(INO), leases.keeping(INO, || ())), (None, None, None));
        assert!(!leases.may_write(INO));
        assert_eq!(leases.assert(SEEN).ranges.len(), 1);

        leases.granted(INO, Kind::Write, 2, SEEN);
        assert!(leases.may_write(INO) && !leases.is_current(INO, term));
        assert_eq!(leases.range_count(INO), 0);
    }

    #[test]
    fn a_plain_recall_prevents_the_split() {
        let (leases, term) = recalled();
        leases.forbid_split(INO);
        assert!(leases.split(INO, term, buffered).is_none());
    }

    #[test]
    fn a_lease_never_shrinks_to_other_bytes() {
        let (leases, term) = recalled();
        leases.split(INO, term, buffered).unwrap();
        assert!(leases.shrink(INO, || std::iter::once(15..25).collect()).is_none());
        assert!(leases.shrink(INO, || std::iter::once(15..20).collect()).is_some());
    }

    #[test]
    fn a_callback_pauses_writes() {
        let (leases, term) = recalled();
        leases.split(INO, term, buffered).unwrap();
        for (pauses, coverage) in [(true, Coverage::Paused), (false, Coverage::Covered)] {
            leases.pause_writes(INO, pauses, || ()).unwrap();
            assert_eq!(leases.coverage(INO, &(10..11)), coverage);
        }
    }
}
