//! Chunk allocation: chooses the daemons for a client's new chunks and enforces the write quorum.

use super::classes;
use super::manager::ChunkManager;
use super::nodes::PendingReplicas;
use super::placement::{Candidate, NoPlace, min_free_space};
use super::space::prospects;
use super::space::rooms;
use super::space::waiting::Failure;
use super::striping::Stripes;
use super::write_quorum;
use crate::state;
use dfs_env::defect::{self, Defect};
use dfs_proto::limits::{ALLOC_CHUNKS_MAX, FULL_MS, NODE_SUSPECT_MS, REPLICAS_MAX};
use dfs_proto::storage::StorageClass;
use dfs_proto::v1::{self, ErrorCode};
use dfs_proto::{ByteLen, FsError, NodeId};
use std::time::Duration;

/// How long after an election the daemons are expected to attach.
const ARRIVAL_TIME: Duration = Duration::from_millis(NODE_SUSPECT_MS);

/// How long removed data may take to leave a full class.
const EVICTION_TIME: Duration = Duration::from_secs(45);
/// The leader then returns ENOSPC for this long, so that clients fail their waiting writes. Then the wait restarts.
const REFUSAL_TIME: Duration = Duration::from_millis(FULL_MS + 3_000);

/// Chooses daemons for the chunks that are to be allocated. Keep the result until that is applied.
pub(crate) async fn place(
    manager: &ChunkManager,
    alloc: &mut v1::AllocChunks,
) -> Result<PendingReplicas, FsError> {
    alloc.count = alloc.count.clamp(1, ALLOC_CHUNKS_MAX);
    let replicas =
        if alloc.replicas == 0 { manager.leader.replicas } else { alloc.replicas.min(REPLICAS_MAX) };

    // Not logged: a master of level 1 does not know the field.
    let own = std::mem::take(&mut alloc.min_replicas);
    let capacity = ByteLen(if alloc.chunk_size == 0 { manager.leader.chunk_size } else { alloc.chunk_size });
    let mut candidates = await_candidates(manager, replicas as usize, capacity).await;
    let quorum = write_quorum::required(manager, own, replicas);
    let replicas = replicas as usize;

    let class = StorageClass(alloc.class);
    if class != StorageClass::NONE {
        let policy = (class, alloc.is_strict);
        let in_class = || classes::candidates_for_appends(manager, policy, capacity, (replicas, quorum));
        if in_class().is_none() && manager.now() < manager.leader.elected + ARRIVAL_TIME {
            // The daemons of this class may be the last to find a new leader.
            let _in_time = tokio::time::timeout(ARRIVAL_TIME, manager.nodes.await_arrivals()).await;
        }

        match in_class() {
            Some(own) => {
                manager.classes.note_space(class);
                candidates = own;
            }
            None if alloc.is_strict => return Err(class_is_full(manager, class, replicas, quorum)),
            None => {
                manager.classes.note_full(class, replicas, manager.now());
                alloc.class = 0;
            }
        }
    }

    let mut stripes = Stripes::beside(&std::mem::take(&mut alloc.placements));
    for _ in 0..alloc.count {
        let mut random = || manager.leader.master.env.random();
        let places = match &mut stripes {
            Some(stripes) => stripes.place(&*manager.placement, &candidates, replicas, capacity, &mut random),
            None => manager.placement.place(&candidates, &[], replicas, capacity, &mut random),
        };
        let places = match (places, alloc.placements.first()) {
            // Chunks allocated ahead of need must neither make the cluster look full nor have fewer replicas
            // than the first.
            (Ok(places), Some(first)) if places.len() < first.nodes.len() => break,
            (Err(_), Some(_)) => break,
            (Ok(places), _) if places.len() >= quorum || defect::has(Defect::QuorumIgnored) => places,
            (Ok(places), _) => return Err(no_quorum(manager, &candidates, places.len(), quorum, capacity)),
            (Err(error), None) => return Err(no_place(manager, error, quorum, capacity)),
        };

        for candidate in candidates.iter_mut().filter(|candidate| places.contains(&candidate.node)) {
            candidate.free = ByteLen(candidate.free.get().saturating_sub(capacity.get()));
        }
        alloc.placements.push(v1::Placement { nodes: places.iter().map(|node| node.get()).collect() });
    }

    alloc.count = u32::try_from(alloc.placements.len()).unwrap_or(1);
    let chosen = alloc.placements.iter().flat_map(|placement| &placement.nodes).copied().map(NodeId);
    let drained = || FsError::new(ErrorCode::ErrorNoNodes, "a chosen chunk daemon has just been drained");
    manager.nodes.begin_replicas(chosen).ok_or_else(drained)
}

/// The error for a strict policy. The write waits for absent daemons, and for a while for removed data to leave the
/// class. Only the final error makes a client drop what it buffers.
fn class_is_full(manager: &ChunkManager, class: StorageClass, replicas: usize, quorum: usize) -> FsError {
    manager.classes.note_full(class, replicas, manager.now());
    let full_for = manager.classes.note_refusal(class, manager.now());
    manager.scanner.request_scan();

    let mut own = manager.nodes.candidates_in(class, ByteLen(0));
    own.retain(|one| !one.draining);
    let open = own.iter().filter(|one| one.is_open()).count();
    let has_removed_data =
        manager.leader.master.tree().trash_bytes > 0 || manager.space.is_freeing(manager.now());
    let least = min_free_space(ByteLen(manager.leader.chunk_size));
    let may_take = |one: &&Candidate| one.free >= least && manager.nodes.may_return(one.node);
    let takers: Vec<_> = own.iter().filter(may_take).collect();
    let is_return_enough = takers.len() >= replicas.min(own.len()) && takers.iter().any(|one| !one.is_open());
    let awaits_eviction =
        full_for.as_secs() % (EVICTION_TIME + REFUSAL_TIME).as_secs() < EVICTION_TIME.as_secs();
    let may_help = open < quorum.min(own.len()) || is_return_enough || (has_removed_data && awaits_eviction);

    let code = if may_help { ErrorCode::ErrorNoNodes } else { ErrorCode::ErrorNoSpace };
    FsError::new(code, format!("class {class} lacks space on enough hosts, and the policy is strict"))
}

/// Why only `possible` replicas can be placed: for lack of space if enough daemons are up, else for lack of
/// daemons.
fn no_quorum(
    manager: &ChunkManager,
    candidates: &[Candidate],
    possible: usize,
    quorum: usize,
    capacity: ByteLen,
) -> FsError {
    let error = state::write_quorum::unreachable(possible, quorum, manager.nodes.registered());
    if candidates.iter().filter(|candidate| candidate.is_open()).count() < quorum {
        return error;
    }
    FsError::new(
        no_place(manager, NoPlace::Full, quorum, capacity).code,
        format!("{}; the others are full", error.message),
    )
}

/// The error for a failed allocation. `ERROR_NO_SPACE` means that waiting does not help, and applications get
/// it soon. So it requires that no absent daemon may have space, and that automatic backups, the trash and
/// garbage collection cannot free any. For files removed before an election, that is known only once all
/// sessions have reclaimed their opens.
fn no_place(manager: &ChunkManager, error: NoPlace, quorum: usize, capacity: ByteLen) -> FsError {
    // Without any daemon, a write does not fail for its quorum.
    let quorum = if error == NoPlace::NoNodes { 1 } else { quorum };
    let needs = min_free_space(capacity);
    let are_full = manager.nodes.are_full(needs, quorum);
    if are_full {
        if is_beyond_relief(manager, quorum) {
            return FsError::new(ErrorCode::ErrorNoSpace, NoPlace::Full.to_string());
        }
        manager.waiting_writes.note_failure(quorum, Failure { at: manager.now(), needs });
    }

    if are_full && !prospects::may_help(manager, quorum) {
        FsError::new(ErrorCode::ErrorNoSpace, NoPlace::Full.to_string())
    } else {
        // A client that waits in vain reports lack of space only if the daemons reported it.
        let code = match error {
            NoPlace::NoNodes => ErrorCode::ErrorIo,
            NoPlace::Full => ErrorCode::ErrorNoNodes,
        };
        FsError::new(code, error.to_string())
    }
}

/// Whether too many daemons would be full even without any chunk. Nothing gives way to such a write.
fn is_beyond_relief(manager: &ChunkManager, quorum: usize) -> bool {
    let incurable = rooms::read(manager).iter().filter(|room| room.deficit > room.used).count();
    incurable > 0 && manager.nodes.registered().saturating_sub(incurable) < quorum
}

/// The candidate daemons. Right after an election they are still reconnecting, so this waits for them:
/// otherwise a new chunk would start with too few replicas.
async fn await_candidates(manager: &ChunkManager, replicas: usize, capacity: ByteLen) -> Vec<Candidate> {
    let sample = manager.nodes.sample(min_free_space(capacity), &mut || manager.leader.master.env.random());
    if let Some(sample) = sample.filter(|sample| sample.suffices(replicas)) {
        return sample.candidates;
    }

    let mut links = manager.nodes.links();
    loop {
        links.borrow_and_update();
        let candidates = manager.nodes.candidates_for(min_free_space(capacity));
        let up = candidates.iter().filter(|candidate| candidate.is_open()).count();
        let waited = manager.now().saturating_sub(manager.leader.elected);
        let left = ARRIVAL_TIME.saturating_sub(waited);
        if up >= replicas || left.is_zero() {
            return candidates;
        }
        let step = left.min(Duration::from_millis(100));
        let _changed_or_not = tokio::time::timeout(step, links.changed()).await;
    }
}
