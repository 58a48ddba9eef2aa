//! The conversion job: takes batches from the queue, places and builds their new chunks, and points the files
//! at them.

use super::error::ConvertError;
use super::plan::{Batch, Failure, TIER_AT_ONCE, Transition};
use super::{build, examine};
use crate::chunks::compact::{self, plan::Recipe};
use crate::chunks::manager::ChunkManager;
use crate::chunks::rewrite::{self, ChunkSpec, RewriteError};
use crate::chunks::stripe::Stripe;
use crate::chunks::tiers::upkeep_state::UpkeepStates;
use crate::chunks::{host_loss, placement};
use crate::leader::job::{BackgroundJob, Progress, record_error};
use crate::leader::{NotLeading, store_failed};
use crate::state::forms::policy::Storage;
use crate::state::{self, forms::tiers, retention};
use dfs_proto::limits::{GATHER_PIECES_MAX, RECORD_MAX};
use dfs_proto::storage::StorageClass;
use dfs_proto::v1::{ChunkState, Form, NewChunk, TiersRow};
use dfs_proto::{ByteLen, ChunkId, NodeId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(250);
/// While backups keep the old chunks, a conversion frees nothing. It then uses no daemon that is fuller than
/// this, in thousandths.
const FILL_MAX_WHILE_HELD: u64 = 900;

/// The job that converts data between forms.
pub struct Converter {
    pub manager: Arc<ChunkManager>,
    /// Learns of finished and abandoned uploads.
    pub tier_upkeep: Arc<UpkeepStates>,
}

impl BackgroundJob for Converter {
    fn name(&self) -> &'static str {
        "conversion"
    }

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("waiting_bytes", &self.manager, |manager| {
                manager.conversions.queue().total(|status| status.waiting_bytes)
            })
            .reading("converted_bytes", &self.manager, |manager| {
                manager.conversions.queue().total(|status| status.converted_bytes)
            })
    }

    async fn run(self) {
        let manager = &*self.manager;
        let mut running = FuturesUnordered::new();
        loop {
            while let Some(batch) = take_batch(manager) {
                running.push(run_batch(manager, &self.tier_upkeep, batch));
            }
            match tokio::time::timeout(TICK, running.next()).await {
                Ok(Some(Err(_))) => return,
                Ok(None) => tokio::time::sleep(TICK).await,
                Ok(Some(Ok(()))) | Err(_) => {}
            }
        }
    }
}

fn take_batch(manager: &ChunkManager) -> Option<Batch> {
    let slots = manager.nodes.rewrite_slots();
    manager.conversions.queue().local_slots = slots;

    let next = |delay, is_excluded: &dyn Fn(ChunkId) -> bool| {
        manager.conversions.queue().next_batch(
            manager.now(),
            delay,
            manager.leader.chunk_size,
            |tier| manager.tiers.is_reachable(tier),
            |chunk| manager.rewrites.is_busy(chunk) || is_excluded(chunk),
        )
    };

    // An urgent chunk goes first, and alone: it may use the headroom only of its own daemons.
    let urgent = manager.rewrites.urgent().ids();
    let first = OnceCell::new();
    let is_other = |chunk| !urgent.contains(&chunk) || *first.get_or_init(|| chunk) != chunk;
    let batch = if urgent.is_empty() { None } else { next(Duration::ZERO, &is_other) };
    let batch = batch
        .or_else(|| next(manager.leader.master.settings.compact_after, &|chunk| urgent.contains(&chunk)))?;
    batch.chunks.iter().for_each(|chunk| manager.rewrites.hold(*chunk));
    Some(batch)
}

async fn run_batch(manager: &ChunkManager, upkeep: &UpkeepStates, batch: Batch) -> Result<(), NotLeading> {
    let result = match convert(manager, upkeep, &batch).await {
        Ok(bytes) => Ok(bytes),
        Err(ConvertError::NotLeading(lost)) => return Err(lost),
        Err(ConvertError::Store(error)) => {
            Err(Failure::Failed { cause: store_failed("preparing a conversion", &error).to_string() })
        }
        Err(error) => {
            record_error("converting data", &error);
            let cause = error.to_string();
            let lacks_place = matches!(
                error,
                ConvertError::NoPlace { .. } | ConvertError::Hosts(_) | ConvertError::FullClass(_)
            );
            Err(if lacks_place { Failure::NoPlace(cause) } else { Failure::Failed { cause } })
        }
    };

    if matches!(result, Err(Failure::NoPlace(_))) {
        // It keeps its slot for a moment, or a long queue would be tried in a busy loop.
        tokio::time::sleep(TICK).await;
    }
    manager.conversions.queue().end(&batch, result, manager.now());
    for chunk in &batch.chunks {
        manager.rewrites.urgent().note_attempt(*chunk, manager.now());
        manager.rewrites.release(*chunk);
    }
    Ok(())
}

/// Returns the length of the new chunk; 0 if nothing is due any more.
async fn convert(manager: &ChunkManager, upkeep: &UpkeepStates, batch: &Batch) -> Result<u64, ConvertError> {
    let Transition { replicas, data_key, .. } = batch.transition;
    let target = batch.transition.target.form;
    let (sources, recipe) = collect_extents(manager, batch).await?;
    let length = recipe.length;
    if length == 0 {
        return Ok(0);
    }

    let spec = ChunkSpec { sources: &sources, pieces: &recipe.pieces, length, replicas };
    let tiers = tiers::read(&*manager.kv())?;
    let (class, nodes) = place(manager, &spec, batch.transition.target)?;
    let new = NewChunk {
        length,
        class: class.0,
        nodes: nodes.into_iter().map(NodeId::get).collect(),
        replicas,
        data_key,
        form: (target != Form::default()).then_some(target),
        owner: owner_for_upload(manager, upkeep, target.tier).await?,
        ..NewChunk::default()
    };
    let new_chunk = rewrite::reserve_placed(manager, &sources, new).await.map_err(|error| match error {
        RewriteError::NotLeading(lost) => lost.into(),
        _ => ConvertError::NoChunkId,
    })?;

    let id = new_chunk.id;
    let limit = bandwidth_limit(manager, batch.transition, &tiers);
    let outcome = match build::build(manager, &new_chunk, &spec, limit, batch.yields).await {
        Ok(()) => {
            let is_committed = compact::commit(manager, new_chunk, &recipe.moves).await?;
            if is_committed { Ok(()) } else { Err(ConvertError::Outdated) }
        }
        Err(error) => {
            new_chunk.abandon().await?;
            Err(error)
        }
    };
    if let Err(error) = outcome {
        tracing::warn!(chunk = %id, cause = error.to_string(), "a conversion failed and will be retried");
        upkeep.note_abandoned(target.tier, manager.now());
        return Err(error);
    }

    tracing::info!(chunk = %id, of = sources.len(), length, form = ?target, %class, "data was converted");
    manager.scanner.request_scan();
    upkeep.note_outdated(target.tier);
    Ok(length)
}

/// 0 without a tier.
async fn owner_for_upload(
    manager: &ChunkManager,
    upkeep: &UpkeepStates,
    tier: u32,
) -> Result<u64, ConvertError> {
    if tier == 0 {
        return Ok(0);
    }
    match upkeep.claimant(tier).owner_for_upload(manager).await {
        Ok(owner) => Ok(owner),
        Err(error) => Err(ConvertError::Claim(error.into_failure()?)),
    }
}

/// The bytes a second for one conversion; 0: no limit.
fn bandwidth_limit(manager: &ChunkManager, transition: Transition, tiers: &TiersRow) -> u64 {
    let shares = transition
        .tiers()
        .filter_map(|id| tiers.get(id))
        .map(|tier| tier.settings().bytes_per_second / TIER_AT_ONCE as u64);
    shares
        .chain([manager.leader.master.settings.conversion_bandwidth])
        .filter(|limit| *limit > 0)
        .min()
        .unwrap_or(0)
}

/// Collects the extents that are still due for the batch's form. Those that do not fit are found again.
async fn collect_extents(
    manager: &ChunkManager,
    batch: &Batch,
) -> Result<(Vec<ChunkState>, Recipe), ConvertError> {
    let mut sources = Vec::<ChunkState>::new();
    let mut recipe = Recipe::default();
    for id in &batch.chunks {
        let chunk = state::chunk_state(&*manager.kv(), *id)?
            .filter(|chunk| Transition::of(chunk, batch.transition.target) == batch.transition);
        let Some(chunk) = chunk else { continue };

        let source = sources.len() as u32;
        let limit = ByteLen(sources.first().unwrap_or(&chunk).live.max(manager.leader.chunk_size));
        let mut due = Vec::new();
        examine::visit_due(manager, &chunk, |at, extent, target| {
            if target == batch.transition.target && due.len() < GATHER_PIECES_MAX {
                due.push((at, *extent));
            }
        })
        .await?;
        compact::add_extents(manager, &mut recipe, (source, &chunk), &due, limit).await?;
        sources.push(chunk);
    }

    Ok((sources, recipe))
}

/// Chooses the daemons for all replicas or fragments: a conversion never creates a chunk that needs repair
/// (I16). One that would change only the class waits for space there, and any other spills over.
fn place(
    manager: &ChunkManager,
    spec: &ChunkSpec<'_>,
    storage: Storage,
) -> Result<(StorageClass, Vec<NodeId>), ConvertError> {
    let master = &manager.leader.master;
    let target = storage.form;
    let length = target.fragment_len(spec.length);
    // A full cluster depends on compaction, so that is exempt.
    let is_compaction = manager.rewrites.are_urgent(spec.sources)
        || spec.sources.iter().all(|chunk| Transition::of(chunk, storage).is_compaction);
    let keeps_deleted = master.settings.keep_deleted > master.settings.session_ttl;
    let is_held = !is_compaction && (keeps_deleted || !retention::holds(&*manager.kv())?.is_empty());
    let needed = if target.has_replicas() {
        manager.nodes.registered().clamp(1, spec.replicas as usize)
    } else {
        target.width()
    };

    let (class, mut candidates) =
        rewrite::candidates_preferring(manager, spec, storage.class, ByteLen(length), needed);
    let keeps_form = |chunk: &ChunkState| {
        chunk.form() == target && !manager.conversions.queue().damaged.contains(&ChunkId(chunk.chunk))
    };
    if class != storage.class && !is_compaction && spec.sources.iter().all(keeps_form) {
        manager.classes.note_full(storage.class, needed, manager.now());
        return Err(ConvertError::FullClass(storage.class));
    }

    candidates.retain(|one| {
        let has_room = one.free.get() >= length + RECORD_MAX as u64;
        let is_too_full = is_held && one.fill() > FILL_MAX_WHILE_HELD;
        one.is_open() && has_room && !is_too_full
    });

    if candidates.len() >= needed && must_survive_host_loss(manager, spec, target) {
        host_loss::check_spread(target, needed, candidates.iter().map(|one| one.domain.host.as_str()))?;
    }

    let space =
        if is_held { "a tenth of their space free, while backups keep the old chunks" } else { "free space" };
    let no_place = ConvertError::NoPlace { needed, space, available: candidates.len() };
    let nodes =
        placement::place_fragments(candidates, needed, &*manager.placement, &mut || master.env.random());
    let nodes = nodes.ok_or(no_place)?;
    nodes.iter().for_each(|node| manager.nodes.expect_bytes(*node, class, length.cast_signed()));
    Ok((class, nodes))
}

/// Stripes that already depend on one host may be compacted, or their space would never be freed.
fn must_survive_host_loss(manager: &ChunkManager, spec: &ChunkSpec<'_>, target: Form) -> bool {
    let loses_nothing = |source: &ChunkState| {
        source.form == Some(target)
            && Stripe::of(manager, source).is_some_and(|stripe| host_loss::critical_host(&stripe).is_some())
    };
    host_loss::applies(&manager.nodes, target, spec.replicas) && !spec.sources.iter().all(loses_nothing)
}
