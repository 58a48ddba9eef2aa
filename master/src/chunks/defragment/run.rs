//! The defragmentation job: rewrites the slices of fragmented files into new chunks and points the files at
//! them.
//!
//! Only sealed chunks can be copied. The job seals the open chunks of a file with very many slices. Other
//! recent data waits until its chunk is full or its writer has gone.

use super::FragmentedFiles;
use super::finder::Finder;
use super::movable::Movable;
use super::plan::{self, Plan};
use crate::chunks::manager::ChunkManager;
use crate::chunks::reencrypt::Reencryptor;
use crate::chunks::rewrite::{self, ChunkSpec, RewriteError};
use crate::chunks::space::ledger;
use crate::chunks::{dead_bytes, recovery, replicas};
use crate::leader::context::cause_of;
use crate::leader::job::{BackgroundJob, Progress, record_error, report_for_retry};
use crate::leader::{LeaderError, LeaderResult, store_failed};
use crate::state;
use crate::state::usage::allowance;
use dfs_proto::limits::{DEFRAGMENT_SOURCES_MAX, MOVES_PER_COMMAND, SEAL_WAIT_MS};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, Run, system, system_answer};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, InodeNo};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How often the job checks for files that are due.
const TICK: Duration = Duration::from_secs(1);
/// The backoff for a file whose slices could not be read.
const BACKOFF: Duration = Duration::from_secs(10);
/// Slices read at once.
const PAGE: usize = 1024;
/// The pause between two commands that move runs: other commands go first.
const PAUSE: Duration = Duration::from_millis(5);

/// The outcome for the runs that were worth merging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// None is left.
    Complete,
    /// Some could not be copied yet, or were written meanwhile.
    Incomplete,
    /// Some have bytes that no replica holds.
    DataLost,
}

/// One pass over the files that are due. Their runs share a chunk, because a chunk per file would make too
/// many.
#[derive(Default)]
struct Pass {
    plan: Plan,
    /// The replication factor of the files in the plan.
    replicas: u32,
    /// For each file, the version that was scanned and the outcome.
    files: BTreeMap<InodeNo, (u64, Outcome)>,
    /// Files to rewrite separately: one of them may have lost bytes, and must not block the others for ever.
    isolated: BTreeSet<InodeNo>,
}

impl Pass {
    fn mark_incomplete(&mut self, ino: InodeNo) {
        if let Some((_, outcome)) = self.files.get_mut(&ino) {
            *outcome = Outcome::Incomplete;
        }
    }

    /// Carries out the plan.
    async fn flush(&mut self, job: &Defragmenter) -> LeaderResult {
        let plan = std::mem::take(&mut self.plan);
        let files: BTreeSet<InodeNo> = plan.runs.iter().map(|run| InodeNo(run.ino)).collect();
        if files.is_empty() {
            return Ok(());
        }

        let outcome = job.rewrite(&plan, self.replicas).await;
        match outcome {
            Ok(Outcome::Complete) => {}
            // Skip the file until it changes. Otherwise everything before the lost byte would be copied again
            // and again.
            Ok(Outcome::DataLost) if files.len() == 1 => {}
            Ok(Outcome::DataLost) => {
                files.iter().for_each(|ino| self.mark_incomplete(*ino));
                self.isolated.extend(files);
            }
            Ok(Outcome::Incomplete) | Err(_) => files.iter().for_each(|ino| self.mark_incomplete(*ino)),
        }

        outcome.map(drop)
    }

    /// Records the outcomes once all due files have been scanned.
    fn finish(&mut self, Defragmenter { manager, files, .. }: &Defragmenter) {
        let now = manager.now();
        // Back off during a hurry too. Otherwise a failing file would be copied again each second.
        let rest =
            manager.rewrites.required_idle_time(now, manager.leader.master.settings.compact_after).max(TICK);
        let mut fragmented = files.queue();
        for (ino, (version, outcome)) in std::mem::take(&mut self.files) {
            match outcome {
                Outcome::Complete => fragmented.done(ino, version),
                Outcome::Incomplete | Outcome::DataLost => fragmented.back_off(ino, now, rest),
            }
        }
    }
}

/// The job that defragments files.
pub struct Defragmenter {
    pub manager: Arc<ChunkManager>,
    pub files: Arc<FragmentedFiles>,
    pub reencryptor: Arc<Reencryptor>,
}

impl Defragmenter {
    /// Defragments a file if it is due.
    async fn defragment_if_due(&self, ino: InodeNo, pass: &mut Pass) -> LeaderResult {
        let manager = &*self.manager;
        let now = manager.now();
        let usual = manager.leader.master.settings.compact_after;
        if self.files.queue().is_backing_off(ino, now) {
            return Ok(());
        }
        let Some(attr) = state::attr(&*manager.kv(), ino)?.filter(|attr| attr.nlink > 0) else {
            self.files.queue().forget(ino);
            pass.isolated.remove(&ino);
            return Ok(());
        };

        let after = manager.rewrites.required_idle_time(now, usual);
        if !self.files.queue().is_due(ino, attr.version, now, after) {
            return Ok(());
        }
        let Some(cluster) = state::cluster_row(&*manager.kv())? else { return Ok(()) };

        let replicas = state::replication_factor_of(&cluster, &attr);
        let alone = pass.isolated.remove(&ino);
        if alone || replicas != pass.replicas {
            pass.flush(self).await?;
            pass.replicas = replicas;
        }
        pass.files.insert(ino, (attr.version, Outcome::Complete));
        self.plan_file(ino, attr.version, pass).await?;

        if alone {
            pass.flush(self).await?;
        }
        Ok(())
    }

    /// Adds a file's worthwhile runs to the plan.
    async fn plan_file(&self, ino: InodeNo, version: u64, pass: &mut Pass) -> LeaderResult {
        let manager = &*self.manager;
        let limit = ByteLen(manager.leader.chunk_size);
        let is_read = self.files.queue().is_read(ino);

        // A copy doubles the data that a snapshot or a backup keeps. Only a reader is worth that, and not at
        // the expense of a tenant's history.
        let doubles_snapshots = is_read && allowance::of_file(&*manager.kv(), ino)?.is_none();
        let held_below = if is_read { 0 } else { ledger::held_below(&*manager.kv())? };

        let mut from = ByteOffset(0);
        loop {
            let is_idle = state::attr(&*manager.kv(), ino)?.is_some_and(|attr| attr.version == version);
            if !(is_idle || is_read) || is_low_on_space(manager) {
                pass.mark_incomplete(ino);
                return Ok(());
            }

            let page = state::slices(&*manager.kv(), ino, from, PAGE)?;
            if page.is_empty() {
                return Ok(());
            }

            let mut kept = BTreeSet::from_iter(
                page.iter().filter(|(_, slice)| slice.chunk < held_below).map(|(at, _)| *at),
            );
            if !doubles_snapshots {
                kept.extend(state::kept_by_snapshots(&*manager.kv(), ino, &page)?);
            }
            if is_idle && page.len() == PAGE {
                let (possible, _) =
                    plan::runs(ino, &page, DEFRAGMENT_SOURCES_MAX, |at, _| Ok(!kept.contains(&at)))?;
                seal_chunks_of(manager, &possible).await;
            }

            let mut movable = Movable::new(manager.kv(), ino);
            let (runs, next) = plan::runs(ino, &page, DEFRAGMENT_SOURCES_MAX, |at, slice| {
                Ok(!kept.contains(&at) && movable.includes(slice)?)
            })?;
            if movable.waits() {
                pass.mark_incomplete(ino);
            }
            for run in runs {
                let run = Run { version: Some(version), ..run };
                if !pass.plan.add(&run, limit, DEFRAGMENT_SOURCES_MAX) {
                    pass.flush(self).await?;
                    pass.plan.add(&run, limit, DEFRAGMENT_SOURCES_MAX);
                }
            }

            from = next;
            tokio::task::yield_now().await;
        }
    }

    /// Builds the chunk and points the files at it.
    async fn rewrite(&self, plan: &Plan, replicas: u32) -> LeaderResult<Outcome> {
        let manager = &*self.manager;
        let kv = manager.kv();
        let mut sources = Vec::with_capacity(plan.sources.len());
        for id in &plan.sources {
            // It was compacted since: its bytes are elsewhere.
            let Some(chunk) = state::chunk_state(&*kv, ChunkId(*id))? else { return Ok(Outcome::Incomplete) };
            sources.push(chunk);
        }

        let spec = ChunkSpec { sources: &sources, pieces: &plan.pieces, length: plan.length, replicas };
        let mut runs = plan.runs.clone();
        // Daemons cannot merge encrypted units.
        let is_plaintext = manager.current_key() == 0 && sources.iter().all(|chunk| chunk.data_key == 0);
        let new_chunk = if is_plaintext {
            rewrite::build(manager, &spec).await
        } else {
            self.reencryptor.rewrite_runs(&spec, &mut runs).await
        };

        let new_chunk = match new_chunk {
            Ok(new_chunk) => new_chunk,
            Err(RewriteError::NotLeading(lost)) => return Err(lost.into()),
            Err(RewriteError::DataLost) => {
                let was_dropped =
                    plan.sources.iter().any(|id| replicas::read(manager, ChunkId(*id)).is_none());
                return Ok(if was_dropped { Outcome::Incomplete } else { Outcome::DataLost });
            }
            Err(RewriteError::NoPlace | RewriteError::Failed) => return Ok(Outcome::Incomplete),
        };

        let mut new = Some(new_chunk.description.clone());
        let mut live = 0;
        for runs in split_into_commands(&runs) {
            if new.is_none() {
                tokio::time::sleep(PAUSE).await;
            }

            let is_first = new.is_some();
            let op = v1::Defragment { to: new_chunk.id.get(), new: new.take(), runs: runs.to_vec() };
            match manager.leader.master.system(system::Op::Defragment(op)).await {
                Ok(system_answer::Body::Fenced(chunk)) => live = chunk.live,
                Err(lost @ LeaderError::NotLeading(_)) => return Err(lost),
                other => {
                    tracing::warn!(chunk = %new_chunk.id, ?other, "files were not defragmented");
                    record_error("moving slices", cause_of(&other));
                    if is_first {
                        new_chunk.abandon().await?;
                        return Ok(Outcome::Incomplete);
                    }
                    break;
                }
            }
        }

        let pieces = plan.pieces.len();
        let id = new_chunk.id;
        let length = new_chunk.description.length;
        tracing::info!(chunk = %id, pieces, length, live, "files were defragmented");
        new_chunk.settle();
        self.files.merged_slices.add(pieces as u64);
        Ok(if live == length { Outcome::Complete } else { Outcome::Incomplete })
    }
}

impl BackgroundJob for Defragmenter {
    fn name(&self) -> &'static str {
        "defragmentation"
    }

    fn progress(&self) -> Progress {
        let progress =
            Progress::default().reading("waiting_files", &self.files, |files| files.queue().waiting());
        progress.reading("merged_slices", &self.files, FragmentedFiles::merged_slices)
    }

    async fn run(self) {
        let mut pass = Pass::default();
        let mut finder = Finder::default();
        loop {
            tokio::time::sleep(TICK).await;
            if let Err(error) = finder.search(&self.manager, &self.files).await {
                store_failed("looking for fragmented files", &error);
            }

            let mut last = InodeNo(0);
            loop {
                let next = self.files.queue().next(last);
                let Some(ino) = next else { break };
                last = ino;

                if let Err(error) = self.defragment_if_due(ino, &mut pass).await {
                    if report_for_retry("reading a file's slices", error).is_err() {
                        return;
                    }
                    pass.files.remove(&ino);
                    self.files.queue().back_off(ino, self.manager.now(), BACKOFF);
                }

                // The queue may be very long.
                tokio::task::yield_now().await;
            }

            if let Err(error) = pass.flush(&self).await
                && report_for_retry("reading the chunks of fragmented files", error).is_err()
            {
                return;
            }
            pass.finish(&self);
        }
    }
}

/// Copies take space long before the old chunks are empty, and writers need it more.
fn is_low_on_space(manager: &ChunkManager) -> bool {
    let space = manager.nodes.space();
    space.free < recovery::plan::goal(space.chunks, space.free)
}

/// Seals the open chunks of these runs, and waits a moment for that. Their slices would break the runs up.
async fn seal_chunks_of(manager: &ChunkManager, runs: &[Run]) {
    let unsealed =
        |id: u64| replicas::read(manager, ChunkId(id)).filter(|chunk| chunk.phase() != Phase::Sealed);
    let mut chunks: BTreeSet<u64> =
        runs.iter().flat_map(|run| &run.slices).map(|slice| slice.chunk).collect();
    chunks.retain(|id| {
        unsealed(*id)
            .is_some_and(|chunk| chunk.phase() == Phase::Open && dead_bytes::seal_if_safe(manager, &chunk))
    });

    let deadline = manager.now() + Duration::from_millis(SEAL_WAIT_MS);
    while chunks.iter().any(|id| unsealed(*id).is_some()) && manager.now() < deadline {
        tokio::time::sleep(PAUSE).await;
    }
}

/// Splits runs into batches of one command each.
fn split_into_commands(runs: &[Run]) -> Vec<&[Run]> {
    let mut steps = Vec::new();
    let mut from = 0;
    let mut slices = 0;
    for (at, run) in runs.iter().enumerate() {
        if slices + run.slices.len() > MOVES_PER_COMMAND && at > from {
            steps.push(&runs[from..at]);
            from = at;
            slices = 0;
        }
        slices += run.slices.len();
    }
    steps.push(&runs[from..]);
    steps
}
