//! Operation timing. One measurement serves the latency histograms, the slow operation log and, if it is
//! sampled, a trace.
//!
//! An [`Operation`] is one request to this process. Code that runs within its [`Span`] marks what it waits
//! for with [`phase`], and passes [`context`] on to other processes.

use crate::otlp::{Ended, Queue};
use crate::settings::Share;
use crate::{Counter, Program, Scrape, Settings};
use dfs_proto::v1::{ErrorCode, TraceContext};
use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::{counter, histogram::Histogram};
use std::cell::RefCell;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

const BUCKETS: [f64; 13] =
    [0.000_025, 0.000_1, 0.000_25, 0.001, 0.002_5, 0.01, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 60.0];
const SLOW_LINES_PER_SECOND: u32 = 10;
/// These wait for other programs, and are never logged as slow.
const LOCK_WAITS: [&str; 3] = ["setlk", "flock", "lock"];

struct Recorder {
    program: Program,
    durations: Family<[(&'static str, &'static str); 1], Histogram>,
    errors: Family<[(&'static str, String); 2], counter::Counter>,
    slow_after: Duration,
    slow: Counter,
    /// When the current second of the rate limit began, and its lines so far.
    slow_lines: Mutex<(Instant, u32)>,
    sample: Share,
    queue: Option<Queue>,
}

impl Recorder {
    /// Counts a line against the rate limit, and returns whether it may be logged.
    fn admit_slow_line(&self) -> bool {
        let (second_began, lines) = &mut *self.slow_lines.lock();
        if second_began.elapsed().as_secs() > 0 {
            *second_began = Instant::now();
            *lines = 0;
        }

        *lines += 1;
        *lines <= SLOW_LINES_PER_SECOND
    }
}

static RECORDER: OnceLock<Recorder> = OnceLock::new();

thread_local! {
    static CURRENT: RefCell<Span> = const { RefCell::new(Span(None)) };
}

pub(crate) fn enable(program: Program, settings: &Settings, queue: Option<Queue>) {
    RECORDER.get_or_init(|| Recorder {
        program,
        durations: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
        errors: Family::default(),
        slow_after: if settings.slow_ms == 0 {
            Duration::MAX
        } else {
            Duration::from_millis(settings.slow_ms)
        },
        slow: Counter::new(),
        slow_lines: Mutex::new((Instant::now(), 0)),
        sample: settings.trace_sample,
        queue,
    });
}

pub(crate) fn scrape(scrape: &mut Scrape) {
    let Some(recorder) = RECORDER.get() else { return };
    let name = |suffix| format!("{}_{suffix}", recorder.program.name());
    scrape.add(
        &name("request_duration_seconds"),
        "The time from the arrival of a request to its response",
        recorder.durations.clone(),
    );
    scrape.add(
        &name("request_errors"),
        "Failed requests, except those for a missing name or xattr",
        recorder.errors.clone(),
    );
    scrape.counter(&name("slow_requests"), "Requests that took longer than slow_ms", recorder.slow.get());
}

struct Timing {
    recorder: &'static Recorder,
    name: &'static str,
    began: Instant,
    /// None: it is not sampled.
    context: Option<TraceContext>,
    parent: Option<u64>,
    phases: Mutex<Vec<(&'static str, Duration)>>,
    error: OnceLock<ErrorCode>,
}

fn child_of(parent: TraceContext) -> TraceContext {
    TraceContext { span: rand::random::<u64>().max(1), ..parent }
}

impl Timing {
    fn end(&self) {
        let Self { recorder, name, parent, .. } = self;
        let took = self.began.elapsed();
        let error = self.error.get().copied();

        recorder.durations.get_or_create(&[("op", name)]).observe(took.as_secs_f64());
        if let Some(error) = error {
            recorder.errors.get_or_create(&[("op", (*name).to_owned()), ("error", error.name())]).inc();
        }

        if let (Some(queue), Some(context)) = (&recorder.queue, self.context) {
            queue.push(Ended { name, context, parent: *parent, is_phase: false, took, error });
        }

        if took >= recorder.slow_after && !LOCK_WAITS.contains(name) {
            self.log_slow(took);
        }
    }

    fn log_slow(&self, took: Duration) {
        self.recorder.slow.add(1);

        if self.recorder.admit_slow_line() {
            let waited: Vec<_> =
                self.phases.lock().iter().map(|(phase, time)| format!("{phase} {time:.1?}")).collect();
            let trace =
                self.context.map(|context| format!("{:016x}{:016x}", context.trace_high, context.trace_low));

            tracing::info!(
                op = self.name,
                took = format_args!("{took:.1?}"),
                waited = waited.join(", "),
                trace,
                "slow operation"
            );
        }
    }
}

/// One request to this process. It is recorded when it is dropped.
#[derive(Default)]
pub struct Operation(Span);

impl Operation {
    /// Begins a system call, and decides whether it is sampled.
    #[must_use]
    pub fn root(name: &'static str) -> Self {
        let is_sampled = RECORDER.get().is_some_and(|recorder| {
            recorder.queue.is_some() && rand::random_ratio(recorder.sample.0, Share::WHOLE)
        });
        Self::begin(
            name,
            is_sampled.then(|| TraceContext {
                trace_high: rand::random(),
                trace_low: rand::random(),
                span: 0,
            }),
        )
    }

    /// Begins the request of another process, which has decided whether it is sampled.
    #[must_use]
    pub fn begin(name: &'static str, sender: Option<TraceContext>) -> Self {
        Self(Span(RECORDER.get().map(|recorder| {
            Arc::new(Timing {
                recorder,
                name,
                began: Instant::now(),
                context: if recorder.queue.is_some() { sender.map(child_of) } else { sender },
                parent: sender.map(|sender| sender.span).filter(|span| *span != 0),
                phases: Mutex::default(),
                error: OnceLock::new(),
            })
        })))
    }

    #[must_use]
    pub const fn span(&self) -> &Span {
        &self.0
    }

    /// Runs a future as the rest of the operation.
    pub fn finish_with<F: Future>(self, future: F) -> Instrumented<F> {
        Instrumented { span: self.0.clone(), future, _operation: self }
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        if let Span(Some(timing)) = &self.0 {
            timing.end();
        }
    }
}

/// A reference to an operation, or to none. It does not prolong the operation.
#[derive(Clone, Default)]
pub struct Span(Option<Arc<Timing>>);

impl Span {
    /// The span that this thread is working in.
    #[must_use]
    pub fn current() -> Self {
        CURRENT.with_borrow(Self::clone)
    }

    /// Makes it the current span of this thread while the guard lives.
    #[must_use]
    pub fn enter(&self) -> Entered {
        Entered { outer: CURRENT.replace(self.clone()), _on_this_thread: PhantomData }
    }

    /// Makes it the current span whenever a future is polled.
    pub fn instrument<F: Future>(self, future: F) -> Instrumented<F> {
        Instrumented { span: self, future, _operation: Operation::default() }
    }

    /// What a request to another process carries. None: the operation is not sampled.
    #[must_use]
    pub fn context(&self) -> Option<TraceContext> {
        self.0.as_ref()?.context
    }

    /// Begins a wait, which ends when the result is dropped.
    #[must_use]
    pub fn phase(&self, name: &'static str) -> Phase {
        Phase { name, began: self.0.clone().map(|timing| (timing, Instant::now())) }
    }

    /// Marks the operation as failed. Programs probe for names and xattrs all the time, so a missing one is
    /// no failure.
    pub fn fail(&self, error: ErrorCode) {
        if let Some(timing) =
            self.0.as_ref().filter(|_| !matches!(error, ErrorCode::ErrorNotFound | ErrorCode::ErrorNoData))
        {
            timing.error.get_or_init(|| error);
        }
    }
}

/// [`Span::phase`] of the current span.
#[must_use]
pub fn phase(name: &'static str) -> Phase {
    CURRENT.with_borrow(|span| span.phase(name))
}

/// [`Span::context`] of the current span.
#[must_use]
pub fn context() -> Option<TraceContext> {
    CURRENT.with_borrow(Span::context)
}

/// See [`Span::enter`].
pub struct Entered {
    outer: Span,
    _on_this_thread: PhantomData<*const ()>,
}

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(std::mem::take(&mut self.outer));
    }
}

pin_project_lite::pin_project! {
    /// See [`Span::instrument`].
    pub struct Instrumented<F> {
        span: Span,
        #[pin]
        future: F,
        _operation: Operation,
    }
}

impl<F: Future> Future for Instrumented<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let _entered = self.span.enter();
        self.project().future.poll(context)
    }
}

/// See [`Span::phase`].
pub struct Phase {
    name: &'static str,
    began: Option<(Arc<Timing>, Instant)>,
}

impl Drop for Phase {
    fn drop(&mut self) {
        let Some((timing, began)) = &self.began else { return };
        let name = self.name;
        let took = began.elapsed();
        let mut phases = timing.phases.lock();
        match phases.iter_mut().find(|(known, _)| *known == name) {
            Some((_, sum)) => *sum += took,
            None => phases.push((name, took)),
        }

        if let (Some(queue), Some(parent)) = (&timing.recorder.queue, timing.context) {
            queue.push(Ended {
                name,
                context: child_of(parent),
                parent: Some(parent.span),
                is_phase: true,
                took,
                error: None,
            });
        }
    }
}
