//! Shared session handle: the mutex around the session state, the request window (flow control), batching and
//! deadlines. Callers and the connection task both use it.

use super::master_clock::MasterClock;
use super::monitoring::Monitoring;
use super::requests::{Outcome, ReplySender, SessionEvent};
use super::state::SessionState;
use crate::async_meta::tracker::Barrier;
use crate::leases::Leases;
use crate::{ClientConfig, settings};
use dfs_env::Env;
use dfs_proto::v1::{Compound, Cred, ErrorCode, Hello, Hold, MasterFrame, Timestamp, Welcome, hold, request};
use dfs_proto::{FsError, FsResult, SessionId, history, limits};
use dfs_transport::tls::known_masters::{KnownMasters, OtherCluster};
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, mpsc, watch};
use tokio::time::Instant;

/// How often the sweeper looks for requests that have timed out.
const SWEEP: Duration = Duration::from_millis(200);
/// If the sweeper wakes later than this, the process was paused.
const LATE: Duration = Duration::from_secs(1);
/// How long the session batches requests that no caller waits for, and how many at most. A frame costs both
/// sides more than its contents, and costs the masters a log entry with its sync.
const BATCH_DELAY: Duration = Duration::from_millis(4);
const BATCH_MAX: usize = 64;
/// How long a request waits once the masters have been silent for a whole operation time-out. Otherwise
/// programs that queue in the kernel on one directory would add up their time-outs.
const CUT_OFF_WAIT: Duration = Duration::from_millis(200);

/// Why the client ignores a leader.
#[derive(Debug, thiserror::Error)]
pub enum ForeignLeader {
    #[error(
        "{}; if the cluster is new on purpose, restart or remount this client",
        history::mismatch("client", ours, theirs)
    )]
    OtherHistory { ours: String, theirs: String },
    #[error("it leads in term {term}, but this client has seen term {newest}: its data is stale")]
    OlderTerm { term: u64, newest: u64 },
}

/// What callers, the connection task and the sweeper share.
pub struct Shared {
    pub env: Env,
    pub masters: Vec<String>,
    pub known_masters: KnownMasters,
    name: String,
    host: String,
    operation_timeout: Option<Duration>,
    state: Mutex<SessionState>,
    /// One slot for each unanswered request; closed when the session is broken.
    pub window: Semaphore,
    /// Slots for urgent requests. The caller that takes one releases it.
    pub reserve: Semaphore,
    /// The master's time and this machine's boot clock at one moment.
    time: Mutex<MasterClock>,
    pub session: watch::Sender<SessionId>,
    pub closed: watch::Sender<bool>,
    /// The session must not connect, because it is being handed over (`takeover.rs`).
    pub suspended: watch::Sender<bool>,
    /// The run task has ended.
    pub finished: watch::Sender<bool>,
    /// The master maps root to the user `nobody`.
    pub root_squash: AtomicBool,
    /// The credentials of a user identity, as of the last welcome. A leaf lock.
    pub user: RwLock<Option<Arc<Cred>>>,
    /// The number by which other sessions know this one's inode 1. 0: unknown.
    pub root: AtomicU64,
    pub prepares: AtomicBool,
    leases_only_open_files: bool,
    /// The cluster's feature level, as in a welcome.
    pub level: AtomicU32,
    pub uses_trash: AtomicBool,
    pub encrypts: AtomicBool,
    pub monitoring: Monitoring,
    /// The cluster's key for hashing names into cookies, if the master shares it with this client.
    pub hash_key: OnceLock<[u8; 16]>,
    /// The greatest Raft term whose leader welcomed this client.
    pub newest_term: AtomicU64,
    pub leases: Arc<Leases>,
    /// Events for the VFS layer, which owns the data cached and buffered under leases.
    events: mpsc::UnboundedSender<SessionEvent>,
    /// Notified when asynchronous operations were answered.
    caught_up: Notify,
    /// How many callers wait on `caught_up`.
    waiting: AtomicUsize,
}

impl Shared {
    /// The state before the first connection. `events` receives the session's events.
    pub fn new(env: Env, config: &ClientConfig, events: mpsc::UnboundedSender<SessionEvent>) -> Self {
        let host = if config.host.is_empty() { settings::host_name() } else { config.host.clone() };
        let leases = Arc::new(Leases::new(Arc::clone(&env.clock), limits::LEASES_PER_CLIENT));
        let mut state = SessionState::new(env.random(), config.cluster_id.clone(), Arc::clone(&leases));
        state.connection.cause = format!("no answer from {}", config.masters.join(", "));
        Self {
            masters: config.masters.clone(),
            known_masters: KnownMasters::new(&env, &config.masters),
            name: config.name.clone(),
            host,
            operation_timeout: config.operation_timeout,
            leases_only_open_files: config.caches_only_open_files,
            state: Mutex::new(state),
            window: Semaphore::new(limits::SESSION_WINDOW),
            reserve: Semaphore::new(limits::SESSION_RESERVE),
            time: Mutex::new(MasterClock::at(Timestamp::from_system(env.clock.system()), env.clock.boot())),
            session: watch::Sender::new(SessionId(0)),
            closed: watch::Sender::new(false),
            suspended: watch::Sender::new(false),
            finished: watch::Sender::new(false),
            root_squash: AtomicBool::new(false),
            user: RwLock::default(),
            root: AtomicU64::new(0),
            level: AtomicU32::new(0),
            // Until the first welcome, which follows a takeover.
            uses_trash: AtomicBool::new(true),
            encrypts: AtomicBool::new(false),
            monitoring: Monitoring::default(),
            prepares: AtomicBool::new(false),
            hash_key: OnceLock::new(),
            newest_term: AtomicU64::new(0),
            leases,
            events,
            caught_up: Notify::new(),
            waiting: AtomicUsize::new(0),
            env,
        }
    }

    pub fn state(&self) -> MutexGuard<'_, SessionState> {
        self.state.lock()
    }

    fn broken(&self) -> Option<FsError> {
        self.state().lifecycle.broken.clone()
    }

    /// The error for a request that will never be answered.
    pub fn gone(&self) -> FsError {
        self.broken().unwrap_or_else(|| ErrorCode::ErrorUnavailable.into())
    }

    /// Waits until the asynchronous operations up to a barrier are answered. Without a deadline it waits
    /// indefinitely.
    pub async fn catch_up(
        &self,
        after: impl FnOnce(&mut SessionState) -> Barrier,
        deadline: Option<Instant>,
    ) -> FsResult<()> {
        let (after, held) = {
            let mut state = self.state();
            (after(&mut state), !state.async_meta.queue.is_empty())
        };
        if after == Barrier::Nothing {
            return Ok(());
        }
        if held {
            // The receiver is gone only while the client shuts down.
            let _gone = self.events.send(SessionEvent::Store);
        }
        self.until(|state| state.async_meta.tracker.is_over(after), deadline).await
    }

    /// Waits until the master's answers make a condition true.
    pub async fn until(
        &self,
        holds: impl Fn(&SessionState) -> bool,
        deadline: Option<Instant>,
    ) -> FsResult<()> {
        let _waits = WaitGuard::begin(&self.waiting);
        let _phase = dfs_telemetry::trace::phase("earlier_changes");
        self.wake();
        self.watch(holds, deadline).await
    }

    /// The same, but lets the current batch fill.
    pub async fn watch(
        &self,
        holds: impl Fn(&SessionState) -> bool,
        deadline: Option<Instant>,
    ) -> FsResult<()> {
        loop {
            let mut caught_up = pin!(self.caught_up.notified());
            caught_up.as_mut().enable();
            {
                let state = self.state();
                if let Some(error) = &state.lifecycle.broken {
                    return Err(error.clone());
                }
                if holds(&state) {
                    return Ok(());
                }
            }

            let Some(deadline) = deadline else {
                caught_up.await;
                continue;
            };
            if tokio::time::timeout_at(deadline, caught_up).await.is_err() {
                let text = format!("{}: {}", self.timeout_text(), self.state().connection.cause);
                return Err(FsError::new(ErrorCode::ErrorTimedOut, text));
            }
        }
    }

    /// Waits for a slot.
    pub async fn place<'s>(
        &self,
        of: &'s Semaphore,
        deadline: Option<Instant>,
    ) -> FsResult<SemaphorePermit<'s>> {
        if let Ok(permit) = of.try_acquire() {
            return Ok(permit);
        }

        let deadline = deadline.or_else(|| self.deadline());
        let acquired = match deadline {
            Some(deadline) => tokio::time::timeout_at(deadline, of.acquire()).await,
            None => Ok(of.acquire().await),
        };
        match acquired {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) => Err(self.gone()),
            Err(_) => Err(FsError::new(
                ErrorCode::ErrorTimedOut,
                format!("{}: {}", self.timeout_text(), self.state().connection.cause),
            )),
        }
    }

    /// Until when a request that begins now may wait.
    pub fn deadline(&self) -> Option<Instant> {
        let bound = self.operation_timeout?;
        let now = Instant::now();
        let silent_since = self.state().connection.silent_since();
        Some(silent_since.map_or(now + bound, |since| (since + bound).max(now + CUT_OFF_WAIT)))
    }

    /// Sends a request whose answer no caller waits for.
    pub async fn send_later(self: &Arc<Self>, cred: &Cred, op: request::Op) -> FsResult<()> {
        // No deadline, for the slot or for the answer: an abandoned close would keep the file open forever.
        let place = self.window.acquire().await.map_err(|_| self.gone())?;
        self.send_in(place, cred, op)
    }

    /// The same, with a slot of the window already acquired.
    pub fn send_in(
        self: &Arc<Self>,
        place: SemaphorePermit<'_>,
        cred: &Cred,
        op: request::Op,
    ) -> FsResult<()> {
        if let request::Op::Hold(Hold { op: Some(hold::Op::Close(close)) }) = &op
            && self.state().handles.refused_opens.close(close.ino)
        {
            return Ok(());
        }
        place.forget();
        self.take(cred, op, None, None, None, true)?;
        self.wake_soon();
        Ok(())
    }

    /// Queues a request that has its slot, to be sent when the stream is woken.
    pub fn take(
        &self,
        cred: &Cred,
        op: request::Op,
        compound: Option<Compound>,
        reply: Option<ReplySender>,
        deadline: Option<Instant>,
        counted: bool,
    ) -> FsResult<u64> {
        let mut state = self.state();
        if let Some(error) = &state.lifecycle.broken {
            return Err(error.clone());
        }

        let seq = state.submit(cred, op, reply, deadline, counted);
        if let Some(pending) = state.requests.pending.get_mut(&seq) {
            pending.request.compound = compound;
        }
        Ok(seq)
    }

    /// Schedules requests that no caller waits for. They are sent as a batch after a short delay, or when the
    /// batch is full.
    pub fn wake_soon(self: &Arc<Self>) {
        let (is_full, first) = {
            let mut state = self.state();
            let is_full = state.requests.unsent_count() >= BATCH_MAX;
            let first = !is_full && !state.connection.is_batching;
            state.connection.is_batching |= first;
            state.connection.batch_began.get_or_insert_with(Instant::now);
            (is_full, first)
        };
        if is_full {
            self.wake();
        } else if first {
            tokio::spawn(Arc::clone(self).run_batch_timer());
        }
    }

    /// A batch may leave early, with a request that a caller waits for. The next one gets its full delay.
    async fn run_batch_timer(self: Arc<Self>) {
        let due = || self.state().connection.batch_began.map(|began| began + BATCH_DELAY);
        while let Some(due) = due().filter(|due| *due > Instant::now()) {
            tokio::time::sleep_until(due).await;
        }

        self.state().connection.is_batching = false;
        self.wake();
    }

    /// Wakes the stream to send now, including the current batch.
    pub fn wake(&self) {
        let waker = {
            let mut state = self.state();
            let has_work = state.has_work();
            state.connection.is_urgent |= has_work;
            if has_work { state.connection.waker.take() } else { None }
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Whether no caller waits for the unsent requests, and the batching timer will send them.
    fn is_only_batching(&self) -> bool {
        let state = self.state();
        self.waiting.load(Ordering::Relaxed) == 0
            && state.requests.unsent_count() < BATCH_MAX
            && state.is_only_batching()
    }

    fn timeout_text(&self) -> String {
        match self.operation_timeout {
            Some(bound) => format!("the cluster did not answer within {bound:?}"),
            None => "the cluster did not answer".to_owned(),
        }
    }

    pub fn hello(&self) -> (u64, Hello) {
        let mut state = self.state();
        let hello = state.hello(&self.name, &self.host, self.env.clock.boot());
        (state.connection.stream, Hello { leases_only_open_files: self.leases_only_open_files, ..hello })
    }

    /// Refuses a leader of another cluster history (I11), before the client acts on anything that it sends.
    /// The session, its open files and its unanswered requests stay as they are for the right master.
    ///
    /// Also refuses a leader whose term is lower than that of a leader that welcomed this client: its cluster
    /// has since been restored or has another leader. Terms rise across restores too
    /// (`docs/operations/recover.md`), so no legitimate leader is refused.
    pub fn check_history(&self, first: &MasterFrame) -> Result<(), ForeignLeader> {
        let ours = self.state().identity.history.clone();
        let theirs = first.history.clone();
        if !ours.is_empty() && !theirs.is_empty() && ours != theirs {
            return Err(ForeignLeader::OtherHistory { ours, theirs });
        }

        let term = first.welcome.as_ref().map_or(first.term, |welcome| welcome.term);
        let newest = self.newest_term.load(Ordering::Relaxed);
        // A master that does not lead reports no term.
        if term != 0 && term < newest {
            return Err(ForeignLeader::OlderTerm { term, newest });
        }
        Ok(())
    }

    /// Until its first welcome, this client has only the stored list to recognise its cluster by.
    pub fn check_first_leader(&self, address: &str, first: &MasterFrame) -> Result<(), OtherCluster> {
        let leads = first.welcome.is_some() || !first.history.is_empty();
        let knows_history = !self.state().identity.history.is_empty();
        if leads && !knows_history {
            self.known_masters.check_leader(address, &first.history)
        } else {
            Ok(())
        }
    }

    /// The session is connected. The first `history` is recorded before `connect` can return.
    pub fn take_welcome(&self, address: &str, welcome: &Welcome, history: String) -> FsResult<()> {
        let mut freed = 0;
        {
            let mut state = self.state();
            if !state.identity.cluster_id.is_empty() && state.identity.cluster_id != welcome.cluster_id {
                let text = format!(
                    "it belongs to cluster {}, not {}",
                    welcome.cluster_id, state.identity.cluster_id
                );
                return Err(FsError::new(ErrorCode::ErrorWrongCluster, text));
            }

            if welcome.session == 0 {
                return Err(FsError::new(ErrorCode::ErrorIo, "its welcome names no session"));
            }
            if state.identity.session != 0 && state.identity.session != welcome.session {
                // The master welcomed a different session, so the requested one is gone.
                return Err(ErrorCode::ErrorSessionExpired.into());
            }

            if state.identity.history.is_empty() {
                state.identity.history = history;
            }
            address.clone_into(&mut state.connection.leader);
            state.welcome(welcome, &mut freed);
        }

        self.root.store(welcome.root, Ordering::Relaxed);
        *self.user.write() = welcome.user.clone().map(Arc::new);
        self.root_squash.store(welcome.root_squash, Ordering::Relaxed);
        self.level.store(welcome.level, Ordering::Relaxed);
        self.encrypts.store(welcome.encrypts, Ordering::Relaxed);
        self.uses_trash.store(welcome.uses_trash, Ordering::Relaxed);
        self.prepares.store(welcome.prepares, Ordering::Relaxed);

        if let Ok(key) = welcome.hash_key.as_ref().try_into() {
            // A cluster keeps its key.
            let _known = self.hash_key.set(key);
        }
        self.newest_term.fetch_max(welcome.term, Ordering::Relaxed);
        if let Some(now) = welcome.now {
            self.set_time(now);
        }

        self.window.add_permits(freed);
        self.session.send_if_modified(|session| {
            let changed = session.get() != welcome.session;
            *session = SessionId(welcome.session);
            changed
        });
        self.wake();
        Ok(())
    }

    /// The master's time, extrapolated with the boot clock: setting this machine's clock must not move file
    /// times.
    pub fn now(&self) -> Timestamp {
        self.time.lock().now(self.env.clock.boot())
    }

    /// Takes the master's time. The estimate goes back only if the cluster time was set back.
    pub fn set_time(&self, now: Timestamp) {
        let connected = self.session.borrow().get() != 0;
        let boot = self.env.clock.boot();
        let mut time = self.time.lock();
        if connected {
            time.observe(now, boot);
        } else {
            *time = MasterClock::at(now, boot);
        }
    }

    /// Handles a frame. True: the stream is over, because the master no longer leads or the session was
    /// suspended.
    pub fn received(&self, mut frame: MasterFrame) -> bool {
        if frame.directives.is_some() || frame.welcome.is_some() {
            self.monitoring.follow(frame.directives.take().unwrap_or_default());
        }
        if let Some(now) = frame.now {
            self.set_time(now);
        }

        let outcome = {
            let mut state = self.state();
            if !state.connection.welcomed {
                return true;
            }
            state.received(frame)
        };

        let not_leader = outcome.not_leader;
        self.settle(outcome);
        not_leader
    }

    pub fn expired(&self) {
        let outcome = self.state().expired(self.env.random());
        self.settle(outcome);
    }

    pub fn disconnected(&self, cause: String) {
        let mut state = self.state();
        state.connection.disconnected(cause);
        // The old stream ends itself when it is next polled.
        let waker = state.connection.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub fn keep_alive(&self) {
        self.state().keep_alive.request();
        self.wake();
    }

    /// How often to send a keep-alive: several times within the session's time to live.
    pub fn keep_alive_interval(&self) -> Duration {
        Duration::from_millis(limits::KEEP_ALIVE_MS).min(self.state().keep_alive.ttl() / 5)
    }

    pub fn goodbye_sent(&self) -> bool {
        self.state().lifecycle.goodbye_sent()
    }

    /// Fails the session permanently.
    pub fn fail_permanently(&self, error: &FsError) {
        let outcome = self.state().fail_all(error);
        self.settle(outcome);
        self.window.close();
        self.reserve.close();
        self.closed.send_replace(true);
        self.finish();
    }

    pub fn finish(&self) {
        self.finished.send_replace(true);
    }

    pub fn settle(&self, outcome: Outcome) {
        self.window.add_permits(outcome.freed);
        let callbacks = outcome.getattr_callbacks.into_iter().map(SessionEvent::Tell);
        let failed_ops = outcome.failed_ops.into_iter().map(|op| SessionEvent::Undo(Box::new(op)));
        let invalidations = outcome.mispredicted.into_iter().map(SessionEvent::Doubt);

        for event in failed_ops
            .chain(invalidations)
            .chain(outcome.recalls.into_iter().map(SessionEvent::Leave))
            .chain(callbacks)
        {
            // The receiver is gone only while the client shuts down.
            let _gone = self.events.send(event);
        }

        for completion in outcome.completions {
            // If the caller is gone, undo its lock. Any other cleanup was done under the mutex.
            let is_caller_gone = completion.reply.send(completion.response).is_err();
            if is_caller_gone && let Some(seq) = completion.granted_lock {
                self.state().undo_unreceived_lock(seq);
            }
        }

        self.caught_up.notify_waiters();
        // The answers may have caused requests of the session's own. Answers arrive constantly, so they must
        // not end a batch.
        if !self.is_only_batching() {
            self.wake();
        }
    }
}

/// Counts a caller as waiting for answers while this guard lives.
struct WaitGuard<'s>(&'s AtomicUsize);

impl<'s> WaitGuard<'s> {
    fn begin(waiting: &'s AtomicUsize) -> Self {
        waiting.fetch_add(1, Ordering::Relaxed);
        Self(waiting)
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Fails requests that have timed out, and resends those that the master answered with "not now".
pub async fn sweep(shared: Weak<Shared>) {
    loop {
        let before = Instant::now();
        tokio::time::sleep(SWEEP).await;
        let away = before.elapsed().saturating_sub(LATE);
        let Some(shared) = shared.upgrade() else { return };
        if *shared.closed.borrow() {
            return;
        }

        let outcome = {
            let mut state = shared.state();
            let now = Instant::now();
            if !away.is_zero() {
                state.discount_pause(away, now, shared.operation_timeout);
            }
            state.retry_deferred();
            state.overdue(now, shared.operation_timeout, || shared.timeout_text())
        };
        shared.settle(outcome);
        shared.wake();
    }
}
