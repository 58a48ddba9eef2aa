//! Shutdown: the last flush, and the end of the session.

use super::{BEST_EFFORT_WAIT, Client};
use crate::data::DataError;
use dfs_proto::v1::ErrorCode;
use dfs_proto::{FsError, FsResult, limits};
use std::time::Duration;

/// Long enough to notice a silent leader and find the next. A session that is not closed blocks other clients
/// until it expires, and then keeps removed files while it is dormant.
const FAILOVER_WAIT: Duration = Duration::from_secs(10);
/// The time that a caller should allow for the shutdown of a client with nothing to flush.
pub const CLOSE_TIMEOUT: Duration = FAILOVER_WAIT.saturating_add(Duration::from_secs(2));

impl Client {
    /// Flushes everything and ends the session. Later calls fail.
    ///
    /// # Errors
    /// When bytes could not be written within the operation time-out; the session ends all the same.
    pub async fn shutdown(&self) -> FsResult<()> {
        let flushed = self.final_flush().await;
        self.end_after(flushed, std::future::pending()).await
    }

    fn shutdown_timeout(&self) -> Duration {
        self.inner.config.operation_timeout.unwrap_or(Duration::from_millis(limits::OPERATION_MS))
    }

    /// The first half of [`Client::shutdown`].
    #[doc(hidden)]
    pub async fn final_flush(&self) -> FsResult<()> {
        let bound = self.shutdown_timeout();
        let all = async {
            let flushed = match self.inner.data.writer.flush_all().await {
                Err(DataError::TimedOut(error)) => return Err(error),
                flushed => flushed.map_err(FsError::from),
            };
            self.inner.recovery.saves.tasks.idle().await;
            self.inner.background.idle().await;
            flushed.and(self.sync_to_end().await)
        };

        match tokio::time::timeout(bound, all).await {
            Ok(result) => result,
            Err(_) => Err(FsError::new(
                ErrorCode::ErrorTimedOut,
                format!("not everything was written within {bound:?}"),
            )),
        }
    }

    /// The second half. It waits for a failover, unless the flush has timed out or `hurry` completes.
    #[doc(hidden)]
    pub async fn end_after(&self, flushed: FsResult<()>, hurry: impl Future<Output = ()>) -> FsResult<()> {
        let has_timed_out = flushed.as_ref().is_err_and(|error| error.code == ErrorCode::ErrorTimedOut);
        let wait = if has_timed_out { Duration::ZERO } else { self.failover_wait() };
        let patience = async {
            let _is_hurried = tokio::time::timeout(wait, hurry).await.is_ok();
        };

        match &self.end(patience).await[..] {
            [] => flushed,
            [path] => flushed.map_err(|error| error.during(format!("storing {path}"))),
            [path, others @ ..] => {
                flushed.map_err(|error| error.during(format!("storing {path} and {} more", others.len())))
            }
        }
    }

    /// An outage that outlasts the leases is no failover.
    fn failover_wait(&self) -> Duration {
        FAILOVER_WAIT.min(self.shutdown_timeout()).min(self.inner.session.leases().left())
    }

    /// Drops the unstored data of a temporary file that the caller has removed. Otherwise it is still stored
    /// for the trash, and [`Client::shutdown`] waits for that.
    #[doc(hidden)]
    pub fn abandon_removed_file(&self, file: &crate::OpenFile) {
        self.inner.data.abandon(file.ino);
    }

    /// Ends the session as it is: what is neither written nor in the journal is lost. Later calls fail.
    pub async fn leave(&self) {
        self.end(std::future::ready(())).await;
    }

    /// As [`Client::leave`], but waits for a failover.
    #[doc(hidden)]
    pub async fn leave_patiently(&self) {
        self.end(tokio::time::sleep(self.failover_wait())).await;
    }

    /// Ends the session. Returns the paths of the files whose data is not stored.
    async fn end(&self, patience: impl Future<Output = ()>) -> Vec<String> {
        let unstored = self.inner.report_unstored(|ino| self.is_journaled(ino));
        self.inner.settle_entries();
        self.inner.session.goodbye_until(BEST_EFFORT_WAIT, patience).await;
        self.close_journal();
        self.inner.drop_unstored();
        self.close_disk_cache().await;
        unstored
    }
}
