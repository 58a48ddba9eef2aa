//! Rollback detection: finds out from the other masters that this one was started on an older copy of its
//! data directory.
//!
//! Such a master has forgotten votes and entries, like one with an empty disk, and is treated the same way
//! (`admission_after_disk_loss.rs`). The evidence is one of:
//!
//! * another master's high-water mark of this one (`voter/high_water_marks.rs`) is beyond what the directory
//!   held at the start;
//! * another master has a vote or an entry of this one as a leader that the directory lacks;
//! * a leader's heartbeat follows an entry that the log lacks. A heartbeat names only what the follower has
//!   acknowledged.
//!
//! At its start a master queries all others, and takes part when they have answered or [`FIRST_ROUND`] has
//! passed. It sends no append or vote request to a master before that one has answered: a former leader would
//! resume its term, and give new entries the ids of those it has forgotten. A rollback that only stopped
//! masters know of may stay undetected: this master can overwrite the evidence before one of them starts.

use super::leadership_transfer;
use crate::replica::ReplicaState;
use crate::storage::raft_meta::{LogId, Vote};
use crate::transport::log_position;
use crate::transport::network::{Network, is_refusal};
use crate::types::{Position, Raft};
use crate::voter::candidacy::Bar;
use crate::voter::high_water_marks::Mark;
use dfs_env::defect::{self, Defect};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How long a starting master waits for masters that neither answer nor refuse the connection.
const FIRST_ROUND: Duration = Duration::from_millis(500);
/// How much longer it starts no election if a leader may be there. A distant leader needs some round trips to
/// connect, and an election would unseat it.
const LEADER_CONNECTS: Duration = Duration::from_millis(1500);
const ASK_TIME: Duration = Duration::from_secs(3);
const ASK_AGAIN: Duration = Duration::from_millis(50);

fn beyond_start(start: &Position, mark: &Mark) -> Option<String> {
    if mark.leader.leader_id() > start.vote.leader_id() {
        return Some(format!("it had accepted the leader of term {}", mark.leader.leader_id().term));
    }
    let lost = mark.committed.filter(|committed| Some(*committed) > start.last)?;
    Some(format!("it had acknowledged entry {}", lost.index))
}

/// A leader's vote and entries are durable before it sends them, and it truncates nothing while it keeps that
/// vote. Entries of the term that it led before its start count too, although it may have stepped down since.
fn led_further(id: u64, start: &Position, own: &Position, other: &Position) -> Option<String> {
    let ours = own.vote.leader_id();
    let theirs = other.vote.leader_id();
    let follows_this_master = other.vote.is_committed() && theirs.node_id == id;
    if follows_this_master && theirs > ours {
        return Some(format!("it had led in term {}", theirs.term));
    }
    let untruncated = |last: &LogId| last.leader_id >= *ours || last.leader_id == *start.vote.leader_id();
    let written = other.last.filter(|last| last.leader_id.node_id == id && untruncated(last))?;
    (Some(written) > own.last.max(start.last))
        .then(|| format!("it had written entry {} as the leader", written.index))
}

/// Compares the first mark that master `from` sends with the position at the start.
///
/// # Errors
/// See [`detected`].
pub async fn compare(
    raft: &Raft,
    shared: &Arc<ReplicaState>,
    id: u64,
    from: u64,
    mark: Option<Mark>,
) -> io::Result<()> {
    let start = {
        let mut checks = shared.rollback.checks();
        checks.start.filter(|_| checks.compared.insert(from))
    };
    match start.zip(mark).and_then(|(start, mark)| beyond_start(&start, &mark)) {
        Some(evidence) => detected(raft, shared, id, from, &evidence).await,
        None => Ok(()),
    }
}

/// Makes master `id`, this one, a joining master.
///
/// # Errors
/// When that cannot be recorded durably, or Raft has stopped. The master is joining until it stops in any
/// case.
pub async fn detected(
    raft: &Raft,
    shared: &Arc<ReplicaState>,
    id: u64,
    witness: u64,
    evidence: &str,
) -> io::Result<()> {
    if defect::has(Defect::RollbackUnnoticed) || !shared.joining.begin_again() {
        return Ok(());
    }
    tracing::error!(
        witness,
        evidence,
        "the data directory is older than what this master has acknowledged (an old copy, or a disk that \
         lost synced writes): the master counts in no quorum until it has caught up with the others"
    );
    shared.elections.bar(Bar::Joining);
    // In a task, because the request that brought the evidence may be cancelled, and no master is compared
    // twice.
    tokio::spawn(record(raft.clone(), Arc::clone(shared), id)).await.map_err(io::Error::other)?
}

async fn record(raft: Raft, shared: Arc<ReplicaState>, id: u64) -> io::Result<()> {
    let transition = shared.joining.transition.lock().await;
    // A concurrent `end_joining` may have made the master a member meanwhile.
    shared.joining.begin_again();
    shared.elections.bar(Bar::Joining);
    shared.rollback.checks().start = None;
    let replica = Arc::clone(&shared);
    let saved = shared.env.blocking(move || replica.joining.save()).await;
    drop(transition);
    step_down(&raft, id).await?;
    saved
}

/// Ends this master's leadership or candidacy, with the smallest vote above its own.
///
/// # Errors
/// When Raft has stopped.
pub async fn step_down(raft: &Raft, id: u64) -> io::Result<()> {
    let (own, _) = log_position::own(raft).await.map_err(io::Error::other)?;
    let leader = own.vote.leader_id();
    if leader.node_id == id {
        let above = id.checked_add(1).map_or(Vote::new(leader.term + 1, 0), |id| Vote::new(leader.term, id));
        leadership_transfer::expect(raft, above).await.map_err(io::Error::other)?;
    }
    Ok(())
}

/// The task that queries each other master once.
pub struct Detector {
    pub id: u64,
    pub raft: Raft,
    pub network: Network,
    pub shared: Arc<ReplicaState>,
}

impl Detector {
    /// Runs until Raft stops.
    pub async fn run(self) {
        let first = self.unanswered().await.unwrap_or_default();
        let may_lead = join_all(first.iter().map(|(id, address)| self.ask(*id, address, FIRST_ROUND))).await;
        self.end_unchecked_term().await;
        self.shared.rollback.in_first_round.send_replace(false);
        let allow_elections = async {
            if may_lead.contains(&true) {
                sleep(LEADER_CONNECTS).await;
            }
            self.shared.elections.lift(Bar::Starting);
        };
        futures::future::join(allow_elections, self.ask_until_answered()).await;
    }

    /// A former leader resumes its term only if every voter has checked its directory: a silent one may have
    /// entries that this master has forgotten, and new entries must not get their ids. Of two voters,
    /// `RollbackCheck::may_send` waits for the other anyway.
    async fn end_unchecked_term(&self) {
        let Ok((own, members)) = log_position::own(&self.raft).await else { return };
        let others: Vec<u64> = members.voter_ids().filter(|id| *id != self.id).collect();
        let is_checked = others.len() < 2 || others.iter().all(|id| self.shared.rollback.is_checked_by(*id));
        if own.vote.is_committed() && !is_checked {
            // It fails only when Raft has stopped.
            drop(step_down(&self.raft, self.id).await);
        }
    }

    async fn ask_until_answered(&self) {
        let mut changes = self.raft.server_metrics();
        let mut asking = BTreeSet::new();
        let mut attempts = FuturesUnordered::new();
        while let Some(unanswered) = self.unanswered().await {
            for (id, address) in unanswered.into_iter().filter(|(id, _)| asking.insert(*id)) {
                attempts.push(async move {
                    self.ask(id, &address, ASK_TIME).await;
                    sleep(ASK_AGAIN).await;
                    id
                });
            }

            tokio::select! {
                biased;
                Some(id) = attempts.next() => drop(asking.remove(&id)),
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    }

    /// The other masters that have not answered; `None`: Raft has stopped.
    async fn unanswered(&self) -> Option<Vec<(u64, String)>> {
        let (_, members) = log_position::own(&self.raft).await.ok()?;
        let open = |id: u64| id != self.id && !self.shared.rollback.is_checked_by(id);
        Some(
            members.nodes().filter(|(id, _)| open(**id)).map(|(id, node)| (*id, node.addr.clone())).collect(),
        )
    }

    /// Queries a master. Returns whether it may be the leader: it says so, or its answer is late.
    async fn ask(&self, other: u64, address: &str, bound: Duration) -> bool {
        let leads = match log_position::ask(&self.network.peer(other, address), bound).await {
            Ok(report) => {
                let Ok((own, _)) = log_position::own(&self.raft).await else { return false };
                let start = self.shared.rollback.checks().start.unwrap_or(own);
                let checked = match led_further(self.id, &start, &own, &report.position) {
                    Some(evidence) => detected(&self.raft, &self.shared, self.id, other, &evidence).await,
                    None => compare(&self.raft, &self.shared, self.id, other, report.mark).await,
                };
                if let Err(error) = checked {
                    tracing::error!(%error, "cannot record that this master is joining");
                }
                report.position.vote.is_committed() && report.position.vote.leader_id().node_id == other
            }
            // A master of the first release that is joining or has a full disk.
            Err(error) if is_refusal(&error) => false,
            Err(error) => return error.kind() == io::ErrorKind::TimedOut,
        };

        self.shared.rollback.checks().answered.insert(other);
        leads
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    fn id(term: u64, node: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term, node), index)
    }

    #[test]
    fn a_mark_beyond_the_start_is_evidence() {
        let start = Position { vote: Vote::new(3, 1), last: Some(id(3, 1, 9)) };
        let found = |term, committed| {
            beyond_start(&start, &Mark { leader: Vote::new_committed(term, 1), committed: Some(committed) })
        };
        assert_eq!(found(3, id(3, 1, 9)), None);
        assert_eq!(found(3, id(3, 1, 10)).unwrap(), "it had acknowledged entry 10");
        assert_eq!(found(4, id(3, 1, 9)).unwrap(), "it had accepted the leader of term 4");
    }

    #[test]
    fn only_a_forgotten_leadership_or_entry_of_its_own_is_evidence() {
        let leader = Vote::new_committed(3, 1);
        let found = |own_vote, vote, last| {
            let own = Position { vote: own_vote, last: Some(id(3, 1, 9)) };
            led_further(1, &own, &own, &Position { vote, last: Some(last) })
        };
        assert_eq!(found(leader, leader, id(3, 1, 9)), None);
        assert_eq!(found(leader, leader, id(3, 1, 10)).unwrap(), "it had written entry 10 as the leader");
        assert_eq!(found(leader, Vote::new_committed(5, 1), id(3, 1, 9)).unwrap(), "it had led in term 5");
        assert_eq!(found(leader, Vote::new_committed(5, 2), id(5, 2, 20)), None, "it was merely down");
        assert_eq!(found(leader, Vote::new(4, 1), id(3, 1, 9)), None, "a hand-over to it was announced");
        assert_eq!(found(Vote::new_committed(4, 2), leader, id(3, 1, 10)), None, "a later leader truncated");
    }

    #[test]
    fn a_forgotten_entry_is_evidence_after_the_master_has_stepped_down() {
        let start = Position { vote: Vote::new_committed(3, 1), last: Some(id(3, 1, 9)) };
        let own = Position { vote: Vote::new(3, 2), ..start };
        let other = |last| Position { last: Some(last), ..start };
        assert!(led_further(1, &start, &own, &other(id(3, 1, 10))).is_some());
        let truncated = Position { last: Some(id(3, 1, 8)), ..own };
        assert_eq!(led_further(1, &start, &truncated, &other(id(3, 1, 9))), None);
        let deposed = Position { vote: Vote::new_committed(8, 3), ..start };
        assert_eq!(led_further(1, &start, &deposed, &other(id(5, 1, 10))), None, "written after the start");
    }
}
