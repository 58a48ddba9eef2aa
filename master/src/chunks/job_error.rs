//! The loop of a periodic job.

use crate::leader::{LeaderError, LeaderResult, NotLeading, store_failed};
use std::time::Duration;

/// The pause after a failed pass.
const BACKOFF: Duration = Duration::from_secs(10);

/// Runs a pass after each tick, until the leadership is lost.
pub async fn repeat<F: Future<Output = LeaderResult>>(what: &str, tick: Duration, pass: impl Fn() -> F) {
    loop {
        tokio::time::sleep(tick).await;
        let Err(error) = pass().await else { continue };
        if report_for_retry(what, error).is_err() {
            return;
        }
        tokio::time::sleep(BACKOFF).await;
    }
}

/// Logs an error of a job. Fails if the job must end instead.
pub fn report_for_retry(activity: &str, error: LeaderError) -> Result<(), NotLeading> {
    match error {
        LeaderError::NotLeading(lost) => return Err(lost),
        LeaderError::Store(error) => drop(store_failed(activity, &error)),
        LeaderError::Failed(error) => tracing::warn!(%error, "{activity} failed and will be retried"),
    }
    Ok(())
}
