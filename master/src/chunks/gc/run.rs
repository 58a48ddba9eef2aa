//! The garbage collection job: proposes the drop of idle chunks and queues the deletion of their replicas.

use super::plan::{Delays, Grace, add};
use crate::chunks::manager::ChunkManager;
use crate::chunks::replicas::{self, is_held, is_kept};
use crate::chunks::space::{Reclaimable, USEFUL_BYTES_MIN};
use crate::chunks::task_queue::Task;
use crate::leader::job::{BackgroundJob, Progress, Total, record_error};
use crate::leader::{NotLeading, store_failed};
use crate::state;
use crate::state::retention::{self, Holder};
use crate::storage::cold_reads::long_read;
use dfs_proto::limits::OPERATION_MS;
use dfs_proto::v1::{self, system, system_answer};
use dfs_proto::{ChunkId, FsResult, InodeNo, NodeId, SessionId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How often the job scans for idle chunks.
const TICK: Duration = Duration::from_secs(1);
/// Chunks dropped with one command.
const BATCH: usize = 256;
/// The pause after a page without a chunk to drop. Backups can hold very many.
const PAUSE: Duration = Duration::from_millis(10);
/// Chunks read at once, and the limit for counting orphans.
const SURVEY_PAGE: usize = 1024;
const ORPHANS_MAX: usize = 100_000;

/// How long a client waits for space in a full cluster.
const SPACE_WAIT: Duration = Duration::from_millis(OPERATION_MS);

const DROPPED: Total = Total("dropped_chunks");

/// The job that drops idle chunks.
pub struct GarbageCollector {
    manager: Arc<ChunkManager>,
    /// The sealed chunks that never held a byte, as of the last chunk scan.
    empty_chunks: watch::Receiver<BTreeSet<ChunkId>>,
    grace: Grace,
}

impl BackgroundJob for GarbageCollector {
    fn name(&self) -> &'static str {
        "garbage-collection"
    }

    fn progress(&self) -> Progress {
        Progress::default().total(DROPPED)
    }

    async fn run(mut self) {
        loop {
            tokio::time::sleep(TICK).await;
            let Ok(reclaimable) = self.collect().await else { return };
            self.manager.space.set_reclaimable(reclaimable);
        }
    }
}

impl GarbageCollector {
    pub fn new(manager: Arc<ChunkManager>, empty_chunks: watch::Receiver<BTreeSet<ChunkId>>) -> Self {
        Self { manager, empty_chunks, grace: Grace::default() }
    }

    /// Makes one pass over the idle chunks. Returns the bytes that only automatic backups hold.
    async fn collect(&mut self) -> Result<Reclaimable, NotLeading> {
        let manager = &*self.manager;
        let master = &manager.leader.master;
        let delays = Delays {
            session_ttl: master.settings.session_ttl,
            keep_deleted: master.settings.keep_deleted,
            empty_chunks: self.empty_chunks.borrow().clone(),
            urgent_chunks: manager.rewrites.urgent().ids(),
            writes_wait: manager.waiting_writes.are_waiting(manager.now()),
        };
        let nearly_due = delays.keep_deleted.saturating_sub(SPACE_WAIT);

        self.grace.begin();
        let mut after = ChunkId(0);
        let mut freed_soon = 0;
        let mut reclaimable = Reclaimable { as_of: manager.now(), ..Reclaimable::default() };
        let backed_up_below = complete_backups_bound(manager);
        loop {
            let page = state::idle_chunks(&*manager.kv(), after, BATCH).unwrap_or_else(|error| {
                store_failed("reading the idle chunks", &error);
                Vec::new()
            });
            let Some((last, _)) = page.last() else { return Ok(reclaimable) };
            after = *last;
            let current_key = manager.current_key();

            let time = master.clock.reading();
            let page: Vec<_> =
                page.iter().map(|&(chunk, since)| (chunk, time.without_skips(since))).collect();
            let now = (v1::Timestamp::from_millis(time.now_ms).to_system(), manager.now());

            for &(chunk, since) in &page {
                if !self.grace.is_over(chunk, since, nearly_due, now) {
                    continue;
                }
                if let Some(bytes) = bytes_held_automatically(manager, chunk) {
                    reclaimable.bytes += bytes;
                    if chunk.get() >= backed_up_below {
                        reclaimable.export_bytes += bytes;
                    }
                } else if freed_soon < USEFUL_BYTES_MIN {
                    freed_soon += bytes_freed_by(manager, chunk);
                }
            }
            manager.space.raise_reclaimable(reclaimable.bytes);
            if freed_soon >= USEFUL_BYTES_MIN {
                manager.space.note_freeing(now.1);
            }

            let due = self.grace.select_due(
                &page,
                &delays,
                now,
                |chunk| fences_old_key(manager, chunk, current_key),
                |chunk| may_drop(manager, chunk),
            );
            // If a dropped chunk's deletions did not fit into the queue, its replicas would be left behind.
            // So the chunk stays idle.
            if !due.is_empty() && !manager.tasks.is_backlogged() {
                drop_chunks(manager, &due).await?;
            }
            if page.len() < BATCH {
                return Ok(reclaimable);
            }
            if due.is_empty() {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

/// The bytes that dropping an idle chunk frees on each of its daemons.
fn bytes_freed_by(manager: &ChunkManager, id: ChunkId) -> u64 {
    let chunk = replicas::read(manager, id).filter(|_| may_drop(manager, id));
    chunk
        .filter(|chunk| !chunk.form().tier_only)
        .map_or(0, |chunk| chunk.committed / u64::from(chunk.form().data.max(1)))
}

/// The lowest chunk id that no complete automatic backup holds.
fn complete_backups_bound(manager: &ChunkManager) -> u64 {
    // `may_drop` logs a failure of the store.
    let row = state::automatic_backups::read(&*manager.kv()).unwrap_or_default();
    row.complete().rfind(|backup| backup.is_held()).map_or(0, |backup| backup.chunk_bound)
}

/// The space of an idle chunk on all its daemons, if only automatic backups keep it.
fn bytes_held_automatically(manager: &ChunkManager, id: ChunkId) -> Option<u64> {
    // `may_drop` logs a failure of the store.
    let holder = retention::holder(&*manager.kv(), id).ok()??;
    if holder != Holder::Automatic || is_kept(manager, id) {
        return None;
    }
    replicas::read(manager, id).map(|chunk| chunk.local_bytes(chunk.committed))
}

/// Whether an empty chunk was sealed by a key change that its idle client may not have noticed. Its replicas
/// must stay while the token is valid: a first append would create them again, with plaintext or under the
/// old key.
fn fences_old_key(manager: &ChunkManager, id: ChunkId, current_key: u32) -> bool {
    current_key != 0
        && replicas::read(manager, id).is_some_and(|chunk| {
            chunk.committed == 0
                && chunk.data_key < current_key
                && manager.sessions.exists(SessionId(chunk.session))
        })
}

fn may_drop(manager: &ChunkManager, id: ChunkId) -> bool {
    !is_held(manager, id) && !is_kept(manager, id)
}

/// Counts what could be deleted or compacted now.
pub async fn survey(manager: &ChunkManager) -> FsResult<v1::GcReply> {
    let kv = manager.kv();
    let mut reply = v1::GcReply::default();
    let mut after = ChunkId(0);
    let failed = |error: std::io::Error| store_failed("scanning for garbage to collect", &error);
    loop {
        let page = state::chunks(&*kv, after, SURVEY_PAGE).map_err(failed)?;
        for chunk in &page {
            add(&mut reply, chunk);
        }
        let Some(last) = page.last().filter(|_| page.len() == SURVEY_PAGE) else { break };
        after = ChunkId(last.chunk);
        tokio::task::yield_now().await;
    }

    reply.orphans = long_read(|| state::orphans(&*kv, InodeNo(0), ORPHANS_MAX)).map_err(failed)?.len() as u64;
    Ok(reply)
}

async fn drop_chunks(manager: &ChunkManager, chunks: &[ChunkId]) -> Result<(), NotLeading> {
    let _listing = manager.repairs.listing.write().await;
    let kv = manager.kv();
    let mut replicas: Vec<(ChunkId, ChunkId, NodeId)> = Vec::new();
    for chunk in chunks {
        match state::chunk_state(&*kv, *chunk) {
            Ok(Some(state)) => {
                let fragments = state.form().fragments(*chunk).filter_map(|id| replicas::read(manager, id));
                for part in fragments.chain([state]) {
                    replicas
                        .extend(part.nodes.iter().map(|node| (*chunk, ChunkId(part.chunk), NodeId(*node))));
                }
            }
            Ok(None) => {}
            Err(error) => {
                store_failed("reading a chunk", &error);
                return Ok(());
            }
        }
    }

    let drop = v1::DropChunks { chunks: chunks.iter().map(|chunk| chunk.get()).collect() };
    // The response lists the dropped chunks. A chunk that gained a user meanwhile stays.
    let dropped = match manager.leader.master.system(system::Op::DropChunks(drop)).await {
        Ok(system_answer::Body::Chunks(list)) => list.chunks,
        Ok(_) => Vec::new(),
        Err(error) => {
            let error = error.into_failure()?;
            tracing::warn!(%error, "idle chunks were not dropped");
            record_error("dropping unused chunks", &error);
            return Ok(());
        }
    };

    DROPPED.add(dropped.len());
    for chunk in &dropped {
        manager.conversions.queue().forget(ChunkId(*chunk));
    }
    for (whole, chunk, node) in replicas {
        if dropped.contains(&whole.get()) {
            manager.repairs.dropped(chunk);
            manager.tasks.add(Task::Delete { node, chunk }, false);
        }
    }
    Ok(())
}
