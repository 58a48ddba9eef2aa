//! Rival groups: finds masters that still serve, and stops a group of one that stands in their way.
//!
//! A master that was restored, or has created a new file system, may sit at the address of a member of a
//! group that still serves. The two refuse each other's Raft messages, but clients would reach either.

use crate::leader::context::MasterContext;
use crate::leader::state::LeaderState;
use crate::raft::Member;
use crate::state::{self, restored::Base};
use dfs_env::Env;
use dfs_proto::history;
use dfs_proto::limits::MESSAGE_MAX;
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::{MasterStatus, StatusReply, StatusRequest};
use dfs_transport::rpc::{self, Tuning};
use futures::future::join_all;
use prost::Message;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

const ANSWER_TIME: Duration = Duration::from_secs(3);
/// How long masters that run without a leader are given to elect one.
const ELECTION_TIME: Duration = Duration::from_secs(4);
const ASK_AGAIN: Duration = Duration::from_millis(200);

enum Answer {
    /// A majority has just confirmed this master as its leader.
    Leads(Box<StatusReply>),
    Follows(String),
    NoLeader,
}

/// The answer to `Status` of a leader that migrates. Its details name the group, so that a restore does not
/// take it for lost.
pub fn refusal_while_migrating(master: &MasterContext, step: String) -> Status {
    let describe = |member: Member| MasterStatus {
        id: member.id,
        address: member.address,
        leader: member.leader,
        ..MasterStatus::default()
    };
    let group = StatusReply {
        cluster_id: master.cluster_id.clone(),
        history: master.cluster().map(|row| history::of_hash_key(&row.hash_key)).unwrap_or_default(),
        masters: master.node.status().members.into_iter().map(describe).collect(),
        ..StatusReply::default()
    };
    Status::with_details(Code::Unavailable, step, group.encode_to_vec().into())
}

/// Asks with a call that every release answers. None: no master is there.
async fn ask(env: &Env, address: &str) -> Option<Answer> {
    let channel =
        timeout(ANSWER_TIME, rpc::connect_master(env, address, Tuning::default())).await.ok()?.ok()?;
    let mut client = AdminClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
    let status = match timeout(ANSWER_TIME, client.status(StatusRequest::default())).await {
        Ok(Ok(reply)) => reply.into_inner(),
        Ok(Err(refusal)) if !refusal.details().is_empty() => StatusReply::decode(refusal.details()).ok()?,
        Ok(Err(_)) | Err(_) => return Some(Answer::NoLeader),
    };

    Some(if status.leader.is_empty() {
        Answer::Leads(Box::new(status))
    } else {
        Answer::Follows(status.leader)
    })
}

/// The status of a leader that `is_wanted`, among these masters and the leaders that they name.
pub async fn find_leader(
    env: &Env,
    mut addresses: BTreeSet<String>,
    is_wanted: impl Fn(&StatusReply) -> bool,
) -> Option<StatusReply> {
    let deadline = Instant::now() + ELECTION_TIME;
    loop {
        let is_last_round = Instant::now() >= deadline;
        let answers = join_all(addresses.iter().map(|address| ask(env, address))).await;
        let mut is_undecided = false;
        for answer in answers.into_iter().flatten() {
            match answer {
                Answer::Leads(status) if is_wanted(&status) => return Some(*status),
                Answer::Leads(_) => continue,
                Answer::Follows(leader) => addresses.extend([leader]),
                Answer::NoLeader => {}
            }
            is_undecided = true;
        }

        if is_last_round || !is_undecided {
            return None;
        }
        sleep(ASK_AGAIN).await;
    }
}

/// Whether most of a group's chunk daemons follow it. One that rejects the leader's term sends no heartbeat.
fn has_its_daemons(status: &StatusReply) -> bool {
    let in_use = status.nodes.iter().filter(|node| !node.draining);
    let following = in_use.clone().filter(|node| node.max_level > 0 && node.total_bytes > 0);
    following.count() * 2 > in_use.count()
}

/// Ends the service of a group of one if a serving group counts this master as its member. Masters that
/// return after a restore has replaced them are no such group: the chunk daemons have left them.
///
/// If this master has stored data meanwhile, only the operator can choose between the two.
pub async fn give_way(leader: &LeaderState) {
    let node = &leader.master.node;
    let Some(address) = node.take_rival().filter(|_| node.status().members.len() == 1) else { return };
    let env = &leader.master.env;
    let answer = match ask(env, &address).await {
        Some(Answer::Follows(its_leader)) => ask(env, &its_leader).await,
        answer => answer,
    };
    let Some(Answer::Leads(rival)) = answer else { return };

    // The caller may have named this master itself as its leader.
    let is_other_group = rival.masters.len() > 1 && rival.masters.iter().any(|master| master.id == node.id);
    let is_same_history = rival.history == leader.history;
    if !is_other_group || (is_same_history && !has_its_daemons(&rival)) {
        return;
    }

    let has_no_data_of_its_own = if is_same_history {
        let first_chunk = node.restored_at_ms().map(|ms| Base::of_second(ms / 1000).lift(0));
        leader.master.cluster().is_ok_and(|row| Some(row.next_chunk) == first_chunk)
    } else {
        state::nodes(&*leader.kv()).is_ok_and(|nodes| nodes.is_empty())
    };
    if has_no_data_of_its_own {
        node.displace(address).await;
    } else {
        node.report_rival(&address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::NodeStatus;

    #[test]
    fn only_daemons_that_are_attached_and_send_heartbeats_count() {
        let has = |daemons: &[(u32, u64)]| {
            let node =
                |&(max_level, total_bytes)| NodeStatus { max_level, total_bytes, ..Default::default() };
            has_its_daemons(&StatusReply { nodes: daemons.iter().map(node).collect(), ..Default::default() })
        };
        assert!(has(&[(7, 9), (7, 9), (0, 0)]));
        assert!(!has(&[(7, 9), (7, 0), (0, 9)]));
        assert!(!has(&[]));
    }
}
