//! The progress of requests. Time-outs follow it, so that a slow link is not taken for a dead bucket.

use dfs_proto::v1::ErrorCode;
use dfs_proto::{FsError, FsResult};
use parking_lot::Mutex;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// When the first and the latest bytes of some requests moved. Clones share their state.
#[derive(Clone, Default)]
pub struct Progress(Arc<Mutex<Option<RangeInclusive<Instant>>>>);

impl Progress {
    pub fn advance(&self) {
        let now = Instant::now();
        let mut span = self.0.lock();
        *span = Some(span.as_ref().map_or(now, |span| *span.start())..=now);
    }

    fn latest(&self) -> Option<Instant> {
        self.0.lock().as_ref().map(|span| *span.end())
    }

    #[must_use]
    pub fn has_advanced_within(&self, time: Duration) -> bool {
        self.latest().is_some_and(|latest| latest.elapsed() < time)
    }

    /// From the first byte to the latest. It depends on the link's bandwidth, not on the bucket's latency.
    #[must_use]
    pub fn transfer_time(&self) -> Duration {
        self.0.lock().as_ref().map_or(Duration::ZERO, |span| *span.end() - *span.start())
    }
}

tokio::task_local! {
    static CURRENT: Attempt;
}

/// What the transport knows about the request that it sends. The S3 library between the two has no parameter
/// for it, so it is task-local.
#[derive(Clone, Default)]
pub(crate) struct Attempt {
    pub observers: Vec<Progress>,
    pub needs_new_connection: bool,
}

impl Attempt {
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    pub fn advance(&self) {
        self.observers.iter().for_each(Progress::advance);
    }

    /// Runs a request until it ends, or has made no progress for `stall_limit`.
    pub async fn run<T>(
        mut self,
        stall_limit: Duration,
        request: impl Future<Output = FsResult<T>>,
    ) -> FsResult<T> {
        let progress = Progress::default();
        self.observers.push(progress.clone());
        let mut request = pin!(CURRENT.scope(self, request));

        let began = Instant::now();
        loop {
            let deadline = progress.latest().unwrap_or(began) + stall_limit;
            if let Ok(result) = tokio::time::timeout_at(deadline, &mut request).await {
                return result;
            }
            if !progress.has_advanced_within(stall_limit) {
                return Err(no_response(stall_limit));
            }
        }
    }
}

/// The error after a wait for a bucket.
#[must_use]
pub fn no_response(wait: Duration) -> FsError {
    FsError::new(ErrorCode::ErrorUnavailable, format!("the bucket did not respond within {wait:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_lasts_as_long_as_it_advances() {
        let began = Instant::now();
        let request = async {
            for _ in 0..100 {
                tokio::time::sleep(Duration::from_secs(9)).await;
                Attempt::current().advance();
            }
            std::future::pending::<FsResult<()>>().await
        };

        let limit = Duration::from_secs(10);
        assert_eq!(Attempt::default().run(limit, request).await, Err(no_response(limit)));
        assert_eq!(began.elapsed().as_secs(), 910);
    }
}
