//! Chunk report processing: reconciles each daemon's reports with the applied state, in order and at a
//! bounded rate.
//!
//! After an election all daemons report all replicas at once, which is minutes of work in a large cluster. A
//! long report is therefore *deferred* to a task, and the daemon's stream goes on with heartbeats and order
//! results. The tasks take turns, one slice each. All but the first few deferred messages wait on disk.

mod spool;

use super::manager::ChunkManager;
use super::reconcile::{Report, evaluate};
use super::stripe::Member;
use super::task_queue::Task;
use super::{nodes, repair};
use crate::leader::store_failed;
use crate::state;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{ChunkFound, ChunkReport};
use dfs_proto::{ChunkId, NodeId};
use spool::{Spool, Waiting};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// A message with more replicas than this is deferred.
const INLINE_MAX: usize = 256;
/// The replicas that are reconciled in one turn, and the pause before the next turn of any daemon.
const SLICE: usize = 1024;
const PAUSE: Duration = Duration::from_millis(1);
/// The most deferred messages of one daemon: 4 million replicas. Beyond that its stream waits.
const DEFERRED_MAX: usize = 1024;
/// How many of a daemon's listed chunks are read at once.
const MISSING_PAGE: usize = 256;
/// The most of those pages in one turn. A daemon that has lost a disk lists far more than it reports.
const MISSING_PAGES: usize = 8;
/// So many deferred messages of one daemon stay in memory.
const IN_MEMORY_MAX: usize = 2;

/// The reports of one stream. Dropping it discards the deferred ones: the daemon reports everything again
/// when it reconnects.
pub struct ReportQueue {
    reconciler: Arc<Reconciler>,
    /// The last chunk that the first, full report has named so far. None: all of it has arrived.
    received: Option<ChunkId>,
    /// The way to the task, once a message was deferred.
    deferred: Option<mpsc::Sender<Deferred>>,
    spool: Spool,
    task: JoinSet<Option<()>>,
}

/// A [`Part`] that waits for its turn.
struct Deferred {
    report: Waiting,
    after: Option<ChunkId>,
}

/// A message, or a slice of one.
struct Part {
    report: ChunkReport,
    /// In the full report, which is sorted: the last chunk before this part.
    after: Option<ChunkId>,
}

impl Part {
    /// Takes the next part of a stream's reports, and moves `cursor` past it.
    fn next(report: ChunkReport, cursor: &mut Option<ChunkId>) -> Self {
        let after = *cursor;
        let end = ChunkId(report.chunks.last().map_or(0, |last| last.chunk));
        *cursor = after.filter(|_| !report.last).map(|after| after.max(end));
        Self { report, after }
    }
}

impl ReportQueue {
    pub fn new(manager: Arc<ChunkManager>, node: NodeId, generation: u64) -> Self {
        let reconciler = Arc::new(Reconciler { manager, node, generation, backlog: AtomicUsize::new(0) });
        Self {
            reconciler,
            received: Some(ChunkId(0)),
            deferred: None,
            spool: Spool::default(),
            task: JoinSet::new(),
        }
    }

    /// Reconciles or defers a message. None: that is impossible now. The daemon reports each replica only
    /// once, so the stream must end.
    pub async fn accept(&mut self, report: ChunkReport) -> Option<()> {
        let mut part = Part::next(report, &mut self.received);
        let reconciler = &self.reconciler;
        if part.report.chunks.len() <= INLINE_MAX && reconciler.is_idle() {
            reconciler.confirm().await?;
            let Some(rest) = reconciler.reconcile(part, false)? else { return Some(()) };
            part = rest;
        }

        let is_far_back = reconciler.backlog.fetch_add(1, Ordering::AcqRel) >= IN_MEMORY_MAX;
        let master = &reconciler.manager.leader.master;
        let report = match master.node.scratch_dir() {
            Some(dir) if is_far_back && master.node.has_disk_space() => {
                self.spool.store(&master.env, dir, part.report).await
            }
            _ => Waiting::InMemory(part.report),
        };

        let deferred = self.deferred.get_or_insert_with(|| {
            let (sender, parts) = mpsc::channel(DEFERRED_MAX);
            self.task.spawn(Arc::clone(reconciler).run(parts));
            sender
        });
        deferred.send(Deferred { report, after: part.after }).await.ok()?;

        // The stream may have many more messages to decode.
        tokio::task::yield_now().await;
        Some(())
    }

    /// Whether the full report and all later ones are reconciled.
    pub fn is_complete(&self) -> bool {
        self.received.is_none() && self.reconciler.is_idle()
    }

    /// Waits until a deferred message cannot be reconciled. The stream must end then.
    pub async fn failed(&mut self) {
        if self.task.join_next().await.is_none() {
            std::future::pending::<()>().await;
        }
    }
}

struct Reconciler {
    manager: Arc<ChunkManager>,
    node: NodeId,
    generation: u64,
    /// The deferred messages that are not completely reconciled.
    backlog: AtomicUsize,
}

impl Reconciler {
    fn is_idle(&self) -> bool {
        self.backlog.load(Ordering::Acquire) == 0
    }

    async fn run(self: Arc<Self>, mut parts: mpsc::Receiver<Deferred>) -> Option<()> {
        let env = &self.manager.leader.master.env;
        loop {
            let Deferred { report, mut after } = parts.recv().await?;
            let report = report
                .load(env)
                .await
                .map_err(|error| store_failed("reading a queued chunk report", &error))
                .ok()?;
            self.confirm().await?;
            let count = report.chunks.len();
            for start in (0..count.max(1)).step_by(SLICE) {
                let end = count.min(start + SLICE);
                let slice = ChunkReport {
                    chunks: report.chunks[start..end].to_vec(),
                    last: report.last && end == count,
                };

                let mut rest = Some(Part::next(slice, &mut after));
                while let Some(part) = rest {
                    let _turn = self.manager.report_turn.acquire().await.ok()?;
                    let this = Arc::clone(&self);
                    rest = env.blocking(move || Ok(this.reconcile(part, true))).await.ok()??;
                    tokio::time::sleep(PAUSE).await;
                }
            }

            self.backlog.fetch_sub(1, Ordering::AcqRel);
        }
    }

    /// The state must not be older than the report: a chunk allocated by an earlier leader would look
    /// unknown.
    async fn confirm(&self) -> Option<()> {
        if self.manager.leader.master.confirm().await.is_err() {
            tracing::warn!(node = nodes::hex(self.node), "cannot reconcile a chunk daemon's report now");
            return None;
        }
        Some(())
    }

    /// Takes one turn, and returns the part if it needs another. None: the store cannot be read.
    fn reconcile(&self, mut part: Part, is_deferred: bool) -> Option<Option<Part>> {
        let manager = &*self.manager;
        let node = self.node;
        let listed = |after| state::chunks_on(&*manager.kv(), node, after, MISSING_PAGE);
        let missing = find_missing(&mut part, listed)
            .map_err(|error| store_failed("reading a daemon's chunks", &error))
            .ok()?;

        let report = &part.report;
        let is_last_turn = part.after.is_none();
        let unknown = if is_last_turn { check_found(manager, node, &report.chunks, is_deferred)? } else { 0 };
        // Replicas already known to be missing must not crowd the others out of the queue.
        for chunk in missing.into_iter().filter(|chunk| !is_missing(manager, *chunk, node)) {
            manager.tasks.add(Task::Reconcile { node, chunk }, false);
        }
        if !is_last_turn {
            return Some(Some(part));
        }

        manager.nodes.reported(node, self.generation, unknown, report.last);
        if report.last {
            manager.tasks.unpark();
        }
        Some(None)
    }
}

fn is_missing(manager: &ChunkManager, chunk: ChunkId, node: NodeId) -> bool {
    manager.repairs.faults(chunk).get(&node).is_some_and(|fault| fault.missing)
}

/// Compares the reported replicas with their chunks. Returns how many the cluster does not know.
fn check_found(manager: &ChunkManager, node: NodeId, found: &[ChunkFound], is_deferred: bool) -> Option<u64> {
    let kv = manager.kv();
    let cluster = state::cluster_row(&*kv)
        .map_err(|error| store_failed("reading the cluster's counters", &error))
        .ok()?
        .unwrap_or_default();

    let mut unknown = 0;
    for replica in found {
        let id = ChunkId(replica.chunk);
        // A chunk that a rewrite is building is checked afterwards. Read the reservation first: it may become
        // a chunk at any moment.
        let read =
            state::is_reserved(&*kv, id).and_then(|reserved| Ok((reserved, state::chunk_state(&*kv, id)?)));
        let chunk = match read {
            Ok((true, _)) => {
                manager.classes.note_replica(replica, None);
                continue;
            }
            Ok((false, chunk)) => chunk,
            Err(error) => {
                store_failed("reading a chunk", &error);
                continue;
            }
        };

        if chunk.is_some() {
            manager.classes.note_replica(replica, chunk.as_ref());
        }
        match evaluate(node, replica, chunk.as_ref(), &cluster) {
            // A write may have been lost while the disk hung. An order checks that the whole replica is
            // durable.
            Report::Fine if manager.repairs.is_away(id, node) => {
                manager.tasks.add(Task::Reconcile { node, chunk: id }, false);
            }
            // An order may have found the replica missing after this report was sent.
            Report::Fine if is_deferred && is_missing(manager, id, node) => {
                manager.tasks.add(Task::Reconcile { node, chunk: id }, false);
            }
            Report::Fine if is_deferred => {}
            Report::Fine => manager.repairs.mark_present(id, node),
            Report::Task(task) => manager.tasks.add(task, false),
            Report::Stray => {
                manager.tasks.strays.add(id, node);
                manager.tasks.seal(id, false);
            }
            Report::Unknown => unknown += 1,
            Report::Damaged => {
                if replica.away {
                    manager.repairs.mark_hung(id, node);
                } else if manager.repairs.mark_faulty(id, node, false) {
                    tracing::error!(chunk = %id, node = nodes::hex(node), "a replica is damaged");
                }
                if let Some(chunk) = &chunk
                    && chunk.phase() != Phase::Sealed
                    && !Member::of(manager, chunk.clone()).must_stay_open(&manager.nodes)
                {
                    manager.tasks.seal(id, false);
                }
                repair::consider(manager, id);
            }
        }
    }

    Some(unknown)
}

/// Compares a part of the full report with the daemon's listed chunks. A replica that seems missing may have
/// been created after the report, so an order checks it.
///
/// Advances `part.after`, and clears it when the comparison is complete.
fn find_missing(
    part: &mut Part,
    listed_after: impl Fn(ChunkId) -> io::Result<Vec<ChunkId>>,
) -> io::Result<Vec<ChunkId>> {
    let report = &part.report;
    let upto = if report.last { u64::MAX } else { report.chunks.last().map_or(0, |last| last.chunk) };
    let there: BTreeSet<u64> = report.chunks.iter().map(|found| found.chunk).collect();

    let mut missing = Vec::new();
    for _ in 0..MISSING_PAGES {
        let Some(after) = part.after else { break };
        let listed = listed_after(after)?;
        part.after = listed.get(MISSING_PAGE - 1).copied().filter(|last| last.get() < upto);
        missing
            .extend(listed.into_iter().filter(|chunk| chunk.get() <= upto && !there.contains(&chunk.get())));
    }
    Ok(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chunks_of_a_lost_disk_are_found_in_bounded_turns() {
        let listed =
            |after: ChunkId| Ok((after.get() + 1..=10_000).take(MISSING_PAGE).map(ChunkId).collect());
        let chunks = vec![ChunkFound { chunk: 7_000, ..ChunkFound::default() }];
        let mut part = Part { report: ChunkReport { chunks, last: true }, after: Some(ChunkId(0)) };

        let mut all = Vec::new();
        while part.after.is_some() {
            let missing = find_missing(&mut part, listed).unwrap();
            assert!(missing.len() <= MISSING_PAGES * MISSING_PAGE);
            all.extend(missing);
        }
        assert!(all.into_iter().eq((1..=10_000).filter(|id| *id != 7_000).map(ChunkId)));
    }
}
