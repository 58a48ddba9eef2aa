//! The runtime of this process: waiting for a future, and what happens at a fork.
//!
//! A child has none of the runtime's threads, and must not use its parent's connections. So it never touches or
//! drops what it has inherited, and starts a runtime of its own.
//!
//! Both runtimes use parking_lot's global table, which points into the stacks of waiting threads. The child reuses
//! those stacks. So before a fork, all threads that run the library's code stop at a lock of the standard library,
//! where they hold no other lock and are in no such table.

use crate::session::Sessions;
use pyo3::prelude::*;
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError, RwLock, RwLockWriteGuard, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};

/// How often a waiting call runs Python's signal handlers.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);
/// How long an idle thread for blocking calls lives. A fork waits for its end.
const IDLE_THREAD_LIFE: Duration = Duration::from_millis(50);
/// A thread that takes longer to stop is in a system call, where a fork does no harm.
const STOP_WAIT: Duration = Duration::from_secs(2);
/// Each of a job's workers has a runtime, so each takes only a share of the cores.
const CORES_PER_THREAD: usize = 4;
const THREADS_MAX: usize = 8;

/// Locked only with the GIL, which the thread that forks has.
static CURRENT: Mutex<Option<&'static Process>> = Mutex::new(None);

thread_local! {
    /// Held from before a fork until after it.
    static PAUSE: RefCell<Option<RwLockWriteGuard<'static, ()>>> = const { RefCell::new(None) };
}

pub struct Process {
    pid: u32,
    runtime: Runtime,
    /// The runtime's workers, and its threads for blocking calls.
    threads: Arc<AtomicUsize>,
    /// A caller holds it for reading while it polls.
    gate: RwLock<()>,
    pub sessions: Sessions,
}

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Process {
    /// None: this process has made no call yet.
    pub fn running() -> Option<&'static Self> {
        lock(&CURRENT).filter(|process| process.pid == std::process::id())
    }

    pub fn current(_: Python<'_>) -> PyResult<&'static Self> {
        if let Some(process) = Self::running() {
            return Ok(process);
        }

        static HOOKS: Once = Once::new();
        HOOKS.call_once(|| {
            // SAFETY: Python never unloads an extension, so both functions last as long as the process.
            _ = unsafe { libc::pthread_atfork(Some(pause_for_fork), Some(resume_after_fork), None) };
        });

        let threads = Arc::new(AtomicUsize::new(0));
        let started = Arc::clone(&threads);
        let stopped = Arc::clone(&threads);
        let runtime = Builder::new_multi_thread()
            .worker_threads(
                thread::available_parallelism()?.get().div_ceil(CORES_PER_THREAD).min(THREADS_MAX),
            )
            .thread_name("dfs")
            .thread_keep_alive(IDLE_THREAD_LIFE)
            .on_thread_start(move || _ = started.fetch_add(1, Ordering::SeqCst))
            .on_thread_stop(move || _ = stopped.fetch_sub(1, Ordering::SeqCst))
            .enable_all()
            .build()?;

        let pid = std::process::id();
        let process = Self { pid, runtime, threads, gate: RwLock::new(()), sessions: Sessions::default() };
        Ok(lock(&CURRENT).insert(Box::leak(Box::new(process))))
    }

    /// Runs `work` on this thread, without the GIL. If a signal handler raises an exception, it drops the work.
    pub fn wait<T: Send>(&self, py: Python<'_>, work: impl AsyncFnOnce() -> T + Send) -> PyResult<T> {
        self.wait_stopping(py, work, || false)
    }

    /// As [`Process::wait`]. At the first exception, `stop` may return true: the work then ends by itself soon.
    pub fn wait_stopping<T: Send>(
        &self,
        py: Python<'_>,
        work: impl AsyncFnOnce() -> T + Send,
        stop: impl FnOnce() -> bool + Send,
    ) -> PyResult<T> {
        py.detach(|| {
            let mut future = Box::pin(work());
            let outcome = self.poll_to_end(future.as_mut());
            if outcome.is_err() && self.within(stop) {
                self.poll_to_end(future.as_mut()).ok();
            }

            self.within(|| drop(future));
            outcome
        })
    }

    fn poll_to_end<T>(&self, mut future: Pin<&mut impl Future<Output = T>>) -> PyResult<T> {
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        let mut context = Context::from_waker(&waker);
        let mut signals_checked = Instant::now();
        loop {
            if let Poll::Ready(result) = self.within(|| future.as_mut().poll(&mut context)) {
                return Ok(result);
            }

            thread::park_timeout(SIGNAL_INTERVAL);
            if signals_checked.elapsed() >= SIGNAL_INTERVAL {
                signals_checked = Instant::now();
                #[expect(
                    clippy::redundant_closure_for_method_calls,
                    reason = "the method has a fixed lifetime"
                )]
                Python::try_attach(|py| py.check_signals()).transpose()?;
            }
        }
    }

    fn within<T>(&self, step: impl FnOnce() -> T) -> T {
        let _no_fork = self.gate.read();
        let _runtime = self.runtime.enter();
        step()
    }

    /// Stops the callers and the workers at the gate, and waits until the other threads have ended.
    fn pause(&'static self) -> RwLockWriteGuard<'static, ()> {
        let pause = self.gate.write().unwrap_or_else(PoisonError::into_inner);
        let deadline = Instant::now() + STOP_WAIT;
        let workers = self.runtime.metrics().num_workers();

        let (arrive, arrivals) = mpsc::channel();
        for _ in 0..workers {
            let arrive = arrive.clone();
            self.runtime.spawn(async move {
                _ = arrive.send(());
                drop(self.gate.read());
            });
            _ = arrivals.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }

        while self.threads.load(Ordering::SeqCst) > workers && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
        pause
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs inside fork(2). Python's hooks run earlier, and wait for locks whose holders may be in a call.
extern "C" fn pause_for_fork() {
    PAUSE.set(Process::running().map(Process::pause));
}

extern "C" fn resume_after_fork() {
    drop(PAUSE.take());
}

#[pyfunction]
pub fn after_fork_in_child() -> PyResult<()> {
    std::mem::forget(PAUSE.take());
    *lock(&CURRENT) = None;

    // This thread's generator would repeat the parent's numbers.
    rand::rng().reseed().map_err(|error| std::io::Error::other(error.to_string()).into())
}

/// A value that belongs to the runtime of one process. A child neither gets nor drops it.
pub struct Owned<T> {
    pid: u32,
    value: ManuallyDrop<T>,
}

impl<T> Owned<T> {
    pub fn new(value: T) -> Self {
        Self { pid: std::process::id(), value: ManuallyDrop::new(value) }
    }

    pub fn get(&self) -> Option<&T> {
        (self.pid == std::process::id()).then_some(&*self.value)
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        if self.get().is_some() {
            // SAFETY: the value is dropped only here, and not used afterwards.
            unsafe { ManuallyDrop::drop(&mut self.value) }
        }
    }
}
