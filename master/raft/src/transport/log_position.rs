//! The log position query: asks another master for its vote and the end of its log, without changing either.
//!
//! The query is a vote request that every release answers and none acts on: the lowest vote, from a candidate
//! with the longest log. Raft rejects it and reports its own vote and last log id. A master of the first
//! release that is joining refuses it instead; later releases answer and set `joining`.

use super::network::Peer;
use crate::codec::{self, Body, VoteRequestRow, VotedRow};
use crate::replica::ReplicaState;
use crate::storage::files;
use crate::storage::raft_meta::{self, LogId, StoredMembership, Vote};
use crate::types::{Position, Raft};
use crate::voter::high_water_marks::Mark;
use openraft::CommittedLeaderId;
use openraft::error::Fatal;
use openraft::raft::VoteRequest;
use std::io;
use std::time::Duration;

/// Another master's answer to the query.
#[derive(Debug, Clone, Copy, Default)]
pub struct Report {
    pub position: Position,
    /// It may have forgotten votes and entries, so its position confirms nothing.
    pub joining: bool,
    /// What it recorded of the asking master's acknowledgements.
    pub mark: Option<Mark>,
}

fn longest_log() -> LogId {
    LogId::new(CommittedLeaderId::new(u64::MAX, u64::MAX), u64::MAX)
}

fn query() -> VoteRequestRow {
    VoteRequestRow { vote: Some((&Vote::default()).into()), last: Some((&longest_log()).into()), mark: None }
}

/// Whether a vote request is the query.
pub fn is_query(row: &VoteRequestRow) -> bool {
    *row == query()
}

/// This master's position and the newest membership in its log. The membership is read later, but under the
/// same vote.
///
/// # Errors
/// When Raft has stopped.
pub async fn own(raft: &Raft) -> Result<(Position, StoredMembership), Fatal<u64>> {
    loop {
        // openraft shows the id of its last entry only in the answer to a vote request.
        let answer = raft.vote(VoteRequest::new(Vote::default(), Some(longest_log()))).await;
        let answer = answer.map_err(|error| error.into_fatal().unwrap_or(Fatal::Stopped))?;
        let read = raft.with_raft_state(|state| {
            let members = state.membership_state.effective();
            (*state.vote_ref(), StoredMembership::new(*members.log_id(), members.membership().clone()))
        });
        let (vote, members) = read.await?;
        if vote == answer.vote {
            return Ok((Position { vote, last: answer.last_log_id }, members));
        }
    }
}

/// The answer to the query of master `from`.
///
/// # Errors
/// When Raft has stopped.
pub async fn answer(raft: &Raft, shared: &ReplicaState, from: u64) -> Result<VotedRow, Fatal<u64>> {
    // Read first: a position from before the end of joining must not be reported as a member's.
    // Nor one that the other masters have not checked yet.
    let joining = shared.rollback.is_in_first_round() || shared.joining.active();
    let (position, _) = own(raft).await?;
    Ok(VotedRow {
        vote: Some((&position.vote).into()),
        last: raft_meta::log_id_row(position.last.as_ref()),
        joining,
        mark: shared.marks.row(from),
        ..VotedRow::default()
    })
}

/// Sends the query.
///
/// # Errors
/// When the master does not answer within `bound`, or refuses ([`super::network::is_refusal`]).
pub async fn ask(peer: &Peer, bound: Duration) -> io::Result<Report> {
    match peer.call(Body::Vote(query()), bound).await? {
        Body::Voted(row) if !row.removed => Ok(Report {
            position: Position {
                vote: codec::vote(row.vote.as_ref())?,
                last: raft_meta::log_id(row.last.as_ref()),
            },
            joining: row.joining,
            mark: row.mark.as_ref().map(Into::into),
        }),
        _ => Err(files::invalid("an unexpected answer to a query for the vote")),
    }
}
