//! Group commit: one task packs the waiting commands into log entries, in fair order and up to a budget.
//!
//! Two entries are in flight at a time. While the first is synced and replicated, the second is ready to
//! follow without a pause, and new commands collect for the third. A deeper pipeline would only make the
//! entries smaller. Beside another identity, a busy session fills only one of the two.
//!
//! The task accepts every proposal at once, so that none waits behind another session's backlog. The window
//! of each session bounds the queue.

mod entry_budget;
pub mod fair_queue;
mod prefetch_queue;

use super::replica::ReplicaState;
use super::types::{Payload, Raft, TypeConfig};
use super::{Leadership, NotLeader};
use crate::commands::{self, Added, Command, ENTRY_WORK, Outcome, Packer, full_disk_refusal};
use crate::state::Kv;
use crate::storage::disk_reserve::SpaceLevel;
use dfs_env::Env;
use dfs_proto::limits;
use entry_budget::EntryBudget;
use fair_queue::{FairQueue, Flow};
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::error::ClientWriteError;
use openraft::raft::ClientWriteResult;
use prefetch_queue::PrefetchQueue;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

/// Entries in flight at a time.
const PIPELINE: usize = 2;
/// How long an entry may take to commit and apply before its callers get "outcome unknown". It is nearly as
/// long as the wait for system commands (`SYSTEM_WAIT` in `leader/context.rs`), because that result ends a
/// leader job, and with it the term and all its session state. A leader that has lost its majority notices
/// sooner, and so do its callers.
const COMMIT_TIME: Duration = Duration::from_secs(25);

/// A command and the channel for its outcome.
pub struct Proposal {
    pub flow: Flow,
    pub command: Box<Command>,
    pub answer: oneshot::Sender<Result<Outcome, NotLeader>>,
}

type Waiters = Vec<oneshot::Sender<Result<Outcome, NotLeader>>>;

/// An entry in flight.
struct Flight {
    /// The session that waits for its end.
    paused: Option<u64>,
    proposed_at: Duration,
    /// The state machine's total at that time.
    apply_time: Duration,
}

/// The group commit task.
pub struct Proposer {
    pub env: Env,
    pub raft: Raft,
    pub kv: Arc<dyn Kv>,
    pub leadership: watch::Receiver<Leadership>,
    pub proposals: mpsc::Receiver<Proposal>,
    pub shared: Arc<ReplicaState>,
    /// This master is the only one.
    pub sole_voter: Arc<AtomicBool>,
}

/// Which commands are refused for lack of disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Refuses {
    Nothing,
    /// Client mutations.
    Changes,
    Everything,
}

impl Proposer {
    /// Runs until all proposal senders are dropped.
    pub async fn run(mut self) {
        let mut waiting: FairQueue<Proposal> = FairQueue::new();
        let mut cold: PrefetchQueue<Proposal> = PrefetchQueue::new();
        let mut prefetches: FuturesUnordered<BoxFuture<'static, (Flow, usize)>> = FuturesUnordered::new();
        let mut arrived = Vec::new();
        let mut under_way: FuturesUnordered<BoxFuture<'static, Flight>> = FuturesUnordered::new();
        let mut packer = Packer::new();
        let mut budget = EntryBudget::new();
        let mut spaced_until: Option<Instant> = None;
        let mut queued_term = 0;
        loop {
            while let Some((flow, proposals)) = cold.start() {
                prefetches.push(self.prefetch(flow, &proposals));
            }

            tokio::select! {
                biased;
                changed = self.leadership.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                Some(flight) = under_way.next(), if !under_way.is_empty() => {
                    if let Some(session) = flight.paused {
                        let latency = self.env.clock.boot().saturating_sub(flight.proposed_at);
                        budget.resume(session, latency, self.apply_time().saturating_sub(flight.apply_time));
                    }
                }
                Some((flow, count)) = prefetches.next(), if !prefetches.is_empty() => {
                    for proposal in cold.finish(flow, count, self.shared.cold_reads.are_likely()) {
                        waiting.push(flow, proposal);
                    }
                }
                Some(()) = OptionFuture::from(spaced_until.map(sleep_until)) => spaced_until = None,
                count = self.proposals.recv_many(&mut arrived, limits::BATCH_COMMANDS_MAX) => {
                    if count == 0 {
                        return;
                    }
                }
            }

            // A term's first proposals can arrive before its notification, so every pass checks the term.
            let Leadership { leading, term, .. } = *self.leadership.borrow();
            if !leading || term != queued_term {
                // Dropping them tells their callers that the outcome is unknown.
                under_way.clear();
                prefetches.clear();
                cold = PrefetchQueue::new();
                waiting = FairQueue::new();
                budget = EntryBudget::new();
                queued_term = term;
            }

            if !leading {
                refuse(arrived.drain(..).map(|proposal| proposal.answer), &self.not_leader(false));
            }
            for proposal in arrived.drain(..) {
                self.admit(proposal, &mut cold, &mut waiting);
            }

            // Nothing is queued behind an entry beyond the budget: the next turn goes to whoever arrives
            // meanwhile.
            while under_way.len() < (if budget.total() > ENTRY_WORK { 1 } else { PIPELINE })
                && !waiting.is_empty()
                && spaced_until.is_none()
            {
                let refuses = self.refuses();
                if refuses == Refuses::Nothing {
                    // Commands that arrived meanwhile go into the same entry.
                    for _ in 0..self.proposals.len() {
                        let Ok(proposal) = self.proposals.try_recv() else { break };
                        self.admit(proposal, &mut cold, &mut waiting);
                    }
                } else if under_way.is_empty() {
                    self.refuse_for_disk_space(refuses, &mut waiting);
                } else {
                    // A waiting command may be a retry of one in flight, so it cannot be refused yet.
                    break;
                }

                if waiting.front().is_none_or(|next| budget.is_paused(next.flow)) {
                    break;
                }

                let proposed_at = self.env.clock.boot();
                budget.begin_entry(proposed_at);
                let interval = self.shared.retention.lock().entry_interval();
                spaced_until = interval.map(|interval| Instant::now() + interval);

                let packed =
                    self.shared.cold_reads.watch(|| self.pack(term, &mut waiting, &mut packer, &mut budget));
                match packed {
                    Ok(None) => {}
                    Ok(Some((batch, waiters))) => match self.raft.client_write_ff(batch).await {
                        Ok(result) => {
                            let metrics = self.raft.metrics();
                            let shared = Arc::clone(&self.shared);
                            let given_up = move || {
                                let last = metrics.borrow().last_log_index.unwrap_or(0);
                                shared.owed.fetch_max(last, Ordering::AcqRel);
                            };

                            // A majority that stores the entry has confirmed this leader since the proposal.
                            let shared = Arc::clone(&self.shared);
                            let applied = move || shared.leader_lease.renew(term, proposed_at);
                            let paused = budget.pause_filler();
                            let flight = Flight { paused, proposed_at, apply_time: self.apply_time() };
                            under_way.push(
                                deliver(result, waiters, applied, given_up).map(move |()| flight).boxed(),
                            );
                        }
                        Err(_) => refuse(waiters, &self.not_leader(false)),
                    },
                    Err(error) => {
                        tracing::error!(%error, "cannot read the cluster's row from the state store");
                        let refusal = self.not_leader(false);
                        refuse(waiting.take_all().into_iter().map(|proposal| proposal.answer), &refusal);
                    }
                }
            }
        }
    }

    fn admit(
        &self,
        proposal: Proposal,
        cold: &mut PrefetchQueue<Proposal>,
        waiting: &mut FairQueue<Proposal>,
    ) {
        if let Some(warm) = cold.push(proposal.flow, proposal, self.shared.cold_reads.are_likely()) {
            waiting.push(warm.flow, warm);
        }
    }

    /// Reads the rows of a flow's next commands. Returns the flow and their number.
    fn prefetch(&self, flow: Flow, proposals: &[&Proposal]) -> BoxFuture<'static, (Flow, usize)> {
        let batch: Vec<_> = proposals.iter().map(|proposal| Command::clone(&proposal.command)).collect();
        let cold_reads = Arc::clone(&self.shared.cold_reads);
        let kv = Arc::clone(&self.kv);
        let env = self.env.clone();

        Box::pin(async move {
            let count = batch.len();
            let clock = Arc::clone(&env.clock);
            let done = cold_reads.prefetch(&env, move || commands::prefetch(&*kv, &*clock, batch)).await;
            (flow, done.unwrap_or(count))
        })
    }

    fn apply_time(&self) -> Duration {
        *self.shared.apply_time.lock()
    }

    /// Which commands the disks have no space for.
    fn refuses(&self) -> Refuses {
        let crowded = self.shared.crowded.load(Ordering::Acquire);
        match self.shared.disk_reserve.look() {
            SpaceLevel::None => Refuses::Everything,
            _ if self.shared.is_store_overfull() => Refuses::Everything,
            // In a group of several, another master may have free space and take over soon.
            SpaceLevel::Short if crowded || self.sole_voter.load(Ordering::Acquire) => Refuses::Changes,
            SpaceLevel::Short | SpaceLevel::Plenty if crowded => Refuses::Changes,
            SpaceLevel::Short | SpaceLevel::Plenty => Refuses::Nothing,
        }
    }

    /// Refuses the commands that the disks have no space for. No entry may be in flight.
    fn refuse_for_disk_space(&self, refuses: Refuses, waiting: &mut FairQueue<Proposal>) {
        let everything = refuses == Refuses::Everything;
        let metrics = self.raft.metrics();
        let settled = {
            let now = metrics.borrow();
            now.last_applied.map(|id| id.index) >= now.last_log_index
        };
        if !settled {
            // An entry whose callers gave up may still be applied, so a retry of its commands must not get a
            // definite refusal.
            let refusal = self.not_leader(true);
            return refuse(waiting.take_all().into_iter().map(|proposal| proposal.answer), &refusal);
        }

        for proposal in waiting.take_all() {
            match full_disk_refusal(&*self.kv, &proposal.command, everything) {
                Some(refusal) => drop(proposal.answer.send(Ok(refusal))),
                None => waiting.push(proposal.flow, proposal),
            }
        }
    }

    fn not_leader(&self, unknown: bool) -> NotLeader {
        NotLeader { leader: self.leadership.borrow().leader.clone(), unknown }
    }

    /// Packs as many waiting commands as fit into an entry of `term`. None: all examined ones were refused.
    fn pack(
        &self,
        term: u64,
        waiting: &mut FairQueue<Proposal>,
        packer: &mut Packer,
        budget: &mut EntryBudget,
    ) -> io::Result<Option<(Payload, Waiters)>> {
        let leadership = self.leadership.borrow().clone();
        if !leadership.leading || leadership.term != term {
            let refusal = NotLeader { leader: leadership.leader, unknown: false };
            refuse(waiting.take_all().into_iter().map(|proposal| proposal.answer), &refusal);
            return Ok(None);
        }

        let first = waiting.front().map(|first| &*first.command);
        let mut batch = packer.begin(&*self.kv, term, &*self.env.clock, first)?;
        let mut waiters = Vec::new();
        while let Some(next) = waiting.front().filter(|next| !budget.is_paused(next.flow)) {
            let work = batch.estimate(&*self.kv, &mut next.command);
            if !budget.add(next.flow, work) {
                break;
            }

            let refusal = match batch.add(&mut next.command) {
                Added::Yes => None,
                Added::Refused(refusal) => Some(refusal),
                Added::NextEntry => break,
            };
            let Some(proposal) = waiting.pop(work) else { break };
            match refusal {
                Some(refusal) => drop(proposal.answer.send(Ok(refusal))),
                None => waiters.push(proposal.answer),
            }
        }

        Ok((!waiters.is_empty()).then(|| (Payload(batch.finish()), waiters)))
    }
}

fn refuse(
    waiters: impl IntoIterator<Item = oneshot::Sender<Result<Outcome, NotLeader>>>,
    refusal: &NotLeader,
) {
    for waiter in waiters {
        // A caller that went away needs no answer.
        drop(waiter.send(Err(refusal.clone())));
    }
}

/// Waits until an entry is applied and delivers its outcomes. Calls `applied` before that, or `given_up`
/// before it reports "outcome unknown".
async fn deliver(
    result: oneshot::Receiver<ClientWriteResult<TypeConfig>>,
    waiters: Waiters,
    applied: impl FnOnce(),
    given_up: impl FnOnce(),
) {
    match tokio::time::timeout(COMMIT_TIME, result).await {
        Ok(Ok(Ok(response))) => {
            applied();

            let answers = response.data.0;
            if answers.len() != waiters.len() {
                tracing::error!(
                    answers = answers.len(),
                    commands = waiters.len(),
                    "a batch did not return one response for each command"
                );
                return;
            }
            for (waiter, answer) in waiters.into_iter().zip(answers) {
                drop(waiter.send(Ok(answer)));
            }
        }
        // The entry was refused before it was proposed, or truncated from the log. Either way it is not
        // applied. Callers retry by operation id, so the cases need not be distinguished.
        Ok(Ok(Err(ClientWriteError::ForwardToLeader(forward)))) => {
            let leader = forward.leader_node.map(|node| node.addr);
            refuse(waiters, &NotLeader { leader, unknown: true });
        }
        Ok(Ok(Err(ClientWriteError::ChangeMembershipError(_))) | Err(_)) | Err(_) => {
            given_up();
            refuse(waiters, &NotLeader { leader: None, unknown: true });
        }
    }
}
