//! The rebalancing filter: rules out a move for most chunks in a time that does not depend on the number of
//! daemons.
//!
//! The planner compares a chunk with every daemon. Without the filter, a scan would cost chunks × daemons.

use super::plan::UNEVEN;
use crate::chunks::placement::{Candidate, Domain, Health, Holder};
use crate::chunks::stripe::Member;
use std::collections::BTreeSet;

/// The daemons that may take a copy, with a summary by host and by rack.
pub struct MoveTargets<'a> {
    candidates: &'a [Candidate],
    levels: [DomainLevel<'a>; 2],
}

/// All hosts, or all racks.
struct DomainLevel<'a> {
    name_of: fn(&Domain) -> &str,
    /// The fill of each one's emptiest daemon, in ascending order.
    fills: Vec<(u64, &'a str)>,
}

impl<'a> MoveTargets<'a> {
    pub fn new(candidates: &'a [Candidate]) -> Self {
        let mut open: Vec<_> =
            candidates.iter().filter(|one| one.is_open()).map(|one| (one.fill(), &one.domain)).collect();
        open.sort_by_key(|(fill, _)| *fill);
        let level = |name_of: fn(&Domain) -> &str| {
            let mut seen = BTreeSet::new();
            let fills = open.iter().map(|(fill, domain)| (*fill, name_of(domain)));
            DomainLevel { name_of, fills: fills.filter(|(_, name)| seen.insert(*name)).collect() }
        };
        Self { candidates, levels: [level(|domain| &domain.host), level(|domain| &domain.rack)] }
    }

    /// The candidates for a chunk, or for all members of a stripe: none if the planner would move nothing.
    /// `by_fill`: moves that only even out the daemons' fill are wanted too.
    pub(super) fn for_members(&self, members: &[Member], by_fill: bool) -> &'a [Candidate] {
        let holders: Vec<&Holder> = members.iter().flat_map(|member| &member.holders).collect();
        let is_irregular = |holder: &Holder| {
            holder.health == Health::Dead
                || holders.iter().filter(|other| other.node == holder.node).count() > 1
        };
        let may_move = |holder: &&Holder| {
            is_irregular(holder)
                || self.levels.iter().any(|level| level.has_less_crowded(holder, &holders))
                || (by_fill && self.levels.iter().all(|level| level.has_emptier(holder, &holders)))
        };
        let is_moving = |member: &Member| member.state.is_fragment() && member.holders.len() > 1;
        if members.iter().any(is_moving) || holders.iter().any(may_move) { self.candidates } else { &[] }
    }
}

/// Both searches end at the first domain without a holder, at the latest.
impl DomainLevel<'_> {
    /// How many holders other than `moved` are in a domain.
    fn crowding(&self, name: &str, moved: &Holder, holders: &[&Holder]) -> usize {
        holders
            .iter()
            .filter(|other| other.node != moved.node && (self.name_of)(&other.domain) == name)
            .count()
    }

    fn has_less_crowded(&self, moved: &Holder, holders: &[&Holder]) -> bool {
        let now = self.crowding((self.name_of)(&moved.domain), moved, holders);
        now > 0 && self.fills.iter().any(|(_, name)| self.crowding(name, moved, holders) < now)
    }

    /// Whether a much emptier daemon is in a domain that is no more crowded.
    fn has_emptier(&self, moved: &Holder, holders: &[&Holder]) -> bool {
        let crowding = |name| self.crowding(name, moved, holders);
        let mut emptier = self.fills.iter().take_while(|(fill, _)| fill + UNEVEN < moved.fill);
        emptier.any(|(_, name)| crowding(name) <= crowding((self.name_of)(&moved.domain)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::members::Subject;
    use super::super::plan::Urgency;
    use super::*;
    use crate::chunks::stripe::Stripe;
    use dfs_proto::v1::ChunkState;
    use dfs_proto::{ByteLen, NodeId};
    use rand::{RngExt, SeedableRng, rngs::SmallRng};

    fn daemon(node: u64, host: u64, rack: u64, free_tenths: u64) -> Candidate {
        Candidate {
            node: NodeId(node),
            domain: Domain { host: host.to_string(), rack: rack.to_string() },
            free: ByteLen(free_tenths << 30),
            total: ByteLen(10 << 30),
            penalty: 0,
            health: Health::Up,
            draining: false,
        }
    }

    fn member(daemons: &[Candidate], fragment_of: u64) -> Member {
        let holder = |one: &Candidate| Holder {
            node: one.node,
            domain: one.domain.clone(),
            health: one.health,
            draining: false,
            in_maintenance: false,
            reported: true,
            fill: one.fill(),
        };

        let state = ChunkState {
            chunk: daemons[0].node.get(),
            nodes: daemons.iter().map(|one| one.node.get()).collect(),
            wanted_replicas: u32::try_from(daemons.len()).expect("few"),
            fragment_of,
            ..ChunkState::default()
        };
        Member { state, holders: daemons.iter().map(holder).collect(), faults: Default::default() }
    }

    #[test]
    fn the_filter_hides_no_move() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut filtered = 0;
        for _ in 0..5000 {
            let mut draw = |most: u64| random.random_range(1..=most);
            let hosts = draw(12);
            let racks = draw(4);
            let fills = draw(5);
            let count = draw(5) as usize;
            let all: Vec<_> =
                (1..=8).map(|node| daemon(node, draw(hosts), draw(racks), draw(fills))).collect();
            let members = match draw(2) {
                1 => vec![member(&all[..count], 0)],
                _ => all[..count].chunks(1).map(|one| member(one, 99)).collect(),
            };
            let stripe = Stripe { chunk: ChunkState::default(), members };

            let by_fill = draw(2) == 1;
            if MoveTargets::new(&all).for_members(&stripe.members, by_fill).is_empty() {
                filtered += 1;
                for member in &stripe.members {
                    let subject = Subject::in_stripe(&stripe, member, false, &all);
                    let target = subject.replicas().rebalance_target(&subject.candidates);
                    assert_eq!(subject.replicas().urgency(), None, "{count} of {all:?}");
                    assert!(
                        target.is_none_or(|(_, why)| !by_fill && why == Urgency::Unbalanced),
                        "{count} of {all:?}"
                    );
                }
            }
        }

        assert!(filtered > 500, "{filtered}");
    }

    #[test]
    fn an_emptier_rack_that_has_a_replica_is_no_target() {
        let all: Vec<_> = (0..500).map(|node| daemon(node, node, node % 3, 1 + node % 3 * 4)).collect();
        assert!(MoveTargets::new(&all).for_members(&[member(&all[..3], 0)], true).is_empty());
    }
}
