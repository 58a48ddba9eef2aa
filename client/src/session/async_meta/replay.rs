//! Replay of asynchronous metadata operations that were sent together with a commit that did not succeed.
//!
//! Each operation names the last unanswered commit sent before it (`Behind.needs` on the wire), and the
//! master applies it only if that commit succeeded. A failed commit therefore holds back everything sent
//! after it. The session collects those operations and returns them to the front of the ordered queue, where
//! they wait for their data again and get new sequence numbers. Until then it sends no later operation.

use crate::async_meta::ordered_queue::QueuePosition;
use crate::async_meta::tracker;
use crate::session::classify::change_in;
use crate::session::requests::{Outcome, PendingRequest};
use crate::session::state::SessionState;
use dfs_proto::v1::{Attr, mutation};
use dfs_proto::{FsError, FsResult, limits};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Tracks operations that were sent together with a commit, until their outcome is known.
#[derive(Debug, Default)]
pub(in crate::session) struct Replay {
    /// Unanswered commits that later operations depend on.
    leaders: BTreeSet<u64>,
    /// Pairs of a commit and an unanswered request that depends on it.
    needed: BTreeSet<(u64, u64)>,
    /// Sent operations whose data is not known to be committed.
    awaiting: HashMap<QueuePosition, u64>,
    /// Sent operations whose data is lost, with the cause.
    lost: Vec<(QueuePosition, FsError)>,
    /// The requests to replay, and whether the master has held each one back yet.
    marked: BTreeMap<u64, bool>,
    /// How many requests were replayed so far.
    pub replayed_op_count: u64,
}

impl Replay {
    /// The oldest commit that an unanswered operation depends on: the master must remember its outcome.
    pub fn oldest_needed(&self) -> Option<u64> {
        self.needed.first().map(|(needs, _)| *needs)
    }

    /// Whether no request is waiting for replay.
    pub fn is_idle(&self) -> bool {
        self.marked.is_empty()
    }

    /// Whether no request is waiting for replay, and none can still need it.
    pub fn is_over(&self) -> bool {
        self.is_idle() && self.leaders.is_empty() && self.needed.is_empty()
    }

    /// How many sent operations have data that is not known to be committed.
    pub fn awaiting(&self) -> usize {
        self.awaiting.len()
    }

    /// A request was answered, or never will be.
    pub fn removed(&mut self, seq: u64, pending: &PendingRequest) {
        if pending.leads {
            self.leaders.remove(&seq);
        }
        if let Some(made) = pending.request.behind.filter(|made| made.needs != 0) {
            self.needed.remove(&(made.needs, seq));
        }
    }

    /// The session resends every unanswered request on a new stream.
    pub fn reconnected(&mut self) {
        self.marked.values_mut().for_each(|is_held_back| *is_held_back = false);
    }
}

impl SessionState {
    /// Sends the queued requests that are ready, as far as the master's deduplication window allows.
    pub fn release(&mut self) {
        let end = self.lowest_unanswered() + limits::DEDUP_WINDOW as u64;
        while self.async_meta.replay.is_idle()
            && self.requests.next_seq < end
            && let Some(mut pending) = self.async_meta.queue.next()
        {
            let needs = self.async_meta.replay.leaders.last().copied().unwrap_or(0);
            if let Some(made) = &mut pending.request.behind {
                made.needs = needs;
            }

            let leads = pending.leads;
            let ordered = pending.request.behind.is_some();
            let awaits = pending.place.filter(|_| pending.awaits.is_some());
            let seq = self.requests.number(pending);
            if leads {
                self.async_meta.replay.leaders.insert(seq);
            }

            if ordered && needs != 0 {
                self.async_meta.replay.needed.insert((needs, seq));
            }
            self.async_meta.replay.awaiting.extend(awaits.map(|place| (place, seq)));
        }
    }

    /// The master did not apply an operation, because it had not applied an earlier one.
    pub fn held_back(&mut self, seq: u64) {
        if self.requests.pending.contains_key(&seq) {
            self.mark_for_replay(seq);
            self.async_meta.replay.marked.insert(seq, true);
        }
    }

    /// Marks for replay the unanswered requests from `from` on that depend on a commit, in case the master
    /// did not apply them. Queued operations that follow data wait for its commit again.
    pub fn mark_for_replay(&mut self, from: u64) {
        let needs = |pending: &PendingRequest| pending.request.behind.is_some_and(|made| made.needs != 0);
        for (seq, _) in self.requests.pending.range(from..).filter(|(_, pending)| needs(pending)) {
            self.async_meta.replay.marked.entry(*seq).or_insert(false);
        }
        self.async_meta.queue.wait_again(|pending| pending.awaits);
    }

    /// The session has ended, and the next one knows none of its commits.
    pub fn forget_commits(&mut self) {
        let unanswered: BTreeSet<u64> = self.requests.pending.keys().copied().collect();
        for (seq, pending) in &mut self.requests.pending {
            if let Some(made) = &mut pending.request.behind
                && !unanswered.contains(&made.needs)
                && !self.async_meta.replay.marked.contains_key(seq)
            {
                // The commit succeeded.
                self.async_meta.replay.needed.remove(&(made.needs, *seq));
                made.needs = 0;
            }
        }
        self.mark_for_replay(0);
    }

    /// The first operation that was already sent and waits for the inode's data.
    pub fn sent_after_bytes_of(&self, ino: u64) -> Option<QueuePosition> {
        let awaits =
            |seq: &u64| self.requests.pending.get(seq).is_some_and(|pending| pending.awaits == Some(ino));
        self.async_meta.replay.awaiting.iter().filter(|(_, seq)| awaits(seq)).map(|(place, _)| *place).min()
    }

    /// Once the master has held back every request marked for replay, returns them to the front of the queue
    /// in order. Commits go to their own positions.
    pub fn continue_replay(&mut self, outcome: &mut Outcome) {
        self.async_meta.replay.marked.retain(|seq, _| self.requests.pending.contains_key(seq));
        // The outcome of every commit with dependents must be known before a request is sent without its
        // sequence number.
        let replay = &self.async_meta.replay;
        let has_unknown_commit = replay.leaders.iter().any(|leader| !replay.marked.contains_key(leader));
        let awaits_master = replay.marked.values().any(|is_held_back| !is_held_back);
        if awaits_master || (has_unknown_commit && !replay.is_idle()) {
            return;
        }

        let marked = std::mem::take(&mut self.async_meta.replay.marked);
        if !marked.is_empty() {
            self.async_meta.replay.replayed_op_count += marked.len() as u64;
            self.requeue(marked.into_keys().rev());
        }

        let pending = |place: &QueuePosition| {
            self.requests.pending.values().any(|pending| pending.place == Some(*place))
        };
        let (sent, lost) = std::mem::take(&mut self.async_meta.replay.lost)
            .into_iter()
            .partition(|(place, _)| pending(place));
        self.async_meta.replay.lost = sent;

        let lost: Vec<(QueuePosition, FsError)> = lost;
        for (place, error) in lost {
            self.after_bytes(place, Err(error), outcome);
        }
        self.release();
    }

    /// Returns requests to the ordered queue, the last one first.
    fn requeue(&mut self, marked: impl Iterator<Item = u64>) {
        // A commit's position depends on the operations that wait for it.
        self.async_meta.queue.wait_again(|pending| pending.awaits);
        let mut commits = Vec::new();
        for seq in marked {
            let Some(pending) = self.requests.pending.remove(&seq) else { continue };
            self.async_meta.replay.removed(seq, &pending);
            let pending = pending.again();
            let async_op = change_in(&pending.request).zip(pending.request.behind.as_ref());
            let (touched, born) =
                async_op.map(|(change, made)| tracker::touched(change, made)).unwrap_or_default();

            match pending.place {
                Some(place) => {
                    self.async_meta.replay.awaiting.remove(&place);
                    let touched = touched.into_iter().chain(born).collect();
                    self.async_meta.queue.push_first(place, touched, pending.awaits, pending);
                }
                None => commits.push(pending),
            }
        }

        commits.reverse();
        commits.extend(self.async_meta.queue.take(|pending| pending.place.is_none()));
        for pending in commits {
            if let Some(mutation::Op::Commit(commit)) = change_in(&pending.request) {
                self.async_meta.queue.push_for(commit.ino, pending);
            }
        }
    }

    /// The data that an already sent operation follows is committed or lost. False: the operation was not
    /// sent, or is back in the queue.
    pub fn followed_sent(
        &mut self,
        place: QueuePosition,
        committed: &FsResult<Option<Attr>>,
        outcome: &mut Outcome,
    ) -> bool {
        let Some(seq) = self.async_meta.replay.awaiting.remove(&place) else { return false };
        if let Some(pending) = self.requests.pending.get_mut(&seq) {
            match committed {
                // The master did not apply the operation and will hold it back.
                Err(error) => self.async_meta.replay.lost.push((place, error.clone())),
                Ok(attr) => {
                    pending.awaits = None;
                    if self.async_meta.replay.marked.contains_key(&seq) {
                        outcome
                            .mispredicted
                            .extend(pending.advance_time_to(attr.and_then(|attr| attr.ctime)));
                    }
                }
            }
        }

        true
    }
}
