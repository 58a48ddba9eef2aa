//! Placement of stripes: spreads the chunks that one client writes at the same time evenly over the daemons.
//!
//! A daemon receives each of its replicas, and the first replica also sends all others. With independent random
//! choices some daemons would have twice the mean load and set the pace. So a daemon that has its share of the
//! first replicas, or of the others, is the last choice for that role. Shares follow the free space, and
//! failure domains come first, as always.

use super::placement::{Candidate, NoPlace, Placement};
use dfs_proto::{ByteLen, NodeId, v1};
use std::collections::BTreeMap;

/// The part of a replica by which a daemon's share must exceed its load. Small differences in space do not count.
const TOLERANCE_PERCENT: u128 = 5;

/// How many replicas each daemon has in one role.
#[derive(Default)]
struct Load(BTreeMap<NodeId, u64>);

impl Load {
    fn add(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            *self.0.entry(node).or_default() += 1;
        }
    }

    /// The candidates for `more` replicas, without any weight for those that would exceed their share.
    fn weigh(&self, candidates: &[Candidate], more: usize) -> Vec<Candidate> {
        let load = |candidate: &Candidate| u128::from(self.0.get(&candidate.node).copied().unwrap_or(0));
        let open = || candidates.iter().filter(|candidate| candidate.is_open());
        let total_load = open().map(load).sum::<u128>() + more as u128;
        let total_free: u128 = open().map(|candidate| u128::from(candidate.free.get())).sum();

        let weigh = |candidate: &Candidate| {
            let share_percent = total_load * u128::from(candidate.free.get()) * 100 / total_free.max(1);
            let has_share = load(candidate) > 0 && load(candidate) * 100 + TOLERANCE_PERCENT > share_percent;
            Candidate { penalty: if has_share { 100 } else { candidate.penalty }, ..candidate.clone() }
        };
        candidates.iter().map(weigh).collect()
    }
}

/// The chunks that a client writes to, and those that it will write to next.
pub struct Stripes {
    first: Load,
    others: Load,
}

impl Stripes {
    /// None: the client has named no chunks, because it has no backlog.
    pub fn beside(chunks: &[v1::Placement]) -> Option<Self> {
        let mut stripes = Self { first: Load::default(), others: Load::default() };
        for chunk in chunks {
            stripes.add(chunk.nodes.iter().copied().map(NodeId));
        }
        (!chunks.is_empty()).then_some(stripes)
    }

    fn add(&mut self, mut nodes: impl Iterator<Item = NodeId>) {
        self.first.add(nodes.next());
        self.others.add(nodes);
    }

    /// As [`Placement::place`], for a further stripe.
    pub fn place(
        &mut self,
        placement: &dyn Placement,
        candidates: &[Candidate],
        replicas: usize,
        capacity: ByteLen,
        random: &mut dyn FnMut() -> u64,
    ) -> Result<Vec<NodeId>, NoPlace> {
        let mut nodes = placement.place(&self.first.weigh(candidates, 1), &[], 1, capacity, random)?;
        if replicas > 1 {
            let weighed = self.others.weigh(candidates, replicas - 1).into_iter();
            let (first, rest): (Vec<_>, Vec<_>) = weighed.partition(|one| nodes.contains(&one.node));
            let beside: Vec<_> = first.into_iter().map(|one| one.domain).collect();
            nodes.extend(placement.place(&rest, &beside, replicas - 1, capacity, random).unwrap_or_default());
        }

        self.add(nodes.iter().copied());
        Ok(nodes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunks::placement::tests::{CHUNK, GIB, candidate, numbers};
    use crate::chunks::placement::{Health, Spread};

    /// The daemons of `count` chunks, the first of which is on daemons 0 to 2.
    fn place(candidates: &[Candidate], count: usize, seed: u64) -> Vec<Vec<u64>> {
        let mut random = numbers(seed);
        let mut stripes = Stripes::beside(&[v1::Placement { nodes: vec![0, 1, 2] }]).unwrap();
        let mut chunks = vec![vec![0, 1, 2]];
        while chunks.len() < count {
            let nodes = stripes.place(&Spread, candidates, 3, CHUNK, &mut random).unwrap();
            chunks.push(nodes.into_iter().map(NodeId::get).collect());
        }
        chunks
    }

    fn daemons(host: impl Fn(u64) -> u64, free: impl Fn(u64) -> u64) -> Vec<Candidate> {
        (0..12).map(|node| candidate(node, &host(node).to_string(), free(node), Health::Up)).collect()
    }

    #[test]
    fn twelve_stripes_load_twelve_daemons_evenly() {
        let candidates = daemons(|node| node, |node| 50 * GIB + node * (GIB >> 4));
        for seed in 0..100 {
            let chunks = place(&candidates, 12, seed);
            for node in 0..12 {
                assert_eq!(chunks.iter().filter(|nodes| nodes[0] == node).count(), 1, "{chunks:?}");
                let replicas = chunks.iter().filter(|nodes| nodes.contains(&node)).count();
                assert!((2..=4).contains(&replicas), "{chunks:?}");
            }
        }
    }

    #[test]
    fn shares_follow_the_free_space() {
        let chunks = place(&daemons(|node| node, |node| if node < 6 { 60 * GIB } else { 20 * GIB }), 240, 1);
        let on_emptier = chunks.iter().flatten().filter(|node| **node < 6).count();
        assert!((530..=550).contains(&on_emptier), "{on_emptier} of 720");
    }

    #[test]
    fn replicas_stay_on_distinct_hosts() {
        let host = |node: u64| node.min(2);
        for nodes in place(&daemons(host, |_| 50 * GIB), 24, 1) {
            let mut hosts: Vec<u64> = nodes.into_iter().map(host).collect();
            hosts.sort_unstable();
            assert_eq!(hosts, [0, 1, 2]);
        }
    }
}
