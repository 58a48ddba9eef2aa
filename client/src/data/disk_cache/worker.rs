//! The thread that opens the cache directory and writes to it.
//!
//! ```text
//! opening ─▶ open ─▶ closed
//!    │       ▲  │ the directory was removed
//!    ▼       │  ▼
//!    unavailable: tries again every second
//! ```

use super::config::DiskCacheConfig;
use super::directory::Directory;
use super::error::CacheError;
use super::format::Key;
use super::metrics::Metrics;
use super::store::Store;
use super::writer::{Cause, Limits, Writer};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};

/// Each takes 40 bytes in a B-tree whose nodes are about half full.
const RECORDS_MAX: usize = 1 << 21;
/// Between attempts to open, between checks of an open directory, and after a failed write.
const INTERVAL: Duration = Duration::from_secs(1);
/// After a remount or a takeover, the previous process holds the lock for a moment.
const LOCK_WAIT: Duration = Duration::from_secs(2);
const LOCK_INTERVAL: Duration = Duration::from_millis(10);

/// What the cache must know about its cluster.
pub(crate) trait Cluster: Send + Sync {
    fn encrypts(&self) -> bool;
}

pub(super) type State = Result<Arc<Store>, Arc<CacheError>>;

pub(super) struct Write {
    pub(super) key: Key,
    pub(super) data: Bytes,
    pub(super) is_encrypted: bool,
    pub(super) done: Option<oneshot::Sender<Result<(), CacheError>>>,
    /// Bounds the queue.
    pub(super) _memory: OwnedSemaphorePermit,
}

pub(super) enum Job {
    Write(Write),
    Close,
}

pub(super) struct Worker {
    pub(super) config: DiskCacheConfig,
    pub(super) scope: u64,
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) jobs: Receiver<Job>,
    pub(super) state: watch::Sender<State>,
}

impl Worker {
    pub(super) fn run(self) {
        let began = Instant::now();
        loop {
            let directory = Directory::open(&self.config);
            let opened = Instant::now();
            let pause = match directory.and_then(|directory| self.serve(directory)) {
                Ok(()) => break,
                Err(CacheError::InUse) if began.elapsed() < LOCK_WAIT => LOCK_INTERVAL,
                Err(CacheError::Removed) => {
                    self.metrics.report(&CacheError::Removed);
                    self.set_state(Err(CacheError::Opening.into()));
                    LOCK_INTERVAL
                }
                Err(error) => {
                    self.set_unavailable(error);
                    // An attempt may have loaded a large index before it failed.
                    (10 * opened.elapsed()).clamp(INTERVAL, 60 * INTERVAL)
                }
            };
            if matches!(self.jobs.recv_timeout(pause), Ok(Job::Close) | Err(RecvTimeoutError::Disconnected)) {
                break;
            }
        }
        self.set_state(Err(CacheError::Closed.into()));
    }

    fn set_state(&self, state: State) {
        // The old store is closed outside the channel's lock.
        drop(self.state.send_replace(state));
    }

    fn set_unavailable(&self, error: CacheError) {
        let is_known = self.state.borrow().as_ref().is_err_and(|last| last.to_string() == error.to_string());
        if !is_known {
            tracing::warn!(dir = ?self.config.dir, %error, "cannot use the disk cache");
            self.set_state(Err(error.into()));
        }
    }

    /// Loads the directory, and writes to it until the cache is closed.
    fn serve(&self, directory: Directory) -> Result<(), CacheError> {
        let limits = Limits { bytes: self.config.size, records: RECORDS_MAX };
        let mut writer = Writer::load(directory, self.scope, limits, Arc::clone(&self.metrics))?;
        self.check(&mut writer)?;
        self.set_state(Ok(Arc::clone(&writer.store)));
        tracing::info!(dir = ?self.config.dir, "the disk cache is open");

        let mut checked = Instant::now();
        let mut has_failed = false;
        loop {
            match self.jobs.recv_timeout(INTERVAL) {
                Ok(Job::Write(write)) if has_failed && write.done.is_none() => {}
                Ok(Job::Write(write)) => has_failed = !self.write(&mut writer, write),
                Ok(Job::Close) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Err(RecvTimeoutError::Timeout) => {}
            }

            if checked.elapsed() >= INTERVAL {
                self.check(&mut writer)?;
                checked = Instant::now();
                has_failed = false;
            }
        }
    }

    fn check(&self, writer: &mut Writer) -> Result<(), CacheError> {
        if writer.store.directory.is_removed() {
            return Err(CacheError::Removed);
        }
        if self.cluster.encrypts() { writer.evict_plaintext() } else { Ok(()) }
    }

    /// Returns whether it succeeded.
    fn write(&self, writer: &mut Writer, write: Write) -> bool {
        let cause = if write.done.is_some() { Cause::Warming } else { Cause::Read };
        let mut attempt = || writer.write(write.key, &write.data, write.is_encrypted, cause);
        let result = match attempt() {
            // The next attempt starts a new segment.
            Err(CacheError::Removed) => attempt(),
            result => result,
        };

        let is_written = result.as_ref().inspect_err(|error| self.metrics.report(error)).is_ok();
        if let Some(done) = write.done {
            // The caller may have stopped waiting.
            let _ = done.send(result);
        }
        is_written
    }
}
