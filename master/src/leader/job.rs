//! Background jobs: the tasks that the leader runs for the whole of its term.

use super::{LeaderError, LeaderResult, NotLeading, store_failed};
use crate::storage::cold_reads::off_workers;
use dfs_env::Clock;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

pub use super::job_status::{JobStatus, Progress, Total, record_error};

/// The pause after a failed pass of a periodic job.
pub const BACKOFF: Duration = Duration::from_secs(10);

/// A job with a loop of its own. It passes each error that it survives to [`record_error`].
pub trait BackgroundJob: Send + 'static {
    /// The name in `dfs jobs`. Scripts may depend on it.
    fn name(&self) -> &'static str;

    /// Declares the job's figures. It is called once, before the job runs.
    fn progress(&self) -> Progress;

    /// Runs until the supervisor aborts it. Returning or panicking ends the term, so a job returns only when
    /// leadership is lost.
    fn run(self) -> impl Future<Output = ()> + Send;
}

/// A [`BackgroundJob`] that makes one pass after each tick. A failed pass is logged, recorded and retried.
pub trait PeriodicJob: Send + 'static {
    const NAME: &'static str;
    /// What a pass does, for its errors.
    const ACTIVITY: &'static str;
    const TICK: Duration;

    fn progress(&self) -> Progress;

    fn pass(&mut self) -> impl Future<Output = LeaderResult> + Send;
}

impl<J: PeriodicJob> BackgroundJob for J {
    fn name(&self) -> &'static str {
        J::NAME
    }

    fn progress(&self) -> Progress {
        PeriodicJob::progress(self)
    }

    async fn run(mut self) {
        loop {
            tokio::time::sleep(J::TICK).await;
            let Err(error) = self.pass().await else { continue };
            if report_for_retry(J::ACTIVITY, error).is_err() {
                return;
            }
            tokio::time::sleep(BACKOFF).await;
        }
    }
}

/// Logs and records an error of the current job. Fails if the job must end instead.
pub fn report_for_retry(activity: &str, error: LeaderError) -> Result<(), NotLeading> {
    match error {
        LeaderError::NotLeading(lost) => return Err(lost),
        LeaderError::Store(error) => drop(store_failed(activity, &error)),
        LeaderError::Failed(error) => {
            tracing::warn!(%error, "{activity} failed and will be retried");
            record_error(activity, error);
        }
    }
    Ok(())
}

/// The background jobs of one term.
pub struct JobSet {
    clock: Arc<dyn Clock>,
    pub(super) tasks: JoinSet<()>,
    pub(super) statuses: Vec<Arc<JobStatus>>,
}

impl JobSet {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, tasks: JoinSet::new(), statuses: Vec::new() }
    }

    pub fn spawn(&mut self, job: impl BackgroundJob) {
        let status = self.add_status(job.name(), job.progress());
        self.tasks.spawn(off_workers(status.scope(job.run())));
    }

    /// Adds a row to `dfs jobs`. A job that has several runs each part in the scope of its row.
    pub fn add_status(&mut self, name: &'static str, progress: Progress) -> Arc<JobStatus> {
        let status = JobStatus::new(name, progress, Arc::clone(&self.clock));
        self.statuses.push(Arc::clone(&status));
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::FsError;
    use dfs_proto::v1::ErrorCode;
    use std::collections::VecDeque;

    /// Its passes have the given results, and then it loses the leadership.
    struct Scripted(VecDeque<LeaderResult>);

    impl PeriodicJob for Scripted {
        const NAME: &'static str = "scripted";
        const ACTIVITY: &'static str = "sweeping";
        const TICK: Duration = Duration::from_secs(1);

        fn progress(&self) -> Progress {
            Progress::default()
        }

        async fn pass(&mut self) -> LeaderResult {
            self.0.pop_front().ok_or_else(NotLeading::default)?
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_periodic_job_records_its_errors_backs_off_and_ends_with_the_leadership() {
        let refused = FsError::from(ErrorCode::ErrorNoSpace);
        let unreadable = std::io::Error::other("bad sector");
        let began = tokio::time::Instant::now();

        let mut jobs = JobSet::new(dfs_env::Env::real().clock);
        jobs.spawn(Scripted([Err(refused.into()), Err(unreadable.into()), Ok(())].into()));
        jobs.tasks.join_next().await.unwrap().unwrap();

        let report = jobs.statuses[0].report();
        assert_eq!(began.elapsed(), 4 * Scripted::TICK + 2 * BACKOFF);
        assert_eq!((report.name.as_str(), report.errors), ("scripted", 2));
        assert_eq!(report.last_error.unwrap().message, "sweeping: bad sector");
    }
}
