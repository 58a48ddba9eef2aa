//! Losing and regaining a single lease while data is buffered under it.

use super::{HeldLease, Kind, LeaseTerm, Leases};
use dfs_proto::InodeNo;
use parking_lot::MutexGuard;
use std::collections::HashSet;
use std::sync::atomic::Ordering;

impl HeldLease {
    /// Whether the client keeps other clients out until its buffered data is committed.
    fn protects_writes(&self) -> bool {
        self.kind == Kind::Write && !self.is_revoked && !self.is_partial
    }
}

impl Leases {
    /// The leader no longer lets the recall of this lease wait for the flush. The recall returns the whole
    /// lease, and the buffered data is treated as after a lost session. Does nothing unless a recall is in
    /// progress.
    pub(crate) fn revoke(&self, ino: InodeNo) {
        let mut shard = self.shard(ino);
        if let Some(held) = shard.peek_mut(&ino).filter(|held| held.returning_to.is_some()) {
            held.is_revoked = true;
            held.begin_return(None);
        }
    }

    /// Whether the lease of this term is revoked, and not returned yet.
    pub(crate) fn is_revoked(&self, ino: InodeNo, term: LeaseTerm) -> bool {
        self.shard(ino).peek(&ino).is_some_and(|held| held.term == term && held.is_revoked)
    }

    /// Stops writes and commits under the inode's lease until [`Leases::regain`].
    pub(crate) fn mark_lost(&self, ino: InodeNo) {
        if let Some(held) = self.shard(ino).peek(&ino) {
            self.stale_pages.lose(ino, held);
            let mut lost = self.lost();
            lost.entry(ino).or_insert(held.version);
            self.lost_count.store(lost.len(), Ordering::SeqCst);
        }
    }

    /// What is buffered under the inode's lost lease must not be committed, because its lock is lost too.
    pub(crate) fn mark_lock_lost(&self, ino: InodeNo) {
        let _not_during_regain = self.shard(ino);
        let lost = self.lost();
        if lost.contains_key(&ino) {
            self.lost_with_lock().insert(ino);
        }
    }

    pub(crate) fn is_lock_lost(&self, ino: InodeNo) -> bool {
        self.lost_with_lock().contains(&ino)
    }

    pub(super) fn lost_with_lock(&self) -> MutexGuard<'_, HashSet<InodeNo>> {
        self.lost_with_lock.lock()
    }

    /// The term of a write lease that is not revoked. It may be recalled.
    pub(crate) fn write_tenure(&self, ino: InodeNo) -> Option<LeaseTerm> {
        self.shard(ino).peek(&ino).filter(|held| held.protects_writes()).map(|held| held.term)
    }

    /// Puts the data of a lost lease under the write lease of `term`, in which the inode has `version`.
    /// `adapt` runs first, and must not access the lease table. False: that lease has ended too, nothing
    /// is lost any more, or the lock is lost and the data is not durable.
    pub(crate) fn regain(
        &self,
        ino: InodeNo,
        term: LeaseTerm,
        version: u64,
        is_durable: bool,
        adapt: impl FnOnce(),
    ) -> bool {
        let mut shard = self.shard(ino);
        let held = shard.peek_mut(&ino).filter(|held| held.term == term && held.protects_writes());
        let Some(held) = held.filter(|_| self.lost_at(ino).is_some()) else { return false };
        if self.is_lock_lost(ino) && !is_durable {
            return false;
        }

        adapt();
        held.version = held.version.max(version);

        let mut lost = self.lost();
        lost.remove(&ino);
        self.lost_with_lock().remove(&ino);
        self.lost_count.store(lost.len(), Ordering::SeqCst);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leases::testing::{SEEN, leases};

    const INO: InodeNo = InodeNo(7);

    #[test]
    fn a_lock_that_is_lost_during_a_recovery_stops_it() {
        let leases = leases().0;
        leases.granted(INO, Kind::Write, 1, SEEN);
        leases.mark_lost(INO);
        let term = leases.write_tenure(INO).unwrap();

        leases.mark_lock_lost(INO);
        assert!(!leases.regain(INO, term, 1, false, || unreachable!()) && leases.is_lock_lost(INO));
        assert!(leases.regain(INO, term, 1, true, || ()));
    }

    #[test]
    fn a_revoked_lease_is_returned_entirely_and_only_a_later_one_regains_its_data() {
        let leases = leases().0;
        leases.granted(INO, Kind::Write, 1, SEEN);
        leases.revoke(INO);
        let old = leases.write_tenure(INO).expect("it was not recalled");

        leases.recalled(INO, 1, Some(Kind::Read)).unwrap();
        leases.revoke(INO);
        leases.mark_lost(INO);
        assert!(leases.is_revoked(INO, old) && !leases.regain(INO, old, 1, false, || unreachable!()));
        assert_eq!(leases.finish_return(INO, Some(old), Some(Kind::Read), || true), Ok(None));
        assert_eq!(leases.finish_return(INO, Some(old), None, || true), Ok(Some(1)));

        leases.granted(INO, Kind::Write, 2, SEEN);
        assert!(!leases.may_write(INO) && !leases.regain(INO, old, 1, false, || unreachable!()));
        assert!(
            leases.regain(INO, leases.write_tenure(INO).unwrap(), 1, false, || ()) && leases.may_write(INO)
        );
    }
}
