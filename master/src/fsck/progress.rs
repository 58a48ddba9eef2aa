//! The progress of the running check, for `dfs fsck` and `dfs jobs`.

use crate::leader::job::{BackgroundJob, Progress, record_error};
use crate::state::Check;
use dfs_proto::units::format_bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::watch;

/// The rows, their comparisons, and the replicas.
const STEPS: u64 = Check::COMPARISONS as u64 + 2;

/// The figures of one check.
#[derive(Default)]
pub struct Figures {
    /// Its number, and what it checks.
    step: Mutex<(u64, &'static str)>,
    pub rows: AtomicU64,
    pub files: AtomicU64,
    pub chunks: AtomicU64,
    pub replicas: AtomicU64,
    /// The bytes written to and read from temporary tables, before compression.
    pub processed_bytes: AtomicU64,
    /// The size of the scratch files.
    pub scratch_bytes: AtomicU64,
}

impl Figures {
    /// A repair has several rounds.
    pub fn begin_round(&self) {
        *self.step.lock() = (1, "rows");
        self.rows.store(0, Relaxed);
        self.processed_bytes.store(0, Relaxed);
    }

    pub fn next_step(&self, name: &'static str) {
        let mut step = self.step.lock();
        *step = (step.0 + 1, name);
    }

    pub fn describe(&self) -> String {
        let (number, name) = *self.step.lock();
        let rows = self.rows.load(Relaxed);
        let processed = format_bytes(self.processed_bytes.load(Relaxed));
        format!("step {number} of {STEPS}: checking {name} ({rows} rows read, {processed} processed)")
    }
}

/// The checks of one term. One runs at a time, which bounds their memory and disk space.
#[derive(Default)]
pub struct Checks {
    running: Mutex<Option<Arc<Figures>>>,
    last_failure: watch::Sender<String>,
}

impl Checks {
    /// None: another check is running.
    pub fn begin(self: &Arc<Self>) -> Option<Turn> {
        let mut running = self.running.lock();
        if running.is_some() {
            return None;
        }
        let figures = Arc::clone(running.insert(Arc::default()));
        Some(Turn { checks: Arc::clone(self), figures })
    }

    fn figures(&self) -> Arc<Figures> {
        self.running.lock().clone().unwrap_or_default()
    }
}

/// The right to run a check.
pub struct Turn {
    checks: Arc<Checks>,
    pub(super) figures: Arc<Figures>,
}

impl Turn {
    pub(super) fn record_failure(&self, cause: String) {
        self.checks.last_failure.send_replace(cause);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        *self.checks.running.lock() = None;
    }
}

/// Lists the checks in `dfs jobs`. Each runs in a task of its own, so that a panic does not end the term.
pub struct CheckJob(pub Arc<Checks>);

impl BackgroundJob for CheckJob {
    fn name(&self) -> &'static str {
        "fsck"
    }

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("step", &self.0, |checks| checks.figures().step.lock().0)
            .reading("read_rows", &self.0, |checks| checks.figures().rows.load(Relaxed))
            .reading("processed_bytes", &self.0, |checks| checks.figures().processed_bytes.load(Relaxed))
            .reading("scratch_bytes", &self.0, |checks| checks.figures().scratch_bytes.load(Relaxed))
            .reading("checked_replicas", &self.0, |checks| checks.figures().replicas.load(Relaxed))
    }

    async fn run(self) {
        let mut failures = self.0.last_failure.subscribe();
        while failures.changed().await.is_ok() {
            record_error("the check failed", &*failures.borrow_and_update());
        }
    }
}
