//! I/O driver of the write path: executes the state machine's actions (appends to daemons, commits and
//! allocations at the master) and runs its timers.

mod actions;
mod calls;
mod waits;
mod writes;

use super::core::Core;
use super::core::rewrite::Pieces;
use super::errors::{UnreportedErrors, WriteBackError};
use super::running_clock::RunningClock;
use super::{PoolPolicy, Settings, Waiter};
use crate::async_meta::ordered_queue::QueuePosition;
use crate::data::streams::{AppendLink, Task};
use crate::journal::Journal;
use crate::master::{Defaults, Master};
use bytes::Bytes;
use dfs_env::Env;
use dfs_env::runtime::lasting;
use dfs_proto::v1::{self, Attr};
use dfs_proto::{ChunkId, FsError, FsResult, InodeNo};
use dfs_telemetry::trace::Span;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, oneshot, watch};

/// The timer interval while there is work.
const TICK: Duration = Duration::from_millis(50);

/// Limit on concurrent seal requests to the master.
const SEALS_AT_ONCE: usize = 64;

/// Callbacks for commits and for data that is worth caching.
pub(crate) trait Hooks: Send + Sync + 'static {
    /// Reports committed slices. Called before their data leaves the write path, so that a reader finds it in
    /// one place or the other.
    fn committed(&self, ino: InodeNo, slices: &[v1::CommitSlice], attr: Option<&Attr>);
    /// Offers chunk data that this client wrote for caching.
    fn keep(&self, chunk: ChunkId, offset: u64, bytes: Bytes);
}

/// What the write path needs from the VFS layer in an outage. It is called without any lock.
pub(crate) trait OutageHooks: Send + Sync {
    /// Whether the masters have been silent for a whole operation time-out.
    fn is_cut_off(&self) -> bool;

    /// Starts saving a file's conflicting data, which the caller then sends.
    fn begin_save(&self, ino: InodeNo, cause: &FsError) -> oneshot::Sender<Pieces>;
}

/// How long a caller waits for stalled data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    UntilTimeout,
    Forever,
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
    clock: RunningClock,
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
        self.clock.now(env.clock.boot(), || !core.is_idle())
    }
}

/// The write path's state machine together with its I/O.
pub(crate) struct Writer {
    env: Env,
    master: Arc<dyn Master>,
    hooks: Arc<dyn Hooks>,
    pub(super) outage_hooks: OnceLock<Weak<dyn OutageHooks>>,
    pub(super) journal: OnceLock<Arc<Journal>>,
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
    PoolPolicy { replicas: defaults.replicas, chunk_size: defaults.chunk_size, ..PoolPolicy::default() }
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
        let clock = RunningClock::at(env.clock.boot());
        let writer = Arc::new_cyclic(|this| Self {
            env,
            master,
            hooks,
            outage_hooks: OnceLock::new(),
            journal: OnceLock::new(),
            handle: Handle::current(),
            operation_timeout,
            state: Mutex::new(WriterState {
                core,
                clock,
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
        let start_timer = move || {
            // Work may be left from before the task (re)started.
            work.notify_one();
            run_timer(this.clone(), Arc::clone(&work))
        };

        let ticks = Task::spawn(&writer.handle, lasting(start_timer));
        let sessions = Task::spawn(
            &writer.handle,
            follow_sessions(writer.this.clone(), writer.master.session_changed()),
        );
        writer.tasks.lock().extend([ticks, sessions]);
        writer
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
        self.execute_actions(&mut state);
        if state.core.used() < before {
            self.freed.notify_waiters();
        }
        if !state.core.is_idle() {
            self.work.notify_one();
        }
        result
    }

    pub(super) fn inspect<T>(&self, question: impl FnOnce(&Core) -> T) -> T {
        question(&self.lock().core)
    }

    /// Call it under the lock, so that no write comes between the check and the entry's end.
    pub(super) fn settle_entry(&self, core: &Core, ino: InodeNo) {
        if let Some(journal) = self.journal.get() {
            core.settle_entry(ino, journal);
        }
    }

    fn write_back_error(&self, ino: InodeNo, error: FsError) -> WriteBackError {
        WriteBackError::new(ino, error.into(), &self.unreported)
    }

    fn outage_hooks(&self) -> Option<Arc<dyn OutageHooks>> {
        self.outage_hooks.get()?.upgrade()
    }
}

/// Ticks the core while it is not idle.
async fn run_timer(writer: Weak<Writer>, work: Arc<Notify>) {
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
async fn follow_sessions(writer: Weak<Writer>, mut session: watch::Receiver<dfs_proto::SessionId>) {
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
