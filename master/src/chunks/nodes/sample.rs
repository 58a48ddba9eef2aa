//! Candidate sampling: in a large cluster, placement chooses among a few random daemons, so its cost does not
//! grow with the cluster.

use super::{Nodes, Table, load};
use crate::chunks::placement::{Candidate, Health};
use dfs_proto::limits::HEARTBEAT_MS;
use dfs_proto::{ByteLen, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// The draws for one sample. A cluster with no more daemons than this is not sampled.
const DRAWS: usize = 32;
const REFRESH: Duration = Duration::from_millis(HEARTBEAT_MS);

/// A summary of the daemons that take new replicas.
pub(super) struct Population {
    expires: Duration,
    ids: Vec<NodeId>,
    racks: usize,
    mean_free: u64,
    medians: load::Medians,
}

impl Population {
    fn of(table: &Table, now: Duration) -> Self {
        let medians = table.medians();
        let all = table.nodes.values().filter_map(|node| node.candidate(now, ByteLen(0), &medians));
        let open: Vec<Candidate> = all.filter(Candidate::is_open).collect();
        Self {
            expires: now + REFRESH,
            ids: open.iter().map(|one| one.node).collect(),
            racks: open.iter().map(|one| &one.domain.rack).collect::<BTreeSet<_>>().len(),
            mean_free: open.iter().map(|one| one.free.get() / open.len() as u64).sum(),
            medians,
        }
    }
}

/// Random daemons, in their current state.
pub struct Sample {
    pub candidates: Vec<Candidate>,
    /// The racks of the whole cluster.
    racks: usize,
    /// Half the mean free space, and enough for the chunk.
    ample: ByteLen,
}

impl Sample {
    /// Whether its healthy daemons with ample space spread `replicas` over as many hosts and racks as all
    /// daemons could.
    pub fn suffices(&self, replicas: usize) -> bool {
        let good = self
            .candidates
            .iter()
            .filter(|one| one.health == Health::Up && !one.draining && one.free >= self.ample);
        let mut hosts = BTreeSet::new();
        let mut racks = BTreeSet::new();
        good.map(|one| &one.domain).any(|domain| {
            hosts.insert(&domain.host);
            racks.insert(&domain.rack);
            hosts.len() >= replicas && racks.len() >= replicas.min(self.racks)
        })
    }
}

impl Nodes {
    /// A sample of the candidates for a chunk that needs `least` bytes. None: there are few daemons.
    pub fn sample(&self, least: ByteLen, random: &mut dyn FnMut() -> u64) -> Option<Sample> {
        let now = self.clock.boot();
        let mut table = self.table();
        if table.population.as_ref().is_none_or(|population| population.expires <= now) {
            table.population = Some(Population::of(&table, now));
        }
        let Population { ids, racks, mean_free, medians, .. } =
            table.population.as_ref().filter(|population| population.ids.len() > DRAWS)?;
        let drawn: BTreeSet<NodeId> =
            (0..DRAWS).map(|_| ids[(random() % ids.len() as u64) as usize]).collect();
        let candidates =
            drawn.iter().filter_map(|id| table.nodes.get(id)?.candidate(now, least, medians)).collect();
        Some(Sample { candidates, racks: *racks, ample: least.max(ByteLen(mean_free / 2)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunks::placement::Domain;

    #[test]
    fn a_sample_needs_good_daemons_in_enough_failure_domains() {
        let daemon = |node: u64| Candidate {
            node: NodeId(node),
            domain: Domain { host: node.to_string(), rack: (node % 2).to_string() },
            free: ByteLen(10),
            total: ByteLen(20),
            penalty: 0,
            health: Health::Up,
            draining: false,
        };

        let suffices = |racks, third| {
            Sample { candidates: vec![daemon(1), daemon(2), third], racks, ample: ByteLen(10) }.suffices(3)
        };
        assert!(suffices(2, daemon(3)));
        assert!(!suffices(3, daemon(3)), "the cluster has a further rack");
        assert!(!suffices(2, Candidate { domain: daemon(1).domain, ..daemon(3) }));
        assert!(!suffices(2, Candidate { free: ByteLen(9), ..daemon(3) }));
        assert!(!suffices(2, Candidate { health: Health::Degraded, ..daemon(3) }));
        assert!(!suffices(2, Candidate { draining: true, ..daemon(3) }));
    }
}
