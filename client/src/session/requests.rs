//! Request state machine: submits requests, builds frames and interprets answers. No I/O.
//!
//! ```text
//!             submit                frame               answered
//!  caller ────────────▶ unsent ───────────────▶ sent ──────────────▶ caller
//!                          ▲                      │
//!                          └──── stream lost ─────┘   same sequence numbers, in their order
//! ```
//!
//! A request is kept until it is answered, times out, or its session expires. After a reconnect it is sent
//! again under the same sequence number, and the master answers a repeated mutation from its deduplication
//! record (invariant I6). A failover of the masters is therefore a pause, not an error.
//!
//! `lowest_unanswered` covers only mutations. The master records no other answers, and a lock request that
//! waits for hours must not force it to keep every later answer.

use super::async_meta::submit::{FailedOp, PendingOp};
use super::classify::{attr_in, lock_in, locks_of, parents_of};
use super::delegation::opens::{Opens, opens_in_any_mode};
use super::fencing::{Call, Fence, call_of, fence_of};
use super::state::SessionState;
use crate::async_meta::ordered_queue::QueuePosition;
use crate::async_meta::tracker::Barrier;
use crate::journal::record::EntryId;
use crate::leases::{Kind, LeaseTerm, Ranges, Seen, Unclean};
use dfs_env::defect::{self, Defect};
use dfs_proto::v1::{
    self, Answer, CancelLock, ClientFrame, Cred, ErrorCode, Goodbye, LeaseKind, LeaseReturn, MasterFrame,
    Reply, Request, answer::Body, hold, request,
};
use dfs_proto::{FsError, FsResult, InodeNo, limits};
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The master ends a stream that has more unanswered requests than this.
const IN_FLIGHT_MAX: usize = 2 * limits::SESSION_WINDOW;

pub(super) type ReplySender = oneshot::Sender<Response>;

/// The result of a request, with what the cache needs to know about it.
#[derive(Debug)]
pub struct Response {
    pub result: FsResult<Body>,
    /// When the master read the state behind the result. None: the result must not be cached, or the master
    /// did not answer.
    pub seen: Option<Seen>,
    /// The master has answered: a mutation was applied, or never will be.
    pub answered: bool,
    /// Those of leased inodes in the result.
    pub acls: Vec<v1::InodeAcls>,
}

impl Response {
    /// A response for a request that the master did not answer.
    pub fn nothing(error: FsError) -> Self {
        Self { result: Err(error), seen: None, answered: false, acls: Vec::new() }
    }
}

/// A response and its caller, to be delivered after the session's mutex is released.
pub(super) struct Completion {
    pub reply: ReplySender,
    pub response: Response,
    /// The sequence number of the request, if it was granted a lock. The lock is undone if the caller has
    /// stopped waiting.
    pub granted_lock: Option<u64>,
}

/// The effects of a state transition, which `Shared::settle` carries out after the mutex is released.
#[derive(Default)]
pub(super) struct Outcome {
    pub completions: Vec<Completion>,
    /// How many slots of the window became free.
    pub freed: usize,
    /// The master no longer leads: reconnect.
    pub not_leader: bool,
    /// Leases to return.
    pub recalls: Vec<LeaseRecall>,
    /// Getattr callbacks for files that this client writes.
    pub getattr_callbacks: Vec<v1::Ask>,
    /// Asynchronous operations that failed after they were acknowledged.
    pub failed_ops: Vec<FailedOp>,
    /// Inodes whose cached attributes are wrong.
    pub mispredicted: Vec<InodeNo>,
}

/// Work that the session hands to the VFS layer: lease recalls, getattr callbacks, flushes and invalidations.
#[derive(Clone, Debug, PartialEq)]
pub enum SessionEvent {
    Leave(LeaseRecall),
    /// A getattr callback: the master needs the attributes of a file whose changes are buffered here.
    Tell(v1::Ask),
    /// An asynchronous operation failed: invalidate its effects.
    Undo(Box<FailedOp>),
    /// Flush the data that namespace operations are waiting for.
    Store,
    /// Invalidate the cached attributes of an inode.
    Doubt(InodeNo),
}

/// A lease that must be returned, or downgraded to `keep`. The cache already treats it as downgraded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRecall {
    pub ino: InodeNo,
    /// What is held.
    pub held: Kind,
    pub keep: Option<Kind>,
    /// None: it ended with its session.
    pub term: Option<LeaseTerm>,
    /// Another writer needs only this range.
    pub needed: Option<v1::ByteRange>,
}

/// A request that has not been answered yet.
pub(super) struct PendingRequest {
    pub request: Request,
    /// `None`: no caller waits for the answer.
    pub reply: Option<ReplySender>,
    pub deadline: Option<Instant>,
    /// It was in a frame at least once, so the master may have applied it.
    pub sent: bool,
    pub since: Instant,
    /// A blocking lock request, or an open, whose caller has stopped waiting.
    pub cancelled: bool,
    /// It holds a slot of the window.
    pub counted: bool,
    /// The predicted outcome, if this is an asynchronous operation.
    pub pending_op: Option<PendingOp>,
    /// Its position among the operations that other requests wait for ([`OpTracker`]).
    pub place: Option<QueuePosition>,
    /// The create of its inode, if that was unanswered when this request was sent.
    pub birth: Barrier,
    /// The inode whose data it follows, until that data is known to be committed.
    pub awaits: Option<u64>,
    /// It is a commit, and the operations that follow it may be sent with it.
    pub leads: bool,
    /// It must not take effect once this is raised.
    pub fence: Option<Fence>,
    /// Nor once the program that made this call has lost a lock.
    pub call: Option<Arc<Call>>,
    /// Its entry in the journal.
    pub entry: Option<EntryId>,
}

impl PendingRequest {
    /// Resets a request that was sent but not applied, for replay.
    pub fn again(self) -> Self {
        Self { sent: false, leads: false, ..self }
    }

    /// A request that no caller waits for.
    pub fn new(mut request: Request, since: Instant) -> Self {
        request.trace = dfs_telemetry::trace::context();
        if request.cred.as_ref().is_some_and(Cred::is_root) {
            request.caller = super::monitoring::caller::current();
        }

        Self {
            fence: fence_of(&request),
            call: call_of(&request),
            request,
            reply: None,
            deadline: None,
            sent: false,
            since,
            cancelled: false,
            counted: false,
            pending_op: None,
            place: None,
            birth: Barrier::Nothing,
            awaits: None,
            leads: false,
            entry: None,
        }
    }
}

impl SessionState {
    /// Queues a request. `counted`: it holds a slot of the window, which is freed when it completes.
    pub fn submit(
        &mut self,
        cred: &Cred,
        op: request::Op,
        reply: Option<ReplySender>,
        deadline: Option<Instant>,
        counted: bool,
    ) -> u64 {
        if let Some(ino) = locks_of(&op) {
            self.end_lock_delegation(ino);
            self.requests.locks_pending += 1;
        }

        let since = Instant::now();
        let wants_names = parents_of(&op)
            .is_some_and(|dirs| !dirs.iter().any(|dir| self.leasing.is_contested(*dir, since)));
        let request = Request { cred: Some(cred.clone()), op: Some(op), wants_names, ..Request::default() };
        self.requests.number(PendingRequest {
            deadline,
            reply,
            counted,
            ..PendingRequest::new(request, since)
        })
    }

    /// Opens a file for reading as a delegated open, under a lease on its inode. False: there is no lease, the
    /// master is silent, or the registration could overtake the change of permissions that allows it.
    /// `owner`: the file's, unless a buffered chown changes it.
    pub fn open_delegated(&mut self, cred: &Cred, ino: InodeNo, owner: Option<u32>) -> bool {
        let tracker = &self.async_meta.tracker;
        let lasting_owner = if tracker.is_changing_owner(ino.get()) { None } else { owner };
        let is_allowed = self.connection.welcomed
            && tracker.has_recent_frame(Instant::now())
            && (!tracker.is_changing_rights(ino.get()) || opens_in_any_mode(cred, lasting_owner))
            && self.leasing.leases.kind(ino).is_some();
        if is_allowed {
            self.handles.delegated_opens.open(ino.get(), cred);
        }
        is_allowed
    }

    /// What to send next, at `now` since boot: everything that waits, as far as it fits into one frame.
    pub fn frame(&mut self, now: Duration) -> Option<ClientFrame> {
        if !self.connection.welcomed {
            return None;
        }

        let mut frame = ClientFrame::default();
        let mut bytes = 0;
        let newest = self.lowest_unanswered() + limits::DEDUP_WINDOW as u64;
        let probes = self.limit_to_probes();
        let most = probes.unwrap_or(usize::MAX).min(limits::FRAME_REQUESTS_MAX);
        while let Some(seq) = self.requests.unsent.front().copied() {
            // Beyond `newest`, the master would drop its recorded answer to the oldest mutation in flight.
            let is_too_new = seq >= newest && probes.is_none();
            if is_too_new || self.connection.in_flight >= IN_FLIGHT_MAX || frame.requests.len() >= most {
                break;
            }

            if let Some(pending) = self.requests.pending.get_mut(&seq) {
                pending.apply_fence(&self.fencing);
                let size = pending.request.encoded_len();
                if !frame.requests.is_empty() && bytes + size > limits::FRAME_BYTES_MAX {
                    break;
                }
                bytes += size;
                pending.sent = true;
                self.connection.in_flight += 1;
                frame.requests.push(pending.request.clone());
            }

            self.requests.unsent.pop_front();
        }

        if std::mem::take(&mut self.keep_alive.due) {
            self.keep_alive.last += 1;
            frame.keep_alive = self.keep_alive.last;
            self.keep_alive.alive_at.push_back((self.keep_alive.last, now));
        }

        // A lease is returned only after the answers to the operations that rely on it.
        let tracker = &self.async_meta.tracker;
        let settled = |returned: &mut LeaseReturn| returned.flushing || tracker.may_return(returned.ino);
        frame.returned.extend(self.leasing.returned.extract_if(.., settled).take(limits::FRAME_REQUESTS_MAX));

        let all_are_sent = self.requests.unsent.is_empty()
            && self.async_meta.queue.is_empty()
            && self.async_meta.replay.is_over();
        if all_are_sent && self.lifecycle.goodbye == Some(false) {
            self.lifecycle.goodbye = Some(true);
            frame.goodbye = Some(Goodbye {});
        }

        frame.told = std::mem::take(&mut self.leasing.getattr_replies);
        frame.locks = std::mem::take(&mut self.handles.delegated_locks.reports);
        let empty = frame.requests.is_empty()
            && frame.returned.is_empty()
            && frame.told.is_empty()
            && frame.locks.is_empty();
        if empty && frame.keep_alive == 0 && frame.goodbye.is_none() {
            return None;
        }

        frame.leases_are_valid = !self.leasing.leases.left().is_zero();
        frame.lowest_unanswered = self.lowest_unanswered();
        self.journal_frame(&frame.requests);
        Some(frame)
    }

    pub fn lowest_unanswered(&self) -> u64 {
        let mutation =
            |pending: &PendingRequest| matches!(pending.request.op, Some(request::Op::Mutation(_)));
        let lowest = self.requests.pending.iter().find(|(_, pending)| mutation(pending));
        lowest
            .map_or(self.requests.next_seq, |(seq, _)| *seq)
            .min(self.async_meta.replay.oldest_needed().unwrap_or(u64::MAX))
    }

    /// Handles a frame. Granted leases take effect before callers get the answers that carry them; recalls
    /// take effect afterwards.
    pub fn received(&mut self, frame: MasterFrame) -> Outcome {
        let mut outcome = Outcome::default();
        let now = Instant::now();
        self.connection.in_flight = self.connection.in_flight.saturating_sub(frame.replies.len());
        self.async_meta.tracker.frame_received(now);
        if let Some(window) = frame.window {
            self.async_meta.tracker.window = window.names.and_then(|names| names.try_into().ok());
            self.leasing.leases.window.set(window);
        }

        for reply in &frame.replies {
            if reply.grant != 0 {
                let read = &reply.read_leases;
                let write = &reply.write_leases;
                tracing::trace!(
                    seq = reply.seq,
                    grant = reply.grant,
                    ?read,
                    ?write,
                    "a response granted leases"
                );
            }

            for (kind, inos) in [(Kind::Read, &reply.read_leases), (Kind::Write, &reply.write_leases)] {
                let since = Seen { stream: self.connection.stream, clock: reply.seen };
                let surplus = inos.iter().filter_map(|ino| {
                    let ranges = reply.range_leases.iter().find(|lease| lease.ino == *ino);
                    let ranges = ranges.map(|lease| &lease.ranges[..]);
                    self.leasing.leases.granted_in(InodeNo(*ino), kind, ranges, reply.grant, since)
                });
                outcome.recalls.extend(surplus.map(|(ino, held)| self.leasing.recall_of(ino, held, None)));
            }

            // Writes under this lease are based on this version.
            if let Some(attr) = attr_in(reply).filter(|attr| reply.write_leases.contains(&attr.ino))
                && let Some(term) = self.leasing.leases.any_tenure(InodeNo(attr.ino))
            {
                self.leasing.leases.seen(InodeNo(attr.ino), term, attr.version);
            }
        }

        self.answered(frame.replies, &mut outcome);
        for recall in frame.recalls {
            let ino = InodeNo(recall.ino);
            let keep = Kind::from_proto(recall.keep()).filter(|_| !self.leasing.leases.has_ranges(ino));
            if recall.needed.is_none() {
                self.leasing.leases.forbid_split(ino);
            }
            tracing::trace!(%ino, grant = recall.grant, ?keep, "a lease is recalled");

            if defect::has(Defect::LateInvalidation) {
                self.leasing.returned.push(LeaseReturn {
                    ino: recall.ino,
                    grant: recall.grant,
                    keep: recall.keep,
                    ..LeaseReturn::default()
                });
                outcome.recalls.push(self.leasing.recall_of(ino, Kind::Read, keep));
                continue;
            }

            match self.leasing.leases.recalled(ino, recall.grant, keep) {
                Ok(held) => {
                    if held == Kind::Write {
                        self.leasing.contested.put(recall.ino, now);
                    }
                    outcome.recalls.push(LeaseRecall {
                        needed: recall.needed,
                        ..self.leasing.recall_of(ino, held, keep)
                    });
                }
                // The client holds nothing under this grant.
                Err(Some(grant)) => {
                    self.leasing.returned.push(LeaseReturn {
                        ino: recall.ino,
                        grant,
                        ..LeaseReturn::default()
                    });
                }
                Err(None) => {}
            }
        }

        if frame.keep_alive != 0 {
            self.locks_are_wanted(&frame.wanted_locks);
        }
        for ino in frame.revoked_leases {
            self.leasing.leases.revoke(InodeNo(ino));
            self.async_meta.tracker.revoke(ino);
            self.doubt_queued_names();
        }

        let shed = self.leasing.leases.shed(usize::try_from(frame.return_leases).unwrap_or(usize::MAX));
        outcome.recalls.extend(shed.into_iter().map(|(ino, held)| self.leasing.recall_of(ino, held, None)));
        outcome.getattr_callbacks.extend(frame.asks);

        while let Some((number, sent)) = self.keep_alive.alive_at.front().copied()
            && number <= frame.keep_alive
        {
            self.keep_alive.alive_at.pop_front();
            self.leasing.leases.confirmed(sent, self.keep_alive.ttl);
        }
        outcome
    }

    /// Returns or downgrades a lease as far as requested, if the inode is clean.
    pub fn give_back(
        &mut self,
        ino: InodeNo,
        term: Option<LeaseTerm>,
        keep: Option<Kind>,
        clean: impl FnOnce() -> bool,
    ) -> Result<(), Unclean> {
        if let Some(grant) = self.leasing.leases.finish_return(ino, term, keep, clean)? {
            tracing::trace!(%ino, grant, ?keep, "returning a lease");
            self.forget_released_after_flush(ino);
            self.end_lock_delegation(ino.get());
            if keep.is_none() {
                // Nothing else keeps the inode alive for the delegated opens.
                self.register_opens(Opens::Of(ino.get()));
            }
            let keep = Kind::to_proto(keep).into();
            self.leasing.returned.push(LeaseReturn { ino: ino.get(), grant, keep, ..LeaseReturn::default() });
        }
        Ok(())
    }

    /// Keeps a range lease on what is `buffered`, in place of a lease that is being returned. False: it must be
    /// returned.
    pub fn split(
        &mut self,
        ino: InodeNo,
        term: LeaseTerm,
        buffered: impl FnOnce() -> Option<Ranges>,
    ) -> bool {
        let Some(kept) = self.leasing.leases.split(ino, term, buffered) else { return false };
        self.end_lock_delegation(ino.get());
        self.register_opens(Opens::Of(ino.get()));
        self.leasing.keep_ranges(ino, kept);
        true
    }

    /// Voluntarily downgrades a write lease to a read lease, if the inode is clean.
    pub fn downgrade_if_clean(&mut self, ino: InodeNo, clean: impl FnOnce() -> bool) {
        if !self.async_meta.tracker.is_over(self.async_meta.tracker.of(ino.get())) {
            return;
        }
        if let Some(grant) = self.leasing.leases.downgrade_if_clean(ino, clean) {
            self.end_lock_delegation(ino.get());
            let keep = LeaseKind::LeaseRead.into();
            self.leasing.returned.push(LeaseReturn { ino: ino.get(), grant, keep, ..LeaseReturn::default() });
        }
    }

    fn answered(&mut self, replies: Vec<Reply>, outcome: &mut Outcome) {
        for reply in replies {
            let result = match reply.answer {
                Some(Answer { body: Some(Body::Failure(failure)) }) => Err(FsError::from(failure)),
                Some(Answer { body: Some(body) }) => Ok(body),
                _ => Err(FsError::new(ErrorCode::ErrorIo, "the master's answer is empty")),
            };

            match result.as_ref().err().map(|error| error.code) {
                // Not file system errors: the master did not apply the request.
                Some(ErrorCode::ErrorNotLeader | ErrorCode::ErrorSessionExpired) => {
                    outcome.not_leader = true;
                    continue;
                }
                Some(ErrorCode::ErrorUnavailable) => {
                    if let Some(pending) = self.requests.pending.get(&reply.seq) {
                        self.requests.deferred.push(reply.seq);
                        if pending.leads {
                            self.mark_for_replay(reply.seq + 1);
                        }
                    }
                    continue;
                }
                Some(ErrorCode::ErrorStale) if self.is_too_early(reply.seq) => {
                    self.requests.deferred.push(reply.seq);
                    continue;
                }
                Some(ErrorCode::ErrorHeldBack) => {
                    self.held_back(reply.seq);
                    continue;
                }
                _ => {}
            }

            // An unknown request was already answered, or has timed out.
            if let Some(pending) = self.remove(reply.seq, &mut outcome.freed) {
                if let Some(request::Op::Hold(v1::Hold { op: Some(hold::Op::TakeLease(take)) })) =
                    &pending.request.op
                    && pending.reply.as_ref().is_some_and(|reply| !reply.is_closed())
                    && let Ok(body) = &result
                {
                    let ino = InodeNo(take.ino);
                    if pending.request.compound.is_some_and(|compound| compound.is_speculative) {
                        self.leasing.leases.begin_walk_slice(ino);
                    } else if let Body::Leased(leased) = body {
                        self.leasing.leases.reserve(ino);
                        self.leasing.leases.begin_slice(ino, pending.since.elapsed(), leased);
                    }
                }

                if let Ok(Body::NameChanges(v1::NameChanges { dir: Some(dir), .. })) = &result
                    && pending
                        .request
                        .compound
                        .and_then(|compound| compound.listing)
                        .is_some_and(|update| update.is_watched)
                {
                    self.leasing.leases.begin_reader_slice(InodeNo(dir.ino), dir.size);
                }

                let seen =
                    (reply.seen > 0).then_some(Seen { stream: self.connection.stream, clock: reply.seen });
                if pending.leads && result.is_err() {
                    self.mark_for_replay(reply.seq + 1);
                }
                self.complete(pending, Response { result, seen, answered: true, acls: reply.acls }, outcome);
            }
        }

        self.continue_replay(outcome);
    }

    /// Whether a request arrived before its inode was created. The two may travel in one frame.
    fn is_too_early(&mut self, seq: u64) -> bool {
        let Some(pending) = self.requests.pending.get_mut(&seq) else { return false };
        let birth = std::mem::replace(&mut pending.birth, Barrier::Nothing);
        if !self.async_meta.tracker.is_over(birth) {
            pending.birth = birth;
        }
        birth != Barrier::Nothing
    }

    fn complete(&mut self, mut pending: PendingRequest, mut response: Response, outcome: &mut Outcome) {
        if let (Err(error), Some(op)) = (&mut response.result, &pending.request.op)
            && let Some(cause) = self.async_meta.tracker.failed_create(op)
        {
            // The request directly followed the failed create of its inode.
            error.clone_from(cause);
        }

        let result = &response.result;
        self.record_for_bids(&pending, result);
        match result {
            Err(error) if pending.pending_op.is_some() => {
                self.async_meta.undo(&pending, error, outcome);
                self.spare_bystanders(&pending);
            }
            Err(_) => {}
            Ok(body) => {
                if let Some(pending_op) = &pending.pending_op {
                    if pending.awaits.is_some() || pending_op.came_after_bytes(body) {
                        self.record_applied_with_data(pending_op, body);
                    }
                    self.compare(&pending, body, outcome);
                }
            }
        }

        if result.is_err()
            && pending.place.is_some()
            && let Some(request::Op::Hold(v1::Hold { op: Some(hold::Op::Open(open)) })) = &pending.request.op
        {
            self.handles.refused_opens.open(open.ino, &Cred::default());
        }

        let abandoned = pending.cancelled || pending.reply.as_ref().is_some_and(ReplySender::is_closed);
        let lock = lock_in(&pending.request).copied();
        let wanted = |lock: &v1::Lock| lock.r#type() != v1::lock::Type::Unlock;
        if abandoned
            && result.is_ok()
            && let Some(lock) = lock.filter(wanted)
        {
            self.lock_answered(&lock, false);
            self.take_back_lock(lock);
            return;
        }

        let given = lock.filter(|lock| result.is_ok() && wanted(lock));
        let before = given.map(|lock| (lock, self.handles.reclaim.restore(&lock)));
        let opened = self.record_handles(&pending.request, result);
        if let Some(lock) = lock {
            self.lock_answered(&lock, result.is_ok());
        }
        if let Some(ino) = opened.filter(|_| abandoned) {
            self.submit_hold(hold::Op::Close(v1::Close { ino }));
        }

        if let Some(reply) = pending.reply.take() {
            let seq = pending.request.seq;
            let granted_lock = before.map(|(lock, before)| {
                self.handles.reclaim.hand_over(seq, lock, before);
                seq
            });
            outcome.completions.push(Completion { reply, response, granted_lock });
        }
    }

    /// Submits a request of the session itself, which no caller waits for.
    pub fn submit_hold(&mut self, op: hold::Op) {
        self.submit(&Cred::default(), request::Op::Hold(v1::Hold { op: Some(op) }), None, None, false);
    }

    /// Cancels a lock request whose caller has stopped waiting.
    pub fn cancel(&mut self, seq: u64, freed: &mut usize) {
        let Some(pending) = self.requests.pending.get_mut(&seq) else { return };
        pending.cancelled = true;
        if pending.sent {
            self.submit_hold(hold::Op::CancelLock(CancelLock { seq }));
        } else {
            self.give_up(seq, freed);
        }
    }

    /// Abandons a request: its answer, if one comes, is ignored.
    pub fn give_up(&mut self, seq: u64, freed: &mut usize) -> Option<PendingRequest> {
        let pending = self.remove(seq, freed)?;
        if let Some(lock) = lock_in(&pending.request) {
            self.lock_answered(lock, false);
        }
        Some(pending)
    }

    /// Sends again what was answered "not now".
    pub fn retry_deferred(&mut self) {
        self.requests.deferred.sort_unstable();
        // Insert them ahead of the requests that must wait for their answers.
        let newest = self.lowest_unanswered() + limits::DEDUP_WINDOW as u64;
        let at =
            self.requests.unsent.iter().position(|seq| *seq >= newest).unwrap_or(self.requests.unsent.len());
        let later = self.requests.unsent.split_off(at);
        self.requests.unsent.extend(self.requests.deferred.drain(..).chain(later));
    }

    /// Whether the stream should be woken.
    pub fn has_work(&self) -> bool {
        self.connection.welcomed && (self.has_notices() || !self.requests.unsent.is_empty())
    }

    /// Whether there is something to send beside requests.
    fn has_notices(&self) -> bool {
        let reports = !self.leasing.returned.is_empty()
            || !self.leasing.getattr_replies.is_empty()
            || !self.handles.delegated_locks.reports.is_empty();
        self.keep_alive.due || reports || self.lifecycle.goodbye == Some(false)
    }

    /// Whether the batching timer is running and no caller waits for anything that is unsent.
    pub fn is_only_batching(&self) -> bool {
        let is_awaited =
            |seq: &u64| self.requests.pending.get(seq).is_some_and(|pending| pending.reply.is_some());
        self.connection.is_batching && !self.has_notices() && !self.requests.unsent.iter().any(is_awaited)
    }

    /// The barrier that a request must wait for. Also registers the delegated opens that the request relies
    /// on.
    pub fn before(&mut self, op: &request::Op) -> Barrier {
        self.register_opens(Opens::needed_for(op));
        self.async_meta.tracker.before(op)
    }

    pub fn remove(&mut self, seq: u64, freed: &mut usize) -> Option<PendingRequest> {
        let pending = *self.requests.pending.remove(&seq)?;
        self.async_meta.replay.removed(seq, &pending);
        *freed += usize::from(pending.counted);
        if pending.request.op.as_ref().is_some_and(|op| locks_of(op).is_some()) {
            self.requests.locks_pending -= 1;
        }
        if let Some(place) = pending.place {
            self.async_meta.tracker.ended(place);
        }
        self.finish_entry(&pending);
        Some(pending)
    }
}

/// The leader that a refusal names, if any.
pub(super) fn named_leader(frame: &MasterFrame) -> Option<String> {
    Some(frame.leader.clone()).filter(|leader| !leader.is_empty())
}

#[cfg(test)]
#[path = "requests_tests.rs"]
mod tests;
