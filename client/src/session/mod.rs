//! Client session: one long-lived stream to the leading master, shared by all calls of this client.
//!
//! A call (`call.rs`) adds its request to the state (`state.rs`), wakes the stream and waits for the answer.
//! `connection.rs` keeps the stream alive, and `leader_discovery.rs` picks the master to try. A lost stream,
//! a new leader or a restarted cluster only pauses a call: the session resends its request until the
//! operation time-out.
//!
//! If the master expires the session because it was silent for too long, the client opens a new one and
//! signals [`Master::session_changed`]. Files stay open, and uncontested locks stay held (`fencing/`). An
//! unanswered mutation is resent with the old session's identity: the master returns the recorded answer or
//! applies it now. Commits are fenced, and the data plane repeats them.

mod async_meta;
mod call;
mod classify;
mod connection;
mod delegation;
mod fencing;
mod handles;
mod leader_discovery;
mod master_clock;
mod monitoring;
mod paths;
mod reclaim;
mod reconnect;
mod requests;
mod shared;
mod state;
mod takeover;

pub use crate::async_meta::ordered_queue::QueuePosition;
use crate::async_meta::tracker::Barrier;
use crate::leases::{Kind, LeaseTerm, Leases, Ranges, Unclean};
use crate::{ClientConfig, Defaults, Master};
pub(crate) use async_meta::submit::check_version_kept;
pub use async_meta::submit::{FailedOp, PendingOp};
use async_trait::async_trait;
use dfs_env::{Env, runtime};
use dfs_proto::v1::{self, Cred, ErrorCode, Timestamp, WaitCause, answer, hold, request};
use dfs_proto::{FsError, FsResult, InodeNo, SessionId};
use dfs_telemetry::trace;
pub use fencing::{Call, EnteredCall, Fence, Holding, LockKey, Process, Program, Purpose};
pub(crate) use fencing::{Fences, lock_was_lost};
pub use monitoring::caller::on_behalf_of;
use requests::Outcome;
pub use requests::{LeaseRecall, Response, SessionEvent};
use shared::Shared;
use state::SessionState;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{TryAcquireError, mpsc, watch};
use tokio::time::{Instant, timeout};

/// A session with the leading master. Dropping it closes the connection, and the master expires the session
/// later; [`Session::goodbye`] ends it at once.
pub struct Session {
    shared: Arc<Shared>,
}

impl Session {
    /// Connects to the leader among the masters.
    ///
    /// # Errors
    /// After `connect_timeout`, with the addresses tried and the causes; sooner when every master that
    /// answers refuses for good, and at once when no master is configured.
    ///
    /// The receiver yields the session's events. The caller responds with [`Session::give_back`] and
    /// [`Session::tell`].
    pub async fn connect(
        env: Env,
        config: &ClientConfig,
    ) -> FsResult<(Arc<Self>, mpsc::UnboundedReceiver<SessionEvent>)> {
        if config.masters.is_empty() {
            return Err(FsError::new(ErrorCode::ErrorInvalid, "no masters are configured"));
        }

        let (sender, events) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared::new(env, config, sender));
        let session = Self::start(&shared);
        let mut connected = shared.session.subscribe();
        let mut finished = shared.finished.subscribe();

        let waiting = async {
            tokio::select! {
                _ = connected.wait_for(|session| session.get() != 0) => Ok(()),
                _ = finished.wait_for(|finished| *finished) => Err(shared.gone()),
            }
        };

        match timeout(config.connect_timeout, waiting).await {
            Ok(welcomed) => welcomed.map(|()| (session, events)),
            Err(_) => Err(FsError::new(
                ErrorCode::ErrorTimedOut,
                format!(
                    "no master accepted the session within {:?}: {}",
                    config.connect_timeout,
                    shared.state().connection.cause
                ),
            )),
        }
    }

    /// Starts the connection task and the sweeper. Dropping the session stops both.
    fn start(shared: &Arc<Shared>) -> Arc<Self> {
        let connected = Arc::clone(shared);
        let swept = Arc::downgrade(shared);
        tokio::spawn(runtime::lasting(move || connection::run(Arc::clone(&connected))));
        tokio::spawn(runtime::lasting(move || shared::sweep(swept.clone())));
        Arc::new(Self { shared: Arc::clone(shared) })
    }

    /// Ends the session cleanly, which releases its locks and opens at once. Later calls fail.
    #[cfg(test)]
    pub async fn goodbye(&self, bound: Duration) {
        self.goodbye_until(bound, std::future::ready(())).await;
    }

    /// Waits for `bound` if the session is connected, and in any case until `patience` completes.
    pub(crate) async fn goodbye_until(&self, bound: Duration, patience: impl Future<Output = ()>) {
        let mut finished = self.shared.finished.subscribe();
        let connected = {
            let mut state = self.shared.state();
            state.lifecycle.queue_goodbye();
            state.connection.welcomed
        };
        self.shared.wake();

        let least = tokio::time::sleep(if connected { bound } else { Duration::ZERO });
        tokio::select! {
            biased;
            _ = finished.wait_for(|finished| *finished) => {}
            _ = futures::future::join(least, patience) => {
                tracing::debug!("the master did not end the session in time; it will expire");
            }
        }
        self.shared.fail_permanently(&FsError::new(ErrorCode::ErrorIo, "the client was shut down"));
    }

    /// The cluster's name.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        self.shared.state().identity.cluster_id.clone()
    }

    /// Whether the master maps this client's root to the user `nobody`.
    #[must_use]
    pub fn squashes_root(&self) -> bool {
        self.shared.root_squash.load(Ordering::Relaxed)
    }

    /// The credentials with which the master runs all requests, if this client has a user identity.
    #[must_use]
    pub fn user(&self) -> Option<Arc<Cred>> {
        self.shared.user.read().clone()
    }

    /// This machine, with the session's network.
    #[must_use]
    pub fn env(&self) -> &Env {
        &self.shared.env
    }

    /// The number by which other sessions know this one's inode 1. 0: unknown.
    #[must_use]
    pub fn root(&self) -> u64 {
        self.shared.root.load(Ordering::Relaxed)
    }

    /// Whether the cluster has encryption at rest, as of the last keep-alive.
    pub(crate) fn encrypts(&self) -> bool {
        self.shared.encrypts.load(Ordering::Relaxed)
    }

    /// The identity of the cluster's history.
    pub(crate) fn history(&self) -> String {
        self.shared.state().identity.history.clone()
    }

    /// Whether removed files may be kept in the trash.
    pub(crate) fn uses_trash(&self) -> bool {
        self.shared.uses_trash.load(Ordering::Relaxed)
    }

    /// The cluster's feature level. A raise arrives with the next response to a keep-alive.
    #[must_use]
    pub fn level(&self) -> dfs_proto::FeatureLevel {
        dfs_proto::FeatureLevel::of(self.shared.level.load(Ordering::Relaxed))
    }

    /// Whether another client recently caused a recall of this directory's write lease. A new lease would not
    /// last long.
    #[must_use]
    pub fn is_contested(&self, dir: InodeNo) -> bool {
        self.shared.state().leasing.is_contested(dir.get(), Instant::now())
    }

    /// Whether the master supports prepared commits.
    #[must_use]
    pub fn may_prepare(&self) -> bool {
        self.shared.prepares.load(Ordering::Relaxed)
    }

    /// The cluster's key for hashing names into cookies (`dfs_proto::posix::dir_cookie`). None: the master withholds it
    /// from this client.
    #[must_use]
    pub fn hash_key(&self) -> Option<[u8; 16]> {
        self.shared.hash_key.get().copied()
    }

    /// The master that the session was last connected to.
    #[must_use]
    pub fn leader(&self) -> String {
        self.shared.state().connection.leader.clone()
    }

    /// Whether a master is listening, as far as is known.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.shared.state().connection.welcomed
    }

    /// Whether an owner has locks on an inode, or a pending request may grant some.
    #[must_use]
    pub fn has_locks(&self, ino: InodeNo, owner: u64) -> bool {
        self.shared.state().may_have_locks(ino.get(), owner)
    }

    /// Acquires or releases a lock locally. None: ask the master.
    #[must_use]
    pub fn lock_locally(&self, lock: &v1::Lock) -> Option<FsResult<()>> {
        self.shared.state().lock_locally(lock)
    }

    /// How many locks were acquired or released locally.
    #[must_use]
    pub fn local_lock_count(&self) -> u64 {
        self.shared.state().handles.delegated_locks.decided
    }

    /// The lock that conflicts with this one, determined locally. None: ask the master.
    #[must_use]
    pub fn local_conflict(&self, lock: &v1::Lock) -> Option<v1::LockState> {
        self.shared.state().local_conflict(lock)
    }

    /// Releases all of an owner's locks on an inode locally. False: ask the master.
    #[must_use]
    pub fn release_locally(&self, ino: InodeNo, owner: u64) -> bool {
        self.shared.state().release_locally(ino.get(), owner)
    }

    /// Whether any owner in this client has locks on an inode.
    #[must_use]
    pub fn has_locks_on(&self, ino: InodeNo) -> bool {
        self.shared.state().handles.has_locks_on(ino.get())
    }

    /// The leases that this client holds.
    #[must_use]
    pub fn leases(&self) -> &Arc<Leases> {
        &self.shared.leases
    }

    /// Informs the master that the caches under a read lease are invalidated. The client returns the lease
    /// after it commits the pages that the kernel wrote back under it.
    pub fn flush_first(&self, ino: InodeNo) {
        self.shared.state().leasing.flush_first(ino);
        self.shared.wake();
    }

    /// Returns the lease of this term, or downgrades it to `keep`. The caller has committed the buffered
    /// writes and invalidated the caches. `clean` confirms that nothing is buffered, and must not access the
    /// lease table.
    ///
    /// # Errors
    /// It is not clean: bytes have come.
    pub fn give_back(
        &self,
        ino: InodeNo,
        term: Option<LeaseTerm>,
        keep: Option<Kind>,
        clean: impl FnOnce() -> bool,
    ) -> Result<(), Unclean> {
        self.shared.state().give_back(ino, term, keep, clean)?;
        self.shared.wake();
        Ok(())
    }

    /// Downgrades the write lease of a file that is not open here to a read lease, if it is `clean`. The next
    /// frame informs the master.
    pub fn downgrade_if_clean(&self, ino: InodeNo, clean: impl FnOnce() -> bool) {
        self.shared.state().downgrade_if_clean(ino, clean);
    }

    /// Keeps a range lease on what is `buffered`, in place of a lease that is being returned. False: it must be
    /// returned.
    pub(crate) fn split(
        &self,
        ino: InodeNo,
        term: LeaseTerm,
        buffered: impl FnOnce() -> Option<Ranges>,
    ) -> bool {
        let is_split = self.shared.state().split(ino, term, buffered);
        self.shared.wake();
        is_split
    }

    /// Gives up the ranges of a range lease in which nothing is `buffered`. The next frame informs the master.
    pub(crate) fn shrink(&self, ino: InodeNo, buffered: impl FnOnce() -> Ranges) {
        let mut state = self.shared.state();
        if let Some(kept) = state.leasing.leases.shrink(ino, buffered) {
            state.leasing.keep_ranges(ino, kept);
        }
    }

    /// Replies to a getattr callback.
    pub fn tell(&self, reply: v1::Told) {
        self.shared.state().leasing.queue_getattr_reply(reply);
        self.shared.wake();
    }

    /// How many operations were replayed because the data before them was not committed with them.
    pub fn replayed_op_count(&self) -> u64 {
        self.shared.state().async_meta.replay.replayed_op_count
    }

    /// How many requests this client has submitted.
    pub fn requests(&self) -> u64 {
        self.shared.state().requests.count()
    }

    /// Opens a file for reading as a delegated open, if a lease keeps its inode alive. False: ask the master.
    #[must_use]
    pub fn open_delegated(&self, cred: &Cred, ino: InodeNo, owner: Option<u32>) -> bool {
        !self.has_report_backlog() && self.shared.state().open_delegated(cred, ino, owner)
    }

    /// Whether a change of a file's permissions could make the master refuse an open that it has not counted
    /// yet. `owner`: the file's, unless the change gives it another.
    pub(crate) fn endangers_open(&self, ino: InodeNo, owner: Option<u32>) -> bool {
        self.shared.state().endangers_open(ino.get(), owner)
    }

    /// Whether an asynchronous request for a version of a file is unanswered.
    pub(crate) fn is_keeping_version(&self, ino: InodeNo) -> bool {
        self.shared.state().async_meta.tracker.is_keeping_version(ino.get())
    }

    /// Closes one delegated open of a file. False: there is none.
    pub(crate) fn close_delegated(&self, ino: InodeNo) -> bool {
        self.shared.state().handles.close_delegated(ino)
    }

    /// Whether an asynchronous open of a file, or the registration of a delegated one, is unanswered.
    pub(crate) fn is_being_opened(&self, ino: InodeNo) -> bool {
        self.shared.state().async_meta.tracker.is_being_opened(ino.get())
    }

    /// Closes one open that may be delegated, without waiting for the master.
    ///
    /// # Errors
    /// As [`Session::hold_later`].
    pub async fn close(&self, ino: InodeNo) -> FsResult<()> {
        if self.close_delegated(ino) {
            return Ok(());
        }
        self.close_registered(ino).await
    }

    /// Closes an open that the master has counted. Were a delegated open closed in its place, the reader
    /// would be left with this one's access mode, which may not allow reads.
    pub(crate) async fn close_registered(&self, ino: InodeNo) -> FsResult<()> {
        self.hold_later(&Cred::default(), hold::Op::Close(v1::Close { ino: ino.get() })).await
    }

    /// Sends an ephemeral operation without waiting for its answer.
    ///
    /// # Errors
    /// When the session is broken.
    pub async fn hold_later(&self, cred: &Cred, hold: hold::Op) -> FsResult<()> {
        let is_close = matches!(hold, hold::Op::Close(_));
        let op = request::Op::Hold(v1::Hold { op: Some(hold) });
        let barrier = self.shared.state().before(&op);
        if barrier == Barrier::Nothing {
            match self.shared.window.try_acquire() {
                Ok(place) => return self.shared.send_in(place, cred, op),
                Err(TryAcquireError::Closed) => return Err(self.shared.gone()),
                Err(TryAcquireError::NoPermits) => {}
            }
        }

        // The inode may not be created until the master is back, and the window may be full until then. The
        // caller does not wait for that.
        let shared = Arc::clone(&self.shared);
        let cred = cred.clone();
        tokio::spawn(async move {
            let caught_up = if is_close {
                // Sending the file's create at once would cost a log entry for each file.
                shared.watch(|state| state.async_meta.tracker.is_over(barrier), None).await
            } else {
                shared.catch_up(|state| state.before(&op), None).await
            };

            let sent = match caught_up {
                Ok(()) => shared.send_later(&cred, op).await,
                Err(error) => Err(error),
            };
            if let Err(error) = sent {
                tracing::debug!(%error, "the session ended before a release was sent");
            }
        });

        Ok(())
    }

    /// Submits an asynchronous operation whose outcome is certain, under write leases on every inode that it
    /// touches. The caller may acknowledge it at once. Returns its position, or why the caller must wait
    /// for the master.
    ///
    /// With `previous_rights`, a change of mode or owner outlasts a lost
    /// lease.
    pub(crate) fn submit_async(
        &self,
        cred: &Cred,
        change: v1::mutation::Op,
        made: v1::Behind,
        pending_op: PendingOp,
        previous_rights: Option<v1::Rights>,
    ) -> Result<QueuePosition, WaitCause> {
        let limits = self.rate_limits();
        let is_counted = limits.is_limited() && change.is_limited();
        if is_counted && limits.must_wait(cred.uid, v1::Resource::Ops) {
            return Err(WaitCause::Operation);
        }

        let submitted = self.shared.state().submit_async(cred, change, made, pending_op, previous_rights);
        let (place, surplus) = submitted?;
        if is_counted {
            limits.charge(cred.uid, v1::Resource::Ops, 1);
        }

        self.shared.wake_soon();
        if let Some(recall) = surplus {
            self.shared.settle(Outcome { recalls: vec![recall], ..Outcome::default() });
        }
        Ok(place)
    }

    /// Commits stored data to a file, ahead of the asynchronous operations that follow that data.
    pub async fn commit(&self, cred: &Cred, commit: v1::Commit, last_for: &[QueuePosition]) -> Response {
        let shared = &self.shared;
        let ino = commit.ino;
        let deadline = shared.deadline();
        let ordered = {
            let mut state = shared.state();
            if state.orders_commits(ino) {
                Ok(state.submit_commit(cred, commit, last_for, deadline))
            } else {
                Err(commit)
            }
        };

        let answer = match ordered {
            Ok((answer, outcome)) => {
                shared.settle(outcome);
                let _phase = trace::phase("master");
                answer.await.map_err(|_| shared.gone())
            }
            Err(commit) => {
                let op = request::Op::Mutation(v1::Mutation { op: Some(v1::mutation::Op::Commit(commit)) });
                self.try_call(cred, op, |state, op| state.before_commit(op, ino)).await
            }
        };
        answer.unwrap_or_else(Response::nothing)
    }

    /// The data that an asynchronous operation follows is committed, with these attributes as the result, or
    /// is lost.
    pub fn followed(&self, place: QueuePosition, committed: FsResult<Option<v1::Attr>>) {
        let outcome = self.shared.state().followed(place, committed);
        self.shared.settle(outcome);
    }

    /// Waits until the master has answered all asynchronous operations.
    ///
    /// # Errors
    /// When the session is broken, or the master does not answer within the operation time-out.
    pub async fn caught_up(&self) -> FsResult<()> {
        self.shared.catch_up(|state| state.async_meta.tracker.all(), self.shared.deadline()).await
    }

    /// Call this before an operation that may be asynchronous. It reports a deferred error of these
    /// directories, once. Then it waits while too many asynchronous operations are unanswered.
    /// `is_destructive`: the operation may remove a name or data.
    ///
    /// # Errors
    /// Why the change was not made. When the session is broken, or the master does not answer within the
    /// operation time-out. For what takes something away, too, why another change was not made meanwhile: the
    /// program may rely on that.
    pub async fn before_change(&self, dirs: &[InodeNo], is_destructive: bool) -> FsResult<()> {
        let (backpressure, error_count) = {
            let mut state = self.shared.state();
            dirs.iter()
                .try_for_each(|dir| state.async_meta.tracker.deferred_errors.report_to_mutation(dir.get()))?;
            (state.async_meta.tracker.backpressure(), state.async_meta.tracker.deferred_errors.count())
        };
        if backpressure == Barrier::Nothing {
            return Ok(());
        }

        let _waiting = self.waiting(WaitCause::Backlog);
        self.shared.catch_up(|_| backpressure, self.shared.deadline()).await?;
        if is_destructive {
            self.shared.state().async_meta.tracker.deferred_errors.since(error_count)
        } else {
            Ok(())
        }
    }

    /// Whether [`Session::before_change`] on a directory would neither report an error nor wait.
    #[must_use]
    pub fn lets_change(&self, dir: InodeNo) -> bool {
        let state = self.shared.state();
        state.async_meta.tracker.deferred_errors.lets_change(dir.get())
            && state.async_meta.tracker.backpressure() == Barrier::Nothing
    }

    /// Reports a deferred error, once, to a sync of an inode or of everything.
    ///
    /// # Errors
    /// Why it was not made.
    pub fn report_to_sync(&self, ino: Option<InodeNo>) -> FsResult<()> {
        self.shared.state().async_meta.tracker.deferred_errors.report_to_sync(ino.map(InodeNo::get))
    }

    /// Defers the error again, because the program that [`Session::report_to_sync`] was for is no longer
    /// waiting.
    pub fn defer_error(&self, ino: InodeNo, error: &FsError) {
        self.shared.state().async_meta.tracker.deferred_errors.defer(&[ino.get()], error);
    }

    /// Records that a program received an error for an inode, whichever error it was.
    pub fn mark_reported(&self, ino: InodeNo) {
        self.shared.state().async_meta.tracker.deferred_errors.mark_reported(ino.get());
    }

    /// Reports at shutdown a deferred error that no program has received.
    ///
    /// # Errors
    /// Why it was not made.
    pub fn report_at_shutdown(&self) -> FsResult<()> {
        self.shared.state().async_meta.tracker.deferred_errors.report_at_shutdown()
    }

    /// Waits, without a deadline, for the asynchronous operations that touch an inode.
    ///
    /// # Errors
    /// When the session is broken.
    pub async fn caught_up_with(&self, ino: InodeNo) -> FsResult<()> {
        self.shared.catch_up(|state| state.async_meta.tracker.of(ino.get()), None).await
    }

    /// Waits for the asynchronous operations that touch an inode and rely on a lease of this session.
    ///
    /// # Errors
    /// When the session is broken.
    pub async fn leased_changes_made(&self, ino: InodeNo) -> FsResult<()> {
        self.shared.catch_up(|state| state.async_meta.tracker.leased(ino.get()), None).await
    }

    /// As [`Master::mutate`], and what may be cached of the answer.
    pub async fn change(&self, cred: &Cred, change: v1::mutation::Op) -> Response {
        self.call(cred, request::Op::Mutation(v1::Mutation { op: Some(change) })).await
    }

    /// As [`Session::change`]. Calls `overdue` if there is no answer within `bound` after sending, and keeps
    /// waiting.
    pub async fn change_within(
        &self,
        cred: &Cred,
        change: v1::mutation::Op,
        bound: Duration,
        overdue: impl FnOnce(),
    ) -> Response {
        let op = request::Op::Mutation(v1::Mutation { op: Some(change) });
        self.await_operation(cred, &op).await;
        let sent = match self.send(cred, op, None, SessionState::before).await {
            Ok(sent) => sent,
            Err(error) => return Response::nothing(error),
        };
        let mut answer = pin!(sent.answer());
        let answer = match timeout(bound, answer.as_mut()).await {
            Ok(answer) => answer,
            Err(_) => {
                overdue();
                answer.await
            }
        };
        answer.unwrap_or_else(Response::nothing)
    }

    /// As [`Master::query`], and what may be cached of the answer.
    pub async fn ask(&self, cred: &Cred, query: v1::query::Op) -> Response {
        self.call(cred, request::Op::Query(v1::Query { op: Some(query) })).await
    }

    /// As [`Master::hold`], and what may be cached of the answer.
    pub async fn get(&self, cred: &Cred, hold: hold::Op) -> Response {
        self.call(cred, request::Op::Hold(v1::Hold { op: Some(hold) })).await
    }

    /// As [`Session::ask`], together with what the caller would ask for next.
    pub(crate) async fn ask_with(&self, cred: &Cred, query: v1::query::Op, more: v1::Compound) -> Response {
        self.call_with(cred, request::Op::Query(v1::Query { op: Some(query) }), more).await
    }

    /// The same for [`Session::get`].
    pub(crate) async fn get_with(&self, cred: &Cred, hold: hold::Op, more: v1::Compound) -> Response {
        self.call_with(cred, request::Op::Hold(v1::Hold { op: Some(hold) }), more).await
    }

    /// Fetches the attributes of an inode whose data is about to be committed. Does not wait for the
    /// operations that wait for this data.
    pub async fn ask_before_commit(&self, cred: &Cred, op: request::Op, ino: InodeNo) -> Response {
        let after = |state: &mut SessionState, op: &request::Op| state.before_commit(op, ino.get());
        self.try_call(cred, op, after).await.unwrap_or_else(Response::nothing)
    }

    /// Waits until the outcome is known of the operations that were sent together with an inode's data.
    ///
    /// # Errors
    /// As [`Session::change`].
    pub async fn names_are_settled(&self, ino: InodeNo) -> FsResult<()> {
        let settled = |state: &SessionState| state.sent_after_bytes_of(ino.get()).is_none();
        self.shared.until(settled, self.shared.deadline()).await
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.shared.fail_permanently(&FsError::new(ErrorCode::ErrorIo, "the client was shut down"));
    }
}

#[async_trait]
impl Master for Session {
    async fn mutate(&self, cred: &Cred, change: v1::mutation::Op) -> FsResult<answer::Body> {
        Self::change(self, cred, change).await.result
    }

    async fn commit(
        &self,
        cred: &Cred,
        commit: v1::Commit,
        last_for: &[QueuePosition],
    ) -> FsResult<answer::Body> {
        // The lease may be whole again when the commit arrives.
        let merges_mtime = self.leases().has_ranges(InodeNo(commit.ino));
        Self::commit(self, cred, v1::Commit { merges_mtime, ..commit }, last_for).await.result
    }

    fn followed(&self, _: InodeNo, place: QueuePosition, committed: FsResult<Option<v1::Attr>>) {
        Self::followed(self, place, committed);
    }

    async fn query(&self, cred: &Cred, query: v1::query::Op) -> FsResult<answer::Body> {
        self.ask(cred, query).await.result
    }

    async fn hold(&self, cred: &Cred, hold: hold::Op) -> FsResult<answer::Body> {
        self.get(cred, hold).await.result
    }

    fn now(&self) -> Timestamp {
        self.shared.now()
    }

    fn session(&self) -> SessionId {
        *self.shared.session.borrow()
    }

    fn defaults(&self) -> Defaults {
        let state = self.shared.state();
        Defaults { replicas: state.identity.replicas, chunk_size: state.identity.chunk_size }
    }

    fn is_slow(&self, node: u64) -> bool {
        self.monitoring().is_slow(node)
    }

    fn session_changed(&self) -> watch::Receiver<SessionId> {
        self.shared.session.subscribe()
    }
}

#[cfg(test)]
mod tests;
