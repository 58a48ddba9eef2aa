//! Callers that wait for write-back: flushes, syncs and closes, with their time-outs.

use super::{Flush, Purpose, Wait, Writer};
use crate::data::write::Waiter;
use crate::data::write::core::Core;
use crate::data::write::errors::{DataError, DataResult, WriteBackError};
use dfs_proto::error::ErrorCode;
use dfs_proto::v1::Attr;
use dfs_proto::{FsError, FsResult, InodeNo};
use dfs_telemetry::trace::{self, Span};
use std::time::Duration;
use tokio::sync::oneshot;

/// How often a caller that waits for write-back checks its time-out.
const TIMEOUT_CHECK: Duration = Duration::from_millis(200);

/// Flushes of `flush_all` that run at the same time.
const FLUSHES_AT_ONCE: usize = 256;

impl Writer {
    /// Syncs and commits all of an inode's data. Returns the attributes after the last commit, if there was
    /// one.
    pub(crate) async fn flush(&self, ino: InodeNo) -> DataResult<Option<Attr>> {
        self.wait_for(ino, |core, now| core.flush(ino, now)).await.map_err(WriteBackError::into_reported)
    }

    /// Returns when everything of an inode is durable. `plain`: see [`Core::sync`].
    pub(crate) async fn sync(&self, ino: InodeNo, plain: Option<u64>) -> Result<(), WriteBackError> {
        self.wait_for(ino, |core, now| core.sync(ino, plain, now)).await.map(drop)
    }

    /// Waits until a write's data is durable, or committed with `commits`. Errors that earlier writes
    /// returned do not fail it.
    pub(crate) async fn settle_write(
        &self,
        ino: InodeNo,
        commits: bool,
        plain: Option<u64>,
    ) -> DataResult<()> {
        let register = |core: &mut Core, now: Duration| {
            if commits { core.flush(ino, now) } else { core.sync_with_others(ino, plain, now) }
        };
        let settled = self.wait_for(ino, register).await.map(drop).map_err(WriteBackError::into_reported);
        settled.inspect_err(|error| {
            self.with(|core, now| {
                if let DataError::Failed(error) = error {
                    core.keep_write_error(ino, error, now);
                }
            });
        })
    }

    pub(crate) async fn drain(&self, ino: InodeNo, wait: Wait) -> DataResult<()> {
        let drained = self.wait(ino, Purpose::Drain(wait), |core, now| core.drain(ino, now)).await;
        drained.map(drop).map_err(WriteBackError::into_reported)
    }

    /// Applies the close policy. True: write-back starts soon, and the caller need not wait.
    pub(crate) fn leave(&self, ino: InodeNo, size: Option<u64>) -> Result<bool, WriteBackError> {
        let (mut state, now) = self.enter();
        let reported = state.core.is_reported_to_write(ino);
        let left = state.core.leave(ino, size, now);
        self.execute_actions(&mut state);
        self.work.notify_one();
        left.map_err(|error| self.earlier_error(ino, error, reported))
    }

    /// Syncs and commits everything. Returns the first error.
    pub(crate) async fn flush_all(&self) -> DataResult<()> {
        self.flush_each(|ino| async move {
            // If a prepared commit cannot be confirmed, sealing applies it.
            let durable = self.is_durable(ino);
            let flushed = self.flush(ino).await;
            if durable { Ok(()) } else { flushed.map(drop) }
        })
        .await
    }

    /// Waits until everything is durable. Returns the first error.
    pub(crate) async fn sync_all(&self) -> DataResult<()> {
        self.flush_each(|ino| async move {
            let synced = self.wait_for(ino, |core, now| core.sync_with_others(ino, None, now)).await;
            synced.map(drop).map_err(WriteBackError::into_reported)
        })
        .await
    }

    async fn flush_each<F: Future<Output = DataResult<()>>>(
        &self,
        flush: impl Fn(InodeNo) -> F,
    ) -> DataResult<()> {
        use futures::StreamExt;

        let dirty = self.enter().0.core.dirty_inodes();
        let flush = &flush;
        let mut flushes = futures::stream::iter(dirty)
            .map(|ino| async move { (ino, flush(ino).await) })
            .buffer_unordered(FLUSHES_AT_ONCE);
        let mut first = Ok(());

        while let Some((ino, flushed)) = flushes.next().await {
            if let Err(error) = flushed {
                if error.is_timeout() {
                    // Each further group of files would wait as long again.
                    return first.and(Err(error));
                }
                // The program that wrote the data must get the error too.
                self.keep_error(ino, error.clone(), true);
                first = first.and(Err(error));
            }
        }

        first
    }

    pub(crate) async fn wait_for(
        &self,
        ino: InodeNo,
        register: impl FnOnce(&mut Core, Duration) -> FsResult<Option<Waiter>>,
    ) -> Result<Option<Attr>, WriteBackError> {
        self.wait(ino, Purpose::Report, register).await
    }

    async fn wait(
        &self,
        ino: InodeNo,
        purpose: Purpose,
        register: impl FnOnce(&mut Core, Duration) -> FsResult<Option<Waiter>>,
    ) -> Result<Option<Attr>, WriteBackError> {
        let answer = {
            let (mut state, now) = self.enter();
            let reported = state.core.is_reported_to_write(ino);
            let waiter = register(&mut state.core, now);
            let answer = match &waiter {
                Ok(Some(waiter)) => {
                    let (done, answer) = oneshot::channel();
                    state.flushes.insert(*waiter, Flush { purpose, done });
                    state.spans.insert(ino, Span::current());
                    Some((*waiter, now, answer))
                }
                Ok(None) | Err(_) => None,
            };

            self.execute_actions(&mut state);
            self.work.notify_one();
            waiter.map_err(|error| self.earlier_error(ino, error, reported))?;
            answer
        };
        let Some((waiter, since, mut answer)) = answer else { return Ok(None) };

        let _phase = trace::phase("write_back");
        let is_endless = self.operation_timeout.is_zero() || purpose == Purpose::Drain(Wait::Forever);
        let answer = loop {
            if is_endless {
                break answer.await;
            }
            if let Ok(answer) = tokio::time::timeout(TIMEOUT_CHECK, &mut answer).await {
                break answer;
            }
            if let Some(error) = self.time_out(ino, waiter, since) {
                tracing::warn!(%ino, %error, "a call timed out waiting for write-back");
                return Err(WriteBackError::new(ino, DataError::TimedOut(error), &self.unreported));
            }
        };

        let shut_down =
            || self.write_back_error(ino, FsError::new(ErrorCode::ErrorIo, "the client was shut down"));
        answer.unwrap_or_else(|_| Err(shut_down()))
    }

    /// Ends a wait that has timed out, and returns its error.
    fn time_out(&self, ino: InodeNo, waiter: Waiter, since: Duration) -> Option<FsError> {
        let is_cut_off = self.outage_hooks().is_some_and(|hooks| hooks.is_cut_off());
        let (mut state, now) = self.enter();
        let error = state.core.time_out((ino, waiter), since, is_cut_off, now)?;
        state.flushes.remove(&waiter);
        state.spans.remove(&ino);
        Some(error)
    }

    /// Wraps an earlier error for a sync or close. `reported`: a write has already returned it, so it is not
    /// kept again if this caller misses it. Otherwise a program that exits on the error, and has its files
    /// closed implicitly, would get it again at every start.
    fn earlier_error(&self, ino: InodeNo, error: FsError, reported: bool) -> WriteBackError {
        let failure = self.write_back_error(ino, error);
        if reported {
            drop(failure.clone().heard());
        }
        failure
    }
}
