//! Request interrupts and timeouts: releases a thread whose request is still waiting for the cluster.
//!
//! The kernel keeps a thread in a sent request even against SIGKILL. It sends FUSE_INTERRUPT when the first
//! signal reaches the thread, without naming the signal, and never a second one (`request_wait_answer` in
//! fs/fuse/dev.c). The interrupt marks the request, and a watcher acts on it once the request is [`AGE`] old:
//!
//! * A lock wait is cancelled, and then replies EINTR. The kernel turns that into ERESTARTSYS, which only a
//!   thread with a pending signal can handle: any other thread would see errno 512. So only FUSE_INTERRUPT
//!   may end a lock wait.
//! * Any other request must survive a handled signal. The watcher polls the marked request's thread in
//!   `/proc` until SIGKILL is pending, and then replies EINTR. The operation runs to its end and finds the
//!   reply already used.
//! * Readahead, direct I/O and the closes of an exiting thread get no FUSE_INTERRUPT, so they are polled
//!   without a mark.
//!
//! One operation may make several calls to the cluster, each with its own timeout. To keep the total near one
//! timeout, the watcher replies ETIMEDOUT to older requests in the same way. Lock waits are exempt: the
//! client ends them itself when no master has responded for that long.

use crate::id_map::IdMap;
use crate::procfs;
use fuser::Errno;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A younger request is never interrupted, so a signal does not fail the request for a lock that is free.
const AGE: Duration = Duration::from_millis(200);
/// How often the watcher checks the pending requests.
const INTERVAL: Duration = Duration::from_millis(100);
/// How long an exiting thread waits for a close on a hard mount. The kernel discards the signals of such a
/// thread, so nothing else could end it. The flush continues.
const EXIT_WAIT: Duration = Duration::from_secs(5);
/// A check that is later than this means that the watcher was not scheduled.
const LATE: Duration = Duration::from_secs(1);
/// How long the process of a thread is cached. Thread ids are reused.
const PROCESS_TTL: Duration = Duration::from_secs(1);

/// What may interrupt a waiting request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterruptPolicy {
    /// SIGKILL, after FUSE_INTERRUPT.
    Killed,
    /// SIGKILL, for a request that the kernel may send in the background (readahead), without FUSE_INTERRUPT.
    /// The thread may be waiting for the request's pages.
    KilledInBackground,
    /// SIGKILL; and an exit or execve(2) that closes the file, as [`procfs::is_dying`] decides.
    KilledOrDying,
    /// As `KilledOrDying`, and the death of the thread's process: its last thread waits for the AIO of all.
    ProcessEnds,
    /// FUSE_INTERRUPT, whatever the signal. The operation must await [`ReplySlot::interrupted`] and reply
    /// itself.
    AnySignal,
    /// Only the timeout: no process waits (release), or an error would lose another process's data
    /// (write-back).
    Endless,
}

/// A reply of the FUSE library that can carry an error.
pub trait ErrorReply: Send + 'static {
    fn refuse(self, errno: Errno);
}

macro_rules! refuse {
    ($($reply:ident),*) => {
        $(impl ErrorReply for fuser::$reply {
            fn refuse(self, errno: Errno) {
                self.error(errno);
            }
        })*
    };
}
refuse!(
    ReplyEmpty,
    ReplyData,
    ReplyEntry,
    ReplyAttr,
    ReplyStatx,
    ReplyOpen,
    ReplyWrite,
    ReplyStatfs,
    ReplyCreate,
    ReplyLock,
    ReplyXattr,
    ReplyLseek,
    ReplyCopyFileRange,
    ReplyIoctl,
    ReplyDirectory,
    ReplyDirectoryPlus
);

/// A reply that is used once, by the operation or by an interruption, whichever comes first.
pub struct ReplySlot<R> {
    reply: Mutex<Option<R>>,
    timed_out: AtomicBool,
    interrupted: Notify,
}

impl<R: ErrorReply> ReplySlot<R> {
    #[must_use]
    pub fn new(reply: R) -> Arc<Self> {
        let timed_out = AtomicBool::new(false);
        let interrupted = Notify::new();
        Arc::new(Self { reply: Mutex::new(Some(reply)), timed_out, interrupted })
    }

    /// Takes the reply. Only the first caller gets it.
    pub fn take(&self) -> Option<R> {
        self.reply.lock().take()
    }

    /// Whether the request was answered ETIMEDOUT.
    pub fn timed_out(&self) -> bool {
        self.timed_out.load(Ordering::Relaxed)
    }

    /// Returns when the request was cancelled, or answered with EINTR or ETIMEDOUT.
    pub async fn interrupted(&self) {
        self.interrupted.notified().await;
    }
}

/// A request that can be interrupted.
pub trait Interrupt: Send + Sync {
    /// Answers EINTR unless there was an answer before.
    fn interrupt(&self);
    /// Asks the operation to stop and to send the reply itself.
    fn cancel(&self);
    /// Answers ETIMEDOUT unless there was an answer before; the operation goes on. False: there was one.
    fn time_out(&self) -> bool;
}

impl<R: ErrorReply> Interrupt for ReplySlot<R> {
    fn interrupt(&self) {
        if let Some(reply) = self.take() {
            reply.refuse(Errno::EINTR);
            self.interrupted.notify_one();
        }
    }

    fn cancel(&self) {
        self.interrupted.notify_one();
    }

    fn time_out(&self) -> bool {
        let Some(reply) = self.take() else { return false };
        self.timed_out.store(true, Ordering::Relaxed);
        reply.refuse(Errno::ETIMEDOUT);
        self.interrupted.notify_one();
        true
    }
}

#[derive(Clone)]
struct PendingRequest {
    thread: u32,
    /// Only for [`InterruptPolicy::ProcessEnds`].
    main_thread: Option<u32>,
    since: Instant,
    policy: InterruptPolicy,
    /// The kernel has sent FUSE_INTERRUPT for it.
    signalled: bool,
    request: Arc<dyn Interrupt>,
}

#[derive(Default)]
struct PendingTable {
    waiting: IdMap<u64, PendingRequest>,
    stopped: bool,
}

/// The requests that wait for the cluster. Bounded by the kernel, which has one request a thread and
/// `max_background`.
#[derive(Default)]
pub struct PendingRequests {
    /// How old a request may grow; `None`: as old as it does.
    limit: Option<Duration>,
    table: Mutex<PendingTable>,
    changed: Condvar,
    /// The main thread for each recent caller, and when that was read.
    main_threads: Mutex<IdMap<u32, (u32, Instant)>>,
}

impl PendingRequests {
    #[must_use]
    pub fn new(limit: Option<Duration>) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Notes that a request waits, until the guard is dropped.
    pub fn add(
        self: &Arc<Self>,
        unique: u64,
        thread: u32,
        policy: InterruptPolicy,
        request: Arc<dyn Interrupt>,
    ) -> Option<PendingGuard> {
        // Thread 0 is the kernel or a thread of another pid namespace. A fatal signal looks like a handled
        // one there.
        let policy = if thread == 0 && policy != InterruptPolicy::AnySignal {
            InterruptPolicy::Endless
        } else {
            policy
        };
        if policy == InterruptPolicy::Endless && self.limit.is_none() {
            return None;
        }

        let main_thread =
            if policy == InterruptPolicy::ProcessEnds { self.main_thread(thread) } else { None };
        let mut table = self.lock();
        let first = table.waiting.is_empty();
        table.waiting.insert(
            unique,
            PendingRequest { thread, main_thread, since: Instant::now(), policy, signalled: false, request },
        );
        drop(table);

        if first {
            self.changed.notify_one();
        }
        Some(PendingGuard { registry: Arc::clone(self), unique })
    }

    fn main_thread(&self, thread: u32) -> Option<u32> {
        let is_fresh = |(_, read_at): &(u32, Instant)| read_at.elapsed() < PROCESS_TTL;
        if let Some((main, _)) = self.main_threads.lock().get(&thread).copied().filter(is_fresh) {
            return Some(main);
        }

        let main = procfs::main_thread(thread)?;
        let mut known = self.main_threads.lock();
        known.retain(|_, entry| is_fresh(entry));
        known.insert(thread, (main, Instant::now()));
        Some(main)
    }

    /// Records a FUSE_INTERRUPT. An unknown request was answered already or is not registered yet. In the
    /// second case the FUSE library repeats the interrupt when the handler returns, and handlers register
    /// before they return.
    pub fn signal(&self, unique: u64) {
        if let Some(waiting) = self.lock().waiting.get_mut(&unique) {
            waiting.signalled = true;
        }
    }

    /// Starts the thread that looks after the requests.
    ///
    /// # Errors
    /// When the system has no thread left.
    pub fn watch(self: &Arc<Self>) -> std::io::Result<std::thread::JoinHandle<()>> {
        let registry = Arc::clone(self);
        std::thread::Builder::new().name("killable".to_owned()).spawn(move || {
            while registry.wait_for_requests() {
                let before = Instant::now();
                std::thread::sleep(INTERVAL);
                let now = Instant::now();
                registry.discount_pause((now - before).saturating_sub(LATE), now);
                registry.sweep(now, procfs::is_killed, procfs::is_dying);
            }
        })
    }

    /// Ends that thread.
    pub fn stop(&self) {
        self.lock().stopped = true;
        self.changed.notify_all();
    }

    /// False: stopped.
    fn wait_for_requests(&self) -> bool {
        let mut table = self.lock();
        self.changed.wait_while(&mut table, |table| table.waiting.is_empty() && !table.stopped);
        !table.stopped
    }

    /// This process did not run for so long, as when it was frozen: no request is older for that.
    fn discount_pause(&self, away: Duration, now: Instant) {
        if !away.is_zero() {
            for waiting in self.lock().waiting.values_mut() {
                waiting.since = (waiting.since + away).min(now);
            }
        }
    }

    /// Applies the timeout and the interrupt policy to every request that is at least [`AGE`] old.
    fn sweep(&self, now: Instant, is_killed: impl Fn(u32) -> bool, is_dying: impl Fn(u32, bool) -> bool) {
        let age = |waiting: &PendingRequest| now.saturating_duration_since(waiting.since);
        // In the kernel's order, so that the parts of a direct write fail from the first one on.
        let old: BTreeMap<u64, PendingRequest> = self
            .lock()
            .waiting
            .iter()
            .filter(|(_, waiting)| age(waiting) >= AGE)
            .map(|(id, waiting)| (*id, waiting.clone()))
            .collect();

        // One thread may have many requests in flight (readahead): it is looked up once.
        let mut seen: IdMap<u32, bool> = IdMap::default();
        let mut killed = |thread| *seen.entry(thread).or_insert_with(|| is_killed(thread));
        let mut seen_dying = HashMap::new();
        let mut dying = |thread, is_overdue| {
            *seen_dying.entry((thread, is_overdue)).or_insert_with(|| is_dying(thread, is_overdue))
        };

        for waiting in old.into_values() {
            let age = age(&waiting);
            let PendingRequest { thread, main_thread, policy, signalled, request, .. } = waiting;
            let is_overdue = self.limit.is_none() && age >= EXIT_WAIT;
            match policy {
                InterruptPolicy::AnySignal if signalled => request.cancel(),
                InterruptPolicy::AnySignal => {}
                _ if self.limit.is_some_and(|limit| age >= limit) => {
                    let was_unanswered = request.time_out();
                    if was_unanswered {
                        tracing::warn!(seconds = age.as_secs(), "a request timed out");
                    }
                }
                InterruptPolicy::Killed if signalled && killed(thread) => request.interrupt(),
                InterruptPolicy::KilledInBackground if killed(thread) => request.interrupt(),
                InterruptPolicy::KilledOrDying | InterruptPolicy::ProcessEnds
                    if killed(thread) || dying(thread, is_overdue) =>
                {
                    request.interrupt();
                }
                _ if main_thread.is_some_and(|main| killed(main) || dying(main, false)) => {
                    request.interrupt();
                }
                _ => {}
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, PendingTable> {
        self.table.lock()
    }
}

/// Keeps a request registered as pending until this is dropped.
pub struct PendingGuard {
    registry: Arc<PendingRequests>,
    unique: u64,
}

impl Drop for PendingGuard {
    fn drop(&mut self) {
        self.registry.lock().waiting.remove(&self.unique);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::sync::mpsc;

    impl ErrorReply for mpsc::Sender<Option<i32>> {
        fn refuse(self, errno: Errno) {
            self.send(Some(errno.code())).expect("the test listens");
        }
    }

    type Slot = Arc<ReplySlot<mpsc::Sender<Option<i32>>>>;

    /// A registry with one pending request, number 1.
    fn one_request(
        thread: u32,
        policy: InterruptPolicy,
    ) -> (Arc<PendingRequests>, Slot, mpsc::Receiver<Option<i32>>, PendingGuard) {
        let registry = Arc::new(PendingRequests::default());
        let (sender, answers) = mpsc::channel();
        let slot = ReplySlot::new(sender);
        let guard =
            registry.add(1, thread, policy, Arc::clone(&slot) as Arc<dyn Interrupt>).expect("registered");
        (registry, slot, answers, guard)
    }

    #[test]
    fn an_operation_survives_a_handled_signal_and_ends_once_on_a_later_sigkill() {
        let (registry, _slot, answers, guard) = one_request(7, InterruptPolicy::Killed);
        let later = Instant::now() + AGE;
        registry.sweep(later, |_| unreachable!("no poll without an interrupt"), |_, _| false);
        registry.signal(1);
        registry.sweep(later, |_| false, |_, _| false);
        assert!(answers.try_recv().is_err());
        registry.sweep(later, |_| true, |_, _| false);
        registry.sweep(later, |_| true, |_, _| false);
        assert_eq!(answers.try_iter().collect::<Vec<_>>(), [Some(libc::EINTR)]);
        drop(guard);
        registry.signal(1);
        assert!(registry.lock().waiting.is_empty(), "an interrupt after the reply leaves nothing");
    }

    #[test]
    fn a_lock_wait_is_cancelled_only_by_its_own_interrupt_in_any_pid_namespace() {
        for thread in [0, 7] {
            let began = Instant::now();
            let (registry, slot, _answers, _guard) = one_request(thread, InterruptPolicy::AnySignal);
            let cancelled_at = |now| {
                registry.sweep(now, |_| true, |_, _| true);
                slot.interrupted().now_or_never().is_some()
            };

            registry.signal(2);
            assert!(!cancelled_at(Instant::now() + AGE));
            registry.signal(1);
            assert!(!cancelled_at(began), "too young");
            assert!(cancelled_at(Instant::now() + AGE));
            assert!(slot.take().is_some(), "the operation replies");
        }
    }

    #[test]
    fn readahead_and_implicit_closes_end_without_an_interrupt() {
        for (policy, killed) in
            [(InterruptPolicy::KilledInBackground, true), (InterruptPolicy::KilledOrDying, false)]
        {
            let (registry, _slot, answers, _guard) = one_request(7, policy);
            registry.sweep(Instant::now() + AGE, |_| false, |_, _| false);
            assert!(answers.try_recv().is_err());
            registry.sweep(Instant::now() + AGE, |_| killed, |_, _| !killed);
            assert_eq!(answers.try_recv(), Ok(Some(libc::EINTR)));
        }
    }

    #[test]
    fn every_request_times_out_except_lock_waits() {
        let limit = Duration::from_secs(9);
        let registry = Arc::new(PendingRequests::new(Some(limit)));
        let (sender, answers) = mpsc::channel();
        let slots: Vec<_> = (0..4).map(|_| ReplySlot::new(sender.clone())).collect();
        let asked = [
            (7, InterruptPolicy::Killed),
            (0, InterruptPolicy::Killed),
            (7, InterruptPolicy::Endless),
            (7, InterruptPolicy::AnySignal),
        ];

        let guards: Vec<_> = (0..)
            .zip(&slots)
            .zip(asked)
            .filter_map(|((unique, slot), (thread, policy))| {
                registry.add(unique, thread, policy, Arc::clone(slot) as Arc<dyn Interrupt>)
            })
            .collect();

        let alive = |_| false;
        registry.sweep(Instant::now() + limit - Duration::from_secs(1), alive, |_, _| false);
        assert!(answers.try_recv().is_err(), "in time");
        registry.sweep(Instant::now() + limit, alive, |_, _| false);
        assert_eq!(answers.try_iter().collect::<Vec<_>>(), [Some(libc::ETIMEDOUT); 3]);
        assert!(slots[3].take().is_some(), "a lock may be held for days");
        drop(guards);
        assert!(registry.lock().waiting.is_empty());
    }

    #[test]
    fn time_in_which_the_process_did_not_run_makes_no_request_older() {
        let limit = Duration::from_secs(60);
        let registry = Arc::new(PendingRequests::new(Some(limit)));
        let (sender, answers) = mpsc::channel();
        let slot = ReplySlot::new(sender);
        let _waits = registry.add(1, 7, InterruptPolicy::Killed, slot);
        let alive = |_| false;
        let hour = Duration::from_secs(3600);
        let woken = Instant::now() + hour;
        registry.discount_pause(hour - LATE, woken);
        registry.sweep(woken, alive, |_, _| false);
        assert!(answers.try_recv().is_err(), "the cluster had no time to answer");
        registry.sweep(woken + limit, alive, |_, _| false);
        assert_eq!(answers.try_recv(), Ok(Some(libc::ETIMEDOUT)));
    }

    #[test]
    fn the_watcher_sleeps_without_requests_and_ends_when_stopped() {
        let registry = Arc::new(PendingRequests::default());
        let thread = registry.watch().expect("a thread");
        registry.stop();
        thread.join().expect("it ends");
    }
}
