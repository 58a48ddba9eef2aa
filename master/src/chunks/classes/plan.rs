//! Whether the daemons of a class suffice. A class never weakens the spread over hosts, and never lets data
//! depend on one rack that need not.

use crate::chunks::placement::{Candidate, Domain, Holder, NEARLY_FULL, crowding};
use dfs_proto::ByteLen;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A small class spills over when only this part of it is free.
const MARGIN_SHARE: u64 = 16;

/// How many daemons, hosts and racks there are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Width {
    pub daemons: usize,
    pub hosts: usize,
    pub racks: usize,
}

impl Width {
    pub fn of<'d>(domains: impl Iterator<Item = &'d Domain> + Clone) -> Self {
        let hosts: BTreeSet<_> = domains.clone().map(|domain| &domain.host).collect();
        let racks: BTreeSet<_> = domains.clone().map(|domain| &domain.rack).collect();
        Self { daemons: domains.count(), hosts: hosts.len(), racks: racks.len() }
    }

    /// Of those that take data.
    pub fn of_open(candidates: &[Candidate]) -> Self {
        Self::of(candidates.iter().filter(|one| one.is_open()).map(|one| &one.domain))
    }

    /// Of those to which repair would move a replica to spread its chunk.
    pub fn of_roomy(candidates: &[Candidate]) -> Self {
        Self::of(
            candidates.iter().filter(|one| one.is_open() && one.fill() < NEARLY_FULL).map(|one| &one.domain),
        )
    }

    /// What so many replicas or fragments need of it.
    pub fn needed_for(self, count: usize) -> Self {
        Self {
            daemons: self.daemons.min(count),
            hosts: self.hosts.min(count),
            racks: self.racks.min(count).min(2),
        }
    }

    pub const fn covers(self, other: Self) -> bool {
        self.daemons >= other.daemons && self.hosts >= other.hosts && self.racks >= other.racks
    }
}

/// Whether `own` can spread so many replicas as well as `all` can.
pub fn spreads(own: &[Candidate], all: &[Candidate], replicas: usize) -> bool {
    !own.is_empty() && Width::of_open(own).covers(Width::of_open(all).needed_for(replicas))
}

/// Whether a chunk that begins on a daemon will hardly find its class full.
pub fn has_margin(candidate: &Candidate, capacity: ByteLen) -> bool {
    candidate.free.get() >= capacity.get().min(candidate.total.get() / MARGIN_SHARE)
}

/// The emptiest open daemon of each host, unless all are on one.
pub fn one_on_each_host(mut own: Vec<Candidate>) -> Vec<Candidate> {
    if Width::of_open(&own).hosts < 2 {
        return own;
    }

    let mut hosts = BTreeSet::new();
    own.sort_by_key(|one| Reverse(one.free));
    own.retain(|one| one.is_open() && hosts.insert(one.domain.host.clone()));
    own
}

/// Whether `own` has a daemon for one more replica that is as far from `others` as the best of `all`.
pub fn takes_replica(own: &[Candidate], all: &[Candidate], others: &[&Holder], least: ByteLen) -> bool {
    let best = |candidates: &[Candidate]| {
        let takes = |one: &&Candidate| {
            one.is_open() && one.free >= least && others.iter().all(|other| other.node != one.node)
        };
        let neighbours = |one: &Candidate| {
            let (in_host, in_rack) = crowding(&one.domain, others.iter().map(|other| &other.domain));
            (in_host, in_rack == others.len())
        };
        candidates.iter().filter(takes).map(neighbours).min()
    };
    best(own).is_some() && best(own) == best(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunks::placement::Health;
    use crate::chunks::placement::tests::{GIB, candidate};

    /// A daemon's tens are its host.
    fn daemons(nodes: &[u64]) -> Vec<Candidate> {
        nodes.iter().map(|node| candidate(*node, &(node / 10).to_string(), GIB, Health::Up)).collect()
    }

    #[test]
    fn a_class_must_reach_as_many_hosts_as_the_cluster() {
        let all = daemons(&[10, 11, 20, 30, 40]);
        assert!(spreads(&daemons(&[10, 20, 30]), &all, 3));
        assert!(!spreads(&daemons(&[10, 11, 20]), &all, 3));
        assert!(spreads(&daemons(&[10, 11, 20]), &all, 2));
        assert!(spreads(&daemons(&[10, 11, 20]), &all[..3], 3), "the cluster has no more");
        assert!(!spreads(&[], &[], 3));

        let mut racked = all;
        racked[4].domain.rack = "other".to_owned();
        assert!(!spreads(&racked[1..4], &racked, 3) && spreads(&racked[2..], &racked, 3));
        assert_eq!(one_on_each_host(daemons(&[10, 11, 20])).len(), 2);
    }

    #[test]
    fn a_repair_leaves_the_class_before_it_shares_a_host() {
        let holder = |one: Candidate| Holder {
            node: one.node,
            domain: one.domain,
            health: Health::Up,
            draining: false,
            in_maintenance: false,
            reported: true,
            fill: 0,
        };
        let holders: Vec<_> = daemons(&[10, 20]).into_iter().map(holder).collect();
        let takes =
            |own, all| takes_replica(&daemons(own), &daemons(all), &Vec::from_iter(&holders), ByteLen(1));

        assert!(takes(&[10, 20, 30], &[10, 20, 30, 40]));
        assert!(!takes(&[10, 20], &[10, 20, 40]));
        assert!(!takes(&[10, 11, 20], &[10, 11, 20, 40]));
        assert!(takes(&[10, 11, 20], &[10, 11, 20, 21]));
    }
}
