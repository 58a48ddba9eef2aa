//! Repair policy for the members of a stripe. A fragment is planned as a chunk with one replica, under two
//! more rules: it keeps apart from the other fragments, and it is as urgent as a replicated chunk that
//! tolerates as many further losses.
//!
//! While a chunk has more than its last copy, the planner sees a dead daemon under maintenance as suspect. It
//! then neither replaces that daemon's file nor relies on it.

use super::plan::Replicas;
use crate::chunks::placement::{Candidate, Domain, Health, Holder, crowding};
use crate::chunks::stripe::{self, Member, Stripe};
use dfs_proto::NodeId;
use dfs_proto::limits::RECORD_MAX;
use dfs_proto::v1::Form;
use std::borrow::Cow;

/// What the planner sees of a chunk or a fragment.
pub struct Subject<'a> {
    member: &'a Member,
    holders: Cow<'a, [Holder]>,
    /// The daemons that may take a copy.
    pub candidates: Cow<'a, [Candidate]>,
    used: bool,
    elsewhere: Option<usize>,
}

impl<'a> Subject<'a> {
    /// A chunk that has only replicas.
    pub fn plain(member: &'a Member, candidates: &'a [Candidate]) -> Self {
        Self::new(member, candidates, can_wait(Form::default(), std::slice::from_ref(member)))
    }

    fn new(member: &'a Member, candidates: &'a [Candidate], can_wait: bool) -> Self {
        let mut holders = Cow::Borrowed(member.holders.as_slice());
        if can_wait {
            for holder in holders.to_mut().iter_mut().filter(|holder| holder.is_expected_back()) {
                holder.health = Health::Suspect;
            }
        }

        Self {
            member,
            holders,
            candidates: Cow::Borrowed(candidates),
            used: member.state.live > 0,
            elsewhere: None,
        }
    }

    /// `has_tier`: the stripe's objects can be read now.
    pub fn in_stripe(
        stripe: &Stripe,
        member: &'a Member,
        has_tier: bool,
        candidates: &'a [Candidate],
    ) -> Self {
        let mut subject = Self {
            used: stripe.chunk.live > 0,
            elsewhere: has_tier.then_some(1),
            ..Self::new(member, candidates, can_wait(stripe.chunk.form(), &stripe.members))
        };

        if member.state.is_fragment() {
            let others = || stripe.members.iter().filter(|other| other.state.chunk != member.state.chunk);
            let needed = stripe.chunk.form().data as usize;
            let is_alive = |holder: &&Holder| holder.health != Health::Dead;
            let readable = others().filter(|other| other.sources().any(|holder| is_alive(&holder))).count();
            if readable >= needed {
                let intact = others().filter(|other| other.is_intact()).count();
                subject.elsewhere = Some((intact + 1).saturating_sub(needed) + usize::from(has_tier));
            }

            let keeps_its_place = |holder: &&Holder| is_alive(holder) || holder.in_maintenance;
            let neighbours: Vec<_> =
                others().flat_map(|other| &other.holders).filter(keeps_its_place).collect();
            subject.keep_apart(&neighbours);
        }

        subject
    }

    /// Leaves only the least crowded candidates. A holder that is more crowded than these counts as draining.
    fn keep_apart(&mut self, others: &[&Holder]) {
        let rank = |node: NodeId, domain: &Domain| {
            (
                others.iter().any(|other| other.node == node),
                crowding(domain, others.iter().map(|other| &other.domain)),
            )
        };

        let Member { state, faults, .. } = self.member;
        let holds = |candidate: &Candidate| state.nodes.contains(&candidate.node.get());
        let fits = |candidate: &&Candidate| {
            candidate.is_open()
                && !holds(candidate)
                && candidate.free.get() >= state.committed + RECORD_MAX as u64
        };

        let stays = |holder: &&Holder| {
            holder.health != Health::Dead && !holder.draining && !faults.contains_key(&holder.node)
        };
        let targets =
            self.candidates.iter().filter(fits).map(|candidate| rank(candidate.node, &candidate.domain));
        let places =
            targets.chain(self.holders.iter().filter(stays).map(|holder| rank(holder.node, &holder.domain)));
        let best = places.filter(|(shares_daemon, _)| !shares_daemon).min();

        self.candidates = self
            .candidates
            .iter()
            .filter(|candidate| holds(candidate) || Some(rank(candidate.node, &candidate.domain)) == best)
            .cloned()
            .collect();

        let is_awaited = |holder: &Holder| holder.in_maintenance && holder.health == Health::Suspect;
        for holder in self.holders.to_mut().iter_mut().filter(|holder| !is_awaited(holder)) {
            holder.draining |= best.is_some_and(|best| best < rank(holder.node, &holder.domain));
        }
    }

    pub fn replicas(&self) -> Replicas<'_> {
        Replicas::new(&self.member.state, &self.holders, &self.member.faults)
            .in_stripe(self.used, self.elsewhere)
    }
}

/// Whether a chunk has a holder that is expected back, and tolerates a further loss until then. A copy in a
/// tier does not count: the daemons may be unable to read it.
fn can_wait(form: Form, members: &[Member]) -> bool {
    members.iter().flat_map(|member| &member.holders).any(Holder::is_expected_back)
        && stripe::copies(form, members, |_, holder| holder.health != Health::Dead) > 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunks::placement::Spread;
    use crate::chunks::repair::plan::{Step, Urgency};
    use dfs_proto::ByteLen;
    use dfs_proto::v1::ChunkState;
    use std::collections::BTreeMap;

    /// Plans the first fragment of a 2+2 stripe. A daemon's tens are its host; from 90 on it is dead, and
    /// below 10 it is nearly full. From 100 on it is under maintenance.
    fn plan(holders: [u64; 4], spare: &[u64]) -> (Option<Urgency>, Option<u64>) {
        let daemon = |node: &u64| Candidate {
            node: NodeId(*node),
            domain: Domain { host: (node / 10).to_string(), rack: String::new() },
            free: ByteLen(if *node < 10 { 1 << 30 } else { 1 << 39 }),
            total: ByteLen(1 << 40),
            penalty: 0,
            health: if *node < 90 { Health::Up } else { Health::Dead },
            draining: false,
        };

        let member = |(chunk, daemon): (u64, Candidate)| Member {
            state: ChunkState {
                chunk,
                nodes: vec![daemon.node.get()],
                wanted_replicas: 1,
                fragment_of: 1,
                ..ChunkState::default()
            },
            holders: vec![Holder {
                fill: daemon.fill(),
                node: daemon.node,
                domain: daemon.domain,
                health: daemon.health,
                draining: false,
                in_maintenance: daemon.node.get() >= 100,
                reported: true,
            }],
            faults: BTreeMap::new(),
        };

        let chunk = ChunkState {
            chunk: 1,
            live: 1,
            form: Some(Form { data: 2, parity: 2, ..Form::default() }),
            ..ChunkState::default()
        };

        let stripe = Stripe { chunk, members: (2..).zip(holders.iter().map(daemon)).map(member).collect() };
        let candidates: Vec<_> = holders.iter().chain(spare).map(daemon).collect();
        let subject = Subject::in_stripe(&stripe, &stripe.members[0], false, &candidates);
        let step = subject.replicas().next(&subject.candidates, &Spread, ByteLen(1), &mut || 0);
        (subject.replicas().urgency(), if let Step::Copy { to, .. } = step { Some(to.get()) } else { None })
    }

    #[test]
    fn a_fragment_is_rebuilt_by_urgency_and_apart_from_the_others() {
        let worth = |replicas| Some(Urgency::UnderReplicated(replicas));
        assert_eq!(plan([10, 20, 30, 40], &[21, 50]), (None, None));
        assert_eq!(plan([90, 20, 30, 40], &[21, 50]), (worth(2), Some(50)));
        assert_eq!(plan([90, 91, 30, 40], &[31]), (worth(1), Some(31)));
        assert_eq!(plan([90, 20, 30, 40], &[]).1, None, "never two on one daemon");
        assert_eq!(plan([90, 91, 92, 40], &[50]).1, None, "too few to decode");
        assert_eq!(plan([21, 20, 30, 40], &[31, 50]).1, Some(50), "a new host takes one of two");
        assert_eq!(
            (plan([1, 20, 30, 40], &[50]).1, plan([1, 20, 30, 40], &[21]).1),
            (Some(50), None),
            "rebalancing keeps the spread"
        );
    }

    #[test]
    fn maintenance_defers_a_rebuild_unless_no_further_loss_is_tolerated() {
        assert_eq!(plan([100, 20, 30, 40], &[50]), (None, None));
        assert_eq!(plan([100, 90, 30, 40], &[50]).1, Some(50));
        assert_eq!(plan([100, 110, 30, 40], &[50]).1, Some(50));
    }
}
