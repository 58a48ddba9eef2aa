//! Lease hints in the lease table: the buckets in which the log allows a session to hold leases.
//!
//! After an election the hints are all that the leader knows until the session reclaims. So a lease is
//! granted only where the log has a hint for it. `unused_hints.rs` removes hints that cover no lease.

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
        let takes = self.waiting_of(session).filter(|(_, claim)| matches!(claim.intent, Intent::Take(_)));
        for ino in takes.flat_map(|(_, claim)| claim.inos.clone()).collect::<BTreeSet<_>>() {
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
    pub(super) fn settle_hinted(&mut self, notes: &LeaseHints, now: Duration) {
        let hinted = |ino: &InodeNo| {
            let bucket = bucket_of(*ino);
            notes.read.has(bucket) || notes.write.has(bucket)
        };
        let waiting = self.waiting.iter().filter_map(|id| self.claims.get(id));
        let barred = waiting.filter(|claim| claim.inos.iter().any(hinted));
        for ino in barred.flat_map(|claim| claim.inos.iter().copied()).collect::<BTreeSet<InodeNo>>() {
            self.settle(ino, now);
        }
    }
}
