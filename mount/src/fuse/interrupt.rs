//! Request interrupts and timeouts: releases a thread whose request is still waiting for the cluster.
//!
//! The FUSE library answers FUSE_INTERRUPT with ENOSYS. After that, the kernel keeps a thread in a sent request even
//! against SIGKILL. So a watcher looks up the threads of slow requests in `/proc`. If SIGKILL is pending (for a
//! blocking lock: any signal that would interrupt it), it replies EINTR. The operation runs on to its end and finds the
//! reply already used.
//!
//! One operation may make several calls to the cluster, each with its own timeout. To keep the total near one timeout,
//! the watcher replies ETIMEDOUT to older requests in the same way. Lock waits are exempt: the client ends them itself
//! when no master has responded for that long.

use crate::procfs;
use fuser::Errno;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How old a request is before anybody looks whether its asker was killed.
const AGE: Duration = Duration::from_millis(200);
/// How often that is looked at.
const INTERVAL: Duration = Duration::from_millis(100);
/// A check that is later than this means that the watcher was not scheduled.
const LATE: Duration = Duration::from_secs(1);

/// What may interrupt a waiting request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterruptPolicy {
    /// SIGKILL.
    Killed,
    /// SIGKILL, also when the process is already closing its files because of it; and execve(2), which closes files, too.
    KilledOrDying,
    /// Any signal that would interrupt a system call.
    AnySignal,
    /// Nothing but time: no process asks (closing), or an error would lose bytes of somebody else (write-back of shared pages).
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
    ReplyOpen,
    ReplyWrite,
    ReplyStatfs,
    ReplyCreate,
    ReplyLock,
    ReplyXattr,
    ReplyLseek,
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
        let (timed_out, interrupted) = (AtomicBool::new(false), Notify::new());
        Arc::new(Self { reply: Mutex::new(Some(reply)), timed_out, interrupted })
    }

    /// The reply, for the first who asks.
    pub fn take(&self) -> Option<R> {
        self.reply.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Whether the request was answered ETIMEDOUT.
    pub fn timed_out(&self) -> bool {
        self.timed_out.load(Ordering::Relaxed)
    }

    /// Returns when the request was answered EINTR or ETIMEDOUT.
    pub async fn interrupted(&self) {
        self.interrupted.notified().await;
    }
}

/// A request that can be interrupted.
pub trait Interrupt: Send + Sync {
    /// Answers EINTR unless there was an answer before.
    fn interrupt(&self);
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

    fn time_out(&self) -> bool {
        let Some(reply) = self.take() else { return false };
        self.timed_out.store(true, Ordering::Relaxed);
        reply.refuse(Errno::ETIMEDOUT);
        self.interrupted.notify_one();
        true
    }
}

struct PendingRequest {
    thread: u32,
    since: Instant,
    patience: InterruptPolicy,
    request: Arc<dyn Interrupt>,
}

#[derive(Default)]
struct PendingTable {
    waiting: HashMap<u64, PendingRequest>,
    stopped: bool,
}

/// The requests that wait for the cluster. Bounded by the kernel, which has one request a thread and `max_background`.
#[derive(Default)]
pub struct PendingRequests {
    /// How old a request may grow; `None`: as old as it does.
    limit: Option<Duration>,
    table: Mutex<PendingTable>,
    changed: Condvar,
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
        patience: InterruptPolicy,
        request: Arc<dyn Interrupt>,
    ) -> Option<PendingGuard> {
        // Thread 0 is the kernel itself or another pid namespace: nobody to look up.
        let patience = if thread == 0 && patience != InterruptPolicy::AnySignal {
            InterruptPolicy::Endless
        } else {
            patience
        };
        if (patience == InterruptPolicy::Endless && self.limit.is_none())
            || thread == 0 && patience == InterruptPolicy::AnySignal
        {
            return None;
        }
        let mut table = self.lock();
        let first = table.waiting.is_empty();
        table.waiting.insert(unique, PendingRequest { thread, since: Instant::now(), patience, request });
        drop(table);
        if first {
            self.changed.notify_one();
        }
        Some(PendingGuard { registry: Arc::clone(self), unique })
    }

    /// Starts the thread that looks after the requests.
    ///
    /// # Errors
    /// When the system has no thread left.
    pub fn watch(self: &Arc<Self>) -> std::io::Result<std::thread::JoinHandle<()>> {
        let registry = Arc::clone(self);
        std::thread::Builder::new().name("killable".to_owned()).spawn(move || {
            while registry.wait_for_some() {
                let before = Instant::now();
                std::thread::sleep(INTERVAL);
                let now = Instant::now();
                registry.was_away((now - before).saturating_sub(LATE), now);
                registry.sweep(now, procfs::signals, procfs::dying);
            }
        })
    }

    /// Ends that thread.
    pub fn stop(&self) {
        self.lock().stopped = true;
        self.changed.notify_all();
    }

    /// False: stopped.
    fn wait_for_some(&self) -> bool {
        let table = self.lock();
        let table = self
            .changed
            .wait_while(table, |table| table.waiting.is_empty() && !table.stopped)
            .unwrap_or_else(PoisonError::into_inner);
        !table.stopped
    }

    /// This process did not run for so long, as when it was frozen: no request is older for that.
    fn was_away(&self, away: Duration, now: Instant) {
        if !away.is_zero() {
            for waiting in self.lock().waiting.values_mut() {
                waiting.since = (waiting.since + away).min(now);
            }
        }
    }

    /// Interrupts what is old enough and whose asker was sent home, and what is too old.
    fn sweep(
        &self,
        now: Instant,
        signals: impl Fn(u32) -> Option<procfs::Signals>,
        dying: impl Fn(u32) -> bool,
    ) {
        let age = |waiting: &PendingRequest| now.saturating_duration_since(waiting.since);
        let old: Vec<(u32, InterruptPolicy, Duration, Arc<dyn Interrupt>)> = self
            .lock()
            .waiting
            .values()
            .filter(|waiting| age(waiting) >= AGE)
            .map(|waiting| (waiting.thread, waiting.patience, age(waiting), Arc::clone(&waiting.request)))
            .collect();
        // One thread may have many requests under way (readahead): it is looked up once.
        let mut seen: HashMap<u32, Option<procfs::Signals>> = HashMap::new();
        for (thread, patience, age, request) in old {
            if patience != InterruptPolicy::AnySignal && self.limit.is_some_and(|limit| age >= limit) {
                if request.time_out() {
                    tracing::warn!(seconds = age.as_secs(), "a request timed out");
                }
                continue;
            }
            if patience == InterruptPolicy::Endless {
                continue;
            }
            let Some(state) = *seen.entry(thread).or_insert_with(|| signals(thread)) else { continue };
            let leaves = match patience {
                InterruptPolicy::Killed => state.killed(),
                InterruptPolicy::KilledOrDying => state.killed() || dying(thread),
                InterruptPolicy::AnySignal => state.interrupted(),
                InterruptPolicy::Endless => false,
            };
            if leaves {
                request.interrupt();
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, PendingTable> {
        // Every change is a single step: a poisoned table is whole.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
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
    use std::sync::mpsc;

    impl ErrorReply for mpsc::Sender<Option<i32>> {
        fn refuse(self, errno: Errno) {
            self.send(Some(errno.code())).expect("the test listens");
        }
    }

    fn pending(signal: i32) -> procfs::Signals {
        procfs::Signals { pending: 1 << (signal - 1), ..procfs::Signals::default() }
    }

    #[test]
    fn only_old_requests_of_killed_threads_are_answered_and_only_once() {
        let registry = Arc::new(PendingRequests::default());
        let (sender, answers) = mpsc::channel();
        let slots: Vec<_> = (0..4).map(|_| ReplySlot::new(sender.clone())).collect();
        let patience = [
            InterruptPolicy::Killed,
            InterruptPolicy::AnySignal,
            InterruptPolicy::KilledOrDying,
            InterruptPolicy::Endless,
        ];
        let guards: Vec<_> = slots
            .iter()
            .zip(patience)
            .zip(10..)
            .map(|((slot, patience), thread)| {
                registry.add(u64::from(thread), thread, patience, Arc::clone(slot) as Arc<dyn Interrupt>)
            })
            .collect();
        assert!(guards[..3].iter().all(Option::is_some) && guards[3].is_none());
        let killed = |_| Some(pending(libc::SIGKILL));
        registry.sweep(Instant::now(), killed, |_| false);
        assert!(answers.try_recv().is_err(), "too young");
        let later = Instant::now() + AGE;
        registry.sweep(later, |_| Some(pending(libc::SIGINT)), |_| false);
        assert_eq!(answers.try_recv(), Ok(Some(libc::EINTR)));
        assert!(slots[1].take().is_none() && answers.try_recv().is_err());
        registry.sweep(later, |_| Some(procfs::Signals::default()), |thread| thread == 12);
        assert!(slots[2].take().is_none());
        assert_eq!(answers.try_recv(), Ok(Some(libc::EINTR)));
        // The operation was quicker: the interruption finds nothing to answer.
        slots[0].take().expect("not answered yet").send(None).expect("the test listens");
        registry.sweep(later, killed, |_| false);
        assert_eq!(answers.try_iter().collect::<Vec<_>>(), [None]);
        drop(guards);
        assert!(registry.lock().waiting.is_empty());
    }

    #[test]
    fn what_is_too_old_is_answered_whoever_asks_except_waits_for_locks() {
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
            .filter_map(|((unique, slot), (thread, patience))| {
                registry.add(unique, thread, patience, Arc::clone(slot) as Arc<dyn Interrupt>)
            })
            .collect();
        let alive = |_| Some(procfs::Signals::default());
        registry.sweep(Instant::now() + limit - Duration::from_secs(1), alive, |_| false);
        assert!(answers.try_recv().is_err(), "in time");
        registry.sweep(Instant::now() + limit, alive, |_| false);
        assert_eq!(answers.try_iter().collect::<Vec<_>>(), [Some(libc::ETIMEDOUT); 3]);
        assert!(slots[3].take().is_some(), "somebody may hold the lock for days");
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
        let alive = |_| Some(procfs::Signals::default());
        let hour = Duration::from_secs(3600);
        let woken = Instant::now() + hour;
        registry.was_away(hour - LATE, woken);
        registry.sweep(woken, alive, |_| false);
        assert!(answers.try_recv().is_err(), "the cluster had no time to answer");
        registry.sweep(woken + limit, alive, |_| false);
        assert_eq!(answers.try_recv(), Ok(Some(libc::ETIMEDOUT)));
    }

    #[test]
    fn the_watching_thread_sleeps_without_requests_and_ends_when_told() {
        let registry = Arc::new(PendingRequests::default());
        let thread = registry.watch().expect("a thread");
        registry.stop();
        thread.join().expect("it ends");
    }
}
