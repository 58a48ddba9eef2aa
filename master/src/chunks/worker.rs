//! The queue worker: runs the seals, replica checks and deletions of the chunk queue, a bounded number at a
//! time.

use super::manager::ChunkManager;
use super::reconcile::{DELETED, delete, reconcile_replica};
use super::seal::{SEALED, seal, show};
use super::seal_and_check_queue::{After, Job, QueueKind};
use crate::leader::NotLeading;
use crate::leader::job::{BackgroundJob, Progress};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;

/// Jobs carried out at once.
const JOBS_AT_ONCE: usize = 32;
/// The retry interval for chunks that had no long enough replica.
const PARKED_RETRY: Duration = Duration::from_secs(10);

/// The job that works through one kind of job in the chunk queue.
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
                .reading("waiting_chunks", &self.0, |manager| manager.jobs.pending(QueueKind::Seals))
                .reading("blocked_chunks", &self.0, |manager| manager.jobs.parked() as u64)
                .total(SEALED),
            QueueKind::Replicas => Progress::default()
                .reading("waiting_replicas", &self.0, |manager| manager.jobs.pending(QueueKind::Replicas))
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
                job = manager.jobs.next(queue_kind), if running.len() < JOBS_AT_ONCE => {
                    let Some(job) = job else { return };
                    running.push(carry_out(Arc::clone(&manager), job));
                }
                Some(result) = running.next(), if !running.is_empty() => {
                    if result.is_err() {
                        return;
                    }
                }
                _ = retry.tick(), if queue_kind == QueueKind::Seals => manager.jobs.unpark(),
            }
        }
    }
}

async fn carry_out(manager: Arc<ChunkManager>, job: Job) -> Result<(), NotLeading> {
    let after = match job {
        Job::Seal(chunk) if seal(&manager, chunk).await? => After::Park(chunk),
        Job::Seal(chunk) => {
            // Before the job is done: another one may park it again.
            manager.jobs.remove_parked(chunk);
            After::Done
        }
        Job::Reconcile { node, chunk } => reconcile_replica(&manager, node, chunk).await?,
        Job::Delete { node, chunk } => delete(&manager, node, chunk).await,
    };

    manager.jobs.done(job);
    match after {
        // Check after the job is marked done: a task that hides inodes from here on queues a new job.
        After::Done => match job {
            Job::Seal(chunk) if !show(&manager, chunk) => manager.jobs.park(chunk),
            Job::Seal(_) | Job::Reconcile { .. } | Job::Delete { .. } => {}
        },
        After::Park(chunk) => manager.jobs.park(chunk),
        After::Another(job) => manager.jobs.add(job, false),
    }
    Ok(())
}
