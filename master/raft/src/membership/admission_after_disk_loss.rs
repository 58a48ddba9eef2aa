//! Admission: a master that may have forgotten its votes and entries counts in no quorum until the others
//! confirm its leader.
//!
//! Before it lost its disk, the master may have voted for a newer leader than the one that reaches it now. It
//! is admitted when
//!
//! 1. in each configuration of its log's newest membership, the voters that did *not* confirm the leader,
//!    itself included, are no majority. A voter confirms if it is not joining and has no higher vote. Every
//!    quorum of the past then contains a voter that confirmed: 1 of 2, 2 of 3, 2 of 4, 3 of 5 voters;
//! 2. it has the leader's whole log as of a moment after its own start. That includes every entry that it
//!    once acknowledged and that can still be committed, and it makes the membership of (1) the current one.
//!
//! Both are checked only after an election's time has passed since the start, when no candidate counts a
//! forgotten vote any more.
//!
//! Until then it stores what the leader sends, because only the log names the other masters. It acknowledges
//! what cannot advance the commit index: checkpoints, committed entries and entries of earlier leaders. With
//! (1) alone it acknowledges the other entries too, without which a group of two would commit nothing. It
//! refuses empty appends, which may be read barriers.

use crate::replica::ReplicaState;
use crate::storage::raft_meta::{LogId, Membership, Vote};
use crate::transport::log_position::{self, Report};
use crate::transport::network::Network;
use crate::types::{Position, Raft};
use crate::voter::joining::{LOG_MISSING, NOT_ADMITTED};
use dfs_env::defect::{self, Defect};
use futures::future::join_all;
use openraft::error::Fatal;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SURVEY_EVERY: Duration = Duration::from_millis(100);
const SURVEY_TIME: Duration = Duration::from_secs(2);
/// How often a master that is not admitted logs what it waits for.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// The result of an append from a leader that Raft accepts.
#[derive(Debug, Clone, Copy)]
pub struct Accepted {
    pub leader: Vote,
    pub commit: Option<LogId>,
    pub had_entries: bool,
    /// Up to where the log matches the leader's; `Err`: it lacks the entry before the append.
    pub matched: Result<Option<LogId>, ()>,
}

/// Why a master that is not admitted must not answer this append; `None`: it may.
///
/// # Errors
/// When Raft has stopped.
pub async fn refusal(
    raft: &Raft,
    shared: &ReplicaState,
    append: Accepted,
) -> Result<Option<&'static str>, Fatal<u64>> {
    if defect::has(Defect::WipedMasterCounts) {
        return Ok(None);
    }
    Ok(match (append.had_entries, append.matched) {
        (false, Ok(_)) => Some(NOT_ADMITTED),
        (false, Err(())) => Some(LOG_MISSING),
        (true, Err(())) => None,
        (true, Ok(matched)) if commits_nothing(&append, matched) => None,
        (true, Ok(_)) => {
            let (_, members) = log_position::own(raft).await?;
            (!shared.joining.is_confirmed(&append.leader, members.log_id().as_ref())).then_some(NOT_ADMITTED)
        }
    })
}

/// A leader counts replicas only for its own entries.
fn commits_nothing(append: &Accepted, matched: Option<LogId>) -> bool {
    matched <= append.commit || matched.is_some_and(|id| id.leader_id < *append.leader.leader_id())
}

/// Whether every majority of every configuration contains one of `confirming`.
fn intersects_every_quorum(members: &Membership, confirming: &BTreeSet<u64>) -> bool {
    let configs = members.get_joint_config();
    !configs.is_empty()
        && configs.iter().all(|voters| voters.difference(confirming).count() <= voters.len() / 2)
}

fn confirming(leader: &Vote, reports: &BTreeMap<u64, Report>) -> BTreeSet<u64> {
    let confirms = |report: &Report| !report.joining && report.position.vote <= *leader;
    reports.iter().filter(|(_, report)| confirms(report)).map(|(id, _)| *id).collect()
}

/// The end of the leader's log, if it reports that it still leads.
fn leaders_log(leader: &Vote, reports: &BTreeMap<u64, Report>) -> Option<LogId> {
    let report = reports.get(&leader.leader_id().node_id).filter(|report| !report.joining)?;
    let Position { vote, last } = report.position;
    last.filter(|last| vote == *leader && last.leader_id == *leader.leader_id())
}

fn report_wait(last: Option<LogId>, members: &Membership, confirmed: &BTreeSet<u64>) {
    let voters = members.get_joint_config();
    let last_entry = last.map(|id| id.index);
    if voters.is_empty() || intersects_every_quorum(members, confirmed) {
        tracing::info!(last_entry, "this master counts in no quorum until it has received the leader's log");
    } else {
        tracing::warn!(
            ?voters,
            ?confirmed,
            "this master counts in no quorum until enough other masters confirm the leader: \
             start the masters that are down"
        );
    }
}

/// The task that surveys the other masters whenever this one is not admitted.
pub struct Admission {
    pub id: u64,
    pub raft: Raft,
    pub network: Network,
    pub shared: Arc<ReplicaState>,
    /// The longest time for which a candidate counts votes.
    pub election: Duration,
}

impl Admission {
    /// Runs until Raft stops.
    pub async fn run(self) {
        sleep(self.election).await;
        loop {
            self.shared.joining.until_not_admitted().await;
            if self.seek_admission().await.is_err() {
                return;
            }
        }
    }

    async fn seek_admission(&self) -> Result<(), Fatal<u64>> {
        let joining = &self.shared.joining;
        // Fixed for each leader, so that the goal does not advance while the leader appends entries.
        let mut goal: Option<LogId> = None;
        let mut warn_at = Instant::now() + WARN_EVERY;
        while !joining.is_admitted() {
            let (own, members) = log_position::own(&self.raft).await?;
            let leader = own.vote;
            let mut confirmed = BTreeSet::new();
            if leader.is_committed() {
                let reports = self.survey(members.membership()).await;
                confirmed = confirming(&leader, &reports);
                goal = goal
                    .filter(|goal| goal.leader_id == *leader.leader_id())
                    .or_else(|| leaders_log(&leader, &reports));

                if intersects_every_quorum(members.membership(), &confirmed) {
                    joining.confirm(leader, *members.log_id());
                    if goal.is_some() && own.last >= goal {
                        tracing::info!(
                            %leader,
                            ?confirmed,
                            "the other masters confirm the leader: this master counts in quorums from now on"
                        );
                        joining.admit();
                        break;
                    }
                }
            }

            // A master that waits to be added has no vote, and nothing to report.
            if Instant::now() >= warn_at && leader != Vote::default() {
                warn_at = Instant::now() + WARN_EVERY;
                report_wait(own.last, members.membership(), &confirmed);
            }
            sleep(SURVEY_EVERY).await;
        }

        Ok(())
    }

    async fn survey(&self, members: &Membership) -> BTreeMap<u64, Report> {
        let others = members.nodes().filter(|(id, _)| **id != self.id);
        let asked = others.map(|(id, node)| async move {
            Some((*id, log_position::ask(&self.network.peer(*id, &node.addr), SURVEY_TIME).await.ok()?))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    fn members(configs: &[&[u64]]) -> Membership {
        let configs: Vec<BTreeSet<u64>> = configs.iter().map(|ids| ids.iter().copied().collect()).collect();
        let nodes: BTreeSet<u64> = configs.iter().flatten().copied().collect();
        Membership::new(configs, nodes)
    }

    fn id(term: u64, node: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term, node), index)
    }

    #[test]
    fn the_confirming_voters_are_enough_exactly_when_no_majority_avoids_them() {
        for size in 1..=7_u64 {
            let voters: Vec<u64> = (0..size).collect();
            let set = |bits: u32| voters.iter().copied().filter(|id| bits >> id & 1 == 1).collect();
            for confirming in 0..1_u32 << size {
                let mut majorities =
                    (0..1_u32 << size).filter(|bits| u64::from(bits.count_ones()) > size / 2);
                let expected = majorities.all(|majority| majority & confirming != 0);
                assert_eq!(intersects_every_quorum(&members(&[&voters]), &set(confirming)), expected);
            }
        }
        assert!(!intersects_every_quorum(&Membership::default(), &BTreeSet::from([1])));
    }

    #[test]
    fn a_joint_membership_needs_both_configurations() {
        let joint = members(&[&[1, 2, 3], &[1, 2, 3, 4]]);
        assert!(intersects_every_quorum(&joint, &BTreeSet::from([1, 2])));
        // 2 and 3 may have elected a leader in the old configuration.
        assert!(!intersects_every_quorum(&joint, &BTreeSet::from([1, 4])));
    }

    #[test]
    fn a_joining_master_or_a_higher_vote_confirms_nothing() {
        let leader = Vote::new_committed(3, 1);
        let report = |vote, last, joining| Report { position: Position { vote, last }, joining, mark: None };
        let mut reports = BTreeMap::from([
            (1, report(leader, Some(id(3, 1, 9)), false)),
            (2, report(Vote::new(2, 2), None, false)),
            (3, report(leader, None, true)),
            (4, report(Vote::new(3, 4), None, false)),
        ]);
        assert_eq!(confirming(&leader, &reports), BTreeSet::from([1, 2]));
        assert_eq!(leaders_log(&leader, &reports), Some(id(3, 1, 9)));
        reports.insert(1, report(Vote::new(4, 2), Some(id(3, 1, 9)), false));
        assert_eq!(leaders_log(&leader, &reports), None);
    }

    #[test]
    fn only_the_leaders_own_uncommitted_entries_can_be_committed_by_an_acknowledgement() {
        let leader = Vote::new_committed(3, 1);
        let append = |commit| Accepted { leader, commit, had_entries: true, matched: Err(()) };
        assert!(commits_nothing(&append(Some(id(3, 1, 9))), Some(id(3, 1, 9))));
        assert!(commits_nothing(&append(None), Some(id(2, 2, 7))));
        assert!(!commits_nothing(&append(Some(id(3, 1, 9))), Some(id(3, 1, 10))));
        assert!(!commits_nothing(&append(None), Some(id(3, 1, 8))));
    }
}
