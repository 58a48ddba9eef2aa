//! Chunk rewrite: builds a new chunk from pieces of others, for compaction, defragmentation and conversion.
//! Each daemon builds its own replica.
//!
//! ```text
//!   Reserve (Raft) ──▶ a Gather order for each replica ──▶ all durable and equal ──▶ files updated (Raft)
//!        │                                └── one fails ──▶ Release (Raft) ──▶ Delete orders
//!        └── leadership is lost: the next leader releases the number before it reads any chunk report
//! ```
//!
//! The new chunk has at least as many replicas as its sources have good ones, and never fewer than the write
//! quorum of the cluster or of any file in them. An absent daemon may return with a replica of a source, and
//! a rewrite during an outage must not trade that for a smaller set.

use super::manager::ChunkManager;
use super::nodes::{OrderError, PendingReplicas, hex};
use super::placement::{Candidate, Health, Holder};
use super::recovery::plan::UrgentChunks;
use super::replicas::record_replica_error;
use super::task_queue::Task;
use super::{classes, compact, repair, stripe, write_quorum};
use crate::leader::context::cause_of;
use crate::leader::job::record_error;
use crate::leader::{LeaderError, NotLeading};
use dfs_env::defect::{self, Defect};
use dfs_proto::limits::{GATHER_PIECE_MS, SEAL_WAIT_MS};
use dfs_proto::storage::StorageClass;
use dfs_proto::v1::{self, ChunkState, ErrorCode, OrderDone, order, system, system_answer};
use dfs_proto::{ByteLen, ChunkId, Epoch, NodeId};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::Notify;

/// What the jobs that rewrite chunks must agree on. All its locks are leaf locks.
#[derive(Default)]
pub struct Rewrites {
    /// The chunks that are being built, compacted or converted.
    busy: Mutex<BTreeSet<ChunkId>>,
    /// Until this time since boot, data is rewritten even if it is still changing.
    expedited_until: Mutex<Duration>,
    urgent: Mutex<UrgentChunks>,
    pub(super) wake_compactor: Notify,
}

impl Rewrites {
    /// Excludes a chunk from compaction and conversion until it is released.
    pub fn hold(&self, chunk: ChunkId) {
        self.busy.lock().insert(chunk);
    }

    pub fn release(&self, chunk: ChunkId) {
        self.busy.lock().remove(&chunk);
    }

    pub fn is_busy(&self, chunk: ChunkId) -> bool {
        self.busy.lock().contains(&chunk)
    }

    pub fn busy_chunks(&self) -> u64 {
        self.busy.lock().len() as u64
    }

    /// The chunks that are to be compacted for space.
    pub fn urgent(&self) -> MutexGuard<'_, UrgentChunks> {
        self.urgent.lock()
    }

    pub fn are_urgent(&self, chunks: &[ChunkState]) -> bool {
        let urgent = self.urgent();
        chunks.iter().all(|chunk| urgent.contains(ChunkId(chunk.chunk)))
    }

    /// Waives the idle time until `until`.
    pub fn expedite(&self, until: Duration) {
        *self.expedited_until.lock() = until;
        self.wake_compactor.notify_one();
    }

    /// How long data must have been unchanged before it is rewritten.
    pub fn required_idle_time(&self, now: Duration, usual: Duration) -> Duration {
        if now < *self.expedited_until.lock() { Duration::ZERO } else { usual }
    }
}

/// The description of a chunk to build.
pub struct ChunkSpec<'w> {
    /// The chunks that hold its pieces. It is built on the daemons of the first one if possible.
    pub sources: &'w [ChunkState],
    pub pieces: &'w [v1::GatherPiece],
    pub length: u64,
    pub replicas: u32,
}

/// Why a rewrite failed. It leaves no chunk behind, and has logged the cause.
#[derive(Debug, thiserror::Error)]
pub enum RewriteError {
    #[error(transparent)]
    NotLeading(#[from] NotLeading),
    #[error("too few chunk daemons can take it: the others are down, draining or full; see `dfs node ls`")]
    NoPlace,
    #[error("a chunk daemon failed or timed out")]
    Failed,
    #[error("no replica holds some of the data")]
    DataLost,
}

/// A new chunk that is durable on all its daemons, while the state has only reserved its id. The caller must
/// abandon or settle it. Until then it is not compacted itself.
pub struct RewrittenChunk<'t> {
    manager: &'t ChunkManager,
    pub id: ChunkId,
    pub description: v1::NewChunk,
    _pending: PendingReplicas,
}

impl Drop for RewrittenChunk<'_> {
    fn drop(&mut self) {
        self.manager.rewrites.release(self.id);
    }
}

/// Builds a chunk from the stored bytes of sources that have one data key, or none.
pub async fn build<'t>(
    manager: &'t ChunkManager,
    spec: &ChunkSpec<'_>,
) -> Result<RewrittenChunk<'t>, RewriteError> {
    let data_key = spec.sources.first().map_or(0, |chunk| chunk.data_key);
    let new_chunk = reserve(manager, spec, data_key).await?;

    let order = gather_order(manager, &new_chunk, spec, manager.leader.master.settings.compaction_bandwidth);
    if let Err(error) = build_replicas(&new_chunk, order).await {
        new_chunk.abandon().await?;
        return Err(error);
    }
    Ok(new_chunk)
}

/// Chooses the daemons of a new chunk and reserves its id. The caller builds the replicas.
pub async fn reserve<'t>(
    manager: &'t ChunkManager,
    spec: &ChunkSpec<'_>,
    data_key: u32,
) -> Result<RewrittenChunk<'t>, RewriteError> {
    let class = spec.sources.first().map(ChunkState::storage_class).unwrap_or_default();
    let (class, candidates) = candidates_preferring(manager, spec, class, ByteLen(0), spec.replicas as usize);
    let Some(nodes) = choose_daemons(manager, spec, &candidates) else {
        tracing::debug!(
            chunk = spec.sources.first().map(|chunk| chunk.chunk),
            "no chunk daemon can take the rewritten data"
        );
        // It is no error if all the data was deleted meanwhile.
        if spec.length > 0 {
            record_error("placing a new chunk", RewriteError::NoPlace);
        }
        return Err(RewriteError::NoPlace);
    };

    let meets_quorum = defect::has(Defect::QuorumIgnored)
        || write_quorum::satisfies_files(manager, spec.sources, spec.replicas, nodes.len()).await;
    if !meets_quorum {
        tracing::debug!(
            replicas = nodes.len(),
            "a rewrite waits for more chunk daemons (min_replicas of its files)"
        );
        record_error("placing a new chunk", "too few chunk daemons are up for min_replicas of its files");
        return Err(RewriteError::NoPlace);
    }

    let nodes = nodes.iter().map(|node| node.get()).collect();
    reserve_placed(
        manager,
        spec.sources,
        v1::NewChunk {
            length: spec.length,
            nodes,
            replicas: spec.replicas,
            data_key,
            class: class.0,
            former_form: spec.sources.iter().map(ChunkState::attained_form).min().flatten(),
            ..v1::NewChunk::default()
        },
    )
    .await
}

/// Reserves the ids of a new chunk whose daemons are chosen.
pub async fn reserve_placed<'t>(
    manager: &'t ChunkManager,
    sources: &[ChunkState],
    new: v1::NewChunk,
) -> Result<RewrittenChunk<'t>, RewriteError> {
    let pending =
        manager.nodes.begin_replicas(new.nodes.iter().copied().map(NodeId)).ok_or(RewriteError::NoPlace)?;

    let fragments = new.form.map_or(0, |form| form.data + form.parity);
    let id =
        match manager.leader.master.system(system::Op::ReserveChunk(v1::ReserveChunk { fragments })).await {
            Ok(system_answer::Body::Chunks(list)) if list.chunks.len() == 1 => ChunkId(list.chunks[0]),
            Err(LeaderError::NotLeading(lost)) => return Err(lost.into()),
            other => {
                tracing::warn!(?other, "cannot reserve a chunk id");
                record_error("reserving a chunk id", cause_of(&other));
                return Err(RewriteError::Failed);
            }
        };
    manager.rewrites.hold(id);

    let description = v1::NewChunk { nonce: manager.new_nonce(), ..new };
    let new_chunk = RewrittenChunk { manager, id, description, _pending: pending };
    let headroom = headroom_for(manager, sources);
    let files: Vec<_> = new_chunk.files().filter(|(node, _)| headroom.contains_key(node)).collect();
    for (node, chunk) in files {
        let op = order::Op::Headroom(v1::HeadroomOrder { chunk: chunk.get() });
        // If the daemon then lacks the space, the build fails and reports it.
        if let Err(error) =
            repair::order_within(manager, node, &op, Duration::from_millis(SEAL_WAIT_MS)).await
        {
            tracing::debug!(%chunk, node = hex(node), %error, "a chunk got no headroom");
        }
    }
    Ok(new_chunk)
}

/// The headroom that a copy of urgent chunks may use: that of the daemons which will drop all of them.
fn headroom_for(manager: &ChunkManager, sources: &[ChunkState]) -> BTreeMap<NodeId, u64> {
    let holders_of = |chunk: &ChunkState| {
        let urgent = manager.rewrites.urgent();
        urgent.0.get(&ChunkId(chunk.chunk)).map(|one| one.source.holders.clone()).unwrap_or_default()
    };
    let common = sources.iter().map(holders_of).reduce(|one, other| &one & &other).unwrap_or_default();
    let headroom = |node| Some((node, manager.nodes.read_heartbeat(node, |beat| beat.rescue_bytes)?));
    common.into_iter().filter_map(headroom).filter(|(_, bytes)| *bytes > 0).collect()
}

/// The daemons of a class for so many replicas or fragments. If it lacks space, then all daemons, and no class.
/// `least`: the length of a fragment; 0 for replicas.
pub fn candidates_preferring(
    manager: &ChunkManager,
    spec: &ChunkSpec<'_>,
    class: StorageClass,
    least: ByteLen,
    count: usize,
) -> (StorageClass, Vec<Candidate>) {
    let length = if least.get() == 0 { spec.length } else { least.get() };
    if class != StorageClass::NONE
        && let Some(own) = classes::candidates_for_copy(manager, class, length, count)
    {
        return (class, own);
    }
    (StorageClass::NONE, candidates(manager, spec.sources, least))
}

/// The daemons for a copy of these chunks, with all the space that it may use. `least`: what it needs in one
/// directory.
fn candidates(manager: &ChunkManager, sources: &[ChunkState], least: ByteLen) -> Vec<Candidate> {
    let headroom = headroom_for(manager, sources);
    let mut candidates = manager.nodes.candidates_for(if headroom.is_empty() { least } else { ByteLen(0) });
    for candidate in &mut candidates {
        candidate.free = ByteLen(candidate.free.get() + headroom.get(&candidate.node).unwrap_or(&0));
    }
    candidates
}

impl RewrittenChunk<'_> {
    /// Releases the id, and only then deletes the replicas. A daemon that is still building its replica
    /// reports it later.
    pub async fn abandon(self) -> Result<(), NotLeading> {
        let fragments = self.description.form.unwrap_or_default().fragments(self.id);
        let release = v1::ReleaseChunks { chunks: fragments.chain([self.id]).map(ChunkId::get).collect() };

        if let Err(error) = self.manager.leader.master.system(system::Op::ReleaseChunks(release)).await {
            let error = error.into_failure()?;
            tracing::warn!(chunk = %self.id, %error, "a reserved chunk id was not released");
            record_error("releasing a reserved chunk id", &error);
        }
        for (node, chunk) in self.files() {
            self.manager.tasks.add(Task::Delete { node, chunk }, false);
        }
        Ok(())
    }

    /// Finishes the rewrite once files use the chunk. Reports about it were ignored while its id was only
    /// reserved, so this rechecks the replicas.
    pub fn settle(self) {
        for (node, chunk) in self.files() {
            self.manager.tasks.add(Task::Reconcile { node, chunk }, false);
        }
        repair::consider(self.manager, self.id);
        if self.description.former_form.is_some() {
            self.manager.conversions.queue().reexamine(self.id);
        }
    }

    /// Each daemon, with the id of its replica or fragment.
    pub fn files(&self) -> impl Iterator<Item = (NodeId, ChunkId)> {
        self.nodes().zip(
            self.description.form.unwrap_or_default().fragments(self.id).chain(std::iter::repeat(self.id)),
        )
    }

    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.description.nodes.iter().copied().map(NodeId)
    }
}

fn choose_daemons(
    manager: &ChunkManager,
    spec: &ChunkSpec<'_>,
    candidates: &[Candidate],
) -> Option<Vec<NodeId>> {
    let first = spec.sources.first().filter(|_| spec.length > 0)?;
    let good = |chunk: &ChunkState| {
        // I16: data leaves fragments or a tier only for all its replicas.
        if chunk.form.is_some() {
            return write_quorum::required(manager, spec.replicas, spec.replicas);
        }

        let holders = manager.nodes.holders(chunk);
        let faults = manager.repairs.faults(ChunkId(chunk.chunk));
        // Replicas on draining daemons count as good until they are replaced.
        let is_good = |holder: &&Holder| holder.health != Health::Dead && !faults.contains_key(&holder.node);

        // Replicas on absent daemons may come back, also those that the seal left out of the chunk's row. So
        // the new chunk needs the write quorum, however few replicas the source lists.
        let quorum = write_quorum::required(manager, 0, spec.replicas);
        holders.iter().filter(is_good).count().max(quorum)
    };

    let mut random = || manager.leader.master.env.random();
    compact::plan::targets(
        &ChunkState { wanted_replicas: spec.replicas, ..first.clone() },
        &manager.nodes.holders(first),
        spec.sources.iter().map(good).max().unwrap_or(0),
        candidates,
        &*manager.placement,
        ByteLen(spec.length),
        &mut random,
    )
}

/// Describes a new chunk's contents to a daemon, which may copy `limit` bytes a second.
pub fn gather_order(
    manager: &ChunkManager,
    new_chunk: &RewrittenChunk<'_>,
    spec: &ChunkSpec<'_>,
    limit: u64,
) -> v1::GatherOrder {
    let source = |chunk: &ChunkState| {
        let faults = manager.repairs.faults(ChunkId(chunk.chunk));
        let (mut nodes, locator) = stripe::route(manager, chunk);
        nodes.retain(|node| chunk.form.is_some() || faults.get(node).is_none_or(|fault| !fault.missing));
        nodes.sort_by_key(|node| (faults.contains_key(node), manager.nodes.health(*node)));
        let (nodes, addresses) = manager.nodes.addresses(&nodes);
        v1::GatherSource { chunk: chunk.chunk, addresses, nodes, locator }
    };

    let wait = repair::transfer_timeout(spec.length, limit)
        + Duration::from_millis(GATHER_PIECE_MS * spec.pieces.len() as u64);
    v1::GatherOrder {
        chunk: new_chunk.id.get(),
        class: new_chunk.description.class,
        epoch: Epoch::FIRST.next().get(),
        length: spec.length,
        sources: spec.sources.iter().map(source).collect(),
        pieces: spec.pieces.to_vec(),
        bytes_per_second: limit,
        wait_ms: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
        is_conversion: false,
    }
}

/// Orders each daemon to build its own replica. Succeeds if all replicas are durable and identical.
pub async fn build_replicas(
    new_chunk: &RewrittenChunk<'_>,
    order: v1::GatherOrder,
) -> Result<(), RewriteError> {
    let manager = new_chunk.manager;
    let id = new_chunk.id;
    let nodes = Vec::from_iter(new_chunk.nodes());
    let wait = Duration::from_millis(order.wait_ms);
    let op = order::Op::Gather(order);
    let orders = nodes.iter().map(|node| repair::order_within(manager, *node, &op, wait));
    let mut previous: Option<OrderDone> = None;
    let mut outcome = Ok(());

    for (node, done) in nodes.iter().zip(futures::future::join_all(orders).await) {
        match done {
            Ok(done) => {
                let same = |other: &OrderDone| (other.length, other.checksum) == (done.length, done.checksum);
                if done.length != new_chunk.description.length || !previous.as_ref().is_none_or(same) {
                    tracing::error!(
                        chunk = %id,
                        node = hex(*node),
                        "replicas of a new chunk differ; abandoning it"
                    );
                    record_error(format_args!("building chunk {id}"), "its replicas differ");
                    outcome = Err(RewriteError::Failed);
                }
                previous = Some(done);
            }
            Err(error) => {
                tracing::warn!(chunk = %id, node = hex(*node), %error, "a rewrite did not create its chunk");
                record_replica_error("building", id, *node, &error);
                let lacks_data = matches!(&error, OrderError::Refused(error)
                    if matches!(error.code, ErrorCode::ErrorCorrupt | ErrorCode::ErrorNoChunk));
                outcome = Err(if lacks_data { RewriteError::DataLost } else { RewriteError::Failed });
            }
        }
    }

    outcome
}
