//! The progress of drains: whether a daemon is empty, and if not, what it waits for. Repair moves the chunks.

use super::obstacle::{self, Obstacle};
use super::run::subject;
use crate::chunks::manager::ChunkManager;
use crate::chunks::placement::{Candidate, Health};
use crate::chunks::stripe::{Member, Stripe};
use crate::chunks::{host_loss, replicas, write_quorum};
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, record_error};
use crate::state;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{AddReplica, ChunkState, DrainProgress, DropReplica, NodeStatus, system};
use dfs_proto::{ChunkId, NodeId};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The limit for counting a daemon's rows in the replica index.
const COUNTED_MAX: usize = 1024;
/// How many of its chunks are examined. Those that can move leave the index, so the others come to the front.
const EXAMINED_MAX: usize = 16;

/// The state of one drain.
pub struct Drain {
    node: NodeId,
    /// Zero only if no data depends on the daemon, and none can be written to it any more.
    pub chunks_left: u64,
    obstacle: Option<Obstacle>,
}

impl Drain {
    /// Examines a draining daemon.
    pub fn of(manager: &ChunkManager, daemon: &NodeStatus) -> io::Result<Self> {
        let node = NodeId(daemon.node);
        let unknown = manager.nodes.unknown_chunks(node);
        // In this order: a replica is listed before it ceases to be pending.
        let pending = manager.nodes.pending_replicas(node);
        let (listed, examined) = listed_chunks(manager, node)?;

        // A live daemon also deletes its files. A dead one will never report that.
        let health = manager.nodes.health(node);
        let is_count_outdated = health == Health::Dead && listed < COUNTED_MAX;
        let stored = if is_count_outdated { unknown } else { daemon.chunks };
        let chunks_left = stored.max((pending + listed) as u64);

        let candidates = manager.nodes.candidates();
        let obstacle = examined
            .into_iter()
            .filter_map(|chunk| obstacle_of(manager, chunk, &candidates))
            .chain((unknown > 0).then_some(Obstacle::NewerBackup))
            .chain((health == Health::Suspect).then_some(Obstacle::Silent))
            .min();
        Ok(Self { node, chunks_left, obstacle: obstacle.filter(|_| chunks_left > 0) })
    }

    pub fn progress(&self) -> DrainProgress {
        let mut progress = DrainProgress::default();
        progress.node = self.node.get();
        progress.chunks_left = self.chunks_left;
        progress.obstacle = self.obstacle.map(|obstacle| obstacle.to_string()).unwrap_or_default();
        progress
    }

    fn heading(&self) -> String {
        format!("the drain of chunk daemon {:016x} waits", self.node.get())
    }

    pub fn warning(&self) -> Option<String> {
        self.obstacle.map(|obstacle| format!("{}: {obstacle}", self.heading()))
    }
}

/// The warning if so many of all `daemons` are draining that writes need fewer replicas than usual.
pub fn quorum_warning(manager: &ChunkManager, daemons: usize) -> Option<String> {
    let leader = &manager.leader;
    let usual = state::write_quorum::required(leader.master.settings.min_replicas, leader.replicas, daemons);
    let now = write_quorum::required(manager, 0, leader.replicas);
    (now < usual).then(|| {
        format!("draining has lowered the write quorum from {usual} to {now}: add or undrain a chunk daemon")
    })
}

/// The refusal of a drain or a removal that would lower the cluster's write quorum, or that of a file.
pub async fn quorum_refusal(manager: &ChunkManager, node: NodeId) -> LeaderResult<Option<String>> {
    let counts = manager.daemons().iter().any(|daemon| daemon.node == node.get() && !daemon.draining);
    if !counts {
        return Ok(None);
    }

    // No quorum is below 1.
    let left = manager.nodes.registered().saturating_sub(1).max(1);
    let refusal = |quorum: &str, needed: usize| {
        format!(
            "without chunk daemon {:016x}, {quorum} falls from {needed} to {left}: add a chunk daemon first, \
             or confirm with --force",
            node.get()
        )
    };

    let usual = write_quorum::required(manager, 0, manager.leader.replicas);
    if left < usual {
        return Ok(Some(refusal("the write quorum", usual)));
    }

    let found = write_quorum::find_above(manager, left).await?;
    Ok(found.map(|(ino, needed)| refusal(&format!("the write quorum of inode {ino}"), needed)))
}

/// How many chunks list a daemon and have or may get data, and the first of them.
fn listed_chunks(manager: &ChunkManager, node: NodeId) -> io::Result<(usize, Vec<ChunkState>)> {
    let kv = manager.kv();
    let mut ids = state::chunks_on(&*kv, node, ChunkId(0), COUNTED_MAX)?.into_iter();
    let may_have_more = ids.len() == COUNTED_MAX;

    let may_have_data = |chunk: &ChunkState| chunk.phase() != Phase::Sealed || chunk.committed > 0;
    let mut first = Vec::new();
    while first.len() < EXAMINED_MAX
        && let Some(id) = ids.next()
    {
        first.extend(state::chunk_state(&*kv, id)?.filter(may_have_data));
    }
    Ok((if may_have_more { COUNTED_MAX } else { first.len() + ids.len() }, first))
}

fn obstacle_of(manager: &ChunkManager, chunk: ChunkState, candidates: &[Candidate]) -> Option<Obstacle> {
    let id = ChunkId(chunk.chunk);
    if chunk.phase() != Phase::Sealed {
        return manager.tasks.is_parked(id).then_some(Obstacle::Unsealed);
    }
    if !replicas::is_needed(manager, &chunk) {
        return Some(if replicas::is_kept(manager, id) { Obstacle::NewerBackup } else { Obstacle::Garbage });
    }

    let stripe = Stripe::of(manager, &chunk);
    let member = Member::of(manager, chunk);
    let members = stripe.as_ref().map_or(std::slice::from_ref(&member), |stripe| &stripe.members);
    let needed = members.iter().map(|member| member.state.wanted_replicas).sum();
    let has_no_part =
        |daemon: &&Candidate| !members.iter().any(|member| member.state.nodes.contains(&daemon.node.get()));

    let subject = subject(manager, stripe.as_ref(), &member, &[]);
    let closed = stripe
        .as_ref()
        .map_or_else(Vec::new, |stripe| host_loss::closed_hosts(&manager.nodes, stripe, &member));
    let others = candidates.iter().filter(has_no_part);
    let allowed = others.clone().filter(|daemon| !closed.contains(&daemon.domain.host.as_str()));

    obstacle::of_replicas(&subject.replicas(), needed, others)
        .or_else(|| {
            obstacle::of_replicas(&subject.replicas(), needed, allowed).and(Some(Obstacle::TooFewHosts))
        })
        .or_else(|| manager.repairs.is_backed_off(id).then_some(Obstacle::Retrying))
}

/// Takes a daemon that is to be removed off the sealed chunks that never held a byte. A drain does not wait
/// for those, and repair does not move them. It ends at the first other chunk, which prevents the removal.
pub async fn unlist_empty_chunks(manager: &ChunkManager, node: NodeId) -> LeaderResult {
    let master = &manager.leader.master;
    let ids = state::chunks_on(&*manager.kv(), node, ChunkId(0), COUNTED_MAX)?;

    for id in ids {
        let Some(chunk) = replicas::read(manager, id) else { continue };
        if chunk.phase() != Phase::Sealed || chunk.committed > 0 || replicas::is_kept(manager, id) {
            break;
        }

        // A chunk must list a daemon, and any has all bytes of an empty one.
        let listed = chunk.nodes.iter().copied().find(|other| *other != node.get());
        let any =
            || manager.nodes.candidates().into_iter().find(Candidate::is_open).map(|one| one.node.get());
        let Some(heir) = listed.or_else(any) else { break };

        let add = AddReplica { chunk: id.get(), node: heir };
        let drop = DropReplica { chunk: id.get(), node: node.get(), relied: vec![heir] };
        for op in [system::Op::AddReplica(add), system::Op::DropReplica(drop)] {
            // The chunk may just have been collected. The removal reports one that is left.
            if let Err(error) = master.system(op).await {
                error.into_failure()?;
            }
        }
    }
    Ok(())
}

/// The job that reports stalled drains as its errors.
pub struct DrainWatch(pub Arc<ChunkManager>);

impl PeriodicJob for DrainWatch {
    const NAME: &'static str = "drain";
    const ACTIVITY: &'static str = "examining the draining chunk daemons";
    const TICK: Duration = Duration::from_secs(3);

    fn progress(&self) -> Progress {
        Progress::default().reading("draining_daemons", &self.0, |manager| {
            manager.daemons().iter().filter(|daemon| daemon.draining).count() as u64
        })
    }

    async fn pass(&mut self) -> LeaderResult {
        for daemon in self.0.daemons().iter().filter(|daemon| daemon.draining) {
            let drain = Drain::of(&self.0, daemon)?;
            if let Some(obstacle) = drain.obstacle.filter(|obstacle| *obstacle != Obstacle::Garbage) {
                record_error(drain.heading(), obstacle);
            }
        }
        Ok(())
    }
}
