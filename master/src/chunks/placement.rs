//! Replica placement: chooses the daemons for a chunk's replicas.
//!
//! Replicas go to distinct racks while there are any, then to distinct hosts, then to distinct daemons. Among
//! equals the choice is random and weighted by free space and disk load, so a new daemon fills faster without
//! taking every write. Suspect, dead and draining daemons get nothing. A doubted daemon is chosen only if the
//! chunk would otherwise have too few replicas, and a distrusted one only if it would have a single replica.
//! With fewer daemons than the replication factor, a chunk gets one replica on each.

use dfs_proto::limits::RECORD_MAX;
use dfs_proto::{ByteLen, NodeId};

/// A daemon that is listed as holding a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Holder {
    pub node: NodeId,
    pub domain: Domain,
    pub health: Health,
    pub draining: bool,
    pub in_maintenance: bool,
    /// It has sent a full chunk report since it attached.
    pub reported: bool,
    /// How full its disks of the chunk's class are, in thousandths.
    pub fill: u64,
}

impl Holder {
    /// Whether it is dead, but expected back.
    #[must_use]
    pub fn is_expected_back(&self) -> bool {
        self.in_maintenance && self.health == Health::Dead
    }
}

/// Whether a daemon can be relied on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Health {
    Up,
    /// It is alive, but a client recently failed to append to it.
    Degraded,
    /// It is alive, but clients repeatedly failed to append to it.
    Unreliable,
    Suspect,
    Dead,
}

/// The disk space of the longest record, including the headers before it.
const RECORD_DISK_BYTES: u64 = RECORD_MAX as u64 + 4096;

/// Below this many replicas, placement also uses distrusted daemons.
const COPIES_MIN: usize = 2;

impl Health {
    /// As `dfs status` shows it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Up | Self::Degraded => "up",
            Self::Unreliable | Self::Suspect => "suspect",
            Self::Dead => "dead",
        }
    }
}

/// A failure domain.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Domain {
    pub host: String,
    /// Empty: no rack is set.
    pub rack: String,
}

/// A daemon as placement sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Candidate {
    pub node: NodeId,
    pub domain: Domain,
    pub free: ByteLen,
    pub total: ByteLen,
    /// By how many percent its disk load lowers its weight.
    pub penalty: u64,
    pub health: Health,
    pub draining: bool,
}

impl Candidate {
    /// How full it is, in thousandths.
    #[must_use]
    pub fn fill(&self) -> u64 {
        fill(self.free, self.total)
    }

    /// Whether it takes new replicas.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.health <= Health::Degraded && !self.draining
    }
}

/// Above this fill, in thousandths, a daemon gets no replica merely to spread a chunk over more hosts or
/// racks.
pub const NEARLY_FULL: u64 = 950;

/// How full something is, in thousandths; without any space it is full.
#[must_use]
pub fn fill(free: ByteLen, total: ByteLen) -> u64 {
    if total.get() == 0 {
        return 1000;
    }
    let free = u128::from(free.get().min(total.get())) * 1000 / u128::from(total.get());
    1000 - u64::try_from(free).unwrap_or(1000)
}

/// The free space that a daemon needs to get a chunk. Few chunks are ever filled, so space for one record is
/// enough. The weights make nearly full daemons a rare choice.
#[must_use]
pub fn min_free_space(capacity: ByteLen) -> ByteLen {
    capacity.min(ByteLen(RECORD_DISK_BYTES))
}

/// Why placement failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NoPlace {
    #[error("no chunk daemon is up")]
    NoNodes,
    #[error("every chunk daemon is full")]
    Full,
}

/// Chooses daemons.
pub trait Placement: Send + Sync + 'static {
    /// Chooses distinct daemons for `replicas` more replicas of one chunk: at least one, in write order.
    /// `beside`: the failure domains of the replicas that stay, whose daemons are not candidates. `random` is
    /// called for each choice.
    ///
    /// # Errors
    /// When no daemon is up, or none has space.
    fn place(
        &self,
        candidates: &[Candidate],
        beside: &[Domain],
        replicas: usize,
        capacity: ByteLen,
        random: &mut dyn FnMut() -> u64,
    ) -> Result<Vec<NodeId>, NoPlace>;
}

/// Distinct racks first, then distinct hosts, weighted by free space.
pub struct Spread;

impl Placement for Spread {
    fn place(
        &self,
        candidates: &[Candidate],
        beside: &[Domain],
        replicas: usize,
        capacity: ByteLen,
        random: &mut dyn FnMut() -> u64,
    ) -> Result<Vec<NodeId>, NoPlace> {
        let live = candidates.iter().filter(|c| c.health <= Health::Unreliable && !c.draining);
        let mut up: Vec<&Candidate> = live.collect();
        if up.is_empty() {
            return Err(NoPlace::NoNodes);
        }

        up.retain(|c| c.free >= min_free_space(capacity));
        if up.is_empty() {
            return Err(NoPlace::Full);
        }

        let mut chosen: Vec<&Candidate> = Vec::with_capacity(replicas);
        while chosen.len() < replicas.max(1) && !up.is_empty() {
            let taken: Vec<&Domain> = beside.iter().chain(chosen.iter().map(|c| &c.domain)).collect();
            let host = |at: &usize| taken.iter().all(|domain| domain.host != up[*at].domain.host);
            let rack = |at: &usize| taken.iter().all(|domain| domain.rack != up[*at].domain.rack);
            let trusted = |at: &usize| up[*at].health == Health::Up;
            let open = |at: &usize| up[*at].is_open();
            let too_few_copies = beside.len() + chosen.len() < COPIES_MIN;

            let choices: [&dyn Fn(&usize) -> bool; 7] = [
                &|at| trusted(at) && host(at) && rack(at),
                &|at| trusted(at) && host(at),
                &trusted,
                &|at| open(at) && host(at) && rack(at),
                &|at| open(at) && host(at),
                &open,
                &|_| too_few_copies,
            ];

            let pools = choices.into_iter().map(|fits| (0..up.len()).filter(fits).collect::<Vec<_>>());
            let Some(pool) = pools.into_iter().find(|pool| !pool.is_empty()) else { break };
            let at =
                weighted(&pool, |at| up[at].free.get() - up[at].free.get() / 100 * up[at].penalty, random());
            chosen.push(up.remove(at));
        }

        if chosen.is_empty() {
            return Err(NoPlace::NoNodes);
        }
        Ok(chosen.into_iter().map(|c| c.node).collect())
    }
}

/// How many of a chunk's other fragments share a host, and a rack, with this domain.
#[must_use]
pub fn crowding<'d>(domain: &Domain, others: impl Iterator<Item = &'d Domain>) -> (usize, usize) {
    others.fold((0, 0), |(hosts, racks), other| {
        (hosts + usize::from(other.host == domain.host), racks + usize::from(other.rack == domain.rack))
    })
}

/// Chooses a daemon for each of `count` fragments, evenly over hosts and then racks. None: there are too few
/// candidates.
pub fn place_fragments(
    mut candidates: Vec<Candidate>,
    count: usize,
    placement: &dyn Placement,
    random: &mut dyn FnMut() -> u64,
) -> Option<Vec<NodeId>> {
    let mut chosen: Vec<Candidate> = Vec::new();
    while chosen.len() < count {
        let crowding =
            |candidate: &Candidate| crowding(&candidate.domain, chosen.iter().map(|other| &other.domain));
        let least = candidates.iter().map(crowding).min()?;
        let best: Vec<_> =
            candidates.iter().filter(|candidate| crowding(candidate) == least).cloned().collect();
        let node = placement.place(&best, &[], 1, ByteLen(1), random).ok()?.pop()?;
        chosen.push(candidates.swap_remove(candidates.iter().position(|candidate| candidate.node == node)?));
    }
    Some(chosen.into_iter().map(|candidate| candidate.node).collect())
}

/// One of the indices in `pool`, which is not empty, with a chance in proportion to its weight.
fn weighted(pool: &[usize], weight: impl Fn(usize) -> u64, random: u64) -> usize {
    let weight = |at: &usize| u128::from(weight(*at).max(1));
    let total: u128 = pool.iter().map(weight).sum();
    // `random` is uniform over 2^64: scale it to the total without losing the small weights.
    let mut point = (u128::from(random) * (total >> 32)) >> 32;
    if total >> 32 == 0 {
        point = (u128::from(random) * total) >> 64;
    }

    for at in pool {
        let w = weight(at);
        if point < w {
            return *at;
        }
        point -= w;
    }
    pool[pool.len() - 1]
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    pub fn candidate(node: u64, host: &str, free: u64, health: Health) -> Candidate {
        let domain = Domain { host: host.to_owned(), rack: String::new() };
        let free = ByteLen(free);
        let total = ByteLen(100 * GIB);
        let draining = false;
        Candidate { node: NodeId(node), penalty: 0, domain, free, total, health, draining }
    }

    fn place(nodes: &[Candidate], replicas: usize, seed: u64) -> Result<Vec<NodeId>, NoPlace> {
        Spread.place(nodes, &[], replicas, CHUNK, &mut numbers(seed))
    }

    pub fn numbers(seed: u64) -> impl FnMut() -> u64 {
        let mut state = seed;
        move || {
            // SplitMix64 (Steele, Lea, Flood 2014).
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut z = state;
            z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            z ^ (z >> 31)
        }
    }

    pub const GIB: u64 = 1 << 30;
    pub const CHUNK: ByteLen = ByteLen(64 << 20);

    #[test]
    fn replicas_share_a_host_only_when_there_are_too_few_hosts() {
        let nodes = [
            candidate(1, "a", 100 * GIB, Health::Up),
            candidate(2, "a", 100 * GIB, Health::Up),
            candidate(3, "b", GIB, Health::Up),
        ];
        for seed in 0..100 {
            let two = place(&nodes, 2, seed).expect("there is space");
            assert!(two.contains(&NodeId(3)), "{two:?}");
            let three = place(&nodes, 3, seed).expect("there is space");
            assert_eq!(three.len(), 3);
        }
    }

    #[test]
    fn racks_come_before_hosts_and_replicas_that_stay_count() {
        let mut nodes: Vec<Candidate> = ["a", "b", "c", "d"]
            .iter()
            .zip(1..)
            .map(|(host, node)| candidate(node, host, GIB, Health::Up))
            .collect();

        for (node, rack) in nodes.iter_mut().zip(["left", "left", "left", "right"]) {
            rack.clone_into(&mut node.domain.rack);
        }
        for seed in 0..50 {
            assert!(place(&nodes, 2, seed).expect("there is space").contains(&NodeId(4)));
            let one = Spread.place(&nodes[..3], &[nodes[3].domain.clone()], 1, CHUNK, &mut numbers(seed));
            assert!(one.is_ok(), "the other rack");
            let beside = [nodes[0].domain.clone(), nodes[3].domain.clone()];
            let third = Spread.place(&nodes[1..3], &beside, 1, CHUNK, &mut numbers(seed)).expect("a place");
            assert!([NodeId(2), NodeId(3)].contains(&third[0]));
        }

        nodes[3].draining = true;
        assert!(!place(&nodes, 4, 1).expect("there is space").contains(&NodeId(4)), "it is drained");
    }

    #[test]
    fn suspect_and_dead_daemons_get_nothing() {
        let nodes = [
            candidate(1, "a", GIB, Health::Suspect),
            candidate(2, "b", GIB, Health::Dead),
            candidate(3, "c", GIB, Health::Up),
        ];
        assert_eq!(place(&nodes, 3, 1), Ok(vec![NodeId(3)]));
        assert_eq!(place(&nodes[..2], 3, 1), Err(NoPlace::NoNodes));
    }

    #[test]
    fn a_doubted_daemon_is_used_only_when_there_are_too_few_others() {
        let mut nodes = vec![
            candidate(1, "a", GIB, Health::Up),
            candidate(2, "b", GIB, Health::Degraded),
            candidate(3, "c", GIB, Health::Up),
        ];

        for seed in 0..50 {
            let two = place(&nodes, 2, seed).expect("there is space");
            assert!(!two.contains(&NodeId(2)), "{two:?}");
            let three = place(&nodes, 3, seed).expect("there is space");
            assert_eq!(three[2], NodeId(2), "last, so that it leads no chain");
        }

        nodes.truncate(2);
        nodes[0].health = Health::Dead;
        assert_eq!(place(&nodes, 3, 1), Ok(vec![NodeId(2)]));
    }

    #[test]
    fn a_distrusted_daemon_is_better_than_a_single_copy_but_not_than_two() {
        let mut nodes = vec![
            candidate(1, "a", GIB, Health::Up),
            candidate(2, "b", GIB, Health::Unreliable),
            candidate(3, "c", GIB, Health::Up),
        ];
        assert_eq!(place(&nodes, 3, 1).map(|places| places.len()), Ok(2));

        nodes[2].health = Health::Suspect;
        assert_eq!(place(&nodes, 3, 1), Ok(vec![NodeId(1), NodeId(2)]));
        assert_eq!(place(&nodes, 1, 1), Ok(vec![NodeId(1)]), "one is wanted");

        let beside = [nodes[2].domain.clone()];
        assert_eq!(Spread.place(&nodes, &beside, 2, CHUNK, &mut numbers(1)), Ok(vec![NodeId(1)]));
        nodes[0].health = Health::Dead;
        assert_eq!(place(&nodes, 3, 1), Ok(vec![NodeId(2)]));

        let two = [nodes[0].domain.clone(), nodes[2].domain.clone()];
        assert_eq!(Spread.place(&nodes, &two, 1, CHUNK, &mut numbers(1)), Err(NoPlace::NoNodes));
    }

    #[test]
    fn full_daemons_get_nothing_and_empty_ones_get_more() {
        let full = [candidate(1, "a", 0, Health::Up), candidate(2, "b", 1000, Health::Up)];
        assert_eq!(place(&full, 2, 1), Err(NoPlace::Full));
        assert_eq!(Spread.place(&full, &[], 2, ByteLen(8), &mut numbers(1)), Ok(vec![NodeId(2)]));
        let nodes = [candidate(1, "a", 30 * GIB, Health::Up), candidate(2, "b", 10 * GIB, Health::Up)];
        let mut random = numbers(7);
        let first = (0..1000)
            .filter(|_| Spread.place(&nodes, &[], 1, CHUNK, &mut random) == Ok(vec![NodeId(1)]))
            .count();
        assert!((700..800).contains(&first), "{first} of 1000");
    }

    proptest! {
        #[test]
        fn places_are_distinct_healthy_and_as_many_as_possible(
            nodes in prop::collection::vec((0_u8..4, 0_u64..4 * GIB, 0_u8..3), 0..12),
            replicas in 1_usize..6,
            seed: u64,
        ) {
            let nodes: Vec<Candidate> = nodes.into_iter().enumerate().map(|(at, (host, free, health))| {
                let health = [Health::Up, Health::Suspect, Health::Dead][usize::from(health)];
                candidate(at as u64, &format!("host{host}"), free, health)
            }).collect();
            let usable: Vec<&Candidate> = nodes.iter()
                .filter(|c| c.health == Health::Up && c.free >= min_free_space(CHUNK)).collect();
            match place(&nodes, replicas, seed) {
                Err(_) => prop_assert!(usable.is_empty()),
                Ok(places) => {
                    let distinct: BTreeSet<NodeId> = places.iter().copied().collect();
                    prop_assert_eq!(distinct.len(), places.len());
                    prop_assert_eq!(places.len(), replicas.min(usable.len()));
                    let host = |node: &NodeId|
                        usable.iter().find(|c| c.node == *node).map(|c| &c.domain.host);
                    prop_assert!(places.iter().all(|node| host(node).is_some()));
                    let hosts: BTreeSet<_> = usable.iter().map(|c| &c.domain.host).collect();
                    let used: BTreeSet<_> = places.iter().filter_map(host).collect();
                    prop_assert_eq!(used.len(), replicas.min(hosts.len()));
                }
            }
        }
    }

    #[test]
    fn fragments_spread_evenly_over_hosts_and_racks() {
        let domain = |node: u64| Domain { host: (node % 6).to_string(), rack: (node % 3).to_string() };
        let daemon = |node| Candidate {
            node: NodeId(node),
            domain: domain(node),
            free: ByteLen(1 << (20 + node)),
            total: ByteLen(1 << 40),
            penalty: 0,
            health: Health::Up,
            draining: false,
        };

        for (count, most) in [(3, (1, 1)), (6, (1, 2)), (12, (2, 4))] {
            let nodes = place_fragments((0..18).map(daemon).collect(), count, &Spread, &mut || u64::MAX / 2)
                .expect("enough daemons");
            let domains: Vec<_> = nodes.iter().map(|node| domain(node.get())).collect();
            assert!(domains.iter().all(|own| crowding(own, domains.iter()) == most), "{domains:?}");
        }
        assert_eq!(place_fragments((0..5).map(daemon).collect(), 6, &Spread, &mut || 0), None);
    }
}
