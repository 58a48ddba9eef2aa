//! Message dispatch: handles one authenticated message from another master.

use super::apply_batching::defers_commit;
use super::backpressure::{self, Run};
use super::checkpoint_receiver;
use crate::codec::{self, AppendRow, Body, VoteRequestRow};
use crate::membership::admission_after_disk_loss::{self, Accepted};
use crate::membership::reachability;
use crate::membership::{bootstrap, leadership_transfer, reconfigure, rollback};
use crate::replica::ReplicaState;
use crate::storage::disk_reserve::SpaceLevel;
use crate::storage::files;
use crate::storage::raft_meta::{self, LogId};
use crate::transport::auth::Auth;
use crate::transport::network::unreachable;
use crate::transport::{checkpoint_sender, log_position};
use crate::types::{Raft, TypeConfig};
use crate::voter::candidacy::Bar;
use crate::voter::high_water_marks::Mark;
use dfs_env::defect::{self, Defect};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest};
use std::io;
use std::sync::Arc;

/// The error for a stopped Raft, which ends the stream.
fn stopped(error: impl std::fmt::Display) -> io::Error {
    unreachable(io::Error::other(error.to_string()))
}

/// Refuses a write while the disk is full. The leader or the candidate retries.
fn check_disk_space(shared: &ReplicaState) -> io::Result<()> {
    if shared.disk_reserve.look() == SpaceLevel::None {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "this master's disk is full"));
    }
    Ok(())
}

/// Handles one message from another master, and returns the reply.
///
/// # Errors
/// `NotConnected` when Raft has stopped; another when the message is malformed.
pub async fn dispatch(
    raft: &Raft,
    shared: &Arc<ReplicaState>,
    auth: &Auth,
    from: u64,
    body: Option<Body>,
) -> io::Result<Body> {
    match body {
        Some(Body::Vote(row)) if log_position::is_query(&row) => {
            Ok(Body::Voted(log_position::answer(raft, shared, from).await.map_err(stopped)?))
        }
        Some(Body::Append(row)) => {
            shared.rollback.first_round().await;
            rollback::compare(raft, shared, auth.id, from, row.mark.as_ref().map(Into::into)).await?;
            append(raft, shared, auth.id, from, row).await
        }
        Some(Body::Vote(row)) => {
            shared.rollback.first_round().await;
            rollback::compare(raft, shared, auth.id, from, row.mark.as_ref().map(Into::into)).await?;
            vote(raft, shared, from, row).await
        }
        Some(Body::Probe(row)) => {
            let initialized = raft.is_initialized().await.map_err(stopped)?;
            let joining = shared.joining.active();
            let looks_at = auth.addresses.configured().get(&row.about);
            let looks_at = looks_at.cloned().unwrap_or_default();
            Ok(Body::Probed(codec::ProbedRow {
                initialized,
                id: auth.id,
                joining,
                looks_at,
                short: shared.disk_reserve.level() != SpaceLevel::Plenty,
                cannot_reach: row.wants_call_back && reachability::call_back_fails(auth, shared, from).await,
                padding: row.padding,
                is_directory_removed: shared.disk_reserve.is_directory_removed(),
            }))
        }
        Some(Body::Expect(row)) => {
            leadership_transfer::expect(raft, codec::vote(row.vote.as_ref())?).await.map_err(stopped)?;
            Ok(Body::Expecting(codec::ExpectingRow {}))
        }
        Some(Body::TakeOver(row)) => {
            leadership_transfer::take_over(raft, shared, &codec::vote(row.vote.as_ref())?).await?;
            Ok(Body::TakingOver(codec::TakingOverRow {}))
        }
        Some(Body::AskInbox(_)) => Ok(Body::Inbox(shared.blocking(checkpoint_receiver::report).await?)),
        Some(Body::ReadPart(at)) => {
            Ok(Body::Part(shared.blocking(move |shared| checkpoint_sender::read_part(shared, at)).await?))
        }
        _ => Err(files::invalid("a message of an unknown kind")),
    }
}

async fn append(
    raft: &Raft,
    shared: &Arc<ReplicaState>,
    id: u64,
    from: u64,
    row: AppendRow,
) -> io::Result<Body> {
    let mut request = AppendEntriesRequest::<TypeConfig> {
        vote: codec::vote(row.vote.as_ref())?,
        prev_log_id: raft_meta::log_id(row.previous.as_ref()),
        leader_commit: raft_meta::log_id(row.commit.as_ref()),
        entries: row.entries.into_iter().map(TryInto::try_into).collect::<io::Result<_>>()?,
    };

    let had_entries = !request.entries.is_empty();
    if had_entries {
        check_disk_space(shared)?;
    }

    let leader = request.vote;
    let commit = request.leader_commit;
    let previous = request.prev_log_id;
    // The log's first entries cannot be held back: there is no earlier entry to report as matched.
    let may_wait = had_entries && previous.is_some();
    let held_back = may_wait && !backpressure::has_capacity(shared, commit.map(|id| id.index)).await;
    if held_back {
        request.entries.clear();
    }

    // A joining master votes only once it has applied what is committed.
    if defers_commit(&request.entries) && !shared.joining.active() {
        request.leader_commit = None;
    }

    let taken = Run::of(&request.entries);
    let last = request.entries.last().map(|entry| entry.log_id).or(previous);
    // Read before Raft accepts the leader: an admission after that is for a leader that may be a later one.
    let was_admitted = shared.joining.is_admitted();
    let mut answer = codec::AppendedRow::default();

    let matched = match raft.append_entries(request).await.map_err(stopped)? {
        AppendEntriesResponse::Success if held_back => {
            answer.partial = true;
            answer.matched = raft_meta::log_id_row(previous.as_ref());
            Ok(previous)
        }
        AppendEntriesResponse::Success => {
            answer.success = true;
            if let Some(run) = taken {
                shared.backlog.add(run);
            }
            Ok(last)
        }
        AppendEntriesResponse::PartialSuccess(matched) => {
            answer.partial = true;
            answer.matched = raft_meta::log_id_row(matched.as_ref());
            Ok(matched)
        }
        AppendEntriesResponse::Conflict => Err(()),
        AppendEntriesResponse::HigherVote(vote) => {
            answer.higher = Some((&vote).into());
            return Ok(Body::Appended(answer));
        }
    };

    // A leader that sends appends has this master in its membership.
    shared.elections.lift(Bar::Removed);
    shared.elections.lift(Bar::Starting);
    shared.retention.lock().follow(row.needs.unwrap_or_default(), id);

    // A leader's log holds all that it has committed.
    shared.marks.raise(from, Mark { leader, committed: commit });
    if let Some(lost) = previous.filter(|_| !had_entries && matched.is_err()) {
        let evidence = format!("it had acknowledged entry {}", lost.index);
        rollback::detected(raft, shared, id, from, &evidence).await?;
    }

    let admitted = was_admitted && shared.joining.is_admitted();
    if !admitted {
        let accepted = Accepted { leader, commit, had_entries, matched };
        if let Some(refusal) =
            admission_after_disk_loss::refusal(raft, shared, accepted).await.map_err(stopped)?
        {
            return Err(io::Error::other(refusal));
        }
    }

    let unchecked = defect::has(Defect::WipedMasterCounts);
    if (admitted || unchecked) && shared.joining.active() {
        let _transition = shared.joining.transition.lock().await;
        if (shared.joining.is_admitted() || unchecked)
            && shared.joining.caught_up(&leader, commit.as_ref(), shared.applied().0.as_ref())
        {
            bootstrap::end_joining(shared).await?;
            tracing::info!("caught up with the other masters: this one votes from now on");
        }
    }
    Ok(Body::Appended(answer))
}

async fn vote(raft: &Raft, shared: &Arc<ReplicaState>, from: u64, row: VoteRequestRow) -> io::Result<Body> {
    let last: Option<LogId> = raft_meta::log_id(row.last.as_ref());
    if !shared.joining.may_vote(last.as_ref()) {
        return Err(io::Error::other("this master is new here and does not vote before it has caught up"));
    }

    check_disk_space(shared)?;
    if reconfigure::was_removed(&shared.applied().1, from, last.as_ref()) {
        return Ok(Body::Voted(codec::VotedRow { vote: row.vote, removed: true, ..Default::default() }));
    }

    let request = VoteRequest::new(codec::vote(row.vote.as_ref())?, last);
    let answer = raft.vote(request).await.map_err(stopped)?;
    if answer.vote_granted {
        shared.leader_lease.revoke(answer.vote.leader_id().term);
    }
    let cluster_is_new = last.is_some_and(|last| last.index == 0);
    if answer.vote_granted && cluster_is_new && !shared.joining.is_admitted() {
        let joining = Arc::clone(&shared.joining);
        shared.env.blocking(move || joining.admit_as_founding()).await?;
    }

    Ok(Body::Voted(codec::VotedRow {
        vote: Some((&answer.vote).into()),
        granted: answer.vote_granted,
        last: raft_meta::log_id_row(answer.last_log_id.as_ref()),
        ..Default::default()
    }))
}
