//! The compaction job: rewrites the live extents of sparse chunks into a new chunk and points the files at
//! it.
//!
//! It also retires data keys: a chunk that is not under the current key is rewritten in the same way, by
//! re-encryption.
//!
//! It deletes nothing. The garbage collector drops the old chunks after the grace period, like any unused
//! chunk.

use super::plan::{self, Recipe, Waiting};
use crate::chunks::dead_bytes;
use crate::chunks::manager::ChunkManager;
use crate::chunks::reencrypt::Reencryptor;
use crate::chunks::replicas;
use crate::chunks::rewrite::{self, ChunkSpec, RewriteError, Rewrites, RewrittenChunk};
use crate::leader::context::MasterContext;
use crate::leader::job::{BackgroundJob, Progress, record_error};
use crate::leader::{LeaderResult, NotLeading, store_failed};
use crate::state;
use dfs_proto::limits::{GATHER_SOURCES_MAX, MOVES_PER_COMMAND};
use dfs_proto::v1::{self, ChunkState, ExtentRow, Move, system};
use dfs_proto::{ByteLen, ByteOffset, ChunkId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How often the job checks for chunks that are due.
const TICK: Duration = Duration::from_secs(1);
/// The backoff after a failed compaction.
const BACKOFF: Duration = Duration::from_secs(10);
/// Extents read at once.
const PAGE: usize = 1024;
/// The pause between two commands that move extents: other commands go first.
const PAUSE: Duration = Duration::from_millis(5);
/// The most passes that move a part of an extent's users. Only an extent with millions of clones needs many.
const PASSES: usize = 4096;

/// The compaction job's queue, which the chunk scanner fills. Its lock is taken before that of [`Rewrites`].
#[derive(Default)]
pub struct Compactions {
    inner: Mutex<CompactionQueue>,
}

#[derive(Default)]
struct CompactionQueue {
    waiting: Waiting,
    /// The live bytes of the chunks that are being compacted: each daemon may have to take all of them.
    copied: u64,
    progress: CompactionProgress,
}

/// How a compaction ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Compacted,
    /// Too few daemons are up, in use and have space.
    NoPlace,
    /// A source or a target failed; `suspect`: a source, as far as is known.
    Failed {
        suspect: bool,
    },
}

/// Compaction progress.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct CompactionProgress {
    pub waiting: u64,
    /// The bytes that compacting them would free, counting one replica of each.
    pub waiting_bytes: u64,
    /// Since this master was elected: chunks compacted, bytes moved, and failures.
    pub compacted: u64,
    pub moved_bytes: u64,
    pub failed: u64,
}

impl Compactions {
    fn inner(&self) -> MutexGuard<'_, CompactionQueue> {
        self.inner.lock()
    }

    /// Records a chunk that the chunk scanner found.
    pub fn note(&self, chunk: &ChunkState, current_key: u32, now: Duration) {
        self.inner().waiting.note(chunk, current_key, now);
    }

    pub fn progress(&self) -> CompactionProgress {
        let inner = self.inner();
        let (waiting, waiting_bytes) = inner.waiting.total();
        CompactionProgress { waiting, waiting_bytes, ..inner.progress }
    }

    /// The chunks that are due and not busy.
    fn due(&self, rewrites: &Rewrites, now: Duration, after: Duration) -> impl Iterator<Item = ChunkId> {
        let after = rewrites.required_idle_time(now, after);
        let due = self.inner().waiting.due(now, after);
        due.filter(|chunk| !rewrites.is_busy(*chunk) && !rewrites.urgent().contains(*chunk))
    }

    fn finish(&self, rewrites: &Rewrites, sources: &[ChunkState], outcome: Outcome, now: Duration) {
        let mut inner = self.inner();
        inner.copied -= live_bytes(sources);
        for id in sources.iter().map(|chunk| ChunkId(chunk.chunk)) {
            rewrites.urgent().note_attempt(id, now);
            rewrites.release(id);
            match outcome {
                Outcome::Compacted => inner.waiting.forget(id),
                Outcome::NoPlace => inner.waiting.back_off(id, now, BACKOFF, false),
                Outcome::Failed { suspect } => inner.waiting.back_off(id, now, BACKOFF, suspect),
            }
        }

        match outcome {
            Outcome::Compacted => {
                inner.progress.compacted += sources.len() as u64;
                inner.progress.moved_bytes += live_bytes(sources);
            }
            Outcome::NoPlace => {}
            Outcome::Failed { .. } => inner.progress.failed += 1,
        }
        drop(inner);
        rewrites.wake_compactor.notify_one();
    }
}

fn live_bytes(chunks: &[ChunkState]) -> u64 {
    chunks.iter().map(|chunk| chunk.live).sum()
}

/// The job that compacts sparse chunks.
pub struct Compactor {
    pub manager: Arc<ChunkManager>,
    pub queue: Arc<Compactions>,
    pub reencryptor: Arc<Reencryptor>,
}

impl Compactor {
    /// Urgent chunks on the same daemons. One that has been tried before goes alone: it may lack bytes.
    fn select_urgent(&self) -> Option<Vec<ChunkState>> {
        let manager = &*self.manager;
        let due = manager.rewrites.urgent().due(manager.now());
        let mut waiting =
            due.into_iter().filter(|(id, _)| !manager.rewrites.is_busy(*id)).filter_map(|(id, was_tried)| {
                let chunk = replicas::read(manager, id)?;
                (chunk.live > 0 && chunk.form.is_none()).then_some((chunk, was_tried))
            });
        let (first, goes_alone) = waiting.next()?;

        let class = |chunk: &ChunkState| (BTreeSet::from_iter(chunk.nodes.clone()), chunk.attained_form());
        let wanted = class(&first);
        let alike = waiting.filter(|(chunk, was_tried)| !goes_alone && !was_tried && class(chunk) == wanted);
        let chunks = std::iter::once(first).chain(alike.map(|(chunk, _)| chunk)).collect();

        // Their space was checked when they became urgent.
        let sources = plan::select_sources(chunks, ByteLen(manager.leader.chunk_size), &[], ByteLen(0));
        sources.iter().for_each(|chunk| manager.rewrites.hold(ChunkId(chunk.chunk)));
        self.queue.inner().copied += live_bytes(&sources);
        Some(sources)
    }

    /// The sources of the next compaction.
    fn select_sources(&self) -> Option<Vec<ChunkState>> {
        let manager = &*self.manager;
        let compactions = &self.queue;
        let now = manager.now();
        let mut chunks = Vec::new();
        let below_key = manager.rewrite_below_key();

        let mut verdicts = BTreeMap::new();
        for id in compactions.due(&manager.rewrites, now, manager.leader.master.settings.compact_after) {
            let form = compactions.inner().waiting.form(id);
            let has_room_for = |form| *verdicts.entry(form).or_insert_with(|| may_expand(manager, form));
            if !form.is_none_or(has_room_for) {
                continue;
            }

            match replicas::read(manager, id).filter(|chunk| plan::needs_rewrite(chunk, below_key)) {
                Some(chunk) => chunks.push(chunk),
                None => compactions.inner().waiting.forget(id),
            }
            if chunks.len() == 2 * GATHER_SOURCES_MAX {
                break;
            }
        }

        let candidates = manager.nodes.candidates();
        let mut inner = compactions.inner();
        let is_suspect = |chunk: &ChunkState| inner.waiting.is_suspect(ChunkId(chunk.chunk));
        if chunks.first().is_some_and(is_suspect) {
            chunks.truncate(1);
        } else {
            // A chunk with lost bytes must not block the others for ever.
            chunks.retain(|chunk| !is_suspect(chunk));
        }

        let attained = chunks.first()?.attained_form();
        chunks.retain(|chunk| chunk.attained_form() == attained);
        // Running compactions may not have used their space yet. If it were ignored, daemons could fill up in
        // the middle of all of them.
        let copied = ByteLen(inner.copied);
        let sources = plan::select_sources(chunks, ByteLen(manager.leader.chunk_size), &candidates, copied);
        sources.iter().for_each(|chunk| manager.rewrites.hold(ChunkId(chunk.chunk)));
        inner.copied += live_bytes(&sources);
        (!sources.is_empty()).then_some(sources)
    }

    async fn compact(&self, sources: Vec<ChunkState>) -> Result<(), NotLeading> {
        let manager = &*self.manager;
        let outcome = match collect_extents(manager, &sources).await {
            Ok(recipe) => self.rewrite(&sources, &recipe).await?,
            Err(error) => {
                store_failed("reading a chunk's extents", &error);
                Outcome::Failed { suspect: false }
            }
        };
        self.queue.finish(&manager.rewrites, &sources, outcome, manager.now());
        Ok(())
    }

    /// Builds the new chunk and moves the extents. A failure leaves no chunk behind.
    async fn rewrite(&self, sources: &[ChunkState], recipe: &Recipe) -> Result<Outcome, NotLeading> {
        let manager = &*self.manager;
        let wanted = sources.iter().map(|chunk| chunk.wanted_replicas.max(1)).max().unwrap_or(1);
        let spec = ChunkSpec { sources, pieces: &recipe.pieces, length: recipe.length, replicas: wanted };
        let mut moves = recipe.moves.clone();
        let has_old_key = sources.iter().any(|chunk| chunk.data_key < manager.current_key());
        let new_chunk = if has_old_key {
            self.reencryptor.rewrite_extents(&spec, &mut moves).await
        } else {
            rewrite::build(manager, &spec).await
        };

        let new_chunk = match new_chunk {
            Ok(new_chunk) => new_chunk,
            Err(RewriteError::NotLeading(lost)) => return Err(lost),
            Err(RewriteError::NoPlace) => return Ok(Outcome::NoPlace),
            Err(RewriteError::Failed) => return Ok(Outcome::Failed { suspect: false }),
            Err(RewriteError::DataLost) => return Ok(Outcome::Failed { suspect: true }),
        };

        let id = new_chunk.id;
        if !commit(manager, new_chunk, &moves).await? {
            return Ok(Outcome::Failed { suspect: false });
        }

        tracing::info!(
            chunk = %id,
            of = sources.len(),
            length = recipe.length,
            "sparse chunks were compacted"
        );
        Ok(Outcome::Compacted)
    }
}

impl BackgroundJob for Compactor {
    fn name(&self) -> &'static str {
        "compaction"
    }

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("waiting_chunks", &self.queue, |queue| queue.progress().waiting)
            .reading("compacted_chunks", &self.queue, |queue| queue.progress().compacted)
            .reading("moved_bytes", &self.queue, |queue| queue.progress().moved_bytes)
    }

    async fn run(self) {
        let ended = self.manager.leader.ended();
        let mut running = FuturesUnordered::new();
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        loop {
            if *ended.borrow() {
                return;
            }

            while running.len() < self.manager.nodes.rewrite_slots()
                && let Some(sources) = self.select_urgent().or_else(|| self.select_sources())
            {
                running.push(self.compact(sources));
            }

            tokio::select! {
                Some(result) = running.next(), if !running.is_empty() => {
                    if result.is_err() {
                        return;
                    }
                }
                () = self.manager.rewrites.wake_compactor.notified() => {}
                _ = tick.tick() => {}
            }
        }
    }
}

/// Whether re-encryption may rewrite more data of this form as replicas. A tier can be much larger than the
/// disks.
fn may_expand(manager: &ChunkManager, form: v1::Form) -> bool {
    let waiting = ByteLen(manager.conversions.queue().bytes_due_for(form));
    let chunk_size = ByteLen(manager.leader.chunk_size);
    let fits = plan::has_room_to_expand(form, waiting, chunk_size, &manager.nodes.candidates());
    fits && (form.tier == 0 || manager.tiers.is_reachable(form.tier))
}

/// Collects the live extents of the sources. Extents that do not fit stay, and their chunk is found again.
async fn collect_extents(manager: &ChunkManager, sources: &[ChunkState]) -> std::io::Result<Recipe> {
    let mut recipe = Recipe::default();
    let kv = manager.kv();
    let limit = ByteLen(sources.first().map_or(0, |first| first.live).max(manager.leader.chunk_size));
    for (source, chunk) in (0..).zip(sources) {
        let id = ChunkId(chunk.chunk);
        let mut from = ByteOffset(0);
        loop {
            let page = state::extents(&*kv, id, from, PAGE)?;
            if !add_extents(manager, &mut recipe, (source, chunk), &page, limit).await? {
                return Ok(recipe);
            }
            let Some((at, last)) = page.last().filter(|_| page.len() == PAGE) else { break };
            from = *at + ByteLen(last.length);
            tokio::task::yield_now().await;
        }
    }

    Ok(recipe)
}

/// Adds the used parts of extents of the source with this index. False: the recipe is full.
pub async fn add_extents(
    manager: &ChunkManager,
    recipe: &mut Recipe,
    (source, chunk): (u32, &ChunkState),
    extents: &[(ByteOffset, ExtentRow)],
    limit: ByteLen,
) -> std::io::Result<bool> {
    let kv = manager.kv();
    let id = ChunkId(chunk.chunk);
    let may_split = dead_bytes::counts_dead_bytes();
    for (at, extent) in extents {
        let parts = if may_split && (extent.dead > 0 || chunk.uncounted_bytes() > 0) {
            dead_bytes::used_parts(&*kv, id, *at, extent).await?
        } else {
            std::iter::once(0..extent.length).collect()
        };
        if !recipe.add(source, id, (*at, extent), &parts, limit) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The moves for the next command. The parts of an extent stay together.
fn next_command(moves: &[Move]) -> &[Move] {
    let mut count = 0;
    for extent in state::moves_by_extent(moves) {
        if count > 0 && count + extent.len() > MOVES_PER_COMMAND {
            break;
        }
        count += extent.len();
    }
    &moves[..count]
}

/// Points the files at a complete new chunk. False: the state machine refused the chunk, which is given up.
pub async fn commit(
    manager: &ChunkManager,
    new_chunk: RewrittenChunk<'_>,
    moves: &[Move],
) -> Result<bool, NotLeading> {
    let first_moves = next_command(moves);
    if !relocate(manager, new_chunk.id, Some(new_chunk.description.clone()), first_moves).await? {
        return new_chunk.abandon().await.map(|()| false);
    }
    move_rest(manager, new_chunk.id, moves).await?;
    new_chunk.settle();
    Ok(true)
}

/// Proposes one batch of moves. Returns whether it was applied.
async fn relocate(
    manager: &ChunkManager,
    to: ChunkId,
    new: Option<v1::NewChunk>,
    moves: &[Move],
) -> Result<bool, NotLeading> {
    let op = v1::Relocate { to: to.get(), new, moves: moves.to_vec() };
    let Err(error) = manager.leader.master.system(system::Op::Relocate(op)).await else { return Ok(true) };

    let error = error.into_failure()?;
    tracing::warn!(chunk = %to, %error, "extents were not moved");
    record_error(format_args!("moving extents to chunk {to}"), &error);
    Ok(false)
}

/// Proposes moves until every extent has moved or is gone, or only users remain that were not copied.
async fn move_rest(manager: &ChunkManager, to: ChunkId, moves: &[Move]) -> Result<(), NotLeading> {
    for _ in 0..PASSES {
        let kv = manager.kv();
        let is_unmoved = |extent: &&Move| {
            state::has_extent(&*kv, ChunkId(extent.chunk), ByteOffset(extent.extent)).unwrap_or_else(
                |error| {
                    store_failed("reading an extent", &error);
                    false
                },
            )
        };

        let mut left: Vec<Move> = Vec::new();
        for page in moves.chunks(PAGE) {
            left.extend(page.iter().filter(is_unmoved).copied());
            tokio::task::yield_now().await;
        }
        if left.is_empty() {
            return Ok(());
        }

        let joined = || replicas::read(manager, to).map(|target| target.joined);
        let joined_before = joined();
        let mut left = &left[..];
        while !left.is_empty() {
            let step = next_command(left);
            left = &left[step.len()..];
            tokio::time::sleep(PAUSE).await;
            if !relocate(manager, to, None, step).await? {
                return Ok(());
            }
        }
        if joined() == joined_before {
            break;
        }
    }

    Ok(())
}

/// Releases the chunk ids that earlier leaders reserved. A new leader calls this before any daemon reports,
/// so that replicas built under those ids count as garbage.
pub async fn release_all(master: &MasterContext) -> LeaderResult {
    let kv = master.node.kv();
    let unreadable = |error| store_failed("reading the reserved chunks", &error);
    let mut reserved = state::reserved(&*kv).map_err(unreadable)?;
    let cluster = state::cluster_row(&*kv).map_err(unreadable)?.unwrap_or_default();

    // After a restore, the lost history may have turned reserved ids into chunks that a newer backup refers
    // to. They are kept, like the chunks created after the backup.
    reserved.retain(|chunk| !cluster.newer.iter().any(|range| chunk.get() < range.from));

    for chunks in reserved.chunks(dfs_proto::limits::REAP_ROWS_MAX) {
        let release = v1::ReleaseChunks { chunks: chunks.iter().map(|chunk| chunk.get()).collect() };
        master.system(system::Op::ReleaseChunks(release)).await?;
    }
    Ok(())
}
