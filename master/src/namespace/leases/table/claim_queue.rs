//! The claims on one inode. Every client may wait for one directory, so no event may examine all of them.
//!
//! A waiting claim is *ready*, and the next event on the inode retries it. Or it is *parked* behind one of
//! its obstacles, and becomes ready when that obstacle changes. Parking only saves retries: it never decides
//! whether a claim passes.

use super::{ClaimId, Intent, Kind};
use dfs_proto::SessionId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

const INTENTS: [Intent; 7] = [
    Intent::Change,
    Intent::Names,
    Intent::See,
    Intent::Take(Kind::Read),
    Intent::Take(Kind::Write),
    Intent::Share,
    Intent::Commit,
];
const FIRST: ClaimId = ClaimId(0);
const END: ClaimId = ClaimId(u64::MAX);

/// Why a claim cannot pass yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    /// Another session's claim goes first.
    Claim(ClaimId),
    /// This session's lease, which has been recalled.
    Lease(SessionId),
    /// This session has not reclaimed its leases since the election.
    Unreclaimed(SessionId),
    /// The log lacks a hint for the claimant.
    Hint,
    /// Only another of the claim's inodes has an obstacle.
    OtherInode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Waiting,
    Passed,
}

/// Most inodes have no claim.
#[derive(Clone, Debug, Default)]
pub(super) struct ClaimQueue(Option<Box<Claims>>);

#[derive(Clone, Debug, Default)]
struct Claims {
    /// Never empty.
    sessions: BTreeMap<(Stage, Intent, ClaimId), SessionId>,
    ready: BTreeSet<ClaimId>,
    obstacles: BTreeMap<ClaimId, Obstacle>,
    /// The same, by obstacle.
    parked: BTreeSet<(Obstacle, ClaimId)>,
}

impl Claims {
    /// Makes a waiting claim neither ready nor parked. False: it does not wait here.
    fn unlist(&mut self, id: ClaimId) -> bool {
        match self.obstacles.remove(&id) {
            Some(obstacle) => self.parked.remove(&(obstacle, id)),
            None => self.ready.remove(&id),
        }
    }
}

impl ClaimQueue {
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub fn has_waiting(&self) -> bool {
        self.0.as_ref().is_some_and(|claims| !claims.ready.is_empty() || !claims.parked.is_empty())
    }

    pub fn add(&mut self, stage: Stage, intent: Intent, id: ClaimId, session: SessionId) {
        let claims = self.0.get_or_insert_default();
        claims.sessions.insert((stage, intent, id), session);
        if stage == Stage::Waiting {
            claims.ready.insert(id);
        }
    }

    /// Removes a claim, and wakes those that are parked behind it.
    pub fn remove(&mut self, stage: Stage, intent: Intent, id: ClaimId) {
        self.wake_behind(Obstacle::Claim(id));
        if let Some(claims) = &mut self.0 {
            claims.sessions.remove(&(stage, intent, id));
            claims.unlist(id);
        }
        self.0.take_if(|claims| claims.sessions.is_empty());
    }

    /// Records that a waiting claim has passed, and lasts.
    pub fn pass(&mut self, intent: Intent, id: ClaimId, session: SessionId) {
        let claims = self.0.get_or_insert_default();
        claims.sessions.remove(&(Stage::Waiting, intent, id));
        claims.unlist(id);
        claims.sessions.insert((Stage::Passed, intent, id), session);
    }

    /// The claims of one stage and intent that arrived before `end`, in order of arrival.
    fn before(
        &self,
        stage: Stage,
        intent: Intent,
        end: ClaimId,
    ) -> impl DoubleEndedIterator<Item = (ClaimId, SessionId)> {
        let range = (stage, intent, FIRST)..(stage, intent, end);
        let claims = self.0.iter().flat_map(move |claims| claims.sessions.range(range.clone()));
        claims.map(|((.., id), session)| (*id, *session))
    }

    /// The claims of one intent that have passed, and last.
    pub fn passed(&self, intent: Intent) -> impl Iterator<Item = (ClaimId, SessionId)> {
        self.before(Stage::Passed, intent, END)
    }

    /// The session of each claim of one stage whose intent is selected.
    pub fn sessions(
        &self,
        stage: Stage,
        selects: impl Fn(Intent) -> bool,
    ) -> impl Iterator<Item = SessionId> {
        let intents = INTENTS.into_iter().filter(move |intent| selects(*intent));
        intents.flat_map(move |intent| self.before(stage, intent, END)).map(|(_, session)| session)
    }

    /// The latest claim of another session that goes before this one. Each claim of a long queue is then
    /// parked behind its predecessor. A lease holder's change may have passed although it came later.
    pub fn predecessor(&self, id: ClaimId, session: SessionId, intent: Intent) -> Option<ClaimId> {
        self.0.as_ref()?;
        let latest = |stage, earlier, end| self.before(stage, earlier, end).rfind(|(_, of)| *of != session);

        let intents = INTENTS.into_iter().filter(|earlier| intent.yields_to(*earlier));
        let claims = intents
            .flat_map(|earlier| [latest(Stage::Waiting, earlier, id), latest(Stage::Passed, earlier, END)]);
        claims.flatten().map(|(id, _)| id).max()
    }

    /// Parks a claim, if it waits here. The first of each intent is parked only behind another claim: it
    /// recalls the leases that sessions reclaim meanwhile.
    pub fn park(&mut self, id: ClaimId, intent: Intent, obstacle: Obstacle) {
        let is_first = self.before(Stage::Waiting, intent, id).next().is_none();
        let Some(claims) = self.0.as_mut() else { return };
        if !claims.unlist(id) {
            return;
        }

        if is_first && !matches!(obstacle, Obstacle::Claim(_)) {
            claims.ready.insert(id);
        } else {
            claims.obstacles.insert(id, obstacle);
            claims.parked.insert((obstacle, id));
        }
    }

    pub fn has_parked(&self) -> bool {
        self.0.as_ref().is_some_and(|claims| !claims.parked.is_empty())
    }

    /// Makes a claim ready, if it waits here.
    pub fn wake(&mut self, id: ClaimId) {
        if let Some(claims) = &mut self.0
            && claims.unlist(id)
        {
            claims.ready.insert(id);
        }
    }

    pub fn wake_behind(&mut self, obstacle: Obstacle) {
        let Some(claims) = &mut self.0 else { return };
        for (_, id) in claims.parked.extract_if((obstacle, FIRST)..(obstacle, END), |_| true) {
            claims.obstacles.remove(&id);
            claims.ready.insert(id);
        }
    }

    /// The next ready claim in order of arrival.
    pub fn next_ready(&self, after: Option<ClaimId>) -> Option<ClaimId> {
        self.0.as_ref()?.ready.range((after.map_or(Unbounded, Excluded), Unbounded)).next().copied()
    }
}
