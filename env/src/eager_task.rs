//! Eager tasks: futures that are first polled on the calling thread and move to the runtime only if they must
//! wait.
//!
//! A spawned task wakes a runtime thread to start it, and usually again when its wait ends. An eager task
//! costs only the second wake-up. It costs none if it never waits, or if it waits for a blocking call: the
//! blocking thread then continues it.

use parking_lot::{Mutex, MutexGuard};
use std::cell::{Cell, RefCell};
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use tokio::runtime::Handle;

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

enum TaskState {
    /// Its first step is being made.
    Beginning,
    /// That, and what it is about to wait for has come already.
    Called,
    Waiting(Work),
    /// It is the runtime's, or it has ended.
    Gone,
}

thread_local! {
    /// What this thread wakes and goes on with itself; None: others do.
    static WOKEN: RefCell<Option<Vec<(Handle, Work)>>> = const { RefCell::new(None) };
    /// Whether this thread is inside [`WokenWork::spawn`].
    static SPAWNING: Cell<bool> = const { Cell::new(false) };
}

/// Work that a waker passes to the runtime.
///
/// A runtime that is shutting down drops a new task inside `spawn`. The waker's caller may hold a lock that
/// the work's destructor needs, as `futures::future::Shared` does, so rejected work is leaked instead.
struct WokenWork(Option<Work>);

impl WokenWork {
    fn spawn(runtime: &Handle, work: Work) {
        SPAWNING.set(true);
        runtime.spawn(Self(Some(work)));
        SPAWNING.set(false);
    }
}

impl Future for WokenWork {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().map_or(Poll::Ready(()), |work| work.as_mut().poll(context))
    }
}

impl Drop for WokenWork {
    fn drop(&mut self) {
        if SPAWNING.get() {
            std::mem::forget(self.0.take());
        }
    }
}

/// While this guard lives, the current thread polls the eager tasks that it wakes.
struct InlineWakeGuard;

impl InlineWakeGuard {
    fn begin() -> Self {
        WOKEN.set(Some(Vec::new()));
        Self
    }
}

impl Drop for InlineWakeGuard {
    fn drop(&mut self) {
        // There is nothing left unless somebody panics.
        for (runtime, work) in WOKEN.take().into_iter().flatten() {
            runtime.spawn(work);
        }
    }
}

/// Hands a result over, and goes on with the work that this wakes and with what that wakes in turn, as long
/// as it need not wait.
pub fn hand_over(result: impl FnOnce()) {
    let _goes_on = InlineWakeGuard::begin();
    result();
    while let Some((runtime, work)) = WOKEN.with_borrow_mut(|woken| woken.as_mut().and_then(Vec::pop)) {
        step(&runtime, work, |rest| rest);
    }
}

struct EagerTask {
    runtime: Handle,
    state: Mutex<TaskState>,
}

impl EagerTask {
    fn lock(&self) -> MutexGuard<'_, TaskState> {
        self.state.lock()
    }
}

impl Wake for EagerTask {
    fn wake(self: Arc<Self>) {
        let mut state = self.lock();
        match std::mem::replace(&mut *state, TaskState::Gone) {
            TaskState::Beginning | TaskState::Called => *state = TaskState::Called,
            TaskState::Waiting(work) => {
                drop(state);
                let elsewhere = WOKEN.with_borrow_mut(|woken| match woken {
                    Some(woken) => {
                        woken.push((self.runtime.clone(), work));
                        None
                    }
                    None => Some(work),
                });

                if let Some(work) = elsewhere {
                    WokenWork::spawn(&self.runtime, work);
                }
            }
            TaskState::Gone => {}
        }
    }
}

/// Makes the first step of some work on this thread, and has the runtime go on with it when it is woken. What
/// `waits` returns, called if the work does not end at once, is kept until it does. Work that panics is
/// dropped, as a task is.
pub fn begin<G: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = ()> + Send + 'static,
    waits: impl FnOnce() -> G,
) {
    step(runtime, Box::pin(work), |rest| {
        let kept = waits();
        Box::pin(async move {
            let _kept = kept;
            rest.await;
        })
    });
}

/// [`begin`] on the current runtime, in place of `tokio::spawn`.
pub fn spawn_eager(work: impl Future<Output = ()> + Send + 'static) {
    step(&Handle::current(), Box::pin(work), |rest| rest);
}

/// Makes one step of some work here. What is left of it, as `waits` returns it, is the runtime's when it is
/// woken.
fn step(runtime: &Handle, mut work: Work, waits: impl FnOnce(Work) -> Work) {
    let begun = Arc::new(EagerTask { runtime: runtime.clone(), state: Mutex::new(TaskState::Beginning) });
    let waker = Waker::from(Arc::clone(&begun));
    let _context = runtime.enter();
    let first = || work.as_mut().poll(&mut Context::from_waker(&waker));
    // The panic hook has logged a panic. The thread is somebody else's, and must live.
    if !matches!(std::panic::catch_unwind(AssertUnwindSafe(first)), Ok(Poll::Pending)) {
        *begun.lock() = TaskState::Gone;
        return;
    }

    let rest = waits(work);
    let mut state = begun.lock();
    match *state {
        TaskState::Called => {
            *state = TaskState::Gone;
            drop(state);
            runtime.spawn(rest);
        }
        _ => *state = TaskState::Waiting(rest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;
    use std::time::Duration;
    use tokio::sync::oneshot;

    const SOON: Duration = Duration::from_secs(10);

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
    }

    #[test]
    fn what_need_not_wait_ends_here_and_the_rest_in_the_runtime() {
        let runtime = runtime();
        let (sender, ended) = mpsc::channel();
        let waited = AtomicUsize::new(0);
        let work = |gate: Option<oneshot::Receiver<()>>| {
            let sender = sender.clone();
            async move {
                if let Some(gate) = gate {
                    gate.await.expect("opened");
                }
                sender.send(std::thread::current().id()).expect("the test listens");
            }
        };

        let waits = || waited.fetch_add(1, Ordering::Relaxed);
        begin(runtime.handle(), work(None), waits);
        assert_eq!(ended.try_recv(), Ok(std::thread::current().id()));
        assert_eq!(waited.load(Ordering::Relaxed), 0);

        let (open, gate) = oneshot::channel();
        begin(runtime.handle(), work(Some(gate)), waits);
        assert!(ended.try_recv().is_err());
        open.send(()).expect("it waits");
        assert_ne!(ended.recv_timeout(SOON).expect("it ends"), std::thread::current().id());
        assert_eq!(waited.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn the_thread_that_has_what_was_waited_for_goes_on_with_it() {
        let runtime = runtime();
        let (sender, ended) = mpsc::channel();
        let (result, first) = oneshot::channel();
        let (passed_on, second) = oneshot::channel();
        let on = sender.clone();

        let last = async move {
            second.await.expect("passed on");
            on.send(std::thread::current().id()).expect("the test listens");
            tokio::task::yield_now().await;
            on.send(std::thread::current().id()).expect("the test listens");
        };
        begin(runtime.handle(), last, || ());

        let between = async move {
            first.await.expect("handed over");
            passed_on.send(()).expect("it waits");
            sender.send(std::thread::current().id()).expect("the test listens");
        };
        begin(runtime.handle(), between, || ());

        let thread = std::thread::spawn(move || hand_over(|| result.send(()).expect("it waits")));
        let id = thread.thread().id();
        thread.join().expect("it ends");

        let ids: Vec<_> = (0..3).map(|_| ended.recv_timeout(SOON).expect("all end")).collect();
        assert_eq!(ids[..2], [id, id]);
        assert_ne!(ids[2], id, "what waits again is the runtime's");
    }

    #[test]
    fn nothing_is_missed_that_comes_while_the_first_step_is_made() {
        let runtime = runtime();
        let (sender, ended) = mpsc::channel();
        for _ in 0..1000 {
            let sender = sender.clone();
            let work = async move {
                // Woken before it waits.
                tokio::task::yield_now().await;
                let (open, gate) = oneshot::channel();
                tokio::task::spawn_blocking(move || open.send(()));
                gate.await.expect("opened");
                sender.send(()).expect("the test listens");
            };
            begin(runtime.handle(), work, || ());
        }

        for _ in 0..1000 {
            ended.recv_timeout(SOON).expect("all end");
        }
    }

    #[test]
    fn a_wake_after_shutdown_does_not_deadlock() {
        let runtime = runtime();
        let (open, gate) = oneshot::channel::<()>();
        let shared = futures::FutureExt::shared(gate);
        begin(runtime.handle(), async move { shared.await.expect("opened") }, || ());
        drop(runtime);
        let (sender, returned) = mpsc::channel();
        std::thread::spawn(move || sender.send(open.send(())));
        assert_eq!(returned.recv_timeout(SOON), Ok(Ok(())));
    }

    #[test]
    fn what_nobody_will_wake_and_what_panics_is_dropped() {
        let runtime = runtime();
        for panics in [false, true] {
            let kept = Arc::new(());
            let held = Arc::clone(&kept);
            let work = async move {
                let _held = held;
                assert!(!panics, "on purpose");
                std::future::pending::<()>().await;
            };
            begin(runtime.handle(), work, || ());
            assert_eq!(Arc::strong_count(&kept), 1);
        }
    }
}
