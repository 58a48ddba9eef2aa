//! Whether chunk daemons can be stopped now. It reads each of their chunks, because the scanner's counts may
//! be minutes old, and relies only on daemons that are heard from after the question.
//!
//! The answer reserves nothing. Every inode is read if fewer than nine daemons with space would be left.

use crate::chunks::manager::ChunkManager;
use crate::chunks::placement::min_free_space;
use crate::chunks::stripe::{self, Member, Stripe};
use crate::chunks::write_quorum;
use crate::state;
use dfs_proto::limits::NODE_SUSPECT_MS;
use dfs_proto::v1::{CheckStopReply, ChunkState, NodeStatus};
use dfs_proto::{ByteLen, ChunkId, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

/// Chunks examined at once. Each is a random read of the state store.
const PAGE: usize = 128;
const POLL: Duration = Duration::from_millis(100);

/// What a stop does to a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Risk {
    Unreadable,
    /// It is down to its last copy, and would not be once the cluster has recovered.
    AlreadyDegraded,
    /// It is down to its last copy, as at any such stop.
    LastCopy,
}

impl Risk {
    /// `is_whole`: it lacks nothing on the other daemons.
    const fn of(copies_left: usize, is_whole: bool) -> Option<Self> {
        match (copies_left, is_whole) {
            (0, _) => Some(Self::Unreadable),
            (1, false) => Some(Self::AlreadyDegraded),
            (1, true) => Some(Self::LastCopy),
            _ => None,
        }
    }
}

struct Stop<'a> {
    manager: &'a ChunkManager,
    stopping: &'a BTreeSet<NodeId>,
    /// The other daemons that are known to work.
    staying: BTreeSet<NodeId>,
    /// The tiers that one of those can read.
    readable_tiers: BTreeSet<u32>,
    /// The chunks whose objects someone failed to read.
    suspect_objects: BTreeSet<ChunkId>,
}

/// Adds what speaks against stopping these daemons.
pub async fn check(
    manager: &ChunkManager,
    stopping: &BTreeSet<NodeId>,
    reply: &mut CheckStopReply,
) -> io::Result<()> {
    let daemons = manager.daemons();
    let staying = &await_heartbeats(manager, &daemons).await - stopping;
    let suspect_objects = BTreeSet::from_iter(manager.tiers.readability().suspects());
    let mut stop = Stop { manager, stopping, staying, readable_tiers: BTreeSet::new(), suspect_objects };

    let mut obstacles = stop.survey_tiers()?;
    for (risk, count) in stop.count_risks().await? {
        match risk {
            Risk::Unreadable => obstacles.push(format!("{count} chunks would be unreadable")),
            Risk::AlreadyDegraded => obstacles.push(format!(
                "{count} chunks already lack a replica or fragment, and would be down to their last copy"
            )),
            Risk::LastCopy => reply.notes.push(format!(
                "{count} chunks will be down to their last copy, so maintenance does not defer their repair"
            )),
        }
    }
    obstacles.extend(stop.quorum_obstacle().await?);

    // The scans can take minutes.
    let recently = manager.now().saturating_sub(Duration::from_millis(NODE_SUSPECT_MS));
    let working = manager.nodes.confirmed_since(recently);
    let failed = stop.staying.difference(&working);
    obstacles.extend(failed.map(|node| format!("chunk daemon {:016x} failed during the check", node.get())));

    if !obstacles.is_empty() {
        let is_absent = |node| !stop.staying.contains(&node) && !stopping.contains(&node);
        obstacles.extend(daemons.iter().filter(|daemon| is_absent(NodeId(daemon.node))).map(|daemon| {
            format!("chunk daemon {:016x} at {} is down or still starting", daemon.node, daemon.address)
        }));
    }
    reply.obstacles.extend(obstacles);
    Ok(())
}

/// The daemons that show that they work, within the time after which they would be suspect.
async fn await_heartbeats(manager: &ChunkManager, daemons: &[NodeStatus]) -> BTreeSet<NodeId> {
    let asked = manager.now();
    let deadline = asked + Duration::from_millis(NODE_SUSPECT_MS);
    loop {
        tokio::time::sleep(POLL).await;
        let confirmed = manager.nodes.confirmed_since(asked);
        let is_decided = |node| confirmed.contains(&node) || manager.nodes.is_gone(node);
        if daemons.iter().all(|daemon| is_decided(NodeId(daemon.node))) || manager.now() >= deadline {
            return confirmed;
        }
    }
}

impl Stop<'_> {
    /// Finds the readable tiers. Returns an obstacle for each that would lose its last reader.
    fn survey_tiers(&mut self) -> io::Result<Vec<String>> {
        let mut obstacles = Vec::new();
        let tiers = state::forms::tiers::read(&*self.manager.kv())?.tiers;
        for tier in tiers {
            let failing = self.manager.tiers.readability().failing_daemons(tier.id);
            let can_read = |node: &NodeId| !failing.contains(node);

            if self.staying.iter().any(can_read) {
                self.readable_tiers.extend(self.manager.tiers.is_reachable(tier.id).then_some(tier.id));
            } else if self.stopping.iter().any(can_read) {
                obstacles.push(format!("no other chunk daemon can read tier {}", tier.name));
            }
        }
        Ok(obstacles)
    }

    /// How many of these daemons can take a new chunk.
    fn count_writable(&self, among: &BTreeSet<NodeId>) -> usize {
        let least = min_free_space(ByteLen(self.manager.leader.chunk_size));
        let mut targets = self.manager.nodes.candidates_for(least);
        targets.retain(|target| !target.draining && target.free >= least);
        targets.iter().filter(|target| among.contains(&target.node)).count()
    }

    async fn quorum_obstacle(&self) -> io::Result<Option<String>> {
        if self.count_writable(self.stopping) == 0 {
            return Ok(None);
        }

        let left = self.count_writable(&self.staying);
        let shortage = |needed: usize| {
            format!("needs {needed} chunk daemons (min_replicas), and {left} with space would be left")
        };

        let usual = write_quorum::required(self.manager, 0, self.manager.leader.replicas);
        if left < usual {
            return Ok(Some(format!("a write {}", shortage(usual))));
        }

        let found = write_quorum::find_above(self.manager, left).await?;
        Ok(found.map(|(ino, needed)| format!("the policy of inode {} {}", ino.get(), shortage(needed))))
    }

    async fn count_risks(&self) -> io::Result<BTreeMap<Risk, u64>> {
        let kv = self.manager.kv();
        let mut counts = BTreeMap::new();
        for node in self.stopping {
            let mut after = Some(ChunkId(0));
            while let Some(cursor) = after {
                let page = state::chunks_on(&*kv, *node, cursor, PAGE)?;
                for id in &page {
                    if let Some(risk) =
                        state::chunk_state(&*kv, *id)?.and_then(|part| self.risk_to(part, *node))
                    {
                        *counts.entry(risk).or_default() += 1;
                    }
                }

                after = page.last().copied();
                tokio::task::yield_now().await;
            }
        }
        Ok(counts)
    }

    /// The risk to the chunk of a replica or fragment on `found_on`. It counts for one daemon only.
    fn risk_to(&self, part: ChunkState, found_on: NodeId) -> Option<Risk> {
        let manager = self.manager;
        let Stripe { chunk, members } = Stripe::of(manager, &part)
            .unwrap_or_else(|| Stripe { chunk: part.clone(), members: vec![Member::of(manager, part)] });
        let mut holders = members.iter().flat_map(|member| &member.holders);
        if chunk.live == 0 || holders.find(|holder| self.stopping.contains(&holder.node))?.node != found_on {
            return None;
        }

        let stays = |member: &Member, node: NodeId| {
            self.staying.contains(&node) && !manager.tasks.doubts(node, ChunkId(member.state.chunk))
        };
        let is_whole = members.iter().all(|member| {
            let present = member
                .undamaged()
                .filter(|holder| stays(member, holder.node) || self.stopping.contains(&holder.node));
            present.count() >= member.state.wanted_replicas as usize
        });

        let local = stripe::copies(chunk.form(), &members, |member, holder| stays(member, holder.node));
        let has_tier = self.readable_tiers.contains(&chunk.form().tier)
            && !self.suspect_objects.contains(&ChunkId(chunk.chunk));
        Risk::of(local + usize::from(has_tier), is_whole)
    }
}
