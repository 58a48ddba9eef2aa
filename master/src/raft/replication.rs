//! Appends to one follower, over a link of any bandwidth and latency.
//!
//! openraft gives an append one heartbeat interval, then drops it and asks again. Here the append stays in flight, and the repeated
//! request waits for the same answer. Meanwhile the follower gets heartbeats, so that it starts no election. Large appends travel on a
//! connection of their own, so that heartbeats, votes and read barriers do not queue behind them.
//!
//! openraft makes a new client for every read barrier and keeps one for each follower's replication. So a read barrier never gets the
//! answer to an earlier request.

use super::admission::LOG_MISSING;
use super::codec::{self, AppendRow, Body};
use super::marks::Mark;
use super::network::{Lane, Peer, SILENCE, transfer_time};
use super::types::{LogId, Vote};
use dfs_env::defect::{self, Defect};
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::raft::AppendEntriesResponse;
use std::io;
use std::sync::{Mutex, PoisonError};
use tokio::task::JoinSet;

/// Appends with more bytes than this use the bulk connection: 100 ms at 5 Mbit/s.
const BULK_BYTES: usize = 64 << 10;

type Response = AppendEntriesResponse<u64>;

/// A follower's answer to an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// Its log matches the leader's up to here.
    Matched(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

struct InFlight {
    vote: Vote,
    previous: Option<LogId>,
    /// The outcome, and whether the follower lacked the append's last entry. The mutex only makes the type `Sync`.
    answer: Mutex<BoxFuture<'static, io::Result<(Outcome, bool)>>>,
}

/// The state of one client of openraft.
#[derive(Default)]
pub struct Replication {
    entries: Option<InFlight>,
    empty: Option<InFlight>,
    /// Heartbeats whose answers do not matter; aborted with the client.
    heartbeats: JoinSet<()>,
    /// The client has made a request before, so it is no read barrier.
    used: bool,
    /// The search for the end of the follower's log is over: it lacks the entries that come next.
    at_end: bool,
}

impl Replication {
    /// Sends an append, or goes on waiting for the same one. May be cancelled.
    ///
    /// # Errors
    /// When the follower cannot be reached or refuses.
    pub async fn append(&mut self, peer: &Peer, row: AppendRow) -> io::Result<Response> {
        let vote = codec::vote(row.vote.as_ref())?;
        let (previous, last) = (codec::log_id(row.previous.as_ref()), last_of(&row));
        let is_replication = std::mem::replace(&mut self.used, true);
        let slot = if row.entries.is_empty() {
            &mut self.empty
        } else {
            self.empty = None;
            &mut self.entries
        };
        let same = |sent: &InFlight| sent.vote == vote && sent.previous == previous;
        let sent = match slot.take().filter(|sent| same(sent) && !defect::has(Defect::SlowAppendResent)) {
            Some(sent) => {
                send_heartbeat(&mut self.heartbeats, peer, vote);
                slot.insert(sent)
            }
            None => {
                let answer = Mutex::new(deliver(peer.clone(), row, self.at_end).boxed());
                slot.insert(InFlight { vote, previous, answer })
            }
        };
        let answer = sent.answer.get_mut().unwrap_or_else(PoisonError::into_inner).await;
        *slot = None;
        let (outcome, lacked) = match answer {
            // A joining follower cannot answer "conflict" to an empty append: a read barrier would count that.
            Err(error) if is_replication && previous.is_some() && error.to_string() == LOG_MISSING => {
                (Outcome::Conflict, false)
            }
            answer => answer?,
        };
        Ok(match outcome {
            Outcome::Matched(matched) => {
                self.at_end |= lacked;
                if matched >= last { Response::Success } else { Response::PartialSuccess(matched) }
            }
            Outcome::Conflict => {
                self.at_end = false;
                Response::Conflict
            }
            Outcome::HigherVote(vote) => Response::HigherVote(vote),
        })
    }
}

/// Shows the follower that the leader lives, without waiting for the answer.
pub fn send_heartbeat(heartbeats: &mut JoinSet<()>, peer: &Peer, vote: Vote) {
    while heartbeats.try_join_next().is_some() {}
    if !defect::has(Defect::SilentTransfer) {
        let (peer, row) = (peer.clone(), AppendRow { vote: Some((&vote).into()), ..AppendRow::default() });
        heartbeats.spawn(async move { drop(send(&peer, row).await) });
    }
}

/// The entry up to which the follower's log matches if the append succeeds.
fn last_of(row: &AppendRow) -> Option<LogId> {
    codec::log_id(row.entries.last().map_or(row.previous.as_ref(), |entry| entry.id.as_ref()))
}

fn bytes_of(row: &AppendRow) -> usize {
    row.entries.iter().map(|entry| entry.data.len()).sum()
}

/// openraft finds the end of a follower's log by a binary search with a full batch in each step. Most of these batches are rejected or
/// already there, so two single entries are sent in place of a large one: the last, which shows whether the follower has them all,
/// and the first, which shows whether they fit.
async fn deliver(peer: Peer, mut row: AppendRow, at_end: bool) -> io::Result<(Outcome, bool)> {
    let searching = !at_end && bytes_of(&row) > BULK_BYTES;
    if searching && let [_, .., before, last] = &row.entries[..] {
        let tail = AppendRow { previous: before.id.clone(), entries: vec![last.clone()], ..row.clone() };
        match send(&peer, tail).await? {
            Outcome::Conflict => row.entries.truncate(1),
            outcome => return Ok((outcome, false)),
        }
        return Ok((send(&peer, row).await?, true));
    }
    Ok((send(&peer, row).await?, false))
}

async fn send(peer: &Peer, mut row: AppendRow) -> io::Result<Outcome> {
    peer.check_may_send()?;
    row.mark = peer.marks().row(peer.id());
    let leader = codec::vote(row.vote.as_ref())?;
    let (commit, last, bytes) = (codec::log_id(row.commit.as_ref()), last_of(&row), bytes_of(&row));
    let lane = if bytes > BULK_BYTES { Lane::Bulk } else { Lane::Control };
    let bound = 2 * SILENCE + transfer_time(bytes as u64);
    let Body::Appended(answer) = peer.call_on(lane, Body::Append(row), bound).await? else {
        return Err(codec::invalid("an unexpected answer to an append"));
    };
    let matched = match answer.higher {
        Some(vote) => return Ok(Outcome::HigherVote((&vote).into())),
        None if answer.success => last,
        None if answer.partial => codec::log_id(answer.matched.as_ref()),
        None => return Ok(Outcome::Conflict),
    };
    peer.marks().raise(peer.id(), Mark { leader, committed: matched.min(commit) });
    Ok(Outcome::Matched(matched))
}
