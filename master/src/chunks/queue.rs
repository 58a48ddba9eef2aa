//! The chunk work queue: pending seals and replica checks, each queued at most once.
//!
//! It has two lanes, so that seals, which clients wait for, never queue behind daemons that are slow to delete.

use dfs_env::Seldom;
use dfs_proto::{ChunkId, NodeId};
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

/// What follows a job.
pub(super) enum After {
    Done,
    Park(ChunkId),
    Another(Job),
}

/// The most queued jobs in a lane. The chunk scanner finds a seal that did not fit. A replica job that did not fit is found by
/// the daemon's next chunk report.
const JOBS_MAX: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };

/// A job for one chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Job {
    /// Seal it.
    Seal(ChunkId),
    /// Check a daemon's replica of a sealed chunk: it is not closed yet, is not listed, or is listed but missing.
    Mend { node: NodeId, chunk: ChunkId },
    /// Delete a daemon's replica, if it is still not listed by then.
    Delete { node: NodeId, chunk: ChunkId },
}

/// A queue for one kind of job. The lanes run concurrently.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lane {
    Seals,
    Replicas,
}

impl Job {
    const fn lane(self) -> Lane {
        match self {
            Self::Seal(_) => Lane::Seals,
            Self::Mend { .. } | Self::Delete { .. } => Lane::Replicas,
        }
    }
}

/// The chunk work queue, behind one leaf lock.
#[derive(Default)]
pub struct Jobs {
    inner: Mutex<JobQueues>,
    /// For each lane.
    wake: [Notify; 2],
}

#[derive(Default)]
struct JobQueues {
    /// For each lane.
    queues: [VecDeque<Job>; 2],
    /// The queued and running jobs of each lane.
    known: [BTreeSet<Job>; 2],
    /// Fenced chunks for which no replica was long enough, including those being retried.
    parked: BTreeSet<ChunkId>,
    /// Daemons with replica jobs that did not fit into the queue.
    unheard: BTreeSet<NodeId>,
    closed: bool,
}

impl Jobs {
    fn inner(&self) -> MutexGuard<'_, JobQueues> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a seal. `urgent`: a client waits for it, so it goes first.
    pub fn seal(&self, chunk: ChunkId, urgent: bool) {
        self.add(Job::Seal(chunk), urgent);
    }

    /// Adds a job unless it is there already.
    pub fn add(&self, job: Job, urgent: bool) {
        let lane = job.lane() as usize;
        let mut inner = self.inner();
        if inner.known[lane].contains(&job) {
            return;
        }
        if inner.known[lane].len() >= JOBS_MAX {
            static FULL: Seldom = Seldom::new();
            if let Some(unsaid) = FULL.now() {
                tracing::warn!(?job, unsaid, "the job queue is full; deferring the job");
            }
            if let Job::Mend { node, .. } | Job::Delete { node, .. } = job {
                inner.unheard.insert(node);
            }
            return;
        }
        inner.known[lane].insert(job);
        if urgent {
            inner.queues[lane].push_front(job);
        } else {
            inner.queues[lane].push_back(job);
        }
        drop(inner);
        self.wake[lane].notify_one();
    }

    /// The next job of a lane; None when the term is over.
    pub async fn next(&self, lane: Lane) -> Option<Job> {
        loop {
            {
                let mut inner = self.inner();
                if inner.closed {
                    return None;
                }
                if let Some(job) = inner.queues[lane as usize].pop_front() {
                    return Some(job);
                }
            }
            // One consumer a lane: a permit stored in between is taken at once.
            self.wake[lane as usize].notified().await;
        }
    }

    /// A job was done.
    pub fn done(&self, job: Job) {
        self.inner().known[job.lane() as usize].remove(&job);
    }

    /// Whether the replica lane is so full that callers should defer jobs that can wait.
    pub fn is_behind(&self) -> bool {
        self.inner().known[Lane::Replicas as usize].len() >= JOBS_MAX / 2
    }

    /// Whether a daemon must resend its chunk report: some of its jobs did not fit into the queue, which has space now. True only
    /// once.
    pub fn wants_report(&self, node: NodeId) -> bool {
        !self.is_behind() && self.inner().unheard.remove(&node)
    }

    /// Parks a chunk until a daemon has a long enough replica.
    pub fn park(&self, chunk: ChunkId) {
        self.inner().parked.insert(chunk);
    }

    /// Removes a chunk from the parked set.
    pub fn leave(&self, chunk: ChunkId) {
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

    /// How many chunks are parked, and how many wait to be sealed.
    pub fn sealing(&self) -> (usize, usize) {
        let inner = self.inner();
        (inner.parked.len(), inner.known[Lane::Seals as usize].len())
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
    async fn a_chunk_is_sealed_however_many_replicas_are_to_be_deleted() {
        let (jobs, node) = (Jobs::default(), NodeId(1));
        let deletes = (1..).map(|chunk| Job::Delete { node, chunk: ChunkId(chunk) });
        for (job, count) in deletes.zip(0..=JOBS_MAX) {
            assert_eq!(jobs.is_behind(), count >= JOBS_MAX / 2);
            jobs.add(job, false);
        }
        jobs.seal(ChunkId(1), true);
        assert_eq!(jobs.sealing(), (0, 1));
        assert_eq!(jobs.next(Lane::Seals).await, Some(Job::Seal(ChunkId(1))));
    }

    #[tokio::test]
    async fn a_daemon_whose_replicas_did_not_all_fit_is_to_report_again_once_there_is_room() {
        let (jobs, node) = (Jobs::default(), NodeId(1));
        for (chunk, _) in (1..).zip(0..JOBS_MAX) {
            jobs.add(Job::Mend { node, chunk: ChunkId(chunk) }, false);
        }
        jobs.add(Job::Mend { node: NodeId(2), chunk: ChunkId(1) }, false);
        assert!(!jobs.wants_report(NodeId(2)), "there is no room yet");
        while jobs.is_behind() {
            let job = jobs.next(Lane::Replicas).await.expect("a job");
            jobs.done(job);
        }
        assert!(!jobs.wants_report(node), "all of its replicas are known");
        assert!(jobs.wants_report(NodeId(2)));
        assert!(!jobs.wants_report(NodeId(2)), "once");
    }

    #[tokio::test]
    async fn a_chunk_that_is_tried_again_waits_until_it_is_sealed() {
        let (jobs, chunk) = (Jobs::default(), ChunkId(5));
        jobs.park(chunk);
        jobs.unpark();
        jobs.unpark();
        assert_eq!(jobs.sealing(), (1, 1));
        assert_eq!(jobs.next(Lane::Seals).await, Some(Job::Seal(chunk)));
        assert!(jobs.is_parked(chunk), "nobody has it yet");
        jobs.leave(chunk);
        jobs.done(Job::Seal(chunk));
        assert_eq!(jobs.sealing(), (0, 0));
    }
}
