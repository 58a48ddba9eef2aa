//! Claim arbitration: the order in which claims pass, and the recalls that they cause.

use super::claim_queue::{Obstacle, Stage};
use super::ranges::Claimant;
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
        self.add_claim(Claim { session, intent, inos, ranges: None }, now)
    }

    pub(super) fn add_claim(&mut self, claim: Claim, now: Duration) -> (ClaimId, bool) {
        let intent = claim.intent;
        let id = ClaimId(self.next_claim);
        self.next_claim += 1;

        self.claims.insert(id, claim);
        let passes = self.try_clear_all(id, now);
        match intent {
            _ if !passes => self.enqueue(id, Stage::Waiting),
            // A query that need not wait reads at once.
            Intent::See => drop(self.claims.remove(&id)),
            Intent::Take(_) | Intent::Share => {
                let claim = self.claims.remove(&id).expect("it was just inserted");
                self.take(&claim);
            }
            Intent::Change | Intent::Names | Intent::Commit => self.enqueue(id, Stage::Passed),
        }
        (id, passes)
    }

    fn enqueue(&mut self, id: ClaimId, stage: Stage) {
        let claim = &self.claims[&id];
        for ino in &claim.inos {
            self.nodes.entry(*ino).or_default().claims.add(stage, claim.intent, id, claim.session);
        }

        if stage == Stage::Waiting {
            self.waiting.insert((claim.session, id));
            self.contended.extend(&claim.inos);
        }
    }

    /// Ends a claim: its change was applied or never will be, its query was answered, or its wait was
    /// cancelled. Does nothing if the claim has already ended.
    pub fn end(&mut self, id: ClaimId, now: Duration) {
        let Some((claim, stage)) = self.remove(id) else { return };
        if claim.intent.is_change() && stage == Stage::Passed {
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

    fn remove(&mut self, id: ClaimId) -> Option<(Claim, Stage)> {
        let claim = self.claims.remove(&id)?;
        let was_waiting = self.waiting.remove(&(claim.session, id));
        let stage = if was_waiting { Stage::Waiting } else { Stage::Passed };

        for ino in &claim.inos {
            let Some(node) = self.nodes.get_mut(ino) else { continue };
            node.claims.remove(stage, claim.intent, id);
            if was_waiting && !node.claims.has_waiting() {
                self.contended.remove(ino);
            }
            if node.is_unused() {
                self.nodes.remove(ino);
            }
        }
        Some((claim, stage))
    }

    /// Passes a waiting claim that nothing conflicts with.
    fn pass(&mut self, id: ClaimId) {
        self.actions.passed.push(id);
        let claim = &self.claims[&id];
        if claim.intent.takes().is_some() {
            let (claim, _) = self.remove(id).expect("it waits");
            return self.take(&claim);
        }

        self.waiting.remove(&(claim.session, id));
        for ino in &claim.inos {
            let claims = &mut self.nodes.entry(*ino).or_default().claims;
            claims.pass(claim.intent, id, claim.session);
            if !claims.has_waiting() {
                self.contended.remove(ino);
            }
        }
    }

    /// Gives a `Take` or a `Share` that has passed its leases.
    fn take(&mut self, claim: &Claim) {
        let Some(kind) = claim.intent.takes() else { return };
        let session = claim.session;
        for &ino in &claim.inos {
            if self.holders.contains_key(&session) && self.held(session, ino) < Some(kind) {
                self.give(session, ino, kind);
            } else if let Some(lease) = lease_mut(&mut self.nodes, session, ino) {
                // The session would not ask if it knew of its lease, so send the grant again.
                lease.sent = None;
            }
            self.fit_lease(claim, ino);
        }
    }

    /// Whether nothing conflicts with a claim. Recalls the conflicting leases on all its inodes.
    fn try_clear_all(&mut self, id: ClaimId, now: Duration) -> bool {
        let claimant = self.claims[&id].claimant();
        let mut is_clear = true;
        for ino in self.claims[&id].inos.clone() {
            is_clear &= self.try_clear(id, claimant, ino, now);
        }
        is_clear
    }

    /// Whether nothing conflicts with a claim on one of its inodes. Recalls the conflicting leases, and parks
    /// the claim.
    fn try_clear(&mut self, id: ClaimId, claimant: Claimant, ino: InodeNo, now: Duration) -> bool {
        let Claimant { session, intent, .. } = claimant;
        #[cfg(test)]
        {
            self.tries += 1;
        }

        let obstacle = match self.predecessor(id, session, intent, ino) {
            Some(claim) => {
                // A busy writer always has a change in progress, so its recall cannot wait for a gap.
                let is_behind_writer = self.claims.get(&claim).is_some_and(|earlier| {
                    earlier.intent.is_change() && self.held(earlier.session, ino) == Some(Kind::Write)
                });
                if is_behind_writer {
                    self.recall_others(claimant, ino, now);
                }
                Some(Obstacle::Claim(claim))
            }
            None => {
                // The client could not use more ranges of a lease that it is returning.
                let is_returning = intent == Intent::Share && self.recalled.contains_key(&(session, ino));
                let own = is_returning.then_some(session);
                let lease = self.recall_others(claimant, ino, now).or(own).map(Obstacle::Lease);
                let unreclaimed =
                    || self.unreclaimed_conflict(session, intent, ino).map(Obstacle::Unreclaimed);
                let holder = lease.or_else(unreclaimed);
                let lacks_hint = intent.takes().is_some_and(|kind| !self.is_hinted(session, ino, kind));
                holder.or(lacks_hint.then_some(Obstacle::Hint))
            }
        };

        if let Some(node) = self.nodes.get_mut(&ino).filter(|node| node.claims.has_waiting()) {
            node.claims.park(id, intent, obstacle.unwrap_or(Obstacle::OtherInode));
        }
        obstacle.is_none()
    }

    /// Whether a claim still waits after an event on `ino`. Leases come back in about the order of their
    /// recalls, so the search for a conflict begins at that inode. A claim on many inodes would otherwise
    /// take quadratic time.
    fn still_waits(&mut self, id: ClaimId, ino: InodeNo, now: Duration) -> bool {
        let Some(claim) = self.claims.get(&id).filter(|claim| claim.inos.len() > FEW_INODES) else {
            return false;
        };
        let claimant = claim.claimant();
        let mut rest = claim.inos.partition_point(|other| *other < ino)..claim.inos.len();
        rest.any(|at| !self.try_clear(id, claimant, self.claims[&id].inos[at], now))
    }

    /// An earlier claim for which this one must wait.
    fn predecessor(&self, id: ClaimId, session: SessionId, intent: Intent, ino: InodeNo) -> Option<ClaimId> {
        let node = self.nodes.get(&ino)?;
        // Claims that recall a lease wait for its holder, not the other way round.
        if intent.is_change() && node.leases.get(session).is_some() {
            return None;
        }
        let orphaned_commit = || self.orphaned_commit(ino).filter(|_| intent == Intent::Share);
        node.claims.predecessor(id, session, intent).or_else(orphaned_commit)
    }

    /// Recalls the conflicting leases. Returns the holder that is likely to be the last.
    fn recall_others(&mut self, claimant: Claimant, ino: InodeNo, now: Duration) -> Option<SessionId> {
        let Claimant { session, intent, needed } = claimant;
        let node = self.nodes.get_mut(&ino)?;
        let mut last_holder = None;
        let keep = intent.leaves();
        let own = node.leases.get(session);
        let both_flush = intent.is_change() && own.is_some_and(|lease| lease.flushing);

        let bars = |lease: &&Lease| {
            let is_exempt = self.ranges.lets_pass(lease.session, ino, claimant)
                || (both_flush && lease.flushing)
                || (intent == Intent::Names && lease.session == SEALING);
            intent.conflicts_with(lease.kind) && !is_exempt
        };

        for lease in node.leases.to_recall(intent).filter(bars) {
            last_holder = last_holder.max(Some(lease.session));
            let needed = needed.filter(|_| lease.kind == Kind::Write);
            let recalled = self.recalled.entry((lease.session, ino));
            let news = match recalled {
                std::collections::btree_map::Entry::Vacant(vacant) => {
                    vacant.insert(Recalled { keep, needed, since: now });
                    true
                }
                std::collections::btree_map::Entry::Occupied(mut old) => {
                    let old = old.get_mut();
                    let ends_sharing = old.needed.take_if(|_| needed.is_none()).is_some();
                    let more = keep < old.keep;
                    old.keep = old.keep.min(keep);
                    more || ends_sharing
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
        last_holder
    }

    /// Whether a change of an inode would meet a lease or a claim of another session.
    #[must_use]
    pub fn is_used_by_others(&self, session: SessionId, ino: InodeNo) -> bool {
        !self.others_allow(session, ino, Kind::Write, &[Stage::Waiting, Stage::Passed])
    }

    /// Recalls one session's lease, although no claim needs that.
    pub fn recall_from(&mut self, session: SessionId, ino: InodeNo, now: Duration) {
        let Some(lease) = self.lease(session, ino).copied() else { return };
        self.recalled.insert((session, ino), Recalled { keep: None, needed: None, since: now });
        if lease.sent == Some(lease.kind) {
            self.actions.recalls.push(Recall { session, ino, grant: lease.grant, keep: None });
        }
    }

    /// Recalls the read leases on an inode before any claim needs that.
    pub fn recall_early(&mut self, ino: InodeNo, now: Duration) {
        if self.writer(ino).is_none() {
            self.recall_others(
                Claimant { session: SessionId(0), intent: Intent::Names, needed: None },
                ino,
                now,
            );
        }
    }

    /// The last of the sessions that have not reclaimed yet and may hold a conflicting lease.
    pub(super) fn unreclaimed_conflict(
        &self,
        session: SessionId,
        intent: Intent,
        ino: InodeNo,
    ) -> Option<SessionId> {
        // Beside a write lease there is no other lease, and beside a range lease none that a commit breaks.
        let is_under_lease = || {
            self.writer(ino) == Some(session)
                || (intent == Intent::Commit && self.ranges.of(session, ino).is_some())
        };
        if self.unclaimed.is_empty() || is_under_lease() {
            return None;
        }

        let bucket = bucket_of(ino);
        let bars = |notes: &LeaseHints| {
            [Kind::Read, Kind::Write]
                .into_iter()
                .any(|kind| intent.conflicts_with(kind) && notes.of(kind).has(bucket))
        };
        let last = self.unclaimed.iter().rfind(|(other, notes)| **other != session && bars(notes));
        last.map(|(other, _)| *other)
    }

    /// Retries the ready claims of an inode, in order.
    pub(super) fn settle(&mut self, ino: InodeNo, now: Duration) {
        let mut after = None;
        while let Some(id) = self.nodes.get(&ino).and_then(|node| node.claims.next_ready(after)) {
            after = Some(id);
            if !self.still_waits(id, ino, now) && self.try_clear_all(id, now) {
                self.pass(id);
            }
        }
    }

    /// Wakes the claims that a change of a session's lease may help: those that wait for it, and its own.
    pub(super) fn wake_for_lease(&mut self, session: SessionId, ino: InodeNo) {
        let Some(node) = self.nodes.get_mut(&ino).filter(|node| node.claims.has_parked()) else { return };
        node.claims.wake_behind(Obstacle::Lease(session));
        for (_, id) in self.waiting.range(ClaimId::all_of(session)) {
            node.claims.wake(*id);
        }
    }
}
