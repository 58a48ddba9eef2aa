//! The queue worker: runs the seals, replica checks and deletions of the chunk queue, a bounded number at a
//! time.

use super::manager::ChunkManager;
use super::reconcile::{DELETED, delete, reconcile_replica};
use super::seal::{SEALED, reveal_if_sealed, seal};
use super::task_queue::{After, QueueKind, Task};
use crate::leader::NotLeading;
use crate::leader::job::{BackgroundJob, Progress};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;

/// Tasks carried out at once.
const TASKS_AT_ONCE: usize = 32;
/// The retry interval for chunks that had no long enough replica.
const PARKED_RETRY: Duration = Duration::from_secs(10);

/// The job that works through one kind of task in the chunk queue.
pub struct QueueWorker(pub Arc<ChunkManager>, pub QueueKind);

impl BackgroundJob for QueueWorker {
    fn name(&self) -> &'static str {
        match self.1 {
            QueueKind::Seals => "sealing",
            QueueKind::Replicas => "replica-checks",
        }
    }

    fn progress(&self) -> Progress {
        match self.1 {
            QueueKind::Seals => Progress::default()
                .reading("waiting_chunks", &self.0, |manager| manager.tasks.pending(QueueKind::Seals))
                .reading("blocked_chunks", &self.0, |manager| manager.tasks.parked() as u64)
                .total(SEALED),
            QueueKind::Replicas => Progress::default()
                .reading("waiting_replicas", &self.0, |manager| manager.tasks.pending(QueueKind::Replicas))
                .total(DELETED),
        }
    }

    async fn run(self) {
        let Self(manager, queue_kind) = self;
        let mut running = FuturesUnordered::new();
        let mut retry = tokio::time::interval(PARKED_RETRY);
        retry.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                task = manager.tasks.next(queue_kind), if running.len() < TASKS_AT_ONCE => {
                    let Some(task) = task else { return };
                    running.push(run_task(Arc::clone(&manager), task));
                }
                Some(result) = running.next(), if !running.is_empty() => {
                    if result.is_err() {
                        return;
                    }
                }
                _ = retry.tick(), if queue_kind == QueueKind::Seals => manager.tasks.unpark(),
            }
        }
    }
}

async fn run_task(manager: Arc<ChunkManager>, task: Task) -> Result<(), NotLeading> {
    let after = match task {
        Task::Seal(chunk) if seal(&manager, chunk).await? => After::Park(chunk),
        Task::Seal(chunk) => {
            // Before the task is done: another one may park it again.
            manager.tasks.remove_parked(chunk);
            After::Done
        }
        Task::Reconcile { node, chunk } => reconcile_replica(&manager, node, chunk).await?,
        Task::Delete { node, chunk } => delete(&manager, node, chunk).await,
    };

    manager.tasks.done(task);
    match after {
        // Check after the task is marked done: a caller that hides inodes from here on queues a new task.
        After::Done => match task {
            Task::Seal(chunk) if !reveal_if_sealed(&manager, chunk) => manager.tasks.park(chunk),
            Task::Seal(_) | Task::Reconcile { .. } | Task::Delete { .. } => {}
        },
        After::Park(chunk) => manager.tasks.park(chunk),
        After::Another(task) => manager.tasks.add(task, false),
    }
    Ok(())
}
