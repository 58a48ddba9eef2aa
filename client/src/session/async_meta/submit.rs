//! Submission of asynchronous metadata operations: queues each one, compares the master's answer with the
//! predicted outcome, and records failures.

use crate::async_meta::ordered_queue::QueuePosition;
use crate::async_meta::tracker;
use crate::async_meta::tracker::Barrier;
use crate::session::classify::change_in;
use crate::session::delegation::opens::changes_rights_of;
use crate::session::requests::{LeaseRecall, Outcome, PendingRequest, Response};
use crate::session::state::SessionState;
use dfs_proto::operation::Effect;
use dfs_proto::v1::{self, Cred, Request, Timestamp, answer::Body, mutation, request};
use dfs_proto::{FsError, FsResult, InodeNo, SessionId};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The maximum number of operations that wait for data. Every sync waits for all of them.
const AWAITING_MAX: usize = 1024;

/// The operation cannot be asynchronous: the caller must wait for the master.
#[derive(Debug)]
pub(in crate::session) struct MustWait;

/// An asynchronous metadata operation that failed after it was acknowledged.
#[derive(Clone, Debug, PartialEq)]
pub struct FailedOp {
    pub change: mutation::Op,
    pub made: v1::Behind,
    /// The inodes that it would have changed or created.
    pub touched: Vec<InodeNo>,
    pub error: FsError,
}

/// The predicted outcome of an asynchronous metadata operation, as acknowledged to the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingOp {
    /// The session in which the prediction holds.
    pub session: SessionId,
    /// The changed inode (the parent directory for a create), and its version afterwards.
    pub ino: InodeNo,
    pub version: u64,
    /// The created inode; otherwise the same as `ino`.
    pub other: InodeNo,
    /// The time of the change.
    pub ctime: Option<v1::Timestamp>,
    /// The operation follows uncommitted data of `ino`. Call `SessionState::followed` when that data is
    /// committed.
    pub after_bytes: bool,
}

impl PendingOp {
    /// Whether no other change came between the commit of the data and this operation.
    pub fn came_after_bytes(&self, body: &Body) -> bool {
        self.after_bytes && changed(body).1 == Some(self.version)
    }

    /// Compares the prediction with the master's answer.
    fn check(&self, body: &Body) -> Prediction {
        let (attr, version) = changed(body);
        match version {
            Some(version) if version != self.version => Prediction::AsVersion(version),
            Some(_) if attr.is_some_and(|attr| attr.ctime == self.ctime) => Prediction::Yes,
            _ => Prediction::No,
        }
    }
}

/// The attributes and the version of the changed inode in an answer. For a create, the version is the parent
/// directory's.
fn changed(body: &Body) -> (Option<v1::Attr>, Option<u64>) {
    match body {
        Body::Entry(entry) if entry.created => (entry.attr, Some(entry.dir_version)),
        Body::Entry(v1::Entry { attr, .. })
        | Body::Unlinked(v1::Unlinked { attr })
        | Body::Renamed(v1::Renamed { moved: attr, .. }) => (*attr, attr.map(|attr| attr.version)),
        _ => (None, None),
    }
}

/// Whether the master's answer matches the predicted outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Prediction {
    Yes,
    No,
    /// It matches except for the version, which is this one.
    AsVersion(u64),
}

impl PendingRequest {
    /// Advances the operation's time to at least `time`, when the data before it was written or that file's
    /// attributes were set. Returns the inodes whose times are then later than the client reported to
    /// applications.
    pub fn advance_time_to(&mut self, time: Option<Timestamp>) -> Vec<InodeNo> {
        let key = |time: Option<Timestamp>| time.map(|time| time.key());
        match (&mut self.pending_op, &mut self.request.behind) {
            (Some(pending_op), Some(made)) if key(made.made) < key(time) => {
                pending_op.ctime = time;
                made.made = time;
                touched_by(self).into_iter().map(InodeNo).collect()
            }
            _ => Vec::new(),
        }
    }
}

impl SessionState {
    /// Queues an operation that the client is about to acknowledge, for this session. Returns its position,
    /// and the lease to evict if the lease on a created inode exceeds the limit.
    ///
    /// # Errors
    /// The program is to wait for the answer.
    pub fn submit_async(
        &mut self,
        cred: &Cred,
        change: mutation::Op,
        made: v1::Behind,
        pending_op: PendingOp,
        previous_rights: Option<v1::Rights>,
    ) -> Result<(QueuePosition, Option<LeaseRecall>), MustWait> {
        let since = Instant::now();
        let (touched, born) = tracker::touched(&change, &made);
        // Leases end under the mutex that is held here, so from now on they end only after the answer.
        let leased = touched.iter().all(|ino| self.leasing.leases.may_write(InodeNo(*ino)));

        // The master must know that a file is open before its last name is removed, or its rights change.
        let restricted = loses_name(&change, &made).or_else(|| changes_rights_of(&change));
        let opens_registered = !restricted.is_some_and(|ino| self.has_unregistered_open(ino));
        let is_same_session = self.connection.welcomed && self.identity.session == pending_op.session.get();
        let is_predictable = is_same_session
            && leased
            && opens_registered
            && !self.fencing.stops_current_call()
            && !self.is_unsafe_to_pipeline(&change, pending_op.ino);
        let ops = &self.async_meta;
        let too_many_await_data =
            || pending_op.after_bytes && ops.queue.awaiting() + ops.replay.awaiting() >= AWAITING_MAX;
        if !is_predictable || !ops.tracker.is_allowed(since) || too_many_await_data() {
            return Err(MustWait);
        }

        let entry = self.journal_change(cred, &change, made, previous_rights)?;
        let surplus = born.and_then(|ino| self.leasing.leases.born(InodeNo(ino), self.connection.stream));
        touched.iter().for_each(|ino| self.leasing.leases.used(InodeNo(*ino)));
        let place = self.async_meta.place(touched.iter().copied(), born);
        if change.describe().names().any(|name| name.effect != Effect::Remove) {
            self.async_meta.tracker.last_naming = Some(place);
        }
        if let Some(ino) = tracker::resized(&change) {
            self.async_meta.tracker.resizes(place, ino);
        }
        if let Some(ino) = changes_rights_of(&change) {
            self.async_meta.tracker.changes_rights(place, ino);
        }

        let request = Request { previous_rights, ..in_order(cred, change, made) };
        let mut pending = PendingRequest::new(request, since);
        pending.pending_op = Some(pending_op);
        pending.place = Some(place);
        pending.entry = entry;

        let awaits = pending_op.after_bytes.then_some(pending_op.ino.get());
        self.async_meta.queue.push(place, touched.into_iter().chain(born).collect(), awaits, pending);
        self.release();
        Ok((place, surplus.map(|(ino, held)| self.leasing.recall_of(ino, held, None))))
    }

    /// Whether a file's commit must be ordered among unanswered asynchronous operations. If there are none,
    /// or the client has no write lease, the commit is sent like any other request.
    pub fn orders_commits(&self, ino: u64) -> bool {
        self.lifecycle.broken.is_none()
            && self.async_meta.tracker.touches(ino)
            && self.leasing.leases.may_write(InodeNo(ino))
    }

    /// Queues a commit among asynchronous operations. `last_for`: the operations that wait only for this
    /// commit.
    pub fn submit_commit(
        &mut self,
        cred: &Cred,
        commit: v1::Commit,
        last_for: &[QueuePosition],
        deadline: Option<Instant>,
    ) -> (oneshot::Receiver<Response>, Outcome) {
        let (reply, answer) = oneshot::channel();
        let ino = commit.ino;
        let time = commit.ctime;
        let request = in_order(cred, mutation::Op::Commit(commit), v1::Behind::default());
        let mut pending = PendingRequest::new(request, Instant::now());
        pending.reply = Some(reply);
        pending.deadline = deadline;

        let mut outcome = Outcome::default();
        pending.leads = last_for.iter().any(|place| self.async_meta.queue.get(*place).is_some());
        self.async_meta.queue.push_for(ino, pending);

        for place in last_for {
            if let Some(pending) = self.async_meta.queue.committed(*place) {
                pending.awaits = Some(ino);
                outcome.mispredicted.extend(pending.advance_time_to(time));
            }
        }

        self.release();
        (answer, outcome)
    }

    /// The data that an operation waited for is committed, with these attributes as the result, or is lost.
    /// If it is lost, the operation fails, so that no name refers to missing data. Later operations that
    /// remove a name fail too, because their target may be the only copy left: a program may keep the file
    /// that it replaces or has copied until the new file has its name. Only an unlink or an xattr change does
    /// not need the data.
    pub fn followed(&mut self, place: QueuePosition, committed: FsResult<Option<v1::Attr>>) -> Outcome {
        let mut outcome = Outcome::default();
        if self.followed_sent(place, &committed, &mut outcome) {
            self.continue_replay(&mut outcome);
        } else {
            self.after_bytes(place, committed, &mut outcome);
            self.release();
        }
        outcome
    }

    /// The same for an operation that is in the ordered queue.
    pub fn after_bytes(
        &mut self,
        place: QueuePosition,
        committed: FsResult<Option<v1::Attr>>,
        outcome: &mut Outcome,
    ) {
        use mutation::Op::{RemoveXattr, SetXattr, Unlink};

        let needs_none = |pending: &PendingRequest| {
            matches!(change_in(&pending.request), Some(Unlink(_) | SetXattr(_) | RemoveXattr(_)))
        };
        match committed {
            Err(error) if !self.async_meta.queue.get(place).is_some_and(needs_none) => {
                let relies = |later: &PendingRequest| {
                    let async_op = change_in(&later.request).zip(later.request.behind.as_ref());
                    async_op.is_some_and(|(change, made)| loses_name(change, made).is_some())
                };
                for (place, pending) in self.async_meta.queue.give_up(place, relies) {
                    self.async_meta.tracker.ended(place);
                    self.finish_entry(&pending);
                    self.async_meta.undo(&pending, &error, outcome);
                    self.spare_bystanders(&pending);
                }
            }
            committed => {
                let attr = committed.ok().flatten();
                if let Some(pending) = self.async_meta.queue.committed(place) {
                    pending.awaits = None;
                    outcome.mispredicted.extend(pending.advance_time_to(attr.and_then(|attr| attr.ctime)));
                }
            }
        }
    }

    /// The master applied an operation that was sent with the last commit of its file's data, and that commit
    /// is unanswered. Both were therefore applied in the session that first sent them, under its lease: a
    /// later session would have held the operation back.
    pub fn record_applied_with_data(&self, pending_op: &PendingOp, body: &Body) {
        if let Some(version) = changed(body).1 {
            self.leasing.leases.advance_version(pending_op.ino, version);
        }
    }

    /// Compares an operation's predicted outcome with the master's answer.
    pub fn compare(&mut self, pending_op: &PendingOp, body: &Body, outcome: &mut Outcome) {
        match pending_op.check(body) {
            Prediction::Yes => return,
            Prediction::AsVersion(version) => {
                self.leasing.leases.corrected(pending_op.ino, pending_op.version, version);
            }
            Prediction::No => {}
        }
        outcome.mispredicted.extend([pending_op.ino, pending_op.other]);
    }

    /// The barrier for a commit of an inode's data, or for the getattr before that commit: the inode's
    /// earlier asynchronous operations, except those that wait for this data.
    pub fn before_commit(&mut self, op: &request::Op, ino: u64) -> Barrier {
        let before = self.before(op).max(self.async_meta.tracker.of(ino));
        let waits = self.sent_after_bytes_of(ino).or_else(|| self.async_meta.queue.after_bytes_of(ino));
        waits.map_or(before, |first| before.min(Barrier::before(first)))
    }
}

/// The inode that may lose its last name through an operation.
fn loses_name(change: &mutation::Op, made: &v1::Behind) -> Option<u64> {
    change.describe().unlinked_inode(made).map(InodeNo::get)
}

/// The inodes that an asynchronous operation touches.
fn touched_by(pending: &PendingRequest) -> Vec<u64> {
    let async_op = change_in(&pending.request).zip(pending.request.behind.as_ref());
    async_op.map_or_else(Vec::new, |(change, made)| tracker::touched(change, made).0)
}

/// A request that the master applies after those sent before it.
fn in_order(cred: &Cred, change: mutation::Op, made: v1::Behind) -> Request {
    let op = Some(request::Op::Mutation(v1::Mutation { op: Some(change) }));
    Request { cred: Some(cred.clone()), op, behind: Some(made), ..Request::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leases::Kind;
    use crate::leases::testing::{SEEN, leases};
    use crate::session::delegation::opens::Opens;
    use dfs_proto::v1::{EarlierSession, ErrorCode, MasterFrame};
    use std::time::Duration;

    const DIR: u64 = 1;
    const FILE: u64 = 7;
    const OTHER: u64 = 8;

    fn at(seconds: i64) -> Option<Timestamp> {
        Some(Timestamp { seconds, nanos: 0 })
    }

    /// A session with write leases on a directory and two files.
    fn connected() -> SessionState {
        let leases = leases().0;
        for ino in [DIR, FILE, OTHER] {
            leases.granted(InodeNo(ino), Kind::Write, 1, SEEN);
        }
        let mut state = SessionState::new(7, String::new(), leases);
        state.hello("n", "h", Duration::ZERO);
        state.welcome(&v1::Welcome { session: 3, ..v1::Welcome::default() }, &mut 0);
        state.received(MasterFrame::default());
        state
    }

    /// Acknowledges an asynchronous rename of a file at time 5.
    fn rename(state: &mut SessionState, file: u64, after_bytes: bool) -> QueuePosition {
        let change = v1::Rename { parent: DIR, new_parent: DIR, ..v1::Rename::default() };
        let made = v1::Behind { made: at(5), ino: file, replaced: 0, needs: 0 };
        submit_op(state, mutation::Op::Rename(change), made, file, after_bytes)
    }

    fn unlink(state: &mut SessionState, file: u64, after_bytes: bool) -> QueuePosition {
        let change = v1::Unlink { parent: DIR, ..v1::Unlink::default() };
        let made = v1::Behind { made: at(5), ino: file, replaced: 0, needs: 0 };
        submit_op(state, mutation::Op::Unlink(change), made, file, after_bytes)
    }

    fn submit_op(
        state: &mut SessionState,
        change: mutation::Op,
        made: v1::Behind,
        of: u64,
        after_bytes: bool,
    ) -> QueuePosition {
        let ino = InodeNo(of);
        let session = SessionId(3);
        let pending_op = PendingOp { session, ino, version: 9, other: ino, ctime: made.made, after_bytes };
        state.submit_async(&Cred::default(), change, made, pending_op, None).expect("told").0
    }

    fn commit(state: &mut SessionState, slices: usize) -> oneshot::Receiver<Response> {
        let commit = v1::Commit {
            ino: FILE,
            slices: vec![v1::CommitSlice::default(); slices],
            ..v1::Commit::default()
        };
        assert!(state.orders_commits(FILE), "there are changes that are not answered");
        state.submit_commit(&Cred::default(), commit, &[], Some(Instant::now())).0
    }

    fn sent(state: &mut SessionState) -> Vec<Request> {
        state.frame(Duration::ZERO).map_or(Vec::new(), |frame| frame.requests)
    }

    fn is_commit(request: &Request) -> bool {
        matches!(&request.op, Some(request::Op::Mutation(v1::Mutation { op: Some(mutation::Op::Commit(_)) })))
    }

    #[test]
    fn a_name_waits_for_the_bytes_and_is_not_made_before_them() {
        let mut state = connected();
        let place = rename(&mut state, FILE, true);
        assert!(sent(&mut state).is_empty());

        let _answer = commit(&mut state, 1);
        let requests = sent(&mut state);
        assert!(requests.len() == 1 && is_commit(&requests[0]));

        // The getattr before a commit does not wait for operations that wait for that commit.
        let query = request::Op::Query(v1::Query {
            op: Some(v1::query::Op::GetAttr(v1::GetAttr { ino: FILE, generation: 0 })),
        });
        assert_eq!(state.before(&query), Barrier::All(place));

        let before = state.before_commit(&query, FILE);
        assert!(state.async_meta.tracker.is_over(before));
        // The program has written more since. A file's ctime must not go backwards.
        state.followed(place, Ok(Some(v1::Attr { ctime: at(6), ..v1::Attr::default() })));

        let requests = sent(&mut state);
        assert_eq!(requests.len(), 1);
        assert_eq!(requests[0].behind.expect("told").made, at(6));
        assert!(state.async_meta.queue.is_empty());
    }

    #[test]
    fn a_name_whose_bytes_are_lost_is_not_made() {
        let mut state = connected();
        let place = rename(&mut state, FILE, true);
        let outcome = state.followed(place, Err(ErrorCode::ErrorNoSpace.into()));
        assert_eq!(outcome.failed_ops.len(), 1);
        assert!(sent(&mut state).is_empty() && state.async_meta.tracker.is_over(Barrier::All(place)));
        let error = state
            .async_meta
            .tracker
            .deferred_errors
            .report_to_mutation(FILE)
            .expect_err("whoever asks next is told");
        assert_eq!(error.code, ErrorCode::ErrorNoSpace);
    }

    #[test]
    fn a_removal_that_waits_for_a_new_files_name_fails_if_that_name_failed() {
        let mut state = connected();
        let place = rename(&mut state, FILE, true);
        unlink(&mut state, OTHER, false);
        let change = mutation::Op::Create(v1::Create { parent: DIR, ..v1::Create::default() });
        submit_op(&mut state, change, v1::Behind { made: at(5), ino: 9, replaced: 0, needs: 0 }, DIR, false);
        let outcome = state.followed(place, Err(ErrorCode::ErrorNoSpace.into()));
        assert_eq!(outcome.failed_ops.len(), 2);
        assert_eq!(sent(&mut state).len(), 1, "what is made later comes");
        assert!(state.async_meta.tracker.deferred_errors.report_to_sync(Some(OTHER)).is_err());
    }

    #[test]
    fn no_bytes_are_needed_to_remove_a_name() {
        let mut state = connected();
        let place = unlink(&mut state, FILE, true);
        assert!(state.followed(place, Err(ErrorCode::ErrorNoSpace.into())).failed_ops.is_empty());
        assert_eq!(sent(&mut state).len(), 1);
    }

    #[test]
    fn a_file_that_the_master_does_not_know_to_be_open_is_renamed_at_once_but_not_removed() {
        let mut state = connected();
        assert!(state.open_delegated(&Cred::default(), InodeNo(FILE)));
        rename(&mut state, FILE, false);
        let made = v1::Behind { made: at(5), ino: FILE, replaced: 0, needs: 0 };
        let ino = InodeNo(FILE);
        let session = SessionId(3);
        let pending_op =
            PendingOp { session, ino, version: 9, other: ino, ctime: made.made, after_bytes: false };
        let unlink = mutation::Op::Unlink(v1::Unlink { parent: DIR, ..v1::Unlink::default() });
        assert!(state.submit_async(&Cred::default(), unlink, made, pending_op, None).is_err());
    }

    #[test]
    fn no_open_is_delegated_while_a_change_of_permissions_is_unanswered() {
        let mut state = connected();
        let chmod = v1::SetAttr { ino: FILE, mode: Some(0o644), ..v1::SetAttr::default() };
        let made = v1::Behind { made: at(5), ..v1::Behind::default() };
        submit_op(&mut state, mutation::Op::SetAttr(chmod), made, FILE, false);
        assert!(!state.open_delegated(&Cred::default(), InodeNo(FILE)));

        let requests = sent(&mut state);
        let attr = Some(v1::Attr { ino: FILE, version: 9, ctime: at(5), ..v1::Attr::default() });
        reply(&mut state, requests[0].seq, Body::Entry(v1::Entry { attr, ..v1::Entry::default() }));
        assert!(state.open_delegated(&Cred::default(), InodeNo(FILE)));
    }

    #[test]
    fn an_open_that_came_before_its_file_was_made_is_sent_again() {
        let mut state = connected();
        let made = v1::Behind { made: at(5), ino: 9, replaced: 0, needs: 0 };
        let create = mutation::Op::Create(v1::Create { parent: DIR, ..v1::Create::default() });
        submit_op(&mut state, create, made, DIR, false);
        assert!(state.open_delegated(&Cred::default(), InodeNo(9)));

        state.register_opens(Opens::Of(9));
        let requests = sent(&mut state);
        let answer = |seq, body| MasterFrame {
            replies: vec![v1::Reply {
                seq,
                answer: Some(v1::Answer { body: Some(body) }),
                ..v1::Reply::default()
            }],
            ..MasterFrame::default()
        };

        let stale = || Body::Failure(FsError::from(ErrorCode::ErrorStale).into());
        for created in [false, true] {
            state.received(answer(requests[1].seq, stale()));
            state.retry_deferred();
            assert_eq!(sent(&mut state), [requests[1].clone()], "made: {created}");
            if !created {
                state.received(answer(requests[0].seq, Body::Entry(v1::Entry::default())));
            }
        }

        state.received(answer(requests[1].seq, stale()));
        state.retry_deferred();
        assert!(
            sent(&mut state).is_empty() && state.async_meta.tracker.is_over(state.async_meta.tracker.all())
        );
    }

    /// Delivers the responses to their callers.
    fn deliver(outcome: Outcome) {
        outcome
            .completions
            .into_iter()
            .for_each(|completion| drop(completion.reply.send(completion.response)));
    }

    fn refused(answer: &mut oneshot::Receiver<Response>) -> ErrorCode {
        answer.try_recv().expect("answered").result.expect_err("not made").code
    }

    #[test]
    fn changes_that_are_held_outlive_their_session_and_commits_do_not() {
        let mut state = connected();
        rename(&mut state, OTHER, true);
        rename(&mut state, FILE, false);

        let mut bare = commit(&mut state, 0);
        let mut bytes = commit(&mut state, 1);
        assert!(sent(&mut state).is_empty(), "everything comes after the bytes of the other file");
        deliver(state.expired(8));

        let earlier = vec![EarlierSession { session: 3, nonce: 7 }];
        assert!(
            state
                .async_meta
                .queue
                .iter_mut()
                .map(|held| held.request.earlier.clone())
                .eq([earlier.clone(), earlier])
        );
        assert_eq!([refused(&mut bare), refused(&mut bytes)], [ErrorCode::ErrorSessionExpired; 2]);
    }

    #[test]
    fn the_time_of_a_commit_that_waits_for_other_files_begins_when_it_is_sent() {
        const BOUND: Duration = Duration::from_secs(60);
        let mut state = connected();
        rename(&mut state, OTHER, true);
        rename(&mut state, FILE, false);
        let mut answer = commit(&mut state, 1);
        let later = Instant::now() + BOUND;
        deliver(state.overdue(later, Some(BOUND), String::new));
        assert!(answer.try_recv().is_err());
        state.connection.disconnected("gone".to_owned());
        deliver(state.overdue(later, Some(BOUND), String::new));
        assert!(answer.try_recv().is_err());
        deliver(state.overdue(later + BOUND, Some(BOUND), String::new));
        assert_eq!(refused(&mut answer), ErrorCode::ErrorTimedOut);
    }

    #[test]
    fn a_revoked_lease_keeps_its_operations_queued_but_not_its_commit() {
        let mut state = connected();
        let first = rename(&mut state, OTHER, true);
        rename(&mut state, FILE, false);
        let mut answer = commit(&mut state, 1);

        let mut outcome = Outcome::default();
        assert!(state.detach_from_lease(InodeNo(FILE), &mut outcome));
        deliver(outcome);
        assert_eq!(refused(&mut answer), ErrorCode::ErrorStaleEpoch);
        assert!(state.async_meta.tracker.may_return(FILE) && !state.async_meta.tracker.may_return(DIR));

        let _answer = last_commit(&mut state, OTHER, &[first]);
        assert_eq!(sent(&mut state).len(), 3);
        assert!(!state.detach_from_lease(InodeNo(OTHER), &mut Outcome::default()), "its commit is in flight");
    }

    fn the_session_is_lost(state: &mut SessionState) {
        state.expired(8);
        state.hello("n", "h", Duration::ZERO);
        state.welcome(&v1::Welcome { session: 4, ..v1::Welcome::default() }, &mut 0);
    }

    /// Submits the last commit that these operations wait for.
    fn last_commit(
        state: &mut SessionState,
        ino: u64,
        last_for: &[QueuePosition],
    ) -> oneshot::Receiver<Response> {
        let commit = v1::Commit { ino, slices: vec![v1::CommitSlice::default()], ..v1::Commit::default() };
        state.submit_commit(&Cred::default(), commit, last_for, None).0
    }

    fn answer(state: &mut SessionState, to: &Request, result: Result<(), ErrorCode>) -> Outcome {
        let body = match result {
            Ok(()) => Body::Entry(v1::Entry::default()),
            Err(code) => Body::Failure(FsError::from(code).into()),
        };
        reply(state, to.seq, body)
    }

    fn reply(state: &mut SessionState, seq: u64, body: Body) -> Outcome {
        let reply = v1::Reply { seq, answer: Some(v1::Answer { body: Some(body) }), ..v1::Reply::default() };
        state.received(MasterFrame { replies: vec![reply], ..MasterFrame::default() })
    }

    fn needs(requests: &[Request]) -> Vec<u64> {
        requests.iter().map(|request| request.behind.expect("in order").needs).collect()
    }

    #[test]
    fn names_go_with_the_last_commit_that_they_come_after_and_need_it() {
        let mut state = connected();
        let place = rename(&mut state, FILE, true);
        unlink(&mut state, OTHER, false);
        let _answer = last_commit(&mut state, FILE, &[place]);
        let requests = sent(&mut state);
        assert!(requests.len() == 3 && is_commit(&requests[0]));
        assert_eq!(needs(&requests), [0, requests[0].seq, requests[0].seq]);
        answer(&mut state, &requests[0], Ok(()));
        state.followed(place, Ok(None));
        rename(&mut state, OTHER, false);
        assert_eq!(needs(&sent(&mut state)), [0]);
    }

    #[test]
    fn what_was_sent_with_a_commit_that_was_not_made_comes_again_in_its_order_after_the_bytes() {
        let mut state = connected();
        let place = rename(&mut state, FILE, true);
        unlink(&mut state, OTHER, false);

        let _first = last_commit(&mut state, FILE, &[place]);
        let requests = sent(&mut state);
        answer(&mut state, &requests[0], Err(ErrorCode::ErrorStaleEpoch));
        rename(&mut state, OTHER, false);
        answer(&mut state, &requests[2], Err(ErrorCode::ErrorHeldBack));
        assert!(sent(&mut state).is_empty(), "all that comes back goes in its order");

        // The stream may break before the other request is held back. The master still knows that it refused
        // the commit.
        state.connection.disconnected(String::new());
        state.hello("n", "h", Duration::ZERO);
        state.welcome(&v1::Welcome { session: 3, ..v1::Welcome::default() }, &mut 0);

        let frame = state.frame(Duration::ZERO).expect("something to send");
        assert_eq!((frame.lowest_unanswered, frame.requests.as_slice()), (requests[0].seq, &requests[1..]));
        for request in &frame.requests {
            answer(&mut state, request, Err(ErrorCode::ErrorHeldBack));
        }
        assert!(sent(&mut state).is_empty());

        let query = request::Op::Query(v1::Query {
            op: Some(v1::query::Op::GetAttr(v1::GetAttr { ino: FILE, generation: 0 })),
        });
        let before = state.before_commit(&query, FILE);
        assert!(
            state.async_meta.tracker.is_over(before),
            "whoever commits does not wait for what waits for him"
        );

        let _second = last_commit(&mut state, FILE, &[place]);
        let again = sent(&mut state);
        assert!(again.len() == 4 && is_commit(&again[0]));
        assert_eq!(needs(&again), [0, again[0].seq, again[0].seq, again[0].seq]);
        assert_eq!([&again[1].op, &again[2].op], [&requests[1].op, &requests[2].op]);
    }

    #[test]
    fn what_was_sent_with_a_commit_is_made_in_the_next_session_too() {
        let mut state = connected();
        let place = rename(&mut state, FILE, true);
        let _answer = last_commit(&mut state, FILE, &[place]);
        let requests = sent(&mut state);
        answer(&mut state, &requests[0], Ok(()));
        the_session_is_lost(&mut state);
        assert_eq!(needs(&sent(&mut state)), [0], "nobody there knows of the commit");
    }

    #[test]
    fn a_name_applied_with_its_data_before_the_session_was_lost_is_not_a_foreign_change() {
        let mut state = connected();
        let place = rename(&mut state, FILE, true);
        let _answer = last_commit(&mut state, FILE, &[place]);
        let requests = sent(&mut state);
        the_session_is_lost(&mut state);
        assert_eq!((sent(&mut state).len(), state.leasing.leases.lost_at(InodeNo(FILE))), (2, Some(0)));
        assert!(state.sent_after_bytes_of(FILE).is_some(), "whoever commits has to wait for the answer");

        let moved = Some(v1::Attr { ino: FILE, version: 9, ..v1::Attr::default() });
        let renamed = Body::Renamed(v1::Renamed { moved, ..Default::default() });
        reply(&mut state, requests[1].seq, renamed);
        assert_eq!(
            (state.sent_after_bytes_of(FILE), state.leasing.leases.lost_at(InodeNo(FILE))),
            (None, Some(9))
        );
    }

    #[test]
    fn a_name_applied_in_a_later_session_may_follow_a_foreign_change() {
        let mut state = connected();
        let first = rename(&mut state, OTHER, true);
        let second = rename(&mut state, FILE, true);
        state.followed(second, Ok(None));
        the_session_is_lost(&mut state);
        let _first = last_commit(&mut state, OTHER, &[first]);
        let requests = sent(&mut state);
        assert_eq!(needs(&requests)[2], requests[0].seq);
        let moved = Some(v1::Attr { ino: FILE, version: 12, ..v1::Attr::default() });
        reply(&mut state, requests[2].seq, Body::Renamed(v1::Renamed { moved, ..Default::default() }));
        assert_eq!(state.leasing.leases.lost_at(InodeNo(FILE)), Some(0));
    }

    #[test]
    fn a_commit_keeps_its_place_before_the_name_that_goes_with_it_when_others_come_back() {
        let mut state = connected();
        let first = rename(&mut state, FILE, true);
        unlink(&mut state, OTHER, false);

        let _first = last_commit(&mut state, FILE, &[first]);
        let requests = sent(&mut state);
        answer(&mut state, &requests[0], Err(ErrorCode::ErrorStaleEpoch));
        answer(&mut state, &requests[1], Err(ErrorCode::ErrorHeldBack));

        let second = rename(&mut state, OTHER, true);
        let _second = last_commit(&mut state, OTHER, &[second]);
        // The master refuses this one for an unrelated reason.
        answer(&mut state, &requests[2], Err(ErrorCode::ErrorNoSpace));

        let again = sent(&mut state);
        assert!(again.len() == 1 && is_commit(&again[0]), "names wait for their bytes: {again:?}");
        let _first = last_commit(&mut state, FILE, &[first]);
        assert_eq!(sent(&mut state).len(), 2);

        state.followed(second, Ok(None));
        assert_eq!(sent(&mut state).len(), 1);
    }

    #[test]
    fn the_goodbye_waits_for_names_that_may_come_back() {
        let mut state = connected();
        let place = rename(&mut state, FILE, true);
        let _answer = last_commit(&mut state, FILE, &[place]);
        state.lifecycle.queue_goodbye();
        let frame = state.frame(Duration::ZERO).expect("something to send");
        assert_eq!((frame.requests.len(), frame.goodbye), (2, None));
        frame.requests.iter().for_each(|request| drop(answer(&mut state, request, Ok(()))));
        assert!(state.frame(Duration::ZERO).expect("the goodbye").goodbye.is_some());
    }

    #[test]
    fn a_name_that_was_sent_with_bytes_that_are_lost_is_not_made() {
        let mut state = connected();
        let place = rename(&mut state, FILE, true);
        unlink(&mut state, OTHER, false);

        let _answer = last_commit(&mut state, FILE, &[place]);
        let requests = sent(&mut state);
        answer(&mut state, &requests[0], Err(ErrorCode::ErrorNoSpace));
        assert!(
            state.followed(place, Err(ErrorCode::ErrorNoSpace.into())).failed_ops.is_empty(),
            "it may have been made"
        );
        assert!(answer(&mut state, &requests[1], Err(ErrorCode::ErrorHeldBack)).failed_ops.is_empty());
        assert_eq!(answer(&mut state, &requests[2], Err(ErrorCode::ErrorHeldBack)).failed_ops.len(), 2);
        assert!(
            state.async_meta.tracker.is_over(state.async_meta.tracker.all())
                && state.async_meta.replay.is_idle()
        );
    }
}
