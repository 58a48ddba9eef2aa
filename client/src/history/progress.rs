//! How far a long operation on a tree has come, for another task to show.

use parking_lot::Mutex;
use std::sync::Arc;

tokio::task_local! {
    static OBSERVER: Progress;
}

/// The state of an operation. It first checks its files and folders, and then changes them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stage {
    /// False: it is still checking.
    pub has_begun: bool,
    /// The files and folders that this stage has passed.
    pub done: u64,
    /// How many it will pass, if that is known.
    pub total: Option<u64>,
}

/// A shared [`Stage`].
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Mutex<Stage>>);

impl Progress {
    /// The present state.
    #[must_use]
    pub fn stage(&self) -> Stage {
        *self.0.lock()
    }

    /// Ends the checks.
    pub fn begin(&self, total: Option<u64>) {
        *self.0.lock() = Stage { has_begun: true, done: 0, total };
    }

    /// Counts files and folders.
    pub fn advance(&self, count: usize) {
        self.0.lock().done += count as u64;
    }

    /// Runs `work`, and follows the restores in it.
    pub fn observe<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        OBSERVER.scope(self, work)
    }

    /// The one that observes this task, or one that nobody reads.
    pub(crate) fn current() -> Self {
        OBSERVER.try_with(Self::clone).unwrap_or_default()
    }
}
