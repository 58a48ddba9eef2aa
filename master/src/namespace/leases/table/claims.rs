//! Claim arbitration: the order in which claims pass, and the recalls that they cause.

use super::{
    Claim, ClaimId, Intent, Kind, Lease, LeaseHints, LeaseTable, Recall, Recalled, SEALING, lease_mut,
    stamp_of,
};
use crate::state::lease_hints::bucket_of;
use dfs_proto::{InodeNo, SessionId};
use std::time::Duration;

/// A claim on more inodes than this is a batch.
pub(super) const FEW_INODES: usize = 8;

impl LeaseTable {
    /// Registers a claim, and returns true if it passes at once. A query that passes at once has already
    /// ended. A claim that has to wait appears later in [`super::Actions::passed`].
    pub fn claim(
        &mut self,
        session: SessionId,
        intent: Intent,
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

        self.claims.insert(id, Claim { session, intent, inos });
        self.waiting.insert(id);
        let passed = self.try_pass(id, now);
        if passed && intent == Intent::See {
            // A query that need not wait reads at once.
            self.remove(id);
        }
        (id, passed)
    }

    /// Ends a claim: its change was applied or never will be, its query was answered, or its wait was
    /// cancelled. Does nothing if the claim has already ended.
    pub fn end(&mut self, id: ClaimId, now: Duration) {
        let passed = !self.waiting.contains(&id);
        let Some(claim) = self.remove(id) else { return };
        if claim.intent.is_change() && passed {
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

    /// Passes a claim if nothing conflicts with it; otherwise recalls the conflicting leases.
    fn try_pass(&mut self, id: ClaimId, now: Duration) -> bool {
        let Some(claim) = self.claims.get(&id) else { return false };
        let session = claim.session;
        let intent = claim.intent;
        let inos = claim.inos.clone();

        let mut passes = true;
        for ino in &inos {
            passes &= self.try_clear(id, session, intent, *ino, now);
        }
        if !passes {
            return false;
        }
        let Intent::Take(kind) = intent else {
            self.waiting.remove(&id);
            return true;
        };

        self.remove(id);
        for ino in inos {
            if self.holders.contains_key(&session) && self.held(session, ino) < Some(kind) {
                self.give(session, ino, kind);
            } else if let Some(lease) = lease_mut(&mut self.nodes, session, ino) {
                // The session would not ask if it knew of its lease, so send the grant again.
                lease.sent = None;
            }
        }
        true
    }

    /// Whether nothing conflicts with a claim on one of its inodes. Recalls the conflicting leases.
    fn try_clear(
        &mut self,
        id: ClaimId,
        session: SessionId,
        intent: Intent,
        ino: InodeNo,
        now: Duration,
    ) -> bool {
        if !self.is_its_turn(id, session, intent, ino) {
            return false;
        }
        let mut is_clear = !self.recall_others(session, intent, ino, now);
        is_clear &= !self.unreclaimed_may_conflict(session, intent, ino);
        if let Intent::Take(kind) = intent {
            is_clear &= self.is_hinted(session, ino, kind);
        }
        is_clear
    }

    /// Whether a claim still waits after an event on `ino`. Leases come back in about the order of their
    /// recalls, so the search for a conflict begins at that inode. A claim on many inodes would otherwise
    /// take quadratic time.
    fn still_waits(&mut self, id: ClaimId, ino: InodeNo, now: Duration) -> bool {
        let Some(claim) = self.claims.get(&id).filter(|claim| claim.inos.len() > FEW_INODES) else {
            return false;
        };
        let session = claim.session;
        let intent = claim.intent;
        let mut rest = claim.inos.partition_point(|other| *other < ino)..claim.inos.len();
        rest.any(|at| !self.try_clear(id, session, intent, self.claims[&id].inos[at], now))
    }

    /// Whether the claim need not wait for an earlier one.
    fn is_its_turn(&self, id: ClaimId, session: SessionId, intent: Intent, ino: InodeNo) -> bool {
        let Some(node) = self.nodes.get(&ino) else { return true };
        // Claims that recall a lease wait for its holder, not the other way round.
        if intent.is_change() && node.leases.get(session).is_some() {
            return true;
        }
        node.claims.iter().all(|other| {
            let Some(claim) = self.claims.get(other) else { return true };
            // A lease holder's change may have passed although it came later.
            let before = *other < id || !self.waiting.contains(other);
            !before || claim.session == session || !intent.yields_to(claim.intent)
        })
    }

    /// Recalls the conflicting leases of other sessions. True: there are some.
    fn recall_others(&mut self, session: SessionId, intent: Intent, ino: InodeNo, now: Duration) -> bool {
        let Some(node) = self.nodes.get_mut(&ino) else { return false };
        let mut barred = false;
        let keep = intent.leaves();
        let own = node.leases.get(session);
        let both_flush = intent.is_change() && own.is_some_and(|lease| lease.flushing);

        let bars = |lease: &&Lease| {
            lease.session != session
                && intent.conflicts_with(lease.kind)
                && !(both_flush && lease.flushing)
                && !(intent == Intent::Names && lease.session == SEALING)
        };

        for lease in node.leases.to_recall(intent).filter(bars) {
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

            // If the grant has not been sent yet, the recall follows right after it.
            if news && lease.sent == Some(lease.kind) {
                self.actions.recalls.push(Recall { session: lease.session, ino, grant: lease.grant, keep });
            }
        }

        if keep.is_none() {
            let recalled = &self.recalled;
            node.leases.note_recalled(|holder| {
                recalled.get(&(holder, ino)).is_some_and(|recall| recall.keep.is_none())
            });
        }
        barred
    }

    /// Whether a session that has not reclaimed yet may hold a conflicting lease.
    pub(super) fn unreclaimed_may_conflict(&self, session: SessionId, intent: Intent, ino: InodeNo) -> bool {
        let bucket = bucket_of(ino);
        let bars = |notes: &LeaseHints| {
            [Kind::Read, Kind::Write]
                .into_iter()
                .any(|kind| intent.conflicts_with(kind) && notes.of(kind).has(bucket))
        };
        // If this session holds the write lease, no other session holds any.
        !self.unclaimed.is_empty()
            && self.held(session, ino) != Some(Kind::Write)
            && self.unclaimed.iter().any(|(other, notes)| *other != session && bars(notes))
    }

    /// Retries the waiting claims of an inode, in order.
    pub(super) fn settle(&mut self, ino: InodeNo, now: Duration) {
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
            if !self.still_waits(id, ino, now) && self.try_pass(id, now) {
                self.actions.passed.push(id);
            }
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
