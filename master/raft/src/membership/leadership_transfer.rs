//! Leadership transfer: a leader that stops or is removed hands over, so the group need not wait for an
//! election timeout.
//!
//! openraft 0.9 has no call for this. A follower that simply stood for election would be refused, because
//! followers stay loyal to their last leader for at least one election timeout. So the leader ends that
//! loyalty first.
//!
//! ```text
//! leader A, term T                        follower B                     other followers
//!   waits until B lacks nothing
//!   says no more that it leads
//!   waits until B has all of its log
//!   Expect (T+1, B) ───────────────────────────────────────────────────► persist a vote for B, and no
//!   notes the vote of B itself: it is no leader any more                 longer follow A
//!   TakeOver ────────────────────────────► wants to lead, in term T+1 ─► vote as in any election
//! ```
//!
//! A follower that expects B has voted in term T+1, and checks B's log again when B asks for the vote. The
//! usual election rules decide the majority and who is eligible. If B dies meanwhile, an election follows
//! after the usual timeout.

use crate::codec::{Body, ExpectRow, TakeOverRow};
use crate::node::Node;
use crate::replica::ReplicaState;
use crate::storage::checkpoint::CheckpointData;
use crate::storage::raft_meta::{SnapshotMeta, Vote};
use crate::types::{self, Raft};
use crate::voter::candidacy::Bar;
use dfs_proto::limits;
use futures::future::join_all;
use openraft::Snapshot;
use openraft::error::Fatal;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long the log must stay unchanged before the proposals in flight count as appended.
const LOG_SETTLE_TIME: Duration = Duration::from_millis(20);
/// How long another master may take to respond to a transfer message.
const MESSAGE_TIMEOUT: Duration = Duration::from_millis(500);

/// Records the vote that a candidate is about to request, on behalf of the leader that is stepping down.
///
/// # Errors
/// When Raft has stopped.
pub async fn expect(raft: &Raft, vote: Vote) -> Result<(), Fatal<u64>> {
    // The vote is only requested, not won, so this makes no master the leader.
    let vote = Vote { committed: false, ..vote };
    // Only a checkpoint's vote is recorded even while there is a leader. An empty checkpoint is older than
    // the local state, so openraft does not install it.
    let nothing = Snapshot { meta: SnapshotMeta::default(), snapshot: Box::new(CheckpointData::empty()) };
    raft.install_full_snapshot(vote, nothing).await.map(drop)
}

/// Starts an election, if the request comes from the current leader.
///
/// # Errors
/// When it is not, or this master may not lead. `NotConnected` when Raft has stopped.
pub async fn take_over(raft: &Raft, shared: &ReplicaState, leader: &Vote) -> io::Result<()> {
    let known = raft.server_metrics().borrow().vote;
    if known != *leader || !leader.is_committed() {
        return Err(io::Error::other("the leadership transfer does not come from the known leader"));
    }
    if !shared.elections.may_take_over() {
        return Err(io::Error::other("this master may not lead at the moment"));
    }
    raft.trigger()
        .elect()
        .await
        .map_err(|error| io::Error::new(io::ErrorKind::NotConnected, error.to_string()))
}

/// Why leadership was not transferred.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error("the group of masters is being changed")]
    Reconfiguring,
    #[error("no other master that votes is up to date")]
    NoSuccessor,
    #[error("master {0} does not catch up")]
    Lagging(u64),
    #[error("this master is no longer the leader")]
    NotLeading,
    #[error("master {to} does not take over: {source}")]
    Declined { to: u64, source: io::Error },
    #[error("no other master leads yet")]
    NoLeaderYet,
    #[error("Raft has stopped")]
    Stopped,
    #[error(transparent)]
    Fatal(#[from] Box<Fatal<u64>>),
}

/// A guard that reports this master as the leader again, unless the transfer has succeeded.
struct ResumeLeading<'n> {
    node: &'n Node,
    is_armed: bool,
}

impl Drop for ResumeLeading<'_> {
    fn drop(&mut self) {
        if self.is_armed {
            self.node.lead.stay();
        }
    }
}

impl Node {
    /// Transfers leadership to the follower with the longest log, and returns the new leader's address once
    /// it leads. Returns `None` if this master is not the leader, or is the only voter. This master continues
    /// as a follower; with `for_good` it never stands for election again.
    ///
    /// # Errors
    /// It still leads, or it has stepped down and the next leader is not known yet.
    pub async fn hand_over(&self, for_good: bool) -> Result<Option<String>, TransferError> {
        let deadline = Instant::now() + Duration::from_millis(limits::HAND_OVER_MS);
        let guard = timeout_at(deadline, self.changing.lock()).await;
        let _guard = guard.map_err(|_| TransferError::Reconfiguring)?;
        if !self.leadership().borrow().leading || self.voters().len() == 1 {
            return Ok(None);
        }

        let (to, address) = self.successor().await.ok_or(TransferError::NoSuccessor)?;
        let mut metrics = self.raft.metrics();
        let reached = |upto: Option<u64>, metrics: &types::Metrics| {
            let matched = metrics.replication.as_ref().and_then(|of| of.get(&to).copied().flatten());
            matched.map(|id| id.index) >= upto
        };
        let late = || TransferError::Lagging(to);
        let first = metrics.borrow().last_log_index;
        let caught_up = metrics.wait_for(|now| reached(first, now));
        timeout_at(deadline, caught_up).await.map_err(|_| late())?.map_err(|_| TransferError::Stopped)?;
        self.lead.leave();

        let mut stay = ResumeLeading { node: self, is_armed: true };
        // Earlier proposals are replicated first; their callers retry and get the outcome from the next
        // leader. An entry appended after this check would be missing on the successor and cost it votes.
        let mut last = None;
        loop {
            let all = metrics.wait_for(|now| {
                reached(now.last_log_index, now) && now.last_applied.map(|id| id.index) >= now.last_log_index
            });
            let now = timeout_at(deadline, all).await.map_err(|_| late())?;
            let now = now.map_err(|_| TransferError::Stopped)?.last_log_index;
            if last.replace(now) == Some(now) {
                break;
            }
            tokio::time::sleep(LOG_SETTLE_TIME).await;
        }

        if for_good {
            stay.is_armed = false;
            self.shared.elections.bar(Bar::Transferring);
        }
        self.step_down_for(to, &address).await?;
        drop(stay);

        let leads = metrics.wait_for(|now| now.current_leader.is_some_and(|leader| leader != self.id));
        let now = timeout_at(deadline, leads).await.map_err(|_| TransferError::NoLeaderYet)?;
        let leader = now.map_err(|_| TransferError::Stopped)?.current_leader;
        tracing::info!(?leader, "handed over");
        Ok(leader.and_then(|leader| self.address_of(leader)))
    }

    /// The voter with the longest log among those that respond and may lead.
    async fn successor(&self) -> Option<(u64, String)> {
        let status = self.status();
        let others = status.members.iter().filter(|member| member.voter && member.id != self.id);
        let asked = join_all(others.map(|member| async move {
            let answer = self.probe(member.id, &member.address, 0).await.ok()?;
            (!answer.joining && !answer.short).then_some(member)
        }));
        let best = asked.await.into_iter().flatten().max_by_key(|member| member.matched)?;
        Some((best.id, best.address.clone()))
    }

    async fn step_down_for(&self, to: u64, address: &str) -> Result<(), TransferError> {
        let seen = self.raft.server_metrics().borrow().clone();
        if seen.vote.leader_id().node_id != self.id || !seen.vote.is_committed() {
            return Err(TransferError::NotLeading);
        }

        self.shared.leader_lease.revoke(seen.vote.leader_id().term);
        let next = Vote::new(seen.vote.leader_id().term + 1, to);
        let membership = seen.membership_config.membership();
        let voters: Vec<u64> =
            membership.voter_ids().filter(|voter| *voter != self.id && *voter != to).collect();
        let notifications = voters.into_iter().filter_map(|voter| {
            let address = &membership.get_node(&voter)?.addr;
            let body = Body::Expect(ExpectRow { vote: Some((&next).into()) });
            Some(async move { (voter, self.network.peer(voter, address).call(body, MESSAGE_TIMEOUT).await) })
        });

        for (voter, reply) in join_all(notifications).await {
            if let Err(error) = reply {
                tracing::info!(voter, %error, "cannot notify a master of the leadership transfer");
            }
        }

        let body = Body::TakeOver(TakeOverRow { vote: Some((&seen.vote).into()) });
        // This master's vote counts too, and may be needed.
        expect(&self.raft, next).await.map_err(Box::new)?;

        let taken = self.network.peer(to, address).call(body, MESSAGE_TIMEOUT).await;
        taken.map(drop).map_err(|error| TransferError::Declined { to, source: error })
    }
}
