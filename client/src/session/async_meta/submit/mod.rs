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
use dfs_proto::v1::{self, Cred, ErrorCode, Request, Timestamp, WaitCause, answer::Body, mutation, request};
use dfs_proto::{FsError, FsResult, InodeNo, SessionId};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The maximum number of operations that wait for data. Every sync waits for all of them.
const AWAITING_MAX: usize = 1024;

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
        let changes_times = !change_in(&self.request).is_some_and(mutation::Op::keeps_version);
        match (&mut self.pending_op, &mut self.request.behind) {
            (Some(pending_op), Some(made)) if key(made.made) < key(time) => {
                pending_op.ctime = time;
                made.made = time;
                if changes_times { touched_by(self).into_iter().map(InodeNo).collect() } else { Vec::new() }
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
    /// Why the program must wait for the answer.
    pub fn submit_async(
        &mut self,
        cred: &Cred,
        change: mutation::Op,
        made: v1::Behind,
        pending_op: PendingOp,
        previous_rights: Option<v1::Rights>,
    ) -> Result<(QueuePosition, Option<LeaseRecall>), WaitCause> {
        let since = Instant::now();
        let (touched, born) = tracker::touched(&change, &made);
        // Leases end under the mutex that is held here, so from now on they end only after the answer.
        if !touched.iter().all(|ino| self.leasing.leases.may_write(InodeNo(*ino))) {
            return Err(WaitCause::Lease);
        }

        let is_same_session = self.connection.welcomed && self.identity.session == pending_op.session.get();
        if !is_same_session || self.fencing.stops_current_call() {
            return Err(WaitCause::Health);
        }

        // The master must know that a file is open before its last name is removed, or its rights change.
        let lasting_owner = lasting_owner(&change, previous_rights);
        let precedes_open = loses_name(&change, &made).is_some_and(|ino| self.has_unregistered_open(ino))
            || changes_rights_of(&change).is_some_and(|ino| self.endangers_open(ino, lasting_owner));
        if precedes_open || self.is_unsafe_to_pipeline(&change, &pending_op) {
            return Err(WaitCause::Order);
        }

        let ops = &self.async_meta;
        ops.tracker.check_allowed(since)?;
        if pending_op.after_bytes && ops.queue.awaiting() + ops.replay.awaiting() >= AWAITING_MAX {
            return Err(WaitCause::Backlog);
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
            self.async_meta.tracker.changes_rights(place, ino, lasting_owner.is_none());
        }
        if change.keeps_version() {
            self.async_meta.tracker.keeps_version(place, pending_op.ino.get());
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
    /// not need the data, and nothing relies on a version.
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
                let failed = self.async_meta.queue.get(place).and_then(|pending| change_in(&pending.request));
                let is_version = failed.is_some_and(mutation::Op::keeps_version);
                let relies = |later: &PendingRequest| {
                    let async_op = change_in(&later.request).zip(later.request.behind.as_ref());
                    !is_version && async_op.is_some_and(|(change, made)| loses_name(change, made).is_some())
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
    pub fn compare(&mut self, pending: &PendingRequest, body: &Body, outcome: &mut Outcome) {
        let Some(pending_op) = &pending.pending_op else { return };
        if let Body::Tree(report) = body {
            if let Err(error) = check_version_kept(report) {
                self.async_meta.undo(pending, &error, outcome);
            }
            return;
        }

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

/// Interprets the response to a request for a version.
pub(crate) fn check_version_kept(report: &v1::TreeReport) -> FsResult<()> {
    if report.exclusive_bytes > 0 {
        return Err(FsError::new(ErrorCode::ErrorQuota, "the quota's history allowance is used up"));
    }
    Ok(())
}

/// The inode that may lose its last name through an operation.
fn loses_name(change: &mutation::Op, made: &v1::Behind) -> Option<u64> {
    change.describe().unlinked_inode(made).map(InodeNo::get)
}

/// The owner of the inode whose attributes an operation sets, unless it gives the inode another.
fn lasting_owner(change: &mutation::Op, previous: Option<v1::Rights>) -> Option<u32> {
    let mutation::Op::SetAttr(set) = change else { return None };
    previous.map(|rights| rights.uid).filter(|owner| set.uid.is_none_or(|uid| uid == *owner))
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
mod tests;
