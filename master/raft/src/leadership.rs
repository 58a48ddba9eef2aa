//! Leadership tracking: watches openraft's metrics and publishes who leads, or why Raft has stopped.

use super::Leadership;
use super::node::STOP_TIME;
use super::replica::ReplicaState;
use super::transport::network::Network;
use super::types::Raft;
use openraft::error::{CheckIsLeaderError, Fatal, RaftError};
use openraft::{BasicNode, ServerState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Between two attempts to confirm a new leader or to reach the other masters of a new cluster.
const RETRY: Duration = Duration::from_millis(50);
/// A leader stops reporting leadership when no majority has responded for this long, or for four election
/// timeouts if that is longer. The others have elected another by then.
const MAJORITY_LOST: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(750);

/// The leadership that the rest of the master sees.
#[derive(Default)]
pub(crate) struct PublishedLeadership {
    pub leads: watch::Sender<Leadership>,
    /// This master is transferring leadership, and no longer reports itself as the leader.
    transferring: AtomicBool,
    /// Another group's leader is reported, for good (`membership/displacement.rs`).
    displaced: AtomicBool,
}

impl PublishedLeadership {
    fn publish(&self, leadership: Leadership) {
        self.leads.send_if_modified(|known| {
            let is_leaving = leadership.leading && self.transferring.load(Ordering::Acquire);
            if is_leaving || self.displaced.load(Ordering::Acquire) {
                return false;
            }
            let changed = *known != leadership;
            *known = leadership;
            changed
        });
    }

    /// Stops reporting this master as the leader.
    pub(crate) fn leave(&self) {
        self.transferring.store(true, Ordering::Release);
        let term = self.leads.borrow().term;
        self.publish(Leadership { leading: false, term, leader: None });
    }

    /// Reports the master at `leader` from now on, whatever Raft does.
    pub(crate) fn redirect_to(&self, leader: String) {
        self.displaced.store(true, Ordering::Release);
        self.leads.send_replace(Leadership { leading: false, term: 0, leader: Some(leader) });
    }

    /// Allows this master to be reported as the leader again.
    pub(crate) fn stay(&self) {
        self.transferring.store(false, Ordering::Release);
    }
}

/// Watches openraft: who leads, and whether it has stopped.
pub(super) struct LeadershipWatcher {
    pub id: u64,
    pub raft: Raft,
    pub network: Network,
    pub shared: Arc<ReplicaState>,
    pub lead: Arc<PublishedLeadership>,
    pub fails: watch::Sender<Option<String>>,
    pub sole_voter: Arc<AtomicBool>,
}

impl LeadershipWatcher {
    pub async fn run(self) {
        let mut metrics = self.raft.server_metrics();
        let mut reports = self.raft.metrics();
        // It is counted in checks, so that a pause of the whole process adds only one.
        let mut stalled_for = Duration::ZERO;
        loop {
            let seen = metrics.borrow_and_update().clone();
            let membership = seen.membership_config.membership();
            // A learner may become a voter before this task notices, so a master with a learner is not the
            // sole voter.
            let mut nodes = membership.nodes().map(|(id, _)| *id);
            self.sole_voter.store(nodes.next() == Some(self.id) && nodes.next().is_none(), Ordering::Release);

            let leader = seen
                .current_leader
                .and_then(|id| membership.get_node(&id).map(|node| self.network.address(id, &node.addr)));
            let term = seen.vote.leader_id().term;
            let is_leader = seen.state == ServerState::Leader && seen.current_leader == Some(self.id);
            let transferring = self.lead.transferring.load(Ordering::Acquire);
            let leads = is_leader && !transferring && !self.lead.displaced.load(Ordering::Acquire);
            let leader = leader.filter(|_| !(is_leader && transferring));
            let known = self.lead.leads.borrow().clone();

            if leads && known.leading && known.term == term {
                // The membership has changed, or the periodic majority check is due.
                if self.majority_lost(stalled_for) {
                    tracing::warn!(term, "no majority of masters answers: this master no longer leads");
                    self.lead.publish(Leadership { leading: false, term, leader: None });
                }
            } else if leads {
                self.lead.publish(Leadership { leading: false, term, leader: None });
                match timeout(STOP_TIME, self.take_office()).await {
                    Ok(Ok(())) => {
                        tracing::info!(term, "this master leads");
                        stalled_for = Duration::ZERO;
                        self.lead.publish(Leadership { leading: true, term, leader });
                    }
                    Ok(Err(RaftError::Fatal(_))) => {}
                    Ok(Err(RaftError::APIError(_))) | Err(_) => {
                        tokio::select! {
                            () = sleep(RETRY) => continue,
                            changed = metrics.changed() => if changed.is_ok() { continue },
                        }
                    }
                }
            } else {
                if known.leading {
                    tracing::info!(term, ?leader, "this master no longer leads");
                }
                self.lead.publish(Leadership { leading: false, term, leader });
            }

            reports.mark_unchanged();
            match timeout(CHECK_INTERVAL, metrics.changed()).await {
                Err(_) if matches!(reports.has_changed(), Ok(false)) => stalled_for += CHECK_INTERVAL,
                Ok(Ok(())) | Err(_) => stalled_for = Duration::ZERO,
                Ok(Err(_)) => break,
            }
        }

        self.lead.publish(Leadership::default());
        let running = self.raft.metrics().borrow().running_state.clone();
        let reason = match running {
            Err(Fatal::Stopped) => return,
            Err(error) => self.shared.machine_failure.get().cloned().unwrap_or_else(|| error.to_string()),
            Ok(()) => "Raft has ended unexpectedly".to_owned(),
        };
        let reason = reason.replace('\n', " ");
        tracing::error!(%reason, "fatal error; this master is stopping");
        self.fails.send_replace(Some(reason));
    }

    /// Waits until a majority has confirmed this leader and its whole log is applied. None of that log can be
    /// lost any more, and it includes everything that this or an earlier leader may have acknowledged.
    /// Confirmation alone is not enough for a leader that restarted in its old term: it learns that term's
    /// commit index only from the followers' responses.
    async fn take_office(&self) -> Result<(), RaftError<u64, CheckIsLeaderError<u64, BasicNode>>> {
        self.raft.ensure_linearizable().await?;

        // A report from before a stall lacks the entries that waited in it. Any request brings a new one.
        let mut reports = self.raft.metrics();
        reports.mark_unchanged();
        self.raft.external_request(|_| ());
        let _may_have_stopped = reports.changed().await;

        let last = reports.borrow().last_log_index;
        if self.raft.wait(None).applied_index_at_least(last, "all of the log").await.is_err() {
            // Raft has stopped; this call returns the cause.
            self.raft.ensure_linearizable().await?;
        }
        Ok(())
    }

    /// `stalled_for`: the age of openraft's report. While it waits for a log write, it neither reports nor sends
    /// heartbeats.
    fn majority_lost(&self, stalled_for: Duration) -> bool {
        let silent = self.raft.metrics().borrow().millis_since_quorum_ack;
        let limit = MAJORITY_LOST.max(4 * Duration::from_millis(self.raft.config().election_timeout_min));
        !self.sole_voter.load(Ordering::Acquire)
            && silent.is_some_and(|ms| Duration::from_millis(ms) + stalled_for > limit)
    }
}
