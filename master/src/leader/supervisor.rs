//! The supervisor: follows Raft leadership, builds the leader's state after an election, and runs the
//! background jobs until the term ends.

use super::context::MasterContext;
use super::job::JobSet;
use super::job_status::JobStatus;
use super::{LeaderError, LeaderResult, NotLeading};
use crate::raft::Leadership;
use dfs_proto::v1;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The delay before a failed start of a term is retried.
const RETRY: Duration = Duration::from_millis(100);
/// How long a peer that asks a fresh leader waits for it to be ready.
const TERM_WAIT: Duration = Duration::from_secs(2);

/// The in-memory state that is built after an election and discarded when leadership ends.
pub trait Term: Sized + Send + Sync + 'static {
    /// Builds the state for Raft term `number`. The supervisor tries again after a failure.
    fn begin(
        master: &Arc<MasterContext>,
        number: u64,
    ) -> impl Future<Output = LeaderResult<Arc<Self>>> + Send;

    /// The last step before the term serves. Chunk daemons can already attach.
    fn prepare(&self) -> impl Future<Output = LeaderResult> + Send;

    /// Starts the term's background jobs.
    fn spawn_jobs(&self, jobs: &mut JobSet);

    /// Ends the term's streams and queues. The supervisor aborts the jobs afterwards.
    fn end(&self);
}

/// Owns the current [`Term`], which [`run`] replaces, and hands it to the RPC services.
pub struct Supervisor<T> {
    pub master: Arc<MasterContext>,
    /// The term that this master leads, once it is ready to serve.
    current: watch::Sender<Option<Arc<T>>>,
    /// The same term, from when it is built.
    begun: watch::Sender<Option<Arc<T>>>,
    /// The jobs of that term, once they have started. A leaf lock.
    jobs: Mutex<Option<Vec<Arc<JobStatus>>>>,
}

impl<T> Supervisor<T> {
    pub fn new(master: Arc<MasterContext>) -> Arc<Self> {
        Arc::new(Self {
            master,
            current: watch::Sender::new(None),
            begun: watch::Sender::new(None),
            jobs: Mutex::default(),
        })
    }

    /// The term that this master leads now. Does not wait.
    pub fn current(&self) -> Option<Arc<T>> {
        self.current.borrow().clone()
    }

    /// The status of each background job, by name. None: no term is running.
    pub fn jobs(&self) -> Option<Vec<v1::JobStatus>> {
        let statuses = self.jobs.lock().clone()?;
        let mut jobs: Vec<_> = statuses.iter().map(|status| status.report()).collect();
        jobs.sort_by(|one, other| one.name.cmp(&other.name));
        Some(jobs)
    }

    /// The term this master leads. A leader that was just elected is waited for.
    pub async fn term(&self) -> Result<Arc<T>, NotLeading> {
        self.wait_for_term(self.current.subscribe()).await
    }

    /// The same, but it may still be preparing.
    pub async fn begun_term(&self) -> Result<Arc<T>, NotLeading> {
        self.wait_for_term(self.begun.subscribe()).await
    }

    async fn wait_for_term(&self, mut terms: watch::Receiver<Option<Arc<T>>>) -> Result<Arc<T>, NotLeading> {
        let leading = self.master.node.leadership().borrow().leading;
        if let Some(term) = terms.borrow().clone() {
            return Ok(term);
        }
        if !leading {
            return Err(self.master.leader());
        }
        match tokio::time::timeout(TERM_WAIT, terms.wait_for(Option::is_some)).await {
            Ok(Ok(term)) => term.clone().ok_or_else(|| self.master.leader()),
            Ok(Err(_)) | Err(_) => Err(self.master.leader()),
        }
    }
}

/// Follows the leadership of this master until the process stops: one [`Term`] after the other.
pub async fn run<T: Term>(supervisor: Arc<Supervisor<T>>) {
    let master = &supervisor.master;
    let mut leadership = master.node.leadership();
    let mut stopping = master.stopping.subscribe();
    loop {
        if *stopping.borrow_and_update() {
            return;
        }

        let (leading, number) = {
            let now = leadership.borrow_and_update();
            (now.leading, now.term)
        };
        let term = if leading { begin(&supervisor, number).await } else { None };

        let mut jobs = JobSet::new(Arc::clone(&master.env.clock));
        if let Some(term) = &term {
            tracing::info!(term = number, "leading");
            supervisor.current.send_replace(Some(Arc::clone(term)));
            term.spawn_jobs(&mut jobs);
            *supervisor.jobs.lock() = Some(jobs.statuses);
        }

        let retry = leading && term.is_none();
        let changed = tokio::select! {
            // Only who leads in which term matters; other news of the group must not end a term.
            changed = wait_for_change(&mut leadership, leading, number) => changed,
            _ = stopping.changed() => true,
            () = tokio::time::sleep(RETRY), if retry => true,
            Some(end) = jobs.tasks.join_next(), if !jobs.tasks.is_empty() => {
                // Every job runs for the whole term. This one noticed the loss of leadership first, or has a
                // bug. Either way the term cannot continue.
                if let Err(error) = end {
                    tracing::error!(%error, "a task of the leader ended");
                }
                tokio::time::sleep(RETRY).await;
                true
            }
        };

        if let Some(term) = term {
            tracing::info!(term = number, "no longer the leader");
            supervisor.current.send_replace(None);
            supervisor.begun.send_replace(None);
            *supervisor.jobs.lock() = None;
            term.end();
        }

        jobs.tasks.shutdown().await;
        if !changed {
            return;
        }
    }
}

/// Waits until this master begins or ceases to lead. False: Raft has stopped.
async fn wait_for_change(leadership: &mut watch::Receiver<Leadership>, leading: bool, number: u64) -> bool {
    let changed = leadership.wait_for(|now| now.leading != leading || (leading && now.term != number)).await;
    changed.is_ok()
}

async fn build_and_prepare<T: Term>(supervisor: &Supervisor<T>, number: u64) -> LeaderResult<Arc<T>> {
    let term = T::begin(&supervisor.master, number).await?;
    supervisor.begun.send_replace(Some(Arc::clone(&term)));

    if let Err(error) = term.prepare().await {
        supervisor.begun.send_replace(None);
        term.end();
        return Err(error);
    }
    Ok(term)
}

async fn begin<T: Term>(supervisor: &Supervisor<T>, number: u64) -> Option<Arc<T>> {
    match build_and_prepare(supervisor, number).await {
        Ok(term) => Some(term),
        Err(LeaderError::NotLeading(NotLeading { leader })) => {
            tracing::info!(term = number, leader, "lost the leadership at once");
            None
        }
        Err(error) => {
            tracing::error!(term = number, %error, "cannot lead");
            None
        }
    }
}
