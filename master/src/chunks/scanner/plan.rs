//! Scanner policy: how a chunk is counted, and when an open chunk must be sealed to get another replica.

use crate::chunks::host_loss::Dependence;
use crate::chunks::nodes::Nodes;
use crate::chunks::placement::{Candidate, Health, Holder};
use crate::chunks::replicas;
use crate::chunks::stripe::{Member, Stripe};
use crate::state::write_quorum;
use dfs_proto::NodeId;
use dfs_proto::v1::ChunkState;
use dfs_proto::v1::FormUsage;
use dfs_proto::v1::chunk_state::Phase;
use std::collections::BTreeSet;

/// The counts of one scan.
#[derive(Clone, Default, Debug)]
pub struct ScanSummary {
    /// The chunks examined so far, while a leader's first scan is incomplete.
    pub partial: Option<u64>,
    /// Needed chunks with fewer replicas on daemons that are not dead than their replication factor.
    pub under_replicated: u64,
    /// Needed chunks with no replica on a recently seen daemon, whether or not the daemons count as dead yet.
    pub unavailable: u64,
    /// Needed sealed chunks with more replicas than their replication factor.
    pub surplus: u64,
    /// Chunks that are fenced and not sealed yet.
    pub fenced: u64,
    /// Chunks with live bytes that no daemon has, nor may have once it or its disk is back.
    pub lost: u64,
    /// Erasure-coded chunks that depend on one host.
    pub dependence: Dependence,
    /// Bytes of all replicas of the chunks that only backups hold.
    pub held_bytes: u64,
    /// Chunks with live bytes under an earlier key, whose rewrite waits for `forget-newer`.
    pub deferred_rewrites: u64,
    /// The data by form.
    pub forms: Vec<FormUsage>,
}

impl ScanSummary {
    /// A warning while the counts cover only a part of the cluster's `chunks`.
    pub fn caveat(&self, chunks: u64) -> Option<String> {
        let examined = self.partial?;
        Some(format!(
            "the new leader has examined {examined} of {} chunks: its counts of damaged chunks are \
             incomplete",
            chunks.max(examined)
        ))
    }
}

pub(super) fn count(scan_summary: &mut ScanSummary, nodes: &Nodes, chunk: &ChunkState, needed: bool) {
    if chunk.phase() == Phase::Fenced {
        scan_summary.fenced += 1;
    }
    if chunk.committed > 0 {
        dfs_proto::storage::add_usage(&mut scan_summary.forms, chunk.usage(chunk.live, chunk.committed));
    }
    if !needed || chunk.form.is_some() {
        return;
    }

    let alive = chunk.nodes.iter().filter(|node| replicas::is_alive(nodes.health(NodeId(**node)))).count();
    let wanted = usize::try_from(chunk.wanted_replicas).unwrap_or(usize::MAX);
    if alive < wanted {
        scan_summary.under_replicated += 1;
    }
    scan_summary.surplus += u64::from(chunk.phase() == Phase::Sealed && chunk.nodes.len() > wanted);
    scan_summary.unavailable += u64::from(has_no_daemon(nodes, chunk));

    // Its seal waits for ever, so repair never sees it.
    if chunk.phase() != Phase::Sealed && chunk.nodes.iter().all(|node| nodes.is_given_up(NodeId(*node))) {
        scan_summary.lost += 1;
    }
}

/// Counts a needed chunk that has a form. The status of its tier says whether its objects can be read.
pub(super) fn count_stripe(scan_summary: &mut ScanSummary, nodes: &Nodes, stripe: &Stripe) {
    let is_alive = |holder: &Holder| replicas::is_alive(holder.health);
    let wanted: usize = stripe.members.iter().map(|member| member.state.wanted_replicas as usize).sum();
    let holders = stripe.members.iter().flat_map(|member| {
        member.holders.iter().filter(|holder| is_alive(holder)).take(member.state.wanted_replicas as usize)
    });
    // Two fragments on one daemon protect like one.
    let daemons: BTreeSet<NodeId> = holders.map(|holder| holder.node).collect();
    scan_summary.under_replicated += u64::from(daemons.len() < wanted);
    scan_summary.dependence.note(nodes, stripe);
    if stripe.chunk.form().tier == 0 {
        scan_summary.unavailable += u64::from(!stripe.is_readable_from(|holder| !nodes.is_gone(holder.node)));
        scan_summary.lost += u64::from(stripe.chunk.live > 0 && stripe.is_lost(nodes));
    }
}

/// Counts a replicated chunk with live bytes that repair has no source for. It is not lost while a daemon
/// that is down, or a disk that is not mounted, may have it.
pub(super) fn count_without_source(scan_summary: &mut ScanSummary, nodes: &Nodes, member: &Member) {
    if member.is_lost(nodes) {
        scan_summary.lost += 1;
    } else if !has_no_daemon(nodes, &member.state) {
        // Otherwise `count` has counted it.
        scan_summary.unavailable += 1;
    }
}

fn has_no_daemon(nodes: &Nodes, chunk: &ChunkState) -> bool {
    chunk.nodes.iter().all(|node| nodes.is_gone(NodeId(*node)))
}

/// Whether an open chunk needs another replica: a holder is dead or draining, or the chunk was allocated
/// while too few daemons were up or had space, and could have more replicas now.
pub(super) fn needs_another(chunk: &ChunkState, holders: &[Holder], candidates: &[Candidate]) -> bool {
    // Even a spare chunk: its client could write to it after the drain has ended.
    if holders.iter().any(|holder| holder.draining) {
        return true;
    }

    let is_dead = |holder: &Holder| holder.health == Health::Dead;
    // A seal would give up the replica of a daemon that is under maintenance.
    let can_wait = holders.iter().filter(|holder| !is_dead(holder)).count() > 1;
    let is_lost = |holder: &Holder| is_dead(holder) && !(holder.in_maintenance && can_wait);
    let could = |candidate: &Candidate| {
        let holds = chunk.nodes.contains(&candidate.node.get());
        candidate.is_open() && !holds && candidate.free.get() >= chunk.capacity
    };
    let too_few = chunk.nodes.len() < usize::try_from(chunk.wanted_replicas).unwrap_or(usize::MAX);
    // A spare chunk from a time when fewer daemons were registered must not take writes below today's quorum.
    let below_quorum = chunk.nodes.len() < write_quorum::default_for(chunk.wanted_replicas) as usize;
    let could_grow = too_few && candidates.iter().any(could);
    // A backup may refer to committed bytes that no file uses any more.
    let has_bytes = chunk.live > 0 || chunk.committed > 0;
    // Even an empty one would keep its dead daemon from being removed.
    holders.iter().any(is_lost) || (could_grow && (has_bytes || below_quorum))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunks::placement::Domain;
    use dfs_proto::ByteLen;
    use dfs_proto::v1::NodeRow;
    use std::time::Duration;

    #[test]
    fn a_chunk_is_unavailable_before_its_daemons_are_dead() {
        let clock = dfs_env::Env::real().clock;
        let silent = clock.boot().saturating_sub(Duration::from_secs(11));
        let row = NodeRow { node: 1, ..NodeRow::default() };
        let nodes = Nodes::new(clock, vec![row], silent, Duration::from_secs(3600));
        let chunk = ChunkState { nodes: vec![1], live: 7, wanted_replicas: 1, ..Default::default() };
        let mut scan_summary = ScanSummary::default();
        count(&mut scan_summary, &nodes, &chunk, true);
        assert_eq!((scan_summary.under_replicated, scan_summary.unavailable), (0, 1));
    }

    #[test]
    fn an_open_chunk_is_sealed_once_it_could_have_another_replica() {
        let candidate = |node, free| Candidate {
            penalty: 0,
            node: NodeId(node),
            domain: Domain { host: format!("host{node}"), rack: String::new() },
            free: ByteLen(free),
            total: ByteLen(1 << 30),
            health: Health::Up,
            draining: false,
        };

        let chunk = |nodes: &[u64], live| ChunkState {
            nodes: nodes.to_vec(),
            live,
            capacity: 100,
            wanted_replicas: 3,
            ..Default::default()
        };

        let daemons = [candidate(1, 0), candidate(2, 500), candidate(3, 99), candidate(4, 100)];
        assert!(needs_another(&chunk(&[1, 2], 7), &[], &daemons));
        assert!(!needs_another(&chunk(&[1, 2], 0), &[], &daemons), "nobody has a byte there");
        assert!(needs_another(&chunk(&[1], 0), &[], &daemons), "it is below the write quorum");
        assert!(!needs_another(&chunk(&[2, 4], 7), &[], &daemons), "the others have no space");
        assert!(!needs_another(&chunk(&[1, 2, 3], 7), &[], &daemons), "as many as are wanted");

        let holder = |node, health| Holder {
            node: NodeId(node),
            domain: Domain::default(),
            health,
            draining: false,
            in_maintenance: false,
            reported: true,
            fill: 0,
        };
        let spare = chunk(&[1, 2, 3], 0);
        assert!(needs_another(&spare, &[holder(1, Health::Up), holder(2, Health::Dead)], &daemons));
        assert!(!needs_another(&spare, &[holder(1, Health::Up), holder(2, Health::Up)], &daemons));
    }
}
