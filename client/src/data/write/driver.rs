//! I/O driver of the write path: executes the state machine's actions (appends to daemons, commits and
//! allocations at the master) and runs its timers.

use super::Under;
use super::attrs::AttrSet;
use super::core::{Core, Dirty};
use super::errors::{UnreportedErrors, WriteBackError};
use super::outage::{OutageHooks, Pieces, Wait};
use super::running_clock::RunningClock;
use super::{Action, CommitId, PoolPolicy, Settings, Waiter};
use crate::async_meta::ordered_queue::QueuePosition;
use crate::data::encrypt::Encryption;
use crate::data::streams::{AppendEvent, AppendLink, Task};
use crate::master::{Defaults, Master};
use bytes::Bytes;
use dfs_env::Env;
use dfs_env::runtime::lasting;
use dfs_proto::error::ErrorCode;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, Attr, Cred, hold, mutation};
use dfs_proto::{ChunkId, FsError, FsResult, InodeNo, NodeId};
use dfs_telemetry::trace::{self, Span};
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, oneshot, watch};

/// The timer interval while there is work.
const TICK: Duration = Duration::from_millis(50);
/// How often a writer that waits for memory checks its time-out.
const LOOK: Duration = Duration::from_millis(500);
/// How often a caller that waits for write-back checks its time-out.
const TIMEOUT_CHECK: Duration = Duration::from_millis(200);
/// Limit on concurrent seal requests to the master.
const SEALS_AT_ONCE: usize = 64;
/// How long an allocation waits for the answers to failure reports.
const FAILURE_REPORT_WAIT: Duration = Duration::from_secs(10);
/// Flushes of `flush_all` that run at the same time.
const FLUSHES_AT_ONCE: usize = 256;

/// Callbacks for commits and for data that is worth caching.
pub(crate) trait Hooks: Send + Sync + 'static {
    /// Reports committed slices. Called before their data leaves the write path, so that a reader finds it in
    /// one place or the other.
    fn committed(&self, ino: InodeNo, slices: &[v1::CommitSlice], attr: Option<&Attr>);
    /// Offers chunk data that this client wrote for caching.
    fn keep(&self, chunk: ChunkId, offset: u64, bytes: Bytes);
}

/// Why a caller waits for write-back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// It reports a write-back error to a program.
    Report,
    /// It only needs the data to leave the buffer.
    Drain(Wait),
}

struct Flush {
    purpose: Purpose,
    done: oneshot::Sender<Result<Option<Attr>, WriteBackError>>,
}

struct WriterState {
    core: Core,
    awake: RunningClock,
    /// Append streams by address. They are numbered, so that the end of an old stream is not mistaken for a
    /// newer one's.
    links: HashMap<String, (u64, AppendLink)>,
    next_link: u64,
    flushes: HashMap<Waiter, Flush>,
    /// The call that waits for each inode. The appends and commits on its behalf belong to its trace.
    spans: HashMap<InodeNo, Span>,
    /// Name changes whose data is committed or lost, still to be reported to the session.
    followed: Vec<(InodeNo, QueuePosition, FsResult<Option<Attr>>)>,
}

impl WriterState {
    fn span_of(&self, ino: InodeNo) -> Span {
        self.spans.get(&ino).cloned().unwrap_or_else(Span::current)
    }

    /// The trace that an append belongs to. A sync serves every call that waits.
    fn trace_of(&self, request: &v1::AppendRequest) -> Option<v1::TraceContext> {
        let any = || self.spans.values().take_while(|_| request.sync).find_map(Span::context);
        self.span_of(InodeNo(request.ino)).context().or_else(any)
    }

    /// The clock for all deadlines of the write path.
    fn now(&mut self, env: &Env) -> Duration {
        let core = &self.core;
        self.awake.now(env.clock.boot(), || !core.is_idle())
    }
}

/// The write path's state machine together with its I/O.
pub(crate) struct Writer {
    env: Env,
    master: Arc<dyn Master>,
    hooks: Arc<dyn Hooks>,
    pub(super) outage_hooks: OnceLock<Weak<dyn OutageHooks>>,
    handle: Handle,
    operation_timeout: Duration,
    /// Taken before the read cache's locks, never after one; nothing is awaited under it.
    state: Mutex<WriterState>,
    unreported: UnreportedErrors,
    /// Held while `followed` is reported to the session. Taken before `state`.
    report_lock: Mutex<()>,
    /// Notified when memory is freed or an inode fails.
    freed: Notify,
    /// Wakes the timer task.
    work: Arc<Notify>,
    seals: Arc<Semaphore>,
    /// Has a receiver for each unanswered seal request that names a failed daemon.
    failure_reports: watch::Sender<()>,
    tasks: Mutex<Vec<Task>>,
    this: Weak<Self>,
}

fn policy_of(defaults: Defaults) -> PoolPolicy {
    PoolPolicy { replicas: defaults.replicas, chunk_size: defaults.chunk_size, min_replicas: 0 }
}

impl Writer {
    /// Must be called within a runtime. Its tasks run there, whichever thread makes later calls.
    pub(crate) fn new(
        env: Env,
        master: Arc<dyn Master>,
        hooks: Arc<dyn Hooks>,
        settings: Settings,
    ) -> Arc<Self> {
        let operation_timeout = settings.operation_timeout;
        let core = Core::new(settings, policy_of(master.defaults()));
        let awake = RunningClock::at(env.clock.boot());
        let writer = Arc::new_cyclic(|this| Self {
            env,
            master,
            hooks,
            outage_hooks: OnceLock::new(),
            handle: Handle::current(),
            operation_timeout,
            state: Mutex::new(WriterState {
                core,
                awake,
                links: HashMap::new(),
                next_link: 0,
                flushes: HashMap::new(),
                spans: HashMap::new(),
                followed: Vec::new(),
            }),
            unreported: UnreportedErrors::default(),
            report_lock: Mutex::default(),
            freed: Notify::new(),
            work: Arc::new(Notify::new()),
            seals: Arc::new(Semaphore::new(SEALS_AT_ONCE)),
            failure_reports: watch::Sender::new(()),
            tasks: Mutex::new(Vec::new()),
            this: this.clone(),
        });

        let this = writer.this.clone();
        let work = Arc::clone(&writer.work);
        let looks = move || {
            // Work may be left from before the task (re)started.
            work.notify_one();
            ticks(this.clone(), Arc::clone(&work))
        };

        let ticks = Task::spawn(&writer.handle, lasting(looks));
        let sessions =
            Task::spawn(&writer.handle, sessions(writer.this.clone(), writer.master.session_changed()));
        writer.tasks.lock().extend([ticks, sessions]);
        writer
    }

    fn time(&self) -> Duration {
        self.lock().now(&self.env)
    }

    fn lock(&self) -> MutexGuard<'_, WriterState> {
        self.state.lock()
    }

    /// Locks the state and moves unreported errors back into it. Also returns the time.
    fn enter(&self) -> (MutexGuard<'_, WriterState>, Duration) {
        let mut state = self.lock();
        let now = state.now(&self.env);
        for (ino, error) in self.unreported.take() {
            state.core.keep_error(ino, error, false, now);
        }
        (state, now)
    }

    /// Feeds an event to the core and executes the resulting actions.
    pub(super) fn with<T>(&self, event: impl FnOnce(&mut Core, Duration) -> T) -> T {
        let (mut state, now) = self.enter();
        let before = state.core.used();
        let result = event(&mut state.core, now);
        self.act(&mut state);
        if state.core.used() < before {
            self.freed.notify_waiters();
        }
        if !state.core.is_idle() {
            self.work.notify_one();
        }
        result
    }

    /// Executes the core's actions. Appends go to their streams under the lock, which keeps them in order.
    fn act(&self, state: &mut WriterState) {
        // All waiters of an inode share one error.
        let mut failures: HashMap<InodeNo, WriteBackError> = HashMap::new();
        loop {
            let mut actions = state.core.drain_actions();
            if actions.is_empty() {
                break;
            }

            // Send commits first. A prepared commit takes longer than its data: the masters log it and then
            // apply it.
            let commits = actions.extract_if(.., |action| matches!(action, Action::Commit { .. }));
            self.commit_together(state, commits);

            for action in actions {
                match action {
                    Action::Append { address, mut request, encryption } => {
                        request.trace = state.trace_of(&request);
                        self.append(state, &address, request, encryption);
                    }
                    Action::Commit { .. } => unreachable!("the commits were taken out"),
                    Action::Alloc { policy, count } => self.alloc(policy, count),
                    Action::Seal { chunk, failed, suspects } => self.seal(chunk, failed, &suspects),
                    Action::Wake { ino, waiter: Waiter::Change(place), result } => {
                        state.followed.push((ino, place, result));
                    }
                    Action::Wake { ino, waiter, result } => {
                        state.spans.remove(&ino);
                        if let Some(flush) = state.flushes.remove(&waiter) {
                            let failure = |error| {
                                failures
                                    .entry(ino)
                                    .or_insert_with(|| self.write_back_error(ino, error))
                                    .clone()
                            };

                            let result = match result.map_err(failure) {
                                // An error that no caller takes is pending again before the lock is released.
                                Err(_) if flush.purpose != Purpose::Report => Ok(None),
                                result => result,
                            };

                            // The waiter may have given up.
                            drop(flush.done.send(result));
                        }
                    }
                    Action::Keep { chunk, offset, bytes } => self.hooks.keep(chunk, offset, bytes),
                }
            }
        }

        if !state.followed.is_empty() {
            self.spawn(|this| async move { this.report_followed() });
        }
    }

    fn write_back_error(&self, ino: InodeNo, error: FsError) -> WriteBackError {
        WriteBackError::new(ino, error, &self.unreported)
    }

    /// Wraps an earlier error for a sync or close. `reported`: a write has already returned it, so it is not
    /// kept again if this caller misses it. Otherwise a program that exits on the error, and has its files
    /// closed implicitly, would get it again at every start.
    fn earlier_error(&self, ino: InodeNo, error: FsError, reported: bool) -> WriteBackError {
        let failure = self.write_back_error(ino, error);
        if reported {
            drop(failure.clone().heard());
        }
        failure
    }

    fn append(
        &self,
        state: &mut WriterState,
        address: &str,
        request: v1::AppendRequest,
        encryption: Option<Encryption>,
    ) {
        if !state.links.contains_key(address) {
            state.next_link += 1;
            let link = self.open_link(address, state.next_link);
            state.links.insert(address.to_owned(), (state.next_link, link));
        }
        if !state.links.get(address).is_some_and(|(_, link)| link.send(request, encryption)) {
            state.links.remove(address);
            let error = FsError::new(ErrorCode::ErrorUnavailable, format!("{address}: the stream broke"));
            let now = state.now(&self.env);
            state.core.link_down(address, &error, now);
        }
    }

    fn open_link(&self, address: &str, number: u64) -> AppendLink {
        let this = self.this.clone();
        let at = address.to_owned();
        AppendLink::open(&self.env, &self.handle, address, move |event| {
            let Some(writer) = this.upgrade() else { return };
            match event {
                AppendEvent::Reply(reply) => writer.with(|core, now| core.append_replied(&at, reply, now)),
                AppendEvent::Down(error) => writer.link_down(&at, number, &error),
            }
        })
    }

    /// Handles the end of an append stream. One lock covers removing and reporting it, so the core accounts
    /// for every append sent to it, and later appends go to a new stream.
    fn link_down(&self, address: &str, number: u64, error: &FsError) {
        let mut state = self.lock();
        if state.links.get(address).is_some_and(|(current, _)| *current == number) {
            state.links.remove(address);
            let now = state.now(&self.env);
            state.core.link_down(address, error, now);
            self.act(&mut state);
            self.work.notify_one();
        }
    }

    fn spawn<F: Future<Output = ()> + Send + 'static>(&self, work: impl FnOnce(Arc<Self>) -> F) {
        if let Some(this) = self.this.upgrade() {
            self.handle.spawn(Span::current().instrument(work(this)));
        }
    }

    /// Reports `followed` to the session. This is deferred because the session's lock is taken before the
    /// write path's. Every later commit waits for it.
    fn report_followed(&self) {
        let _in_order = self.report_lock.lock();
        let followed = std::mem::take(&mut self.lock().followed);
        for (ino, place, result) in followed {
            self.master.followed(ino, place, result);
        }
    }

    /// Sends commits from one task, so that they share a frame and a log entry. With a task for each, the
    /// session's stream would run in between.
    fn commit_together(&self, state: &WriterState, actions: impl Iterator<Item = Action>) {
        let commits = actions.filter_map(|action| {
            let Action::Commit { ino, id, cred, commit, last_for, made } = action else { return None };
            let sent = self.this.upgrade()?.commit((ino, id), cred, commit, last_for, made);
            Some(state.span_of(ino).instrument(sent))
        });

        let commits: Vec<_> = commits.collect();
        if !commits.is_empty() {
            self.handle.spawn(futures::future::join_all(commits));
        }
    }

    async fn commit(
        self: Arc<Self>,
        (ino, id): (InodeNo, CommitId),
        cred: Cred,
        commit: v1::Commit,
        last_for: Vec<QueuePosition>,
        made: Vec<v1::CommitSlice>,
    ) {
        self.report_followed();
        let answer = self.master.commit(&cred, commit, &last_for).await;
        let result = answer.and_then(|body| match body {
            Body::Entry(entry) => Ok(entry.attr),
            other => Err(unexpected(&other)),
        });
        if let Ok(attr) = &result {
            self.hooks.committed(ino, &made, attr.as_ref());
        }

        // If a new session has begun since, the confirmation finds nothing there, which is harmless.
        let session = self.master.session();
        match &result {
            Err(error) if error.code == ErrorCode::ErrorConflict => {
                self.save_conflicting(ino, error, |core, now| {
                    let pieces = core.conflicting(ino, id);
                    core.committed((ino, id), session, Err(error.clone()), now);
                    pieces
                });
            }
            _ => self.with(|core, now| core.committed((ino, id), session, result, now)),
        }
    }

    fn outage_hooks(&self) -> Option<Arc<dyn OutageHooks>> {
        self.outage_hooks.get()?.upgrade()
    }

    /// Saves the data that `take` removes from the buffer. The save begins before any caller gets the error.
    pub(super) fn save_conflicting(
        &self,
        ino: InodeNo,
        cause: &FsError,
        take: impl FnOnce(&mut Core, Duration) -> Pieces,
    ) {
        let save = self.outage_hooks().map(|hooks| hooks.begin_save(ino, cause));
        let pieces = self.with(take);
        if let Some(save) = save {
            // The receiver is gone only while the client shuts down.
            let _gone = save.send(pieces);
        }
    }

    fn alloc(&self, policy: PoolPolicy, count: u32) {
        self.spawn(|this| async move {
            // Requests can overtake each other, and the master avoids a daemon only once it has the failure
            // report.
            let _in_time = tokio::time::timeout(FAILURE_REPORT_WAIT, this.failure_reports.closed()).await;
            let request = v1::AllocChunks {
                count,
                replicas: policy.replicas,
                chunk_size: policy.chunk_size,
                placements: Vec::new(),
                min_replicas: policy.min_replicas,
            };

            let answer = this.master.mutate(&Cred::default(), mutation::Op::AllocChunks(request)).await;
            let result = answer.and_then(|body| match body {
                Body::Chunks(chunks) => Ok(chunks.chunks),
                other => Err(unexpected(&other)),
            });
            this.with(|core, now| core.allocated(policy, result, now));
        });
    }

    fn seal(&self, chunk: ChunkId, failed: bool, suspects: &[NodeId]) {
        let report = (!suspects.is_empty()).then(|| self.failure_reports.subscribe());
        let suspects = suspects.iter().map(|node| node.get()).collect();
        let request = v1::SealChunk { chunk: chunk.get(), failed, suspects };
        self.spawn(|this| async move {
            if let Ok(_permit) = this.seals.acquire().await
                && let Err(error) = this.master.hold(&Cred::default(), hold::Op::SealChunk(request)).await
            {
                // Nothing is lost: the chunk is fenced and sealed when the session ends.
                tracing::warn!(%chunk, %error, "cannot ask the master to seal a chunk");
            }
            drop(report);
            this.with(Core::sealed);
        });
    }

    /// Buffers data. None: the buffer is full.
    pub(crate) fn try_write(&self, ino: InodeNo, offset: u64, data: &[u8]) -> Option<FsResult<()>> {
        let mtime = self.master.now();
        self.with(|core, now| core.write(ino, offset, data, mtime, now))
    }

    pub(super) fn try_append(&self, ino: InodeNo, offset: u64, data: &[u8]) -> Option<FsResult<()>> {
        let mtime = self.master.now();
        self.with(|core, now| core.append(ino, offset, data, mtime, now))
    }

    /// Buffers data, and waits for memory if necessary. Returns the number of bytes accepted: all, or fewer
    /// if the lease in `under` ended.
    pub(crate) async fn write(
        &self,
        ino: InodeNo,
        offset: u64,
        data: &[u8],
        under: Under<'_>,
    ) -> FsResult<usize> {
        let mut done = 0;
        loop {
            // In pieces, so that a large write waits for as little as possible at a time.
            let piece = (data.len() - done).min(dfs_proto::limits::RECORD_MAX);
            let at = offset.saturating_add(done as u64);
            if !self.write_piece(ino, at, &data[done..done + piece], under).await? {
                return Ok(done);
            }
            done += piece;
            if done == data.len() {
                return Ok(done);
            }
        }
    }

    /// Returns false if the client does not hold the lease.
    async fn write_piece(&self, ino: InodeNo, offset: u64, data: &[u8], under: Under<'_>) -> FsResult<bool> {
        let began = self.time();
        loop {
            // Registered before the attempt: memory that comes free right after it wakes us.
            let freed = self.freed.notified();
            let attempt = match under {
                Under::WriteLease(leases) => leases.writing(ino, None, || self.try_write(ino, offset, data)),
                Under::AnyLease(leases) => leases.keeping(ino, || self.try_write(ino, offset, data)),
                #[cfg(test)]
                Under::Nothing => Some(self.try_write(ino, offset, data)),
            };

            match attempt {
                None => return Ok(false),
                Some(Some(result)) => return result.map(|()| true),
                Some(None) => {}
            }

            match (self.comes_free(freed, began).await, under) {
                (Ok(true), _) => {}
                (Ok(false), _) => tracing::debug!(%ino, "a write waits for memory"),
                // The kernel drops a page whose write-back fails. It has only a few such requests in flight,
                // so the buffer exceeds its limit by that much for each time-out.
                (Err(_), Under::AnyLease(leases)) => {
                    let mtime = self.master.now();
                    let buffer = || self.with(|core, now| core.buffer(ino, offset, data, mtime, now));
                    return Ok(leases.keeping(ino, buffer).is_some());
                }
                (Err(error), _) => return Err(error),
            }
        }
    }

    /// Waits until memory has come free.
    pub(crate) async fn room(&self) -> FsResult<()> {
        let began = self.time();
        loop {
            let freed = self.freed.notified();
            let used = self.lock().core.used();
            if used == 0 || self.comes_free(freed, began).await? {
                return Ok(());
            }
        }
    }

    /// Waits briefly for memory. False: none was freed. Fails if the wait since `began` exceeds the operation
    /// time-out.
    async fn comes_free(&self, freed: impl Future<Output = ()>, began: Duration) -> FsResult<bool> {
        let waited = self.time().saturating_sub(began);
        if !self.operation_timeout.is_zero() && waited > self.operation_timeout {
            return Err(self.lock().core.full_error());
        }
        let _phase = trace::phase("write_buffer");
        Ok(tokio::time::timeout(LOOK, freed).await.is_ok())
    }

    /// Syncs and commits all of an inode's data. Returns the attributes after the last commit, if there was
    /// one.
    pub(crate) async fn flush(&self, ino: InodeNo) -> FsResult<Option<Attr>> {
        self.wait_for(ino, |core, now| core.flush(ino, now)).await.map_err(WriteBackError::heard)
    }

    /// Returns when everything of an inode is durable. `plain`: see [`Core::sync`].
    pub(crate) async fn sync(&self, ino: InodeNo, plain: Option<u64>) -> Result<(), WriteBackError> {
        self.wait_for(ino, |core, now| core.sync(ino, plain, now)).await.map(drop)
    }

    /// Waits until a write's data is durable, or committed with `commits`. Errors that earlier writes
    /// returned do not fail it.
    pub(crate) async fn settle_write(&self, ino: InodeNo, commits: bool, plain: Option<u64>) -> FsResult<()> {
        let register = |core: &mut Core, now: Duration| {
            if commits { core.flush(ino, now) } else { core.sync_with_others(ino, plain, now) }
        };
        let settled = self.wait_for(ino, register).await.map(drop).map_err(WriteBackError::heard);
        settled.inspect_err(|error| self.with(|core, now| core.write_was_told(ino, error, now)))
    }

    pub(super) async fn drain(&self, ino: InodeNo, wait: Wait) -> FsResult<()> {
        let drained = self.wait(ino, Purpose::Drain(wait), |core, now| core.drain(ino, now)).await;
        drained.map(drop).map_err(WriteBackError::heard)
    }

    pub(super) async fn wait_for(
        &self,
        ino: InodeNo,
        register: impl FnOnce(&mut Core, Duration) -> FsResult<Option<Waiter>>,
    ) -> Result<Option<Attr>, WriteBackError> {
        self.wait(ino, Purpose::Report, register).await
    }

    async fn wait(
        &self,
        ino: InodeNo,
        purpose: Purpose,
        register: impl FnOnce(&mut Core, Duration) -> FsResult<Option<Waiter>>,
    ) -> Result<Option<Attr>, WriteBackError> {
        let answer = {
            let (mut state, now) = self.enter();
            let reported = state.core.is_told(ino);
            let waiter = register(&mut state.core, now);
            let answer = match &waiter {
                Ok(Some(waiter)) => {
                    let (done, answer) = oneshot::channel();
                    state.flushes.insert(*waiter, Flush { purpose, done });
                    state.spans.insert(ino, Span::current());
                    Some((*waiter, now, answer))
                }
                Ok(None) | Err(_) => None,
            };

            self.act(&mut state);
            self.work.notify_one();
            waiter.map_err(|error| self.earlier_error(ino, error, reported))?;
            answer
        };
        let Some((waiter, since, mut answer)) = answer else { return Ok(None) };

        let _phase = trace::phase("write_back");
        let is_endless = self.operation_timeout.is_zero() || purpose == Purpose::Drain(Wait::Forever);
        let answer = loop {
            if is_endless {
                break answer.await;
            }
            if let Ok(answer) = tokio::time::timeout(TIMEOUT_CHECK, &mut answer).await {
                break answer;
            }
            if let Some(error) = self.time_out(ino, waiter, since) {
                tracing::warn!(%ino, %error, "a call timed out waiting for write-back");
                return Err(self.write_back_error(ino, error));
            }
        };

        let shut_down =
            || self.write_back_error(ino, FsError::new(ErrorCode::ErrorIo, "the client was shut down"));
        answer.unwrap_or_else(|_| Err(shut_down()))
    }

    /// Ends a wait that has timed out, and returns its error.
    fn time_out(&self, ino: InodeNo, waiter: Waiter, since: Duration) -> Option<FsError> {
        let is_cut_off = self.outage_hooks().is_some_and(|hooks| hooks.is_cut_off());
        let (mut state, now) = self.enter();
        let error = state.core.time_out((ino, waiter), since, is_cut_off, now)?;
        state.flushes.remove(&waiter);
        state.spans.remove(&ino);
        Some(error)
    }

    /// Applies the close policy. True: write-back starts soon, and the caller need not wait.
    pub(crate) fn leave(&self, ino: InodeNo, size: Option<u64>) -> Result<bool, WriteBackError> {
        let (mut state, now) = self.enter();
        let reported = state.core.is_told(ino);
        let left = state.core.leave(ino, size, now);
        self.act(&mut state);
        self.work.notify_one();
        left.map_err(|error| self.earlier_error(ino, error, reported))
    }

    /// Orders an asynchronous metadata operation after all writes to an inode so far.
    pub(crate) fn follow(&self, ino: InodeNo, place: QueuePosition) {
        let (mut state, now) = self.enter();
        let follows = state.core.follow(ino, place, now);
        if !matches!(follows, Ok(Some(_))) {
            state.followed.push((ino, place, follows.map(|_| None)));
        }
        self.act(&mut state);
        self.work.notify_one();
    }

    /// Whether the bytes of an inode are certain to be stored soon, by one commit.
    pub(crate) fn may_be_followed(&self, ino: InodeNo) -> bool {
        let (state, now) = self.enter();
        state.core.may_be_followed(ino, now)
    }

    /// Discards the data of an unlinked and closed inode, unless a pending change is ordered after it.
    pub(crate) fn abandon(&self, ino: InodeNo) {
        if !self.lock().core.is_followed(ino) {
            self.discard(ino);
        }
    }

    pub(crate) fn lacks_room(&self, ino: InodeNo) -> bool {
        self.lock().core.lacks_room(ino)
    }

    pub(crate) fn touch_between_commits(&self, ino: InodeNo, mtime: v1::Timestamp) -> bool {
        self.enter().0.core.inodes.get_mut(&ino).is_none_or(|inode| inode.touch_between_commits(mtime))
    }

    pub(crate) fn fail(&self, ino: InodeNo, error: &FsError) {
        self.with(|core, now| {
            core.fail_inode(ino, error, now);
            core.dispatch(now);
        });
    }

    pub(crate) fn hurry(&self) {
        self.with(Core::hurry);
    }

    /// Syncs and commits everything. Returns the first error.
    pub(crate) async fn flush_all(&self) -> FsResult<()> {
        self.of_all(|ino| async move {
            // If a prepared commit cannot be confirmed, sealing applies it.
            let durable = self.is_durable(ino);
            let flushed = self.flush(ino).await;
            if durable { Ok(()) } else { flushed.map(drop) }
        })
        .await
    }

    /// Waits until everything is durable. Returns the first error.
    pub(crate) async fn sync_all(&self) -> FsResult<()> {
        self.of_all(|ino| async move {
            let synced = self.wait_for(ino, |core, now| core.sync_with_others(ino, None, now)).await;
            synced.map(drop).map_err(WriteBackError::heard)
        })
        .await
    }

    async fn of_all<F: Future<Output = FsResult<()>>>(&self, flush: impl Fn(InodeNo) -> F) -> FsResult<()> {
        use futures::StreamExt;

        let dirty = self.enter().0.core.dirty_inodes();
        let flush = &flush;
        let mut flushes = futures::stream::iter(dirty)
            .map(|ino| async move { (ino, flush(ino).await) })
            .buffer_unordered(FLUSHES_AT_ONCE);
        let mut first = Ok(());

        while let Some((ino, flushed)) = flushes.next().await {
            if let Err(error) = flushed {
                if WriteBackError::is_timeout(&error) {
                    // Each further group of files would wait as long again.
                    return first.and(Err(error));
                }
                // The program that wrote the data must get the error too.
                self.keep_error(ino, error.clone(), true);
                first = first.and(Err(error));
            }
        }

        first
    }

    pub(crate) fn buffered(&self) -> u64 {
        self.lock().core.used()
    }

    pub(crate) fn noted(&self) -> u64 {
        self.lock().core.noted()
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.enter().0.core.is_clean()
    }

    pub(crate) fn dirty(&self, ino: InodeNo) -> Option<Dirty> {
        self.lock().core.dirty(ino)
    }

    pub(crate) fn moves_holes(&self, ino: InodeNo, dense: Option<u64>) -> bool {
        self.lock().core.moves_holes(ino, dense)
    }

    pub(crate) fn is_undecided(&self, ino: InodeNo) -> bool {
        self.lock().core.is_undecided(ino)
    }

    pub(crate) fn is_durable(&self, ino: InodeNo) -> bool {
        self.enter().0.core.is_durable(ino)
    }

    pub(crate) fn set_attrs(&self, ino: InodeNo, cred: &Cred, set: AttrSet) -> bool {
        let ctime = self.master.now();
        self.with(|core, now| core.set_attrs(ino, cred, set, ctime, now))
    }

    pub(crate) fn keep_error(&self, ino: InodeNo, error: FsError, told_sync: bool) {
        self.with(|core, now| core.keep_error(ino, error, told_sync, now));
    }

    pub(crate) fn kill_priv(&self, ino: InodeNo, writer: &Cred) {
        self.with(|core, now| core.kill_priv(ino, writer, now));
    }

    pub(crate) fn keep_priv(&self, ino: InodeNo) {
        self.lock().core.keep_priv(ino);
    }

    pub(crate) fn set_policy(&self, ino: InodeNo, policy: PoolPolicy) {
        self.lock().core.set_policy(ino, policy);
    }

    pub(crate) fn discard(&self, ino: InodeNo) {
        self.with(|core, now| core.discard(ino, now));
    }

    /// The dirty bytes within a range, in order.
    pub(crate) fn read(&self, ino: InodeNo, offset: u64, len: usize) -> Vec<(u64, Bytes)> {
        self.lock().core.read(ino, offset, len)
    }
}

fn unexpected(body: &Body) -> FsError {
    FsError::new(ErrorCode::ErrorIo, format!("unexpected response from the master: {body:?}"))
}

/// Ticks the core while it is not idle.
async fn ticks(writer: Weak<Writer>, work: Arc<Notify>) {
    loop {
        work.notified().await;
        loop {
            tokio::time::sleep(TICK).await;
            let Some(writer) = writer.upgrade() else { return };
            writer.with(Core::tick);
            if writer.lock().core.is_idle() {
                break;
            }
        }
    }
}

/// Abandons the chunks of expired sessions.
async fn sessions(writer: Weak<Writer>, mut session: watch::Receiver<dfs_proto::SessionId>) {
    while session.changed().await.is_ok() {
        let Some(writer) = writer.upgrade() else { return };
        let policy = policy_of(writer.master.defaults());
        let current = *session.borrow_and_update();
        writer.with(|core, now| {
            core.set_default_policy(policy);
            core.session_changed(current, now);
        });
    }
}
