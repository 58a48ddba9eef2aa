//! A stripe: a chunk that has a form, with the health of its local files. These are its fragments, or else
//! the chunk's own replicas.

use super::manager::ChunkManager;
use super::nodes::Nodes;
use super::placement::{Health, Holder};
use super::repair::plan::ReplicaFault;
use super::replicas;
use super::tiers::health;
use bytes::Bytes;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{ChunkState, Form, Locator};
use dfs_proto::{ChunkId, NodeId};
use std::collections::BTreeMap;

/// How many daemons a reader may ask for a chunk's objects.
const TIER_READERS: usize = 3;

/// A fragment or a replicated chunk, with its daemons.
pub struct Member {
    pub state: ChunkState,
    pub holders: Vec<Holder>,
    pub faults: BTreeMap<NodeId, ReplicaFault>,
}

impl Member {
    pub fn of(manager: &ChunkManager, state: ChunkState) -> Self {
        Self {
            holders: manager.nodes.holders(&state),
            faults: manager.repairs.faults(ChunkId(state.chunk)),
            state,
        }
    }

    fn is_healthy(&self, holder: &Holder) -> bool {
        holder.health < Health::Suspect && !self.faults.contains_key(&holder.node)
    }

    fn healthiest_holder(&self) -> Option<&Holder> {
        self.holders.iter().min_by_key(|holder| (!self.is_healthy(holder), holder.health))
    }

    /// The holders that may have it, if only damaged.
    pub fn sources(&self) -> impl Iterator<Item = &Holder> {
        self.holders.iter().filter(|holder| self.faults.get(&holder.node).is_none_or(|fault| !fault.missing))
    }

    /// Whether its only replicas on live daemons are on disks that have failed.
    pub fn is_on_failed_disks(&self, nodes: &Nodes) -> bool {
        let has_failed =
            |holder: &Holder| self.faults.contains_key(&holder.node) && nodes.lacks_disk(holder.node);
        let mut live = self.sources().filter(|holder| !nodes.is_gone(holder.node)).peekable();
        live.peek().is_some() && live.all(has_failed)
    }

    /// Whether no holder has it, nor can have it again when a daemon or a disk is back.
    pub fn is_lost(&self, nodes: &Nodes) -> bool {
        let lacks_it = |node: NodeId| {
            let is_missing = self.faults.get(&node).is_some_and(|fault| fault.missing);
            nodes.is_given_up(node) || (is_missing && !nodes.lacks_disk(node))
        };
        self.holders.iter().all(|holder| lacks_it(holder.node))
    }

    /// Whether it is open, and its only undamaged replicas are on daemons that are away and may return. A seal
    /// would then give those up, and keep the damaged ones.
    pub fn must_stay_open(&self, nodes: &Nodes) -> bool {
        let is_here = |holder: &Holder| nodes.is_attached(holder.node) && holder.health != Health::Dead;

        self.state.phase() == Phase::Open
            && !self.faults.is_empty()
            && !self.undamaged().any(is_here)
            && self.undamaged().any(|holder| !nodes.is_given_up(holder.node))
    }

    /// The holders whose file has no known fault.
    pub fn undamaged(&self) -> impl Iterator<Item = &Holder> {
        self.holders.iter().filter(|holder| !self.faults.contains_key(&holder.node))
    }

    pub fn is_intact(&self) -> bool {
        self.undamaged().any(|holder| holder.health != Health::Dead)
    }
}

/// How many replicas the undamaged files that pass a test are worth. K fragments are worth one, and each
/// further fragment another.
pub fn copies(form: Form, members: &[Member], counts: impl Fn(&Member, &Holder) -> bool) -> usize {
    let files =
        members.iter().map(|member| member.undamaged().filter(|holder| counts(member, holder)).count());
    if form.is_coded() {
        (files.filter(|count| *count > 0).count() + 1).saturating_sub(form.data as usize)
    } else {
        files.sum()
    }
}

pub struct Stripe {
    pub chunk: ChunkState,
    pub members: Vec<Member>,
}

impl Stripe {
    /// The stripe of a chunk or a fragment. None: it has only replicas, or has just been dropped.
    pub fn of(manager: &ChunkManager, part: &ChunkState) -> Option<Self> {
        let chunk = if part.is_fragment() {
            replicas::read(manager, ChunkId(part.fragment_of))?
        } else {
            part.form.map(|_| part.clone())?
        };

        // A fragment without a row counts as lost.
        let fragments = chunk
            .form()
            .fragments(ChunkId(chunk.chunk))
            .map(|id| replicas::read(manager, id).unwrap_or_default());
        let members = fragments
            .chain(chunk.form().has_replicas().then(|| chunk.clone()))
            .map(|state| Member::of(manager, state))
            .collect();
        Some(Self { chunk, members })
    }

    /// Whether the holders that pass a test have all the data.
    pub fn is_readable_from(&self, counts: impl Fn(&Holder) -> bool) -> bool {
        self.members.iter().filter(|member| member.sources().any(&counts)).count()
            >= self.chunk.form().data.max(1) as usize
    }

    /// Whether too few of its local files are left, even when all daemons and disks are back.
    pub fn is_lost(&self, nodes: &Nodes) -> bool {
        let left = self.members.iter().filter(|member| !member.is_lost(nodes)).count();
        left < self.chunk.form().data.max(1) as usize
    }

    /// Whether so many fragments are lost or damaged that a range may be beyond repair.
    pub fn may_lack_bytes(&self) -> bool {
        let form = self.chunk.form();
        form.tier == 0 && self.members.iter().filter(|member| member.is_intact()).count() < form.data as usize
    }

    pub fn locator(&self, manager: &ChunkManager) -> Locator {
        let ChunkState { chunk, committed: length, form, owner, .. } = self.chunk;
        let mut locator = Locator { chunk, length, form, owner, ..Locator::default() };
        for (index, fragment) in self.members.iter().take(self.chunk.form().width()).enumerate() {
            let holder = fragment.healthiest_holder();
            let address = holder.and_then(|holder| manager.nodes.address(holder.node));
            let is_healthy = holder.is_some_and(|holder| fragment.is_healthy(holder));
            locator.fragments.push(address.unwrap_or_default());
            locator.nodes.push(holder.map_or(0, |holder| holder.node.get()));
            locator.unhealthy |= u32::from(!is_healthy) << index;
        }
        locator
    }

    pub fn signed_locator(&self, manager: &ChunkManager) -> Bytes {
        let master = &manager.leader.master;
        self.locator(manager).sign(master.token_key().as_ref().unwrap_or(&master.key))
    }

    /// The daemons to read from: the holders, in the order of their fragments, and others for the tier if no
    /// holder is up.
    pub fn servers(&self, manager: &ChunkManager) -> Vec<NodeId> {
        let mut holders: Vec<&Holder> = self.members.iter().filter_map(Member::healthiest_holder).collect();
        if self.chunk.form().has_replicas() {
            holders = self.members.iter().flat_map(|member| &member.holders).collect();
            holders.sort_by_key(|holder| holder.health);
        }
        let mut nodes: Vec<NodeId> = holders.iter().map(|holder| holder.node).collect();
        if self.chunk.form().tier != 0 && holders.iter().all(|holder| holder.health >= Health::Suspect) {
            nodes.extend(health::readers(manager, self.chunk.form().tier, self.chunk.chunk, TIER_READERS));
        }
        nodes
    }
}

/// The daemons to read any chunk from, and its signed locator, which is empty if it has no form.
pub fn route(manager: &ChunkManager, chunk: &ChunkState) -> (Vec<NodeId>, Bytes) {
    match Stripe::of(manager, chunk) {
        Some(stripe) => (stripe.servers(manager), stripe.signed_locator(manager)),
        None => (chunk.nodes.iter().copied().map(NodeId).collect(), Bytes::new()),
    }
}
