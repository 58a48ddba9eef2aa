//! Reconfiguration: adds and removes masters while the cluster serves.
//!
//! ```text
//!   add:     learner ──(nearly caught up, not joining)──► voter; the current leader promotes it
//!   remove:  voter ──► joint consensus ──► a configuration without it; a leader transfers leadership first
//! ```
//!
//! [`Group`] decides without I/O. [`Node`] probes the masters and has openraft carry out the step. Every step
//! is idempotent, so this leader or the next may repeat it.
//!
//! A removed master learns of its removal from any master that it asks for a vote, and stops campaigning. It
//! cannot lead, so it serves no client.

use super::relocation;
use crate::codec::ProbedRow;
use crate::node::Node;
use crate::storage::disk_reserve::{DiskFault, SpaceLevel};
use crate::storage::raft_meta::{LogId, Membership, StoredMembership};
use crate::transport::network;
use crate::{Member, RaftStatus};
use dfs_proto::limits;
use futures::future::join_all;
use openraft::error::{ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a leader with a full disk waits before it retries a failed leadership transfer.
const TRANSFER_RETRY_DELAY: Duration = Duration::from_secs(2);

/// How long the leader may need to learn that a responsive master is up to date.
const PROGRESS_WAIT: Duration = Duration::from_secs(3);

/// Why the group was not changed; one line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The change is not allowed, or not now.
    #[error("{0}")]
    Refused(String),
    /// This master is not the leader, or is transferring leadership. The caller should retry at the leader.
    #[error("{0}")]
    Elsewhere(String),
}

/// Why a change would be unsafe.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Refusal {
    #[error("{address}: the master there is too old to report its id: upgrade it")]
    TooOld { address: String },
    #[error("master {other} has the address {address}: remove it first")]
    AddressTaken { other: u64, address: String },
    #[error("there is a master {id} already, at {known}: give the new one another id")]
    IdTaken { id: u64, known: String },
    #[error("a group has at most {} masters: remove one first", limits::MASTERS_MAX)]
    GroupFull,
    #[error(
        "master {id} at {address} has been in a group already: \
         stop it, remove its data directory, start it again"
    )]
    NotEmpty { id: u64, address: String },
    #[error("the settings of master {of} say that master {id} is at {at}")]
    AddressDiffers { of: u64, id: u64, at: String },
    #[error("master {0} is the only one that votes")]
    LastVoter(u64),
    #[error(
        "without master {id} there is no majority: {up} of the other {of} answer and are up to date, {} must",
        of / 2 + 1
    )]
    NoMajority { id: u64, up: usize, of: usize },
}

impl From<Refusal> for ChangeError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal.to_string())
    }
}

/// Whether a membership that was committed after the candidate's last entry excludes the candidate.
pub fn was_removed(agreed: &StoredMembership, candidate: u64, last: Option<&LogId>) -> bool {
    agreed.log_id().as_ref() > last && agreed.membership().get_node(&candidate).is_none()
}

/// The masters as the leader sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Group {
    /// One configuration, or two while it changes.
    configs: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, String>,
}

/// The next step of a membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Leave joint consensus for the later of the two configurations.
    Finish(BTreeSet<u64>),
    AddLearner(u64, String),
    Promote(u64),
    RemoveVoter(u64),
    RemoveLearner(u64),
    SetAddress(u64, String),
}

fn has_majority(of: &BTreeSet<u64>, alive: &BTreeSet<u64>) -> bool {
    of.intersection(alive).count() > of.len() / 2
}

/// Whether a master has nearly caught up with a log that ends at `last`.
fn is_nearly_caught_up(member: &Member, last: u64) -> bool {
    member.matched > 0 && member.matched + limits::LEARNER_LAG_ENTRIES >= last
}

impl Group {
    fn of(membership: &Membership, address: impl Fn(u64, &str) -> String) -> Self {
        Self {
            configs: membership.get_joint_config().clone(),
            nodes: membership.nodes().map(|(id, node)| (*id, address(*id, &node.addr))).collect(),
        }
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.configs.iter().flatten().copied().collect()
    }

    /// The step that completes a change in progress, which must precede any other change.
    fn unfinished(&self) -> Option<Step> {
        match &self.configs[..] {
            [_, later] => Some(Step::Finish(later.clone())),
            _ => None,
        }
    }

    /// The step that adds the master at `address`. `None`: it is a member already.
    fn add(&self, address: &str, asked: &ProbedRow) -> Result<Option<Step>, Refusal> {
        let id = asked.id;
        if id == 0 {
            return Err(Refusal::TooOld { address: address.to_owned() });
        }
        if let Some((other, _)) = self.nodes.iter().find(|(other, known)| **other != id && *known == address)
        {
            return Err(Refusal::AddressTaken { other: *other, address: address.to_owned() });
        }

        match self.nodes.get(&id) {
            Some(known) if known == address => Ok(None),
            Some(known) => Err(Refusal::IdTaken { id, known: known.clone() }),
            None if self.nodes.len() >= limits::MASTERS_MAX => Err(Refusal::GroupFull),
            None if asked.initialized => Err(Refusal::NotEmpty { id, address: address.to_owned() }),
            None => Ok(Some(Step::AddLearner(id, address.to_owned()))),
        }
    }

    /// The step that removes a master. `alive` are the masters that respond, and `current` those of them that
    /// have nearly caught up: a lagging master cannot replace the removed one. `None`: it is not a member.
    fn remove(
        &self,
        id: u64,
        alive: &BTreeSet<u64>,
        current: &BTreeSet<u64>,
    ) -> Result<Option<Step>, Refusal> {
        if !self.nodes.contains_key(&id) {
            return Ok(None);
        }

        let voters = self.voters();
        if !voters.contains(&id) {
            return Ok(Some(Step::RemoveLearner(id)));
        }

        let left: BTreeSet<u64> = voters.iter().copied().filter(|voter| *voter != id).collect();
        if left.is_empty() {
            return Err(Refusal::LastVoter(id));
        }

        if !has_majority(&left, current) || !has_majority(&voters, alive) {
            let up = left.intersection(current).count();
            let of = left.len();
            return Err(Refusal::NoMajority { id, up, of });
        }
        Ok(Some(Step::RemoveVoter(id)))
    }

    /// A learner that can be promoted: it has nearly caught up with a log that ends at `last`.
    fn ready(&self, members: &[Member], last: u64) -> Option<u64> {
        let voters = self.voters();
        let mut learners = members.iter().filter(|member| !voters.contains(&member.id));
        learners.find(|member| is_nearly_caught_up(member, last)).map(|member| member.id)
    }
}

impl Node {
    fn group(&self) -> Group {
        let seen = self.raft.server_metrics().borrow().clone();
        Group::of(seen.membership_config.membership(), |id, known| self.network.address(id, known))
    }

    /// The address of a member.
    pub(crate) fn address_of(&self, id: u64) -> Option<String> {
        self.group().nodes.get(&id).cloned()
    }

    /// The addresses of the voters, as far as this master knows.
    #[must_use]
    pub fn voters(&self) -> Vec<String> {
        let group = self.group();
        group.voters().iter().filter_map(|id| group.nodes.get(id).cloned()).collect()
    }

    /// Asks a master for its status and for its configured address of master `about`. `id` 0 accepts any
    /// master at the address.
    pub(crate) async fn probe(&self, id: u64, address: &str, about: u64) -> io::Result<ProbedRow> {
        let bound = Duration::from_millis(limits::MASTER_PROBE_MS);
        network::probe(&self.network.peer_at(id, address), about, bound).await
    }

    /// Refuses a master for which another master has a different address configured. Two masters could
    /// otherwise act under one id, each reached by a part of the group.
    async fn check_settings(&self, id: u64, address: &str) -> Result<(), ChangeError> {
        let differs = |of: u64, at: &str| Refusal::AddressDiffers { of, id, at: at.to_owned() }.into();
        if let Some(own) = self.network.settings().get(&id).filter(|own| *own != address) {
            return Err(differs(self.id, own));
        }

        let group = self.group();
        let others = group.nodes.iter().filter(|(other, _)| **other != self.id && **other != id);
        let asked =
            join_all(others.map(|(other, at)| async move { (*other, self.probe(*other, at, id).await) }));
        for (other, answer) in asked.await {
            let row = answer.map_err(|error| {
                ChangeError::Refused(format!(
                    "cannot ask master {other} for its address of master {id}: {error}"
                ))
            })?;
            if !row.looks_at.is_empty() && row.looks_at != address {
                return Err(differs(other, &row.looks_at));
            }
        }
        Ok(())
    }

    fn check_leading(&self) -> Result<(), ChangeError> {
        if self.leadership().borrow().leading {
            return Ok(());
        }
        Err(ChangeError::Elsewhere("this master does not lead".to_owned()))
    }

    /// Adds the master at `address` as a learner, which is promoted when it has caught up. Returns its id and
    /// whether it votes.
    ///
    /// # Errors
    /// When it does not answer or cannot be taken in, or this master does not lead.
    pub async fn add_master(&self, address: &str) -> Result<(u64, bool), ChangeError> {
        let _guard = self.changing.lock().await;
        self.check_leading()?;
        self.finish_change().await?;

        let asked = self
            .probe(0, address, 0)
            .await
            .map_err(|error| ChangeError::Refused(format!("{address}: {error}")))?;
        if let Some(step) = self.group().add(address, &asked)? {
            self.check_settings(asked.id, address).await?;
            self.apply_step(step).await?;
        }
        Ok((asked.id, self.group().voters().contains(&asked.id)))
    }

    /// Removes a master from the group. False: it was not a member.
    ///
    /// # Errors
    /// When the others would be without a majority; when this master does not lead, or no more: it hands over
    /// before it is removed.
    pub async fn remove_master(&self, id: u64) -> Result<bool, ChangeError> {
        let guard = self.changing.lock().await;
        self.check_leading()?;
        self.finish_change().await?;

        let group = self.group();
        let until = Instant::now() + PROGRESS_WAIT;
        let step = loop {
            let (alive, current) = self.probe_members(&group).await;
            match group.remove(id, &alive, &current) {
                Ok(step) => break step,
                // A master has just started, or this leader was just elected. The followers' progress will be
                // known shortly.
                Err(_) if alive != current && Instant::now() < until => sleep(PROGRESS_WAIT / 50).await,
                Err(reason) => return Err(reason.into()),
            }
        };
        let Some(step) = step else { return Ok(false) };

        if id == self.id {
            drop(guard);
            return Err(self.hand_over_repeatedly(id).await);
        }

        self.apply_step(step).await?;
        Ok(true)
    }

    /// Retries the transfer: if the successor loses the election or dies, this master soon leads again.
    async fn hand_over_repeatedly(&self, id: u64) -> ChangeError {
        let mut reason = String::new();
        for _ in 0..limits::HAND_OVERS_MAX {
            reason = match self.hand_over(false).await {
                Ok(_) => return ChangeError::Elsewhere("this master has transferred leadership".to_owned()),
                Err(error) => error.to_string(),
            };
            tracing::info!(%reason, "the leadership transfer failed");

            let mut leadership = self.leadership();
            let bound = Duration::from_millis(limits::HAND_OVER_MS);
            let decided = leadership.wait_for(|now| now.leading || now.leader.is_some());
            if timeout(bound, decided).await.is_ok_and(|now| now.is_ok_and(|now| !now.leading)) {
                return ChangeError::Elsewhere("another master leads".to_owned());
            }
        }

        ChangeError::Refused(format!("master {id} leads and cannot transfer leadership: {reason}"))
    }

    /// Completes a change that an earlier leader began, records new addresses, and promotes learners that
    /// have caught up.
    ///
    /// # Errors
    /// When this master does not lead any more, or no majority agrees in time.
    pub async fn maintain_members(&self) -> Result<(), ChangeError> {
        self.record_move().await?;

        let group = self.group();
        if group.configs.len() == 1 && group.voters().len() == group.nodes.len() {
            return Ok(());
        }

        let _guard = self.changing.lock().await;
        self.check_leading()?;
        self.finish_change().await?;

        let RaftStatus { members, last_log, .. } = self.status();
        let group = self.group();
        let Some(id) = group.ready(&members, last_log) else { return Ok(()) };
        let Some(address) = group.nodes.get(&id) else { return Ok(()) };

        match self.probe(id, address, 0).await {
            Ok(row) if !row.joining => self.apply_step(Step::Promote(id)).await,
            // It may have caught up without noticing yet, or be down. Retry later.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    async fn record_move(&self) -> Result<(), ChangeError> {
        let Some((id, address)) = relocation::confirmed_move(&self.shared.env, &self.auth).await else {
            return Ok(());
        };
        let _guard = self.changing.lock().await;
        self.check_leading()?;
        self.finish_change().await?;

        // The step would add a master again that was removed meanwhile.
        if self.address_of(id).is_some() {
            self.apply_step(Step::SetAddress(id, address)).await?;
        }
        Ok(())
    }

    /// Keeps mutations accepted while a majority of the masters has free space, under a leader that has free
    /// space itself.
    pub async fn manage_disk_space(self: &Arc<Self>) {
        let group = self.group();
        let short = self.shared.disk_reserve.level() != SpaceLevel::Plenty;
        let voters = group.voters();
        let asked = group.nodes.iter().filter(|(id, _)| voters.contains(id) && **id != self.id);
        let answers = join_all(asked.clone().map(|(id, address)| self.probe(*id, address, 0))).await;
        let mut full = BTreeMap::new();
        for ((id, _), answer) in asked.zip(&answers) {
            if let Ok(ProbedRow { short: true, is_directory_removed, .. }) = answer {
                full.insert(*id, DiskFault::of(*is_directory_removed));
            }
        }
        if short {
            full.insert(self.id, DiskFault::of(self.shared.disk_reserve.is_directory_removed()));
        }

        let successor_has_space = answers.iter().flatten().any(|row| !row.short && !row.joining);
        let crowded = voters.len() - full.len() <= voters.len() / 2;
        *self.shared.disk_faults.lock() = full;

        self.shared.crowded.store(crowded || (short && !successor_has_space), Ordering::Release);
        if short && successor_has_space && !crowded {
            self.transfer_to_master_with_space();
        }
    }

    /// Transfers leadership in a separate task, because the caller is a leader job and is cancelled during
    /// the transfer.
    fn transfer_to_master_with_space(self: &Arc<Self>) {
        if self.yielding_leadership.swap(true, Ordering::AcqRel) {
            return;
        }
        let node = Arc::clone(self);
        tokio::spawn(async move {
            tracing::info!(
                "this master's disk takes no changes; transferring leadership to a master with free space"
            );
            if let Err(reason) = node.hand_over(false).await {
                tracing::warn!(
                    %reason,
                    "cannot transfer leadership, and this master's disk is full: free space on it"
                );
                // Each attempt stalls the clients.
                tokio::time::sleep(TRANSFER_RETRY_DELAY).await;
            }
            node.yielding_leadership.store(false, Ordering::Release);
        });
    }

    /// Whether this master's own disk has free space for mutations.
    pub fn has_disk_space(&self) -> bool {
        self.shared.disk_reserve.level() == SpaceLevel::Plenty
    }

    /// Whether mutations may soon be refused for lack of disk space.
    pub fn is_low_on_disk_space(&self) -> bool {
        /// More than the log grows while clients learn of it and finish what they have acknowledged.
        const MARGIN: u64 = 64 << 20;

        self.shared.disk_reserve.spare.load(Ordering::Relaxed) < MARGIN || !self.disk_faults().is_empty()
    }

    /// The voters whose disks took no mutations when this leader last asked.
    pub fn disk_faults(&self) -> BTreeMap<u64, DiskFault> {
        self.shared.disk_faults.lock().clone()
    }

    /// Discards the cached result of probing the other masters' free space.
    pub fn invalidate_space_probe(&self) {
        self.shared.crowded.store(false, Ordering::Release);
        self.shared.disk_faults.lock().clear();
    }

    /// The masters that respond now, may vote, and have nearly caught up.
    pub async fn current_masters(&self) -> BTreeSet<u64> {
        self.probe_members(&self.group()).await.1
    }

    /// The masters that respond, and those of them that have nearly caught up.
    async fn probe_members(&self, group: &Group) -> (BTreeSet<u64>, BTreeSet<u64>) {
        let asked = group.nodes.iter().filter(|(id, _)| **id != self.id).map(|(id, address)| async move {
            self.probe(*id, address, 0).await.ok().map(|row| (*id, row.joining))
        });
        let answers: Vec<(u64, bool)> = join_all(asked).await.into_iter().flatten().collect();
        let RaftStatus { members, last_log, .. } = self.status();
        let near =
            |id: u64| members.iter().any(|member| member.id == id && is_nearly_caught_up(member, last_log));
        let mut alive = BTreeSet::from([self.id]);
        let mut current = alive.clone();

        for (id, joining) in answers {
            alive.insert(id);
            if !joining && near(id) {
                current.insert(id);
            }
        }
        (alive, current)
    }

    async fn finish_change(&self) -> Result<(), ChangeError> {
        match self.group().unfinished() {
            Some(step) => self.apply_step(step).await,
            None => Ok(()),
        }
    }

    async fn apply_step(&self, step: Step) -> Result<(), ChangeError> {
        tracing::info!(?step, "changing the group of masters");
        let one = |id: u64| BTreeSet::from([id]);
        let (change, retain) = match step {
            Step::Finish(voters) => (ChangeMembers::ReplaceAllVoters(voters), false),
            Step::AddLearner(id, address) => {
                (ChangeMembers::AddNodes(BTreeMap::from([(id, BasicNode::new(address))])), true)
            }
            Step::SetAddress(id, address) => {
                (ChangeMembers::SetNodes(BTreeMap::from([(id, BasicNode::new(address))])), true)
            }
            Step::Promote(id) => (ChangeMembers::AddVoterIds(one(id)), true),
            Step::RemoveVoter(id) => (ChangeMembers::RemoveVoters(one(id)), false),
            Step::RemoveLearner(id) => (ChangeMembers::RemoveNodes(one(id)), true),
        };

        let bound = Duration::from_millis(limits::MASTER_CHANGE_MS);
        match timeout(bound, self.raft.change_membership(change, retain)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)) | RaftError::Fatal(_))) => {
                Err(ChangeError::Elsewhere("this master is no longer the leader".to_owned()))
            }
            Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error)))) => {
                Err(ChangeError::Refused(error.to_string()))
            }
            Err(_) => Err(ChangeError::Refused(format!(
                "no majority agreed within {bound:?}; the change completes once a majority is available"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    fn set(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    fn group(voters: &[u64], learners: &[u64]) -> Group {
        let nodes = voters.iter().chain(learners).map(|id| (*id, format!("m{id}:1"))).collect();
        Group { configs: vec![set(voters)], nodes }
    }

    fn asked(id: u64, initialized: bool) -> ProbedRow {
        ProbedRow { initialized, id, joining: true, ..ProbedRow::default() }
    }

    #[test]
    fn a_master_is_added_once_under_one_number_and_one_address_and_with_an_empty_disk() {
        let three = group(&[1, 2, 3], &[4]);
        let step = three.add("m5:1", &asked(5, false));
        assert_eq!(step, Ok(Some(Step::AddLearner(5, "m5:1".to_owned()))));
        assert_eq!(three.add("m4:1", &asked(4, true)), Ok(None), "again");
        assert_eq!(three.add("m2:1", &asked(2, true)), Ok(None));

        for (address, row, reason) in [
            ("n2:1", asked(2, false), "master 2 already, at m2:1"),
            ("m2:1", asked(6, false), "master 2 has the address"),
            ("m6:1", asked(6, true), "remove its data directory"),
            ("m6:1", asked(0, false), "too old"),
        ] {
            let error = three.add(address, &row).unwrap_err().to_string();
            assert!(error.contains(reason) && !error.contains('\n'), "{error}");
        }

        let seven = group(&[1, 2, 3, 4, 5, 6, 7], &[]);
        assert!(seven.add("m8:1", &asked(8, false)).unwrap_err().to_string().contains("at most 7 masters"));
    }

    #[test]
    fn nobody_is_removed_whom_a_majority_needs() {
        let three = group(&[1, 2, 3], &[4]);
        let remove = |of: &Group, id, alive: &[u64]| of.remove(id, &set(alive), &set(alive));
        assert_eq!(remove(&three, 3, &[1, 2]), Ok(Some(Step::RemoveVoter(3))), "the dead one");
        assert_eq!(remove(&three, 9, &[1, 2, 3]), Ok(None), "again");
        assert_eq!(remove(&three, 4, &[1, 2]), Ok(Some(Step::RemoveLearner(4))));
        let error = remove(&three, 2, &[1, 2]).unwrap_err().to_string();
        let text =
            "without master 2 there is no majority: 1 of the other 2 answer and are up to date, 2 must";
        assert_eq!(error, text);
        assert!(three.remove(2, &set(&[1, 2, 3]), &set(&[1, 2])).is_err(), "3 is far behind");
        assert!(remove(&group(&[1], &[2]), 1, &[1, 2]).unwrap_err().to_string().contains("the only one"));
        assert_eq!(remove(&group(&[1, 2], &[]), 2, &[1, 2]), Ok(Some(Step::RemoveVoter(2))));
        assert!(remove(&group(&[1, 2], &[]), 2, &[1]).is_err(), "it would have to agree");
    }

    #[test]
    fn a_learner_votes_when_it_lacks_little_and_a_change_is_finished_first() {
        let group = group(&[1, 2], &[3]);
        let member =
            |id, matched| Member { id, address: String::new(), leader: false, voter: id != 3, matched };
        let ready = |matched| group.ready(&[member(1, 5000), member(2, 0), member(3, matched)], 5000);
        assert_eq!((ready(0), ready(3999), ready(4000)), (None, None, Some(3)));
        let joint = Group { configs: vec![set(&[1, 2]), set(&[1])], ..group };
        assert_eq!(joint.unfinished(), Some(Step::Finish(set(&[1]))));
    }

    #[test]
    fn only_what_was_agreed_on_after_all_that_a_candidate_knows_removes_it() {
        let id = |index| LogId::new(CommittedLeaderId::new(1, 1), index);
        let membership = Membership::new(vec![set(&[1, 2])], set(&[1, 2]));
        let agreed = StoredMembership::new(Some(id(7)), membership);
        assert!(was_removed(&agreed, 3, Some(&id(6))) && was_removed(&agreed, 3, None));
        assert!(!was_removed(&agreed, 2, Some(&id(6))) && !was_removed(&agreed, 3, Some(&id(8))));
        assert!(!was_removed(&StoredMembership::default(), 3, None));
    }
}
