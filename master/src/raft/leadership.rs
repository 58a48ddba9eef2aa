//! Leadership tracking: watches openraft's metrics and publishes who leads, or why Raft has stopped.

use super::Leadership;
use super::node::STOP_TIME;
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
/// A leader that no majority has answered for so long stops saying that it leads: the others have long elected another.
const MAJORITY_LOST: Duration = Duration::from_secs(3);

/// The leadership that the rest of the master sees.
#[derive(Default)]
pub(crate) struct PublishedLeadership {
    pub leads: watch::Sender<Leadership>,
    /// This master is handing over: it does not say any more that it leads.
    leaving: AtomicBool,
}

impl PublishedLeadership {
    fn publish(&self, leadership: Leadership) {
        self.leads.send_if_modified(|known| {
            if leadership.leading && self.leaving.load(Ordering::Acquire) {
                return false;
            }
            let changed = *known != leadership;
            *known = leadership;
            changed
        });
    }

    /// From now on this master does not say that it leads.
    pub(crate) fn leave(&self) {
        self.leaving.store(true, Ordering::Release);
        let term = self.leads.borrow().term;
        self.publish(Leadership { leading: false, term, leader: None });
    }

    /// If it leads, it says so again.
    pub(crate) fn stay(&self) {
        self.leaving.store(false, Ordering::Release);
    }
}

/// Watches openraft: who leads, and whether it has stopped.
pub(super) struct LeadershipWatcher {
    pub id: u64,
    pub raft: Raft,
    pub network: Network,
    pub lead: Arc<PublishedLeadership>,
    pub fails: watch::Sender<Option<String>>,
    pub alone: Arc<AtomicBool>,
}

impl LeadershipWatcher {
    pub async fn run(self) {
        let mut metrics = self.raft.server_metrics();
        loop {
            let seen = metrics.borrow_and_update().clone();
            let membership = seen.membership_config.membership();
            // A learner may be a voter before this is heard of: whoever has one is not alone.
            let mut nodes = membership.nodes().map(|(id, _)| *id);
            self.alone.store(nodes.next() == Some(self.id) && nodes.next().is_none(), Ordering::Release);
            let leader = seen
                .current_leader
                .and_then(|id| membership.get_node(&id).map(|node| self.network.address(id, &node.addr)));
            let term = seen.vote.leader_id().term;
            let is_leader = seen.state == ServerState::Leader && seen.current_leader == Some(self.id);
            let leaving = self.lead.leaving.load(Ordering::Acquire);
            let leads = is_leader && !leaving;
            let leader = leader.filter(|_| !(is_leader && leaving));
            let known = self.lead.leads.borrow().clone();
            if leads && known.leading && known.term == term {
                // The membership has changed, or it is time to look after the majority.
                if self.majority_lost() {
                    tracing::warn!(term, "no majority of masters answers: this master no longer leads");
                    self.lead.publish(Leadership { leading: false, term, leader: None });
                }
            } else if leads {
                self.lead.publish(Leadership { leading: false, term, leader: None });
                match timeout(STOP_TIME, self.take_office()).await {
                    Ok(Ok(())) => {
                        tracing::info!(term, "this master leads");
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
            match timeout(MAJORITY_LOST / 4, metrics.changed()).await {
                Ok(Ok(())) | Err(_) => {}
                Ok(Err(_)) => break,
            }
        }
        self.lead.publish(Leadership::default());
        let running = self.raft.metrics().borrow().running_state.clone();
        let reason = match running {
            Err(Fatal::Stopped) => return,
            Err(error) => error.to_string().replace('\n', " "),
            Ok(()) => "Raft has ended unexpectedly".to_owned(),
        };
        tracing::error!(%reason, "fatal error; this master is stopping");
        self.fails.send_replace(Some(reason));
    }

    /// Answers when a majority has confirmed this leader, and everything that it or leaders before it may have acknowledged is applied:
    /// all of its log, as none of it can be lost any more. Confirmation alone does not say so of a leader that was started again and
    /// still leads in its old term: how much of that term is committed it knows only when the others have answered.
    async fn take_office(&self) -> Result<(), RaftError<u64, CheckIsLeaderError<u64, BasicNode>>> {
        let last = self.raft.metrics().borrow().last_log_index;
        self.raft.ensure_linearizable().await?;
        if self.raft.wait(None).applied_index_at_least(last, "all of the log").await.is_err() {
            // Raft has stopped: it says why.
            self.raft.ensure_linearizable().await?;
        }
        Ok(())
    }

    fn majority_lost(&self) -> bool {
        let silent = self.raft.metrics().borrow().millis_since_quorum_ack;
        !self.alone.load(Ordering::Acquire)
            && silent.is_some_and(|ms| Duration::from_millis(ms) > MAJORITY_LOST)
    }
}
