//! Lease hints in the lease table: the buckets in which the log allows a session to hold leases.
//!
//! After an election the hints are all that the leader knows until the session reclaims. So a lease is
//! granted only where the log has a hint for it. `hint_expiry.rs` removes hints that cover no lease.

use super::claim_queue::{Obstacle, Stage};
use super::{Clock, Intent, Kind, LeaseTable, stamp_of};
use crate::state::lease_hints::{HintBuckets, MANY_BUCKETS, bucket_group, bucket_of};
use dfs_proto::{InodeNo, SessionId};
use std::collections::BTreeSet;
use std::time::Duration;

/// The buckets in which the log allows a session to hold read and write leases.
#[derive(Clone, Debug, Default)]
pub struct LeaseHints {
    pub(super) read: HintBuckets,
    pub(super) write: HintBuckets,
}

impl LeaseHints {
    pub(super) fn is_empty(&self) -> bool {
        self.read.is_empty() && self.write.is_empty()
    }

    pub(super) fn of(&self, kind: Kind) -> &HintBuckets {
        match kind {
            Kind::Read => &self.read,
            Kind::Write => &self.write,
        }
    }

    /// Adds a hint that the log has recorded.
    pub fn add(&mut self, kind: Kind, bucket: u32) {
        match kind {
            Kind::Read => self.read.add(bucket),
            Kind::Write => self.write.add(bucket),
        }
    }

    /// Removes a hint that the log is about to drop.
    pub(super) fn remove(&mut self, kind: Kind, bucket: u32) {
        match kind {
            Kind::Read => self.read.remove(bucket),
            Kind::Write => self.write.remove(bucket),
        }
    }
}

impl LeaseTable {
    /// Records that the log has a hint for a session's bucket.
    pub fn record_hint(&mut self, session: SessionId, kind: Kind, bucket: u32, now: Duration) {
        let Some(holder) = self.holders.get_mut(&session) else { return };
        holder.notes.add(kind, bucket);
        self.retry_takes(session, now);
    }

    /// Retries a session's claims for leases, whose hints have changed.
    fn retry_takes(&mut self, session: SessionId, now: Duration) {
        let takes = self.waiting_of(session).filter(|(_, claim)| claim.intent.takes().is_some());
        let places = takes.flat_map(|(id, claim)| claim.inos.iter().map(move |ino| (*ino, id)));
        for (ino, id) in places.collect::<BTreeSet<_>>() {
            if let Some(node) = self.nodes.get_mut(&ino) {
                node.claims.wake(id);
            }
            self.settle(ino, now);
        }
    }

    /// Whether the log has a hint that covers such a lease. If not, requests one.
    pub fn is_hinted(&mut self, session: SessionId, ino: InodeNo, kind: Kind) -> bool {
        let Some(holder) = self.holders.get(&session) else { return true };
        let bucket = bucket_of(ino);
        let hinted = holder.notes.of(kind);
        if hinted.has(bucket) {
            return true;
        }

        // If this hint is already requested, so is the rest of its group.
        if !self.actions.notes.contains(&(session, kind, bucket)) {
            let wanted = match kind {
                Kind::Read if hinted.count() >= MANY_BUCKETS => bucket_group(bucket),
                Kind::Read | Kind::Write => bucket..bucket + 1,
            };
            let lacking = wanted.filter(|bucket| !hinted.has(*bucket));
            self.actions.notes.extend(lacking.map(|bucket| (session, kind, bucket)));
        }
        false
    }

    /// Whether no later leader can show another state of an inode than the one read at `seen`, before the
    /// session has reclaimed or expired. Its hint holds back new changes there, but not one that is in the log.
    #[must_use]
    pub fn is_pinned_by(&self, session: SessionId, ino: InodeNo, seen: Clock) -> bool {
        let bucket = bucket_of(ino);
        let Some(holder) = self.holders.get(&session).filter(|_| ino.is_live()) else { return false };
        if self.writer(ino) == Some(session) && holder.notes.write.has(bucket) {
            // A later leader shows this session's own changes to no other.
            return !self.has_changed(session, ino, seen);
        }

        let is_hinted = holder.notes.read.has(bucket) || holder.notes.write.has(bucket);
        let is_changing = self
            .nodes
            .get(&ino)
            .is_some_and(|node| node.claims.sessions(Stage::Passed, Intent::is_change).next().is_some());
        let has_changed = self.stamps[stamp_of(ino)].last > seen.0;
        is_hinted && !is_changing && !has_changed && !self.is_hidden(session, ino)
    }

    /// Rechecks only the claims that a session's hints may have blocked: after an election thousands of
    /// sessions return while thousands of claims wait.
    pub(super) fn settle_hinted(&mut self, session: SessionId, notes: &LeaseHints, now: Duration) {
        let is_hinted = |ino: &InodeNo| {
            let bucket = bucket_of(*ino);
            notes.read.has(bucket) || notes.write.has(bucket)
        };

        let inos: Vec<InodeNo> = self.contended.iter().copied().filter(is_hinted).collect();
        for ino in inos {
            if let Some(node) = self.nodes.get_mut(&ino) {
                node.claims.wake_behind(Obstacle::Unreclaimed(session));
            }
            self.settle(ino, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_pins_an_inode_that_no_session_is_changing() {
        let [reader, writer] = [1, 2].map(SessionId);
        let ino = InodeNo(7);
        let now = Duration::ZERO;
        let mut table = LeaseTable::new(100, []);
        table.assert_session(reader, [], now);
        table.assert_session(writer, [], now);
        table.record_hint(writer, Kind::Write, bucket_of(ino), now);
        assert!(!table.is_pinned_by(reader, ino, table.clock()), "it has no hint");

        table.record_hint(reader, Kind::Read, bucket_of(ino), now);
        for changer in [writer, reader] {
            let seen = table.clock();
            assert!(table.is_pinned_by(reader, ino, seen));
            let (change, _) = table.claim(changer, Intent::Change, vec![ino], now);
            assert!(!table.is_pinned_by(reader, ino, seen), "the next leader may have applied it");
            table.end(change, now);
            assert!(!table.is_pinned_by(reader, ino, seen));
        }

        assert!(table.grant(writer, ino, Kind::Write, table.clock()));
        assert!(!table.is_pinned_by(reader, ino, table.clock()));
        assert!(table.is_pinned_by(writer, ino, table.clock()));
    }
}
