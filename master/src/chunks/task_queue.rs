//! The chunk work queue: pending seals and replica checks, each queued at most once.
//!
//! It has two queues, so that seals, which clients wait for, never queue behind daemons that are slow to
//! delete.

use super::seal::unlisted_replicas::StrayReplicas;
use dfs_env::LogRateLimit;
use dfs_proto::{ChunkId, NodeId};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeSet, VecDeque};
use tokio::sync::Notify;

/// What follows a task.
pub enum After {
    Done,
    Park(ChunkId),
    Another(Task),
}

/// The most queued tasks in one queue. The chunk scanner finds a seal that did not fit. A replica task that
/// did not fit is found by the daemon's next chunk report.
const TASKS_MAX: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };

/// A task for one chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Task {
    /// Seal it.
    Seal(ChunkId),
    /// Check a daemon's replica of a sealed chunk: it is not closed yet, is not listed, or is listed but
    /// missing.
    Reconcile { node: NodeId, chunk: ChunkId },
    /// Delete a daemon's replica, if it is still not listed by then.
    Delete { node: NodeId, chunk: ChunkId },
}

/// A queue for one kind of task. The queues run concurrently.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueueKind {
    Seals,
    Replicas,
}

impl Task {
    const fn queue_kind(self) -> QueueKind {
        match self {
            Self::Seal(_) => QueueKind::Seals,
            Self::Reconcile { .. } | Self::Delete { .. } => QueueKind::Replicas,
        }
    }
}

/// The chunk work queue, behind one leaf lock.
#[derive(Default)]
pub struct TaskQueue {
    inner: Mutex<Queues>,
    /// For each queue.
    wake: [Notify; 2],
    /// What the reports have found for the queued seals. It has a leaf lock of its own.
    pub(super) strays: StrayReplicas,
}

#[derive(Default)]
struct Queues {
    /// For each queue.
    queues: [VecDeque<Task>; 2],
    /// The queued and running tasks of each queue.
    known: [BTreeSet<Task>; 2],
    /// Deletions that were added again since they were queued or began to run. A running one may have reached
    /// its daemon before the replica did.
    repeated: BTreeSet<Task>,
    /// Fenced chunks for which no replica was long enough, including those being retried.
    parked: BTreeSet<ChunkId>,
    /// Daemons with replica tasks that did not fit into the queue.
    overflowed: BTreeSet<NodeId>,
    closed: bool,
}

impl TaskQueue {
    fn inner(&self) -> MutexGuard<'_, Queues> {
        self.inner.lock()
    }

    /// Whether a check of one of this daemon's replicas is queued or running.
    pub fn has_checks_of(&self, daemon: NodeId) -> bool {
        let is_check = |task: &Task| matches!(task, Task::Reconcile { node, .. } if *node == daemon);
        self.inner().known.iter().flatten().any(is_check)
    }

    /// Queues a seal. `urgent`: a client waits for it, so it goes first.
    pub fn seal(&self, chunk: ChunkId, urgent: bool) {
        self.add(Task::Seal(chunk), urgent);
    }

    /// Adds a task unless it is there already.
    pub fn add(&self, task: Task, urgent: bool) {
        let queue_kind = task.queue_kind() as usize;
        let mut inner = self.inner();
        if inner.known[queue_kind].contains(&task) {
            if matches!(task, Task::Delete { .. }) {
                inner.repeated.insert(task);
            }
            return;
        }

        if inner.known[queue_kind].len() >= TASKS_MAX {
            static FULL: LogRateLimit = LogRateLimit::new();
            if let Some(unsaid) = FULL.now() {
                tracing::warn!(job = ?task, unsaid, "the job queue is full; deferring the job");
            }
            if let Task::Reconcile { node, .. } | Task::Delete { node, .. } = task {
                inner.overflowed.insert(node);
            }
            return;
        }

        inner.known[queue_kind].insert(task);
        if urgent {
            inner.queues[queue_kind].push_front(task);
        } else {
            inner.queues[queue_kind].push_back(task);
        }
        drop(inner);
        self.wake[queue_kind].notify_one();
    }

    /// The next task of a queue; None when the term is over.
    pub async fn next(&self, queue_kind: QueueKind) -> Option<Task> {
        loop {
            {
                let mut inner = self.inner();
                if inner.closed {
                    return None;
                }
                if let Some(task) = inner.queues[queue_kind as usize].pop_front() {
                    inner.repeated.remove(&task);
                    return Some(task);
                }
            }
            // One consumer per queue: a permit stored in between is taken at once.
            self.wake[queue_kind as usize].notified().await;
        }
    }

    /// A task was done. A deletion that was added while it ran is queued again.
    pub fn done(&self, task: Task) {
        let mut inner = self.inner();
        inner.known[task.queue_kind() as usize].remove(&task);
        if inner.repeated.remove(&task) {
            drop(inner);
            self.add(task, false);
        }
    }

    /// Whether the replica queue is so full that callers should defer tasks that can wait.
    pub fn is_backlogged(&self) -> bool {
        self.inner().known[QueueKind::Replicas as usize].len() >= TASKS_MAX / 2
    }

    /// Whether a daemon must resend its chunk report: some of its tasks did not fit into the queue, which has
    /// space now. True only once.
    pub fn wants_report(&self, node: NodeId) -> bool {
        !self.is_backlogged() && self.inner().overflowed.remove(&node)
    }

    /// Parks a chunk until a daemon has a long enough replica.
    pub fn park(&self, chunk: ChunkId) {
        self.inner().parked.insert(chunk);
    }

    /// Removes a chunk from the parked set.
    pub fn remove_parked(&self, chunk: ChunkId) {
        self.inner().parked.remove(&chunk);
    }

    /// Whether a chunk waits for a daemon with a long enough replica.
    pub fn is_parked(&self, chunk: ChunkId) -> bool {
        self.inner().parked.contains(&chunk)
    }

    /// Retries the parked chunks.
    pub fn unpark(&self) {
        let parked = self.inner().parked.clone();
        for chunk in parked {
            self.seal(chunk, false);
        }
    }

    /// The number of parked chunks.
    pub fn parked(&self) -> usize {
        self.inner().parked.len()
    }

    /// Whether a replica awaits a check, and so may turn out to be missing.
    pub fn doubts(&self, node: NodeId, chunk: ChunkId) -> bool {
        let inner = self.inner();
        inner.overflowed.contains(&node)
            || inner.known[QueueKind::Replicas as usize].contains(&Task::Reconcile { node, chunk })
    }

    /// The number of queued and running tasks.
    pub fn pending(&self, queue_kind: QueueKind) -> u64 {
        self.inner().known[queue_kind as usize].len() as u64
    }

    /// The term is over.
    pub fn close(&self) {
        self.inner().closed = true;
        self.wake.iter().for_each(Notify::notify_one);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_deletion_runs_again_only_if_it_was_added_while_it_ran() {
        let tasks = TaskQueue::default();
        let task = Task::Delete { node: NodeId(1), chunk: ChunkId(1) };
        tasks.add(task, false);
        assert_eq!(tasks.next(QueueKind::Replicas).await, Some(task));
        tasks.add(task, false);
        tasks.done(task);
        assert_eq!(tasks.pending(QueueKind::Replicas), 1);

        tasks.add(task, false);
        assert_eq!(tasks.next(QueueKind::Replicas).await, Some(task));
        tasks.done(task);
        assert_eq!(tasks.pending(QueueKind::Replicas), 0);
    }

    #[tokio::test]
    async fn a_chunk_is_sealed_however_many_replicas_are_to_be_deleted() {
        let tasks = TaskQueue::default();
        let node = NodeId(1);
        let deletes = (1..).map(|chunk| Task::Delete { node, chunk: ChunkId(chunk) });
        for (task, count) in deletes.zip(0..=TASKS_MAX) {
            assert_eq!(tasks.is_backlogged(), count >= TASKS_MAX / 2);
            tasks.add(task, false);
        }
        tasks.seal(ChunkId(1), true);
        assert_eq!((tasks.parked(), tasks.pending(QueueKind::Seals)), (0, 1));
        assert_eq!(tasks.next(QueueKind::Seals).await, Some(Task::Seal(ChunkId(1))));
    }

    #[tokio::test]
    async fn a_daemon_whose_jobs_overflowed_reports_again_once_the_queue_drains() {
        let tasks = TaskQueue::default();
        let node = NodeId(1);
        for (chunk, _) in (1..).zip(0..TASKS_MAX) {
            tasks.add(Task::Reconcile { node, chunk: ChunkId(chunk) }, false);
        }
        tasks.add(Task::Reconcile { node: NodeId(2), chunk: ChunkId(1) }, false);
        assert!(!tasks.wants_report(NodeId(2)), "the queue is still full");

        while tasks.is_backlogged() {
            let task = tasks.next(QueueKind::Replicas).await.expect("a job");
            tasks.done(task);
        }
        assert!(!tasks.wants_report(node), "all of its replicas are known");
        assert!(tasks.wants_report(NodeId(2)));
        assert!(!tasks.wants_report(NodeId(2)), "once");
    }

    #[tokio::test]
    async fn a_chunk_that_is_tried_again_waits_until_it_is_sealed() {
        let tasks = TaskQueue::default();
        let chunk = ChunkId(5);
        tasks.park(chunk);
        tasks.unpark();
        tasks.unpark();
        assert_eq!((tasks.parked(), tasks.pending(QueueKind::Seals)), (1, 1));
        assert_eq!(tasks.next(QueueKind::Seals).await, Some(Task::Seal(chunk)));
        assert!(tasks.is_parked(chunk), "nobody has it yet");
        tasks.remove_parked(chunk);
        tasks.done(Task::Seal(chunk));
        assert_eq!((tasks.parked(), tasks.pending(QueueKind::Seals)), (0, 0));
    }
}
