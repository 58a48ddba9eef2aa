//! Log replication to one follower, over a link of any bandwidth and latency.
//!
//! openraft gives an append one heartbeat interval, then drops it and asks again. Here the append stays in
//! flight, and the repeated request waits for the same answer. Meanwhile the follower gets heartbeats, so
//! that it starts no election. Large appends travel on a connection of their own, so that heartbeats, votes
//! and read barriers do not queue behind them.
//!
//! openraft makes a new client for every read barrier and keeps one for each follower's replication. So a
//! read barrier never gets the answer to an earlier request.

use super::log_position;
use super::network::{ConnectionKind, Peer, SILENCE, is_refusal, transfer_time};
use crate::codec::{self, AppendRow, Body};
use crate::storage::files;
use crate::storage::raft_meta::{self, LogId, Vote};
use crate::voter::high_water_marks::Mark;
use crate::voter::joining::LOG_MISSING;
use dfs_env::defect::{self, Defect};
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::raft::AppendEntriesResponse;
use parking_lot::Mutex;
use std::io;
use tokio::task::JoinSet;
use tokio::time::Instant;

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
    /// The outcome, and whether the follower lacked the append's last entry. The mutex only makes the type
    /// `Sync`.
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
    /// The follower's last entry, once the search for it is over: the follower lacks the entries that come
    /// next.
    end: Option<LogId>,
    /// The last entry that the follower stored, and when it acknowledged that.
    stored: Option<(Vote, Option<LogId>, Instant)>,
}

impl Replication {
    /// Sends an append, or goes on waiting for the same one. May be cancelled.
    ///
    /// # Errors
    /// When the follower cannot be reached or refuses.
    pub async fn append(&mut self, peer: &Peer, row: AppendRow) -> io::Result<Response> {
        let vote = codec::vote(row.vote.as_ref())?;
        let previous = raft_meta::log_id(row.previous.as_ref());
        let last = last_of(&row);
        let is_replication = std::mem::replace(&mut self.used, true);
        let has_entries = !row.entries.is_empty();

        // openraft announces each commit in a message of its own. The next append or heartbeat carries the
        // commit index as well.
        let is_recent = |(leader, stored, at): (Vote, _, Instant)| {
            (leader, stored) == (vote, previous) && at.elapsed() < peer.heartbeat() / 10
        };
        if !has_entries && self.stored.is_some_and(is_recent) {
            peer.marks().raise(
                peer.id(),
                Mark { leader: vote, committed: previous.min(raft_meta::log_id(row.commit.as_ref())) },
            );
            return Ok(Response::Success);
        }

        let slot = if row.entries.is_empty() {
            &mut self.empty
        } else {
            self.empty = None;
            &mut self.entries
        };

        let same = |sent: &InFlight| sent.vote == vote && sent.previous == previous;
        if let Some(other) = slot.as_mut().filter(|sent| sent.vote == vote && !same(sent))
            && !row.entries.is_empty()
        {
            // After a time-out openraft may resume its search elsewhere. The bytes in flight arrive anyway,
            // and may overlap these.
            send_heartbeat(&mut self.heartbeats, peer, vote);
            drop(other.answer.get_mut().await);
            self.end = None;
        }

        let sent = match slot.take().filter(|sent| same(sent) && !defect::has(Defect::SlowAppendResent)) {
            Some(sent) => {
                send_heartbeat(&mut self.heartbeats, peer, vote);
                slot.insert(sent)
            }
            None => {
                let at_end = self.end.is_some() && self.end == previous;
                let answer = Mutex::new(deliver(peer.clone(), row, at_end).boxed());
                slot.insert(InFlight { vote, previous, answer })
            }
        };

        let answer = sent.answer.get_mut().await;
        *slot = None;
        let (outcome, lacked) = match answer {
            // A joining follower cannot answer "conflict" to an empty append: a read barrier would count
            // that.
            Err(error) if is_replication && previous.is_some() && error.to_string() == LOG_MISSING => {
                (Outcome::Conflict, false)
            }
            answer => answer?,
        };

        Ok(match outcome {
            Outcome::Matched(matched) => {
                self.stored = has_entries.then(|| (vote, matched, Instant::now()));
                if lacked || self.end.is_some() {
                    self.end = matched;
                }
                if matched >= last { Response::Success } else { Response::PartialSuccess(matched) }
            }
            // The follower lost its log after it had reported its end. openraft cannot take this answer to
            // the first entries.
            Outcome::Conflict if previous.is_none() => {
                return Err(io::Error::other("the follower's log has become shorter"));
            }
            Outcome::Conflict => {
                self.end = None;
                Response::Conflict
            }
            Outcome::HigherVote(vote) => Response::HigherVote(vote),
        })
    }
}

/// Sends a heartbeat to the follower, without waiting for the response.
pub fn send_heartbeat(heartbeats: &mut JoinSet<()>, peer: &Peer, vote: Vote) {
    while heartbeats.try_join_next().is_some() {}
    if !defect::has(Defect::SilentTransfer) {
        let peer = peer.clone();
        let row = AppendRow { vote: Some((&vote).into()), ..AppendRow::default() };
        heartbeats.spawn(async move { drop(send(&peer, row).await) });
    }
}

/// The follower's vote if it is above the leader's: it would reject a checkpoint, but only after the whole
/// transfer.
pub async fn higher_vote(peer: &Peer, leader: Vote) -> Option<Vote> {
    let report = log_position::ask(peer, SILENCE).await.ok()?;
    Some(report.position.vote).filter(|vote| *vote > leader)
}

/// The entry up to which the follower's log matches if the append succeeds.
fn last_of(row: &AppendRow) -> Option<LogId> {
    raft_meta::log_id(row.entries.last().map_or(row.previous.as_ref(), |entry| entry.id.as_ref()))
}

fn bytes_of(row: &AppendRow) -> usize {
    row.entries.iter().map(|entry| entry.data.len()).sum()
}

/// openraft finds the end of a follower's log by a binary search with a full batch in each step. Most of
/// these batches are rejected or already there, so before a large one the follower is asked where its log
/// ends.
async fn deliver(peer: Peer, mut row: AppendRow, at_end: bool) -> io::Result<(Outcome, bool)> {
    if at_end || bytes_of(&row) <= BULK_BYTES {
        return Ok((send(&peer, row).await?, false));
    }

    let leader = codec::vote(row.vote.as_ref())?;
    let end = match log_position::ask(&peer, 2 * SILENCE).await {
        Ok(report) if report.position.vote > leader => {
            return Ok((Outcome::HigherVote(report.position.vote), false));
        }
        Ok(report) => report.position.last,
        Err(error) if is_refusal(&error) => return Ok((send(&peer, row).await?, false)),
        Err(error) => return Err(error),
    };

    match overlap(&row, end) {
        Overlap::Gap => Ok((Outcome::Conflict, false)),
        Overlap::Has(count) => {
            skip(&mut row, count);
            Ok((send(&peer, row).await?, true))
        }
        Overlap::Unknown => {
            // If the follower takes the last entry, it has all before it.
            let mut tail = row.clone();
            skip(&mut tail, row.entries.len() - 1);
            match send(&peer, tail).await? {
                Outcome::Conflict if row.entries.len() > 1 => Ok((send(&peer, row).await?, false)),
                outcome => Ok((outcome, false)),
            }
        }
    }
}

/// How a batch relates to a follower's log.
#[derive(Debug, PartialEq, Eq)]
enum Overlap {
    /// The log ends before the entry that the batch follows.
    Gap,
    /// The log ends after so many entries of the batch, and lacks the others.
    Has(usize),
    /// The log has all of the batch, or entries of another leader in its place.
    Unknown,
}

fn overlap(row: &AppendRow, end: Option<LogId>) -> Overlap {
    let previous = raft_meta::log_id(row.previous.as_ref());
    if end.map(|id| id.index) < previous.map(|id| id.index) {
        return Overlap::Gap;
    }
    let ids = row.entries.iter().map(|entry| raft_meta::log_id(entry.id.as_ref()));
    let mut before_each = std::iter::once(previous).chain(ids).take(row.entries.len());
    before_each.position(|id| id == end).map_or(Overlap::Unknown, Overlap::Has)
}

/// Drops the first `count` entries of a batch.
fn skip(row: &mut AppendRow, count: usize) {
    if let Some(last) = row.entries.drain(..count).next_back() {
        row.previous = last.id;
    }
}

async fn send(peer: &Peer, mut row: AppendRow) -> io::Result<Outcome> {
    peer.check_may_send()?;
    row.mark = peer.marks().row(peer.id());
    row.needs = Some(peer.replica().retention.lock().needs());
    let leader = codec::vote(row.vote.as_ref())?;
    let commit = raft_meta::log_id(row.commit.as_ref());
    let last = last_of(&row);
    let bytes = bytes_of(&row);
    let connection_kind = if bytes > BULK_BYTES { ConnectionKind::Bulk } else { ConnectionKind::Control };
    let bound = 2 * SILENCE + transfer_time(bytes as u64);
    let Body::Appended(answer) = peer.call_on(connection_kind, Body::Append(row), bound).await? else {
        return Err(files::invalid("an unexpected answer to an append"));
    };

    let matched = match answer.higher {
        Some(vote) => return Ok(Outcome::HigherVote((&vote).into())),
        None if answer.success => last,
        None if answer.partial => raft_meta::log_id(answer.matched.as_ref()),
        None => return Ok(Outcome::Conflict),
    };
    peer.marks().raise(peer.id(), Mark { leader, committed: matched.min(commit) });
    Ok(Outcome::Matched(matched))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::EntryRow;
    use openraft::CommittedLeaderId;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term, 1), index)
    }

    #[test]
    fn only_the_entries_after_the_end_of_the_followers_log_are_sent() {
        let entry = |index| EntryRow { id: Some((&id(2, index)).into()), ..EntryRow::default() };
        let previous = Some((&id(2, 4)).into());
        let entries = (5..8).map(entry).collect();
        let mut row = AppendRow { previous, entries, ..AppendRow::default() };
        assert_eq!(overlap(&row, None), Overlap::Gap);
        assert_eq!(overlap(&row, Some(id(2, 3))), Overlap::Gap);
        assert_eq!(overlap(&row, Some(id(2, 4))), Overlap::Has(0));
        assert_eq!(overlap(&row, Some(id(2, 6))), Overlap::Has(2));
        assert_eq!(overlap(&row, Some(id(2, 7))), Overlap::Unknown);
        assert_eq!(overlap(&row, Some(id(1, 6))), Overlap::Unknown);
        skip(&mut row, 2);
        assert_eq!((raft_meta::log_id(row.previous.as_ref()), row.entries), (Some(id(2, 6)), vec![entry(7)]));
    }
}
