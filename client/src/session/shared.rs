//! Shared session handle: the mutex around the session state, the request window (flow control), batching and
//! deadlines. Callers and the connection task both use it.

use super::master_clock::MasterClock;
use super::requests::{Answered, Outcome, SessionEvent};
use super::state::SessionState;
use crate::async_meta::tracker::Barrier;
use crate::leases::Leases;
use crate::{ClientConfig, settings};
use dfs_env::Env;
use dfs_proto::v1::{Cred, ErrorCode, Hello, MasterFrame, Timestamp, Welcome, request};
use dfs_proto::{FsError, FsResult, SessionId, history, limits};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, mpsc, watch};
use tokio::time::Instant;

/// How often requests whose time is up are looked for.
const SWEEP: Duration = Duration::from_millis(200);
/// Whoever looks later than this was kept from running.
const LATE: Duration = Duration::from_secs(1);
/// How long what nobody waits for is gathered before it is sent, and how much at most: a frame costs both sides more than what is
/// in it, and the masters an entry of their log with its sync.
const GATHER: Duration = Duration::from_millis(4);
const GATHERED_MAX: usize = 64;
/// How long a request waits once the masters have been silent for as long as a request may take. Programs that wait for each
/// other in the kernel, in one directory, would else add up their time-outs.
const HOPELESS: Duration = Duration::from_millis(200);

/// What callers, the connection task and the sweeper share.
pub struct Shared {
    pub env: Env,
    pub masters: Vec<String>,
    name: String,
    host: String,
    operation_timeout: Option<Duration>,
    state: Mutex<SessionState>,
    /// One place for each request that is not answered; closed when the session is broken.
    pub window: Semaphore,
    /// For what is urgent; a place is given back by whoever took it.
    pub reserve: Semaphore,
    /// The master's time and this machine's boot clock at one moment.
    time: Mutex<MasterClock>,
    pub session: watch::Sender<SessionId>,
    pub closed: watch::Sender<bool>,
    /// The run task has ended.
    pub finished: watch::Sender<bool>,
    /// The master takes root for nobody.
    pub root_squash: AtomicBool,
    pub prepares: AtomicBool,
    /// What the cluster makes cookies of names with, if this client is to know.
    pub hash_key: OnceLock<[u8; 16]>,
    /// The greatest Raft term whose leader welcomed this client.
    newest_term: AtomicU64,
    pub leases: Arc<Leases>,
    /// For whoever knows what is cached and kept under leases.
    wanted: mpsc::UnboundedSender<SessionEvent>,
    /// Told when changes were answered that programs were told of before.
    caught_up: Notify,
    /// How many wait for that.
    waiting: AtomicUsize,
}

/// The history of the leader that sent a first frame; empty if unknown. A master that supports only feature level 1 does not name it,
/// but its welcome has the key that the identity is derived from, unless it squashes root.
fn history_of(first: &MasterFrame) -> String {
    match first.welcome.as_ref().filter(|welcome| first.history.is_empty() && !welcome.hash_key.is_empty()) {
        Some(welcome) => history::of_hash_key(&welcome.hash_key),
        None => first.history.clone(),
    }
}

impl Shared {
    /// Before there is a connection; `wanted` hears what the masters want.
    pub fn new(env: Env, config: &ClientConfig, wanted: mpsc::UnboundedSender<SessionEvent>) -> Self {
        let host = if config.host.is_empty() { settings::host_name() } else { config.host.clone() };
        let leases = Arc::new(Leases::new(Arc::clone(&env.clock), limits::LEASES_PER_CLIENT));
        let mut state = SessionState::new(env.random(), config.cluster_id.clone(), Arc::clone(&leases));
        state.connection.cause = format!("no answer from {}", config.masters.join(", "));
        Self {
            masters: config.masters.clone(),
            name: config.name.clone(),
            host,
            operation_timeout: config.operation_timeout,
            state: Mutex::new(state),
            window: Semaphore::new(limits::SESSION_WINDOW),
            reserve: Semaphore::new(limits::SESSION_RESERVE),
            time: Mutex::new(MasterClock::at(Timestamp::from_system(env.clock.system()), env.clock.boot())),
            session: watch::Sender::new(SessionId(0)),
            closed: watch::Sender::new(false),
            finished: watch::Sender::new(false),
            root_squash: AtomicBool::new(false),
            prepares: AtomicBool::new(false),
            hash_key: OnceLock::new(),
            newest_term: AtomicU64::new(0),
            leases,
            wanted,
            caught_up: Notify::new(),
            waiting: AtomicUsize::new(0),
            env,
        }
    }

    pub fn state(&self) -> MutexGuard<'_, SessionState> {
        lock(&self.state)
    }

    fn broken(&self) -> Option<FsError> {
        self.state().lifecycle.broken.clone()
    }

    /// Why nobody answers any more.
    pub fn gone(&self) -> FsError {
        self.broken().unwrap_or_else(|| ErrorCode::ErrorUnavailable.into())
    }

    /// Waits until changes are answered that programs were told of before. No deadline: as long as it takes.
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
            // Nobody listens any more: the client is being shut down.
            let _gone = self.wanted.send(SessionEvent::Store);
        }
        self.until(|state| state.async_meta.tracker.is_over(after), deadline).await
    }

    /// Waits until answers have made something true.
    pub async fn until(
        &self,
        holds: impl Fn(&SessionState) -> bool,
        deadline: Option<Instant>,
    ) -> FsResult<()> {
        let _waits = Waits::begin(&self.waiting);
        self.wake();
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
                let text = format!("{}: {}", self.bound(), self.state().connection.cause);
                return Err(FsError::new(ErrorCode::ErrorTimedOut, text));
            }
        }
    }

    /// Waits for a place.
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
                format!("{}: {}", self.bound(), self.state().connection.cause),
            )),
        }
    }

    /// Until when a request that begins now may wait.
    pub fn deadline(&self) -> Option<Instant> {
        let (bound, now) = (self.operation_timeout?, Instant::now());
        let silent_since = self.state().connection.silent_since();
        Some(silent_since.map_or(now + bound, |since| (since + bound).max(now + HOPELESS)))
    }

    /// Sends a request for whose answer nobody waits.
    pub async fn send_later(self: &Arc<Self>, cred: &Cred, op: request::Op) -> FsResult<()> {
        // It waits as long as it takes, and stays until it is answered: a close that is given up would keep the file for ever.
        let place = self.window.acquire().await.map_err(|_| self.gone())?;
        self.send_in(place, cred, op)
    }

    /// The same, in a place of the window.
    pub fn send_in(
        self: &Arc<Self>,
        place: SemaphorePermit<'_>,
        cred: &Cred,
        op: request::Op,
    ) -> FsResult<()> {
        place.forget();
        self.take(cred, op, None, None, true)?;
        self.wake_soon();
        Ok(())
    }

    /// Takes a request that has its place in the window, to be sent when the stream is woken.
    pub fn take(
        &self,
        cred: &Cred,
        op: request::Op,
        reply: Option<Answered>,
        deadline: Option<Instant>,
        counted: bool,
    ) -> FsResult<u64> {
        let mut state = self.state();
        if let Some(error) = &state.lifecycle.broken {
            return Err(error.clone());
        }
        Ok(state.submit(cred, op, reply, deadline, counted))
    }

    /// There is something to send that nobody waits for: it goes with what else there is in a moment, or when it is much.
    pub fn wake_soon(self: &Arc<Self>) {
        let (much, first) = {
            let mut state = self.state();
            let much = state.requests.unsent_count() >= GATHERED_MAX;
            let first = !much && !state.connection.gathers;
            state.connection.gathers |= first;
            (much, first)
        };
        if much {
            self.wake();
        } else if first {
            let shared = Arc::clone(self);
            tokio::spawn(async move {
                tokio::time::sleep(GATHER).await;
                shared.state().connection.gathers = false;
                shared.wake();
            });
        }
    }

    /// There is something to send, and with it goes all that was gathered.
    pub fn wake(&self) {
        let waker = {
            let mut state = self.state();
            let has_work = state.has_work();
            state.connection.hurries |= has_work;
            if has_work { state.connection.waker.take() } else { None }
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Whether nobody waits for what there is to send, and it goes in a moment.
    fn only_gathers(&self) -> bool {
        let state = self.state();
        self.waiting.load(Ordering::Relaxed) == 0
            && state.requests.unsent_count() < GATHERED_MAX
            && state.only_gathers()
    }

    fn bound(&self) -> String {
        match self.operation_timeout {
            Some(bound) => format!("the cluster did not answer within {bound:?}"),
            None => "the cluster did not answer".to_owned(),
        }
    }

    pub fn hello(&self) -> (u64, Hello) {
        let mut state = self.state();
        let hello = state.hello(&self.name, &self.host, self.env.clock.boot());
        (state.connection.stream, hello)
    }

    /// Refuses a leader of another cluster history (I11), before anything that it says is acted on. The session, its open files and its
    /// unanswered requests stay as they are for the right master.
    ///
    /// Also refuses what a leader of a lower term says than one that welcomed this client: its cluster has been restored since, or has
    /// another leader. Terms rise, over restores, too (`docs/operations/recover.md`), so nobody who is rightly there is refused.
    pub fn of_this_history(&self, first: &MasterFrame) -> Result<(), String> {
        let (ours, theirs) = (self.state().identity.history.clone(), history_of(first));
        if !ours.is_empty() && !theirs.is_empty() && ours != theirs {
            let text = history::mismatch("client", &ours, &theirs);
            return Err(format!("{text}; if the cluster is new on purpose, restart or remount this client"));
        }
        let term = first.welcome.as_ref().map_or(first.term, |welcome| welcome.term);
        let newest = self.newest_term.load(Ordering::Relaxed);
        // Who does not lead has no term to tell.
        if term != 0 && term < newest {
            return Err(format!(
                "it leads in term {term}, but this client has seen term {newest}: its data is stale"
            ));
        }
        Ok(())
    }

    /// Remembers the history of the first leader that has welcomed this client.
    pub fn adopt_history(&self, first: &MasterFrame) {
        let mut state = self.state();
        if state.identity.history.is_empty() {
            state.identity.history = history_of(first);
        }
    }

    /// The session is connected.
    pub fn take_welcome(&self, address: &str, welcome: &Welcome) -> FsResult<()> {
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
                // Another session than the one that was asked for: that one is gone.
                return Err(ErrorCode::ErrorSessionExpired.into());
            }
            address.clone_into(&mut state.connection.leader);
            state.welcome(welcome, &mut freed);
        }
        self.root_squash.store(welcome.root_squash, Ordering::Relaxed);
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

    /// The master's time by the boot clock: somebody setting this machine's clock must not move the times of files.
    pub fn now(&self) -> Timestamp {
        lock(&self.time).now(self.env.clock.boot())
    }

    /// The master's time; never back before what was handed out already.
    fn set_time(&self, now: Timestamp) {
        let connected = self.session.borrow().get() != 0;
        let boot = self.env.clock.boot();
        let mut time = lock(&self.time);
        if connected {
            time.heard(now, boot);
        } else {
            *time = MasterClock::at(now, boot);
        }
    }

    /// Takes a frame in. True: the master no longer leads.
    pub fn received(&self, frame: MasterFrame) -> bool {
        if let Some(now) = frame.now {
            self.set_time(now);
        }
        let outcome = self.state().received(frame);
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
        // The old stream ends itself as soon as it is looked at.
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

    /// How often to say that this client lives: several times in a session's life.
    pub fn keep_alive_interval(&self) -> Duration {
        Duration::from_millis(limits::KEEP_ALIVE_MS).min(self.state().keep_alive.ttl() / 5)
    }

    pub fn goodbye_sent(&self) -> bool {
        self.state().lifecycle.goodbye_sent()
    }

    /// Nothing works any more, for good.
    pub fn break_down(&self, error: &FsError) {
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
        let asks = outcome.asks.into_iter().map(SessionEvent::Tell);
        let undone = outcome.undone.into_iter().map(|undone| SessionEvent::Undo(Box::new(undone)));
        let doubts = outcome.mistaken.into_iter().map(SessionEvent::Doubt);
        for wanted in
            undone.chain(doubts).chain(outcome.leaving.into_iter().map(SessionEvent::Leave)).chain(asks)
        {
            // Nobody listens any more: the client is being shut down.
            let _gone = self.wanted.send(wanted);
        }
        for completion in outcome.completions {
            // Nobody there any more: what else matters of that was seen to under the lock.
            if let (Err(_), Some(seq)) = (completion.reply.send(completion.heard), completion.got) {
                self.state().was_not_taken(seq);
            }
        }
        self.caught_up.notify_waiters();
        // The answers may have led to requests of the session's own. They come all the time: what is being gathered stays.
        if !self.only_gathers() {
            self.wake();
        }
    }
}

/// Somebody waits for answers, as long as this lives.
struct Waits<'s>(&'s AtomicUsize);

impl<'s> Waits<'s> {
    fn begin(waiting: &'s AtomicUsize) -> Self {
        waiting.fetch_add(1, Ordering::Relaxed);
        Self(waiting)
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Fails requests whose time is up and sends again those that were answered "not now".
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
            let (mut state, now) = (shared.state(), Instant::now());
            if !away.is_zero() {
                state.was_away(away, now, shared.operation_timeout);
            }
            state.retry_deferred();
            state.overdue(now, shared.operation_timeout, || shared.bound())
        };
        shared.settle(outcome);
        shared.wake();
    }
}

/// Every change under these locks is made whole before anything that could panic.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
