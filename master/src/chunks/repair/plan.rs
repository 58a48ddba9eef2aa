//! Repair policy: the next step that brings a sealed chunk to exactly its replication factor, on the right
//! daemons.
//!
//! ```text
//!   too few good replicas ──▶ Copy to a daemon (in place of a corrupt one) ──▶ looked at again
//!   enough, and others    ──▶ Drop one of the others                         ──▶ looked at again
//!   enough, two on one host or in one rack, and there is another   ──▶ Copy to that, then Drop
//!   enough, one on a much fuller daemon than another that has none ──▶ Copy to that, then Drop
//! ```
//!
//! A replica is *good* if its daemon is neither dead nor draining and it is not known to be corrupt or
//! missing. It is *solid* if its daemon is also up and has sent a chunk report since it attached. A drop
//! relies only on solid replicas. A suspect daemon usually returns, so its replicas are not re-replicated,
//! and no replica is dropped on their account.
//!
//! `run.rs` carries out the decisions.

use super::forecast::Forecast;
use crate::chunks::placement::{Candidate, Domain, Health, Holder, NEARLY_FULL, NoPlace, Placement};
use dfs_proto::limits::{RECORD_MAX, REPLICAS_MAX};
use dfs_proto::v1::ChunkState;
use dfs_proto::{ByteLen, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The difference in fill, in thousandths, above which replicas are rebalanced. A smaller one would move
/// replicas back and forth as files come and go.
pub(super) const UNEVEN: u64 = 100;

/// A move leaves its target emptier than its source was by more than this, in thousandths. It allows for
/// record headers, which a chunk's length omits.
const GAIN_MIN: u64 = UNEVEN / 4;

/// A known fault of a listed replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaFault {
    /// The replica is missing. Otherwise it may still have good records.
    pub missing: bool,
    /// The replica is not corrupt, but its disk hangs. It may be intact if the disk recovers.
    pub away: bool,
    /// Its daemon failed to rebuild it, so the chunk must be re-replicated elsewhere.
    pub rebuild_failed: bool,
}

/// What to do with a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Copy the chunk to `to` from `sources`, best first. `rebuild`: the copy replaces a corrupt replica.
    Copy { to: NodeId, sources: Vec<NodeId>, rebuild: bool },
    /// Remove a replica from the list, relying on those of `relied`. Its daemon may then delete it.
    Drop { node: NodeId, relied: Vec<NodeId> },
    /// Nothing to do, or nothing that can be done now.
    Nothing,
}

/// The repair priority of a chunk, most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Urgency {
    /// It is under-replicated, with this many good replicas.
    UnderReplicated(u32),
    /// The same for a chunk that is kept only for a backup. Chunks that files use go first.
    Kept(u32),
    /// It has enough good replicas, and surplus ones.
    OverReplicated,
    /// Two replicas share a host or a rack unnecessarily.
    Close,
    /// A replica is on a daemon that is much fuller than another.
    Unbalanced,
}

/// A chunk's replicas, with their health and known faults.
pub struct Replicas<'a> {
    wanted: usize,
    /// A file has data in the chunk.
    used: bool,
    length: ByteLen,
    holders: &'a [Holder],
    faults: &'a BTreeMap<NodeId, ReplicaFault>,
    /// If other fragments or a tier can rebuild it: how many replicas they are worth.
    elsewhere: Option<usize>,
    forecast: Option<&'a Forecast>,
}

impl<'a> Replicas<'a> {
    /// The replicas of a sealed chunk; `faults`: their known faults.
    #[must_use]
    pub fn new(
        chunk: &ChunkState,
        holders: &'a [Holder],
        faults: &'a BTreeMap<NodeId, ReplicaFault>,
    ) -> Self {
        let wanted = usize::try_from(chunk.wanted_replicas.max(1)).unwrap_or(usize::MAX);
        Self {
            wanted,
            used: chunk.live > 0,
            length: ByteLen(chunk.committed),
            holders,
            faults,
            elsewhere: None,
            forecast: None,
        }
    }

    /// The same as a member of a stripe. `used`: a file has data in the stripe.
    #[must_use]
    pub fn in_stripe(self, used: bool, elsewhere: Option<usize>) -> Self {
        Self { used, elsewhere, ..self }
    }

    /// The same while other chunks are being copied.
    pub(super) fn with_forecast(self, forecast: &'a Forecast) -> Self {
        Self { forecast: Some(forecast), ..self }
    }

    fn is_good(&self, holder: &Holder) -> bool {
        holder.health != Health::Dead && !holder.draining && !self.faults.contains_key(&holder.node)
    }

    fn is_reliable(&self, holder: &Holder) -> bool {
        self.is_good(holder) && holder.health <= Health::Degraded && holder.reported
    }

    /// How many good replicas there are.
    fn good(&self) -> usize {
        self.holders.iter().filter(|holder| self.is_good(holder)).count()
    }

    fn reliable(&self) -> Vec<NodeId> {
        self.holders.iter().filter(|holder| self.is_reliable(holder)).map(|holder| holder.node).collect()
    }

    fn lists(&self, node: NodeId) -> bool {
        self.holders.iter().any(|holder| holder.node == node)
    }

    /// Whether the replica list is full, so that a further copy could not be listed.
    fn is_full(&self) -> bool {
        self.holders.len() >= REPLICAS_MAX as usize
    }

    /// Drops a replica that is not good, because the full list cannot hold both it and its replacement. A
    /// dead daemon's replica goes first, and one that can serve as a source last.
    fn free_list_slot(&self) -> Step {
        let others = self.holders.iter().filter(|holder| !self.is_good(holder));
        let least = others.min_by_key(|holder| {
            (holder.health != Health::Dead, !self.faults.contains_key(&holder.node), holder.node)
        });
        match (least, self.reliable()) {
            (Some(holder), relied) if !relied.is_empty() => Step::Drop { node: holder.node, relied },
            _ => Step::Nothing,
        }
    }

    /// The replicas that a copy can read from, damaged ones included.
    fn sources(&self) -> impl Iterator<Item = &Holder> {
        let is_missing = |holder: &Holder| self.faults.get(&holder.node).is_some_and(|fault| fault.missing);
        self.holders.iter().filter(move |holder| holder.health != Health::Dead && !is_missing(holder))
    }

    /// Whether there is anything to copy or rebuild from.
    #[must_use]
    pub fn has_source(&self) -> bool {
        self.elsewhere.is_some() || self.sources().next().is_some()
    }

    /// Whether enough daemons that are up have good replicas.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.reliable().len() >= self.wanted
    }

    /// Whether any daemon that is up has a good replica.
    #[must_use]
    pub fn is_safe_without(&self, node: NodeId) -> bool {
        self.reliable().iter().any(|reliable| *reliable != node)
    }

    /// The daemons other than `node` that are up and have good replicas.
    #[must_use]
    pub fn relied_without(&self, node: NodeId) -> Vec<NodeId> {
        self.reliable().into_iter().filter(|reliable| *reliable != node).collect()
    }

    /// The chunk's repair priority; None: it needs no repair.
    #[must_use]
    pub fn urgency(&self) -> Option<Urgency> {
        let good = self.good();
        if good < self.wanted {
            let lacking = if self.used { Urgency::UnderReplicated } else { Urgency::Kept };
            return Some(lacking(u32::try_from(good + self.elsewhere.unwrap_or(0)).unwrap_or(u32::MAX)));
        }
        (self.holders.len() > self.wanted).then_some(Urgency::OverReplicated)
    }

    /// What to do next. `candidates`: daemons that may take a copy now, the holders among them.
    pub fn next(
        &self,
        candidates: &[Candidate],
        placement: &dyn Placement,
        capacity: ByteLen,
        random: &mut dyn FnMut() -> u64,
    ) -> Step {
        if self.good() < self.wanted {
            return match self.copy(candidates, placement, capacity, random) {
                Some(Step::Copy { to, .. }) if self.is_full() && !self.lists(to) => self.free_list_slot(),
                step => step.unwrap_or(Step::Nothing),
            };
        }

        let reliable = self.reliable();
        match least_needed(self, self.holders) {
            Some(node) => {
                let relied: Vec<NodeId> = reliable.into_iter().filter(|reliable| *reliable != node).collect();
                if relied.len() >= self.wanted { Step::Drop { node, relied } } else { Step::Nothing }
            }
            None => match self.rebalance_target(candidates) {
                Some((to, _)) => Step::Copy { to, sources: reliable, rebuild: false },
                None => Step::Nothing,
            },
        }
    }

    /// The target and priority of a rebalancing move; all replicas must be solid. If two replicas share a
    /// host or rack, the target is the emptiest daemon of another one. Otherwise it is the emptiest daemon,
    /// provided that the replica to be dropped afterwards is on a much fuller one.
    #[must_use]
    pub fn rebalance_target(&self, candidates: &[Candidate]) -> Option<(NodeId, Urgency)> {
        if candidates.is_empty() || self.reliable().len() != self.holders.len() || self.is_full() {
            return None;
        }

        let fullest = self.holders.iter().map(|holder| holder.fill).max()?;
        let now = spread(self.holders.iter());
        let mut better: Vec<&Candidate> = candidates
            .iter()
            .filter(|candidate| candidate.is_open() && candidate.health == Health::Up)
            .filter(|candidate| self.parts(candidate, now) || candidate.fill() + UNEVEN < fullest)
            .filter(|candidate| !self.lists(candidate.node))
            .collect();
        better.sort_by_key(|candidate| (candidate.fill(), candidate.node));

        let moves = |candidate: &Candidate| {
            let mut with = self.holders.to_vec();
            with.push(Holder {
                node: candidate.node,
                domain: candidate.domain.clone(),
                health: candidate.health,
                draining: false,
                in_maintenance: false,
                reported: true,
                fill: candidate.fill(),
            });

            let least = least_needed(self, &with)?;
            let left = with.iter().find(|holder| holder.node == least)?;
            let after = spread(with.iter().filter(|holder| holder.node != least));
            // No move undoes the gain of the other kind of move, so rebalancing terminates.
            let urgency = if after > now && self.parts(candidate, now) {
                Urgency::Close
            } else if after == now && self.evens_out(left, candidate) {
                Urgency::Unbalanced
            } else {
                return None;
            };
            Some((candidate.node, urgency))
        };

        let parting = better.iter().copied().filter(|candidate| self.parts(candidate, now));
        let spreading = parting.filter_map(moves).find(|(_, urgency)| *urgency == Urgency::Close);
        spreading.or_else(|| better.into_iter().find_map(moves))
    }

    /// Whether a move lessens a large difference in fill, and gives no reason for a move back.
    fn evens_out(&self, from: &Holder, to: &Candidate) -> bool {
        let at_rest = Forecast::default();
        let forecast = self.forecast.unwrap_or(&at_rest);
        to.fill() + UNEVEN < from.fill
            && forecast.highest_fill(to, self.length) + GAIN_MIN < forecast.lowest_fill(from)
    }

    /// Whether a daemon has enough space and is on a host or in a rack without a replica, while some replicas
    /// share theirs.
    fn parts(&self, candidate: &Candidate, (hosts, racks): (usize, usize)) -> bool {
        let is_new = |same: fn(&Domain, &Domain) -> bool| {
            !self.holders.iter().any(|holder| same(&holder.domain, &candidate.domain))
        };
        ((hosts < self.holders.len() && is_new(|a, b| a.host == b.host))
            || (racks < self.holders.len() && is_new(|a, b| a.rack == b.rack)))
            && self.fits(candidate)
            && candidate.fill() < NEARLY_FULL
    }

    /// Whether a daemon has space for the whole chunk.
    pub(super) fn fits(&self, candidate: &Candidate) -> bool {
        candidate.free.get() >= self.length.get().saturating_add(RECORD_MAX as u64)
    }

    fn copy(
        &self,
        candidates: &[Candidate],
        placement: &dyn Placement,
        capacity: ByteLen,
        random: &mut dyn FnMut() -> u64,
    ) -> Option<Step> {
        let mut sources: Vec<&Holder> = self.sources().collect();
        // The damaged ones last: together they may still have every record.
        sources.sort_by_key(|holder| (self.faults.contains_key(&holder.node), holder.health));

        let may =
            |node: NodeId| candidates.iter().any(|candidate| candidate.node == node && candidate.is_open());
        let rebuildable = |holder: &&Holder| {
            self.faults.get(&holder.node).is_some_and(|fault| !fault.rebuild_failed) && may(holder.node)
        };
        let (to, rebuild) = match self.holders.iter().find(rebuildable) {
            // A replica whose disk only hung is kept if it proves intact.
            Some(holder) => (holder.node, self.faults.get(&holder.node).is_none_or(|fault| !fault.away)),
            None => (self.place(candidates, placement, capacity, random).ok()?, false),
        };

        // The target is not listed as a source: it reads its own replica anyway.
        let sources: Vec<NodeId> =
            sources.into_iter().map(|holder| holder.node).filter(|node| *node != to).collect();
        let own = self.faults.get(&to).is_some_and(|fault| !fault.missing);
        (own || self.elsewhere.is_some() || !sources.is_empty()).then_some(Step::Copy {
            to,
            sources,
            rebuild,
        })
    }

    fn place(
        &self,
        candidates: &[Candidate],
        placement: &dyn Placement,
        capacity: ByteLen,
        random: &mut dyn FnMut() -> u64,
    ) -> Result<NodeId, NoPlace> {
        let listed = |candidate: &&Candidate| self.holders.iter().any(|holder| holder.node == candidate.node);
        // Placement only requires space for the first record. A daemon without more would be chosen again and
        // again.
        let takes = |candidate: &&Candidate| !listed(candidate) && self.fits(candidate);
        let others: Vec<Candidate> = candidates.iter().filter(takes).cloned().collect();
        let good = self.holders.iter().filter(|holder| self.is_good(holder));
        let beside: Vec<Domain> = good.map(|holder| holder.domain.clone()).collect();
        let places = placement.place(&others, &beside, 1, capacity, random)?;
        places.first().copied().ok_or(NoPlace::NoNodes)
    }
}

/// The number of distinct hosts and racks among the replicas.
fn spread<'h>(holders: impl Iterator<Item = &'h Holder> + Clone) -> (usize, usize) {
    let hosts: BTreeSet<&str> = holders.clone().map(|holder| holder.domain.host.as_str()).collect();
    let racks: BTreeSet<&str> = holders.map(|holder| holder.domain.rack.as_str()).collect();
    (hosts.len(), racks.len())
}

/// The replica that is needed least, when there are more than enough: one that is not good, else one that
/// shares its host with another, else one of the same rack, else that of the fullest daemon.
fn least_needed(replicas: &Replicas<'_>, holders: &[Holder]) -> Option<NodeId> {
    if holders.len() <= replicas.wanted {
        return None;
    }

    let shared = |holder: &Holder, same: fn(&Domain, &Domain) -> bool| {
        let others = holders.iter().filter(|other| other.node != holder.node && replicas.is_good(other));
        others.filter(|other| same(&other.domain, &holder.domain)).count()
    };
    let least = holders.iter().min_by_key(|holder| {
        let hosts = shared(holder, |a, b| a.host == b.host);
        let racks = shared(holder, |a, b| a.rack == b.rack);
        let reverse = std::cmp::Reverse::<u64>;
        (
            replicas.is_good(holder),
            replicas.is_reliable(holder),
            reverse(hosts as u64),
            reverse(racks as u64),
            reverse(holder.fill),
            holder.node,
        )
    });
    least.map(|holder| holder.node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunks::placement::Spread;
    use proptest::prelude::*;
    use std::time::Duration;

    const GIB: u64 = 1 << 30;
    const CAPACITY: ByteLen = ByteLen(64 << 20);

    /// A small cluster: the state of each daemon, and which ones hold the chunk.
    #[derive(Clone, Debug)]
    struct World {
        nodes: Vec<Candidate>,
        faults: BTreeMap<NodeId, ReplicaFault>,
        /// Daemons that have not reported yet.
        silent: BTreeSet<NodeId>,
        chunk: ChunkState,
        forecast: Forecast,
    }

    impl World {
        fn new(count: u64, holders: &[u64], wanted: u32) -> Self {
            let node = |node| Candidate {
                penalty: 0,
                node: NodeId(node),
                domain: Domain { host: format!("host{node}"), rack: String::new() },
                free: ByteLen(GIB),
                total: ByteLen(2 * GIB),
                health: Health::Up,
                draining: false,
            };

            let nodes = (1..=count).map(node).collect();
            let chunk = ChunkState {
                chunk: 7,
                nodes: holders.to_vec(),
                wanted_replicas: wanted,
                live: 1,
                ..Default::default()
            };
            Self {
                nodes,
                faults: BTreeMap::new(),
                silent: BTreeSet::new(),
                chunk,
                forecast: Forecast::default(),
            }
        }

        fn node(&mut self, node: u64) -> &mut Candidate {
            &mut self.nodes[usize::try_from(node - 1).expect("small")]
        }

        fn fault(&mut self, node: u64, missing: bool) {
            self.faults.insert(NodeId(node), ReplicaFault { missing, away: false, rebuild_failed: false });
        }

        fn holders(&self) -> Vec<Holder> {
            let holder = |id: &u64| {
                let node = self.nodes.iter().find(|node| node.node.get() == *id).expect("it exists");
                let fill = node.fill();
                let Candidate { node, domain, health, draining, .. } = node.clone();
                let reported = !self.silent.contains(&node);
                Holder { node, domain, health, draining, in_maintenance: false, reported, fill }
            };
            self.chunk.nodes.iter().map(holder).collect()
        }

        fn urgency(&self) -> Option<Urgency> {
            Replicas::new(&self.chunk, &self.holders(), &self.faults).urgency()
        }

        fn step(&self) -> Step {
            let holders = self.holders();
            let mut random = || 1 << 63;
            Replicas::new(&self.chunk, &holders, &self.faults).with_forecast(&self.forecast).next(
                &self.nodes,
                &Spread,
                CAPACITY,
                &mut random,
            )
        }

        /// Carries out a step as the master does.
        fn carry_out(&mut self, step: &Step) {
            match step {
                Step::Copy { to, .. } => {
                    if !self.chunk.nodes.contains(&to.get()) {
                        self.chunk.nodes.push(to.get());
                    }
                    self.faults.remove(to);
                }
                Step::Drop { node, .. } => {
                    self.chunk.nodes.retain(|listed| *listed != node.get());
                    self.faults.remove(node);
                }
                Step::Nothing => {}
            }
        }
    }

    fn nodes(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn a_dead_daemons_replica_is_made_elsewhere_and_then_dropped() {
        let mut world = World::new(4, &[1, 2, 3], 3);
        assert_eq!((world.urgency(), world.step()), (None, Step::Nothing));
        world.node(2).health = Health::Suspect;
        assert_eq!(world.urgency(), None, "it may come back");
        world.node(2).health = Health::Dead;
        assert_eq!(world.urgency(), Some(Urgency::UnderReplicated(2)));
        let copy = world.step();
        assert_eq!(copy, Step::Copy { to: NodeId(4), sources: nodes(&[1, 3]), rebuild: false });
        world.carry_out(&copy);
        assert_eq!(world.urgency(), Some(Urgency::OverReplicated));
        assert_eq!(world.step(), Step::Drop { node: NodeId(2), relied: nodes(&[1, 3, 4]) });
    }

    #[test]
    fn what_is_only_kept_for_a_backup_waits_for_what_files_use() {
        let mut world = World::new(4, &[1, 2, 3], 3);
        world.node(2).health = Health::Dead;
        let used = world.urgency();
        world.node(3).health = Health::Dead;
        world.chunk.live = 0;
        assert_eq!((used, world.urgency()), (Some(Urgency::UnderReplicated(2)), Some(Urgency::Kept(1))));
        assert!(used < world.urgency() && world.urgency() < Some(Urgency::OverReplicated));
        assert!(matches!(world.step(), Step::Copy { to: NodeId(4), .. }), "it is made up for all the same");
    }

    #[test]
    fn nothing_is_dropped_while_a_daemon_is_suspect() {
        let mut world = World::new(4, &[1, 2, 3, 4], 3);
        assert!(matches!(world.step(), Step::Drop { .. }));
        world.node(1).health = Health::Suspect;
        assert_eq!(world.step(), Step::Drop { node: NodeId(1), relied: nodes(&[2, 3, 4]) });
        world.node(2).health = Health::Suspect;
        assert_eq!(world.step(), Step::Nothing);
        // Nor does a drop rely on a daemon that has not sent its chunk report.
        let mut world = World::new(3, &[1, 2], 1);
        world.silent.insert(NodeId(1));
        assert_eq!(world.step(), Step::Drop { node: NodeId(1), relied: nodes(&[2]) });
        world.silent.insert(NodeId(2));
        assert_eq!(world.step(), Step::Nothing);
    }

    #[test]
    fn a_corrupt_replica_is_rebuilt_in_place_and_is_the_last_source() {
        let mut world = World::new(3, &[1, 2, 3], 3);
        world.fault(1, false);
        assert_eq!(world.step(), Step::Copy { to: NodeId(1), sources: nodes(&[2, 3]), rebuild: true });
        world.fault(2, false);
        assert_eq!(world.step(), Step::Copy { to: NodeId(1), sources: nodes(&[3, 2]), rebuild: true });
        world.fault(2, true);
        assert_eq!(world.step(), Step::Copy { to: NodeId(1), sources: nodes(&[3]), rebuild: true });
        // The hung disk may have recovered by then.
        world.faults.insert(NodeId(1), ReplicaFault { missing: false, away: true, rebuild_failed: false });
        assert_eq!(world.step(), Step::Copy { to: NodeId(1), sources: nodes(&[3]), rebuild: false });
    }

    #[test]
    fn a_daemon_that_cannot_rebuild_its_replica_is_replaced() {
        let mut world = World::new(4, &[1, 2, 3], 3);
        world.faults.insert(NodeId(1), ReplicaFault { missing: true, away: false, rebuild_failed: true });
        let copy = world.step();
        assert_eq!(copy, Step::Copy { to: NodeId(4), sources: nodes(&[2, 3]), rebuild: false });
        world.carry_out(&copy);
        assert_eq!(world.step(), Step::Drop { node: NodeId(1), relied: nodes(&[2, 3, 4]) });
    }

    #[test]
    fn a_daemon_without_space_for_the_chunk_gets_no_copy_though_its_host_has_none() {
        let mut world = World::new(4, &[1, 2], 3);
        world.chunk.committed = 60 << 20;
        world.node(3).free = ByteLen(20 << 20);
        world.node(4).domain.host = "host1".to_owned();
        assert_eq!(world.step(), Step::Copy { to: NodeId(4), sources: nodes(&[1, 2]), rebuild: false });
        world.node(4).free = ByteLen(20 << 20);
        assert_eq!(world.step(), Step::Nothing);
    }

    #[test]
    fn a_drained_daemon_is_a_source_and_is_emptied() {
        let mut world = World::new(4, &[1, 2, 3], 3);
        world.node(3).draining = true;
        let copy = world.step();
        assert_eq!(copy, Step::Copy { to: NodeId(4), sources: nodes(&[1, 2, 3]), rebuild: false });
        world.carry_out(&copy);
        assert_eq!(world.step(), Step::Drop { node: NodeId(3), relied: nodes(&[1, 2, 4]) });
        // Its own only replica is copied too.
        let mut world = World::new(2, &[1], 1);
        world.node(1).draining = true;
        assert_eq!(world.step(), Step::Copy { to: NodeId(2), sources: nodes(&[1]), rebuild: false });
    }

    #[test]
    fn a_full_replica_list_drops_a_bad_replica_first() {
        let mut world = World::new(10, &[1, 2, 3, 4, 5, 6, 7, 8, 9], 9);
        world.node(10).free = ByteLen(2 * GIB);
        assert_eq!(world.step(), Step::Nothing, "it is emptier, but could not be listed beside the others");
        world.node(4).health = Health::Dead;
        world.node(6).draining = true;
        let step = world.step();
        assert_eq!(step, Step::Drop { node: NodeId(4), relied: nodes(&[1, 2, 3, 5, 7, 8, 9]) });
        world.carry_out(&step);
        assert!(matches!(world.step(), Step::Copy { to: NodeId(10), .. }));
    }

    #[test]
    fn of_too_many_replicas_one_that_shares_its_host_goes() {
        let mut world = World::new(4, &[1, 2, 3, 4], 3);
        world.node(4).domain.host = "host2".to_owned();
        world.node(2).free = ByteLen(1);
        assert!(matches!(world.step(), Step::Drop { node: NodeId(2), .. }));
    }

    #[test]
    fn replicas_that_came_to_share_a_host_or_a_rack_are_parted_when_there_is_another() {
        let by_host: fn(&mut Domain, &str) = |domain, name| name.clone_into(&mut domain.host);
        let by_rack: fn(&mut Domain, &str) = |domain, name| name.clone_into(&mut domain.rack);
        for put in [by_host, by_rack] {
            let mut world = World::new(4, &[1, 2, 3], 3);
            for (node, name) in [(1, "left"), (2, "left"), (3, "right"), (4, "left")] {
                put(&mut world.node(node).domain, name);
            }
            assert_eq!(world.step(), Step::Nothing, "there is no other");

            put(&mut world.node(4).domain, "middle");
            world.node(4).health = Health::Suspect;
            assert_eq!(world.step(), Step::Nothing, "it is away");
            world.node(4).health = Health::Up;
            world.node(4).free = ByteLen(GIB / 50);
            assert_eq!(world.step(), Step::Nothing, "it is nearly full");

            world.node(4).free = ByteLen(GIB / 2);
            assert_eq!(world.urgency(), None, "it has as many as it should");
            let copy = world.step();
            assert_eq!(copy, Step::Copy { to: NodeId(4), sources: nodes(&[1, 2, 3]), rebuild: false });

            world.carry_out(&copy);
            assert_eq!(world.step(), Step::Drop { node: NodeId(1), relied: nodes(&[2, 3, 4]) });
            world.carry_out(&Step::Drop { node: NodeId(1), relied: Vec::new() });
            assert_eq!(world.step(), Step::Nothing);
        }
    }

    #[test]
    fn a_new_daemon_takes_replicas_of_the_fullest() {
        let mut world = World::new(4, &[1, 2, 3], 3);
        for (node, free) in [(1, 800), (2, 500), (3, 700), (4, 1900)] {
            world.node(node).free = ByteLen(free << 20);
        }
        assert_eq!(world.urgency(), None, "nothing is wrong with it");

        let copy = world.step();
        assert_eq!(copy, Step::Copy { to: NodeId(4), sources: nodes(&[1, 2, 3]), rebuild: false });
        let mut moved = world.clone();
        moved.carry_out(&copy);
        assert_eq!(moved.step(), Step::Drop { node: NodeId(2), relied: nodes(&[1, 3, 4]) });

        // A move must not put two replicas on one host, but it may replace the replica on the target's host.
        world.node(4).domain.host = "host1".to_owned();
        assert_eq!(world.step(), Step::Copy { to: NodeId(4), sources: nodes(&[1, 2, 3]), rebuild: false });
        world.node(1).free = ByteLen(1850 << 20);
        assert_eq!(world.step(), Step::Nothing, "the one that shares its host is as empty");

        // A small imbalance causes no move.
        let mut world = World::new(4, &[1, 2, 3], 3);
        world.node(4).free = ByteLen(GIB + (200 << 20));
        assert_eq!(world.step(), Step::Nothing);
    }

    #[test]
    fn a_chunk_that_is_larger_than_the_imbalance_stays() {
        let mut world = World::new(2, &[1], 1);
        world.node(2).free = ByteLen(GIB + (300 << 20));
        world.chunk.committed = 150 << 20;
        assert!(matches!(world.step(), Step::Copy { .. }));
        world.chunk.committed = 300 << 20;
        assert_eq!(world.step(), Step::Nothing);
    }

    #[test]
    fn a_move_counts_the_others_until_heartbeats_show_them() {
        for (node, is_target) in [(1, false), (2, true)] {
            let mut world = World::new(2, &[1], 1);
            world.node(2).free = ByteLen(GIB + (300 << 20));
            world.chunk.committed = 150 << 20;
            let space = (world.node(node).free, world.node(node).total);

            world.forecast.begin(NodeId(node), is_target, 150 << 20, space);
            world.forecast.expire(Duration::from_secs(60));
            assert_eq!(world.step(), Step::Nothing, "the other copy runs");

            world.forecast.end(NodeId(node), Duration::from_secs(60));
            world.forecast.expire(Duration::from_secs(61));
            assert_eq!(world.step(), Step::Nothing, "the last heartbeat may be older");

            world.forecast.expire(Duration::from_secs(62));
            assert!(matches!(world.step(), Step::Copy { .. }));
        }
    }

    fn world() -> impl Strategy<Value = World> {
        let node = (0_u8..4, any::<bool>(), 0_u8..5, any::<bool>(), 1_u64..100, 0_u8..4);
        (prop::collection::vec(node, 1..7), 1_u32..4).prop_map(|(described, wanted)| {
            let mut world = World::new(described.len() as u64, &[], wanted);
            for (at, (health, draining, fault, holds, full, host)) in (1..).zip(described) {
                world.node(at).free = ByteLen((100 - full) * (GIB / 50));
                world.node(at).domain.host = format!("host{host}");
                world.node(at).health =
                    [Health::Up, Health::Degraded, Health::Suspect, Health::Dead][usize::from(health)];
                world.node(at).draining = draining;

                if holds {
                    world.chunk.nodes.push(at);
                    if fault < 2 {
                        world.fault(at, fault == 0);
                    }
                }
            }

            world
        })
    }

    proptest! {
        /// The steps terminate. None lowers the number of solid replicas below the replication factor or
        /// drops the last readable one, and at the end no possible repair is left.
        #[test]
        fn steps_only_make_it_better_and_end(mut world in world()) {
            let reliable = |world: &World| {
                let holders = world.holders();
                Replicas::new(&world.chunk, &holders, &world.faults).reliable().len()
            };
            for _ in 0..40 {
                let step = world.step();
                let before = reliable(&world);
                match &step {
                    Step::Nothing => {
                        let open = world.nodes.iter().filter(|node| {
                            let listed = world.chunk.nodes.contains(&node.node.get());
                            node.is_open() && (!listed || world.faults.contains_key(&node.node))
                        });
                        let sources = world.holders().into_iter().filter(|holder| {
                            let missing = world.faults.get(&holder.node).is_some_and(|fault| fault.missing);
                            holder.health != Health::Dead && !missing
                        });
                        let open: Vec<_> = open.map(|node| node.node).collect();
                        let sources: Vec<_> = sources.map(|holder| holder.node).collect();
                        if matches!(world.urgency(), Some(Urgency::UnderReplicated(_))) {
                            prop_assert!(
                                open.is_empty() || sources.is_empty(),
                                "{:?} could be copied to one of {open:?}",
                                world
                            );
                        }
                        return Ok(());
                    }
                    Step::Copy { to, sources, .. } => {
                        let lacking = matches!(world.urgency(), Some(Urgency::UnderReplicated(_)));
                        prop_assert!(lacking || world.urgency().is_none());
                        let own = world.faults.get(to).is_some_and(|fault| !fault.missing);
                        prop_assert!(!sources.contains(to) && (own || !sources.is_empty()));
                        let target = world.node(to.get()).clone();
                        prop_assert!(target.is_open());
                        world.carry_out(&step);
                        prop_assert_eq!(reliable(&world), before + 1);
                    }
                    Step::Drop { node, relied } => {
                        prop_assert!(relied.len() >= world.chunk.wanted_replicas as usize);
                        prop_assert!(!relied.contains(node));
                        world.carry_out(&step);
                        prop_assert!(reliable(&world) >= world.chunk.wanted_replicas as usize);
                    }
                }
            }
            prop_assert!(false, "no end: {world:?}");
        }
    }
}
