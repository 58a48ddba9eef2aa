//! What `dfs jobs` shows of a background job: its name, its progress and its last error.
//!
//! The status belongs to the job's task. Jobs share much code with each other and with requests, such as the
//! read of a chunk or the copy of a replica. That code calls [`record_error`] or [`Total::add`], which apply
//! to whichever job runs it, and do nothing in a request.

use dfs_env::Clock;
use dfs_proto::v1;
use parking_lot::Mutex;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// An error may quote the response of another server.
const MESSAGE_BYTES_MAX: usize = 1024;

tokio::task_local! {
    static CURRENT: Arc<JobStatus>;
}

/// The name of something that a job counts, from the election on.
#[derive(Clone, Copy)]
pub struct Total(pub &'static str);

impl Total {
    /// Adds to this total of the current job, if its [`Progress`] lists it.
    pub fn add(self, amount: usize) {
        let _outside_of_a_job = CURRENT.try_with(|job| {
            if let Some((_, Figure::Total(total))) = job.progress.0.iter().find(|(name, _)| *name == self.0) {
                total.fetch_add(amount as u64, Ordering::Relaxed);
            }
        });
    }
}

enum Figure {
    Total(AtomicU64),
    Reading(Box<dyn Fn() -> Option<u64> + Send + Sync>),
}

/// The figures that show how far a job has come. `docs/operations/monitor.md` lists them.
#[derive(Default)]
pub struct Progress(Vec<(&'static str, Figure)>);

impl Progress {
    #[must_use]
    pub fn total(mut self, Total(name): Total) -> Self {
        self.0.push((name, Figure::Total(AtomicU64::new(0))));
        self
    }

    /// Adds a figure that is read from `source` on request, so it is current even if the job is stuck. It is
    /// left out while `read` returns None.
    #[must_use]
    pub fn reading<S, V>(mut self, name: &'static str, source: &Arc<S>, read: fn(&S) -> V) -> Self
    where
        S: Send + Sync + 'static,
        V: Into<Option<u64>> + 'static,
    {
        let source = Arc::clone(source);
        self.0.push((name, Figure::Reading(Box::new(move || read(&source).into()))));
        self
    }

    fn figures(&self) -> impl Iterator<Item = v1::JobFigure> {
        self.0.iter().filter_map(|(name, figure)| {
            let value = match figure {
                Figure::Total(total) => total.load(Ordering::Relaxed),
                Figure::Reading(read) => read()?,
            };
            Some(v1::JobFigure { name: (*name).to_owned(), value })
        })
    }
}

#[derive(Clone, Default)]
struct Errors {
    count: u64,
    last: Option<v1::JobError>,
}

/// The status of one job in one term.
pub struct JobStatus {
    name: &'static str,
    progress: Progress,
    clock: Arc<dyn Clock>,
    /// A leaf lock, so an error may be recorded under any other lock.
    errors: Mutex<Errors>,
}

impl JobStatus {
    pub fn new(name: &'static str, progress: Progress, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { name, progress, clock, errors: Mutex::default() })
    }

    /// Makes this the current job while `work` runs. Tasks that `work` spawns do not inherit it.
    pub fn scope<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    pub fn report(&self) -> v1::JobStatus {
        let errors = self.errors.lock().clone();
        v1::JobStatus {
            name: self.name.to_owned(),
            progress: self.progress.figures().collect(),
            errors: errors.count,
            last_error: errors.last,
        }
    }
}

/// Sets the last error of the current job. It does not log: many callers limit their log lines.
pub fn record_error(activity: impl Display, cause: impl Display) {
    let _outside_of_a_job = CURRENT.try_with(|job| {
        let mut message = format!("{activity}: {cause}");
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        let error = v1::JobError { message, time_ms: job.clock.system_ms() };

        let mut errors = job.errors.lock();
        errors.count += 1;
        errors.last = Some(error);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const COPIED: Total = Total("copied");

    fn status(progress: Progress) -> Arc<JobStatus> {
        JobStatus::new("job", progress, dfs_env::Env::real().clock)
    }

    fn figures(status: &JobStatus) -> Vec<String> {
        status.report().progress.iter().map(|figure| format!("{} {}", figure.value, figure.name)).collect()
    }

    #[tokio::test]
    async fn shared_code_reports_to_the_job_that_runs_it() {
        let copy = async |amount| {
            tokio::task::yield_now().await;
            COPIED.add(amount);
            Total("unlisted").add(100);
            record_error("copying", amount);
        };
        let first = status(Progress::default().total(COPIED));
        let second = status(Progress::default().total(COPIED));
        tokio::join!(Arc::clone(&first).scope(copy(1)), Arc::clone(&second).scope(copy(2)), copy(4));

        assert_eq!(figures(&first), ["1 copied"]);
        assert_eq!(figures(&second), ["2 copied"]);
        assert_eq!(first.report().last_error.unwrap().message, "copying: 1");
        assert_eq!(second.report().errors, 1);
    }

    #[tokio::test]
    async fn the_last_error_has_its_time_and_a_bounded_length() {
        let job = status(Progress::default());
        assert_eq!(job.report().last_error, None);

        let began_ms = job.clock.system_ms();
        let work = async {
            record_error("reading", "timed out");
            record_error("listing", "é".repeat(MESSAGE_BYTES_MAX));
        };
        Arc::clone(&job).scope(work).await;

        let error = job.report().last_error.unwrap();
        assert_eq!(job.report().errors, 2);
        assert_eq!(error.message.len(), MESSAGE_BYTES_MAX - 1);
        assert!((began_ms..=job.clock.system_ms()).contains(&error.time_ms));
    }

    #[test]
    fn a_reading_is_current_and_absent_if_unknown() {
        let queue = Arc::new(Mutex::new(Some(3)));
        let job = status(Progress::default().reading("waiting", &queue, |queue| *queue.lock()).total(COPIED));
        assert_eq!(figures(&job), ["3 waiting", "0 copied"]);

        *queue.lock() = None;
        assert_eq!(figures(&job), ["0 copied"]);
    }
}
