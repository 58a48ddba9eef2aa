//! Lease hints in the lease table: the buckets in which the log allows a session to hold leases.
//!
//! After an election the hints are all that the leader knows until the session reclaims. So a lease is
//! granted only where the log has a hint for it. `hint_expiry.rs` removes hints that cover no lease.

use super::claim_queue::Obstacle;
use super::{Intent, Kind, LeaseTable};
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
        let takes = self.waiting_of(session).filter(|(_, claim)| matches!(claim.intent, Intent::Take(_)));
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
