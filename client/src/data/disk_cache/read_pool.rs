//! The threads that read the cache disk. They are not the client's, so a hung disk can neither use up its
//! blocking threads nor hold up the end of its runtime.
//!
//! A thread that the kernel holds on a hung disk cannot end. An unmount or a takeover still completes, but
//! the old process keeps the directory and its metrics port until the disk responds. If it crashes meanwhile,
//! `-o recover` cannot save the mount.

use super::error::CacheError;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::time::Instant;

const THREADS: usize = 32;
/// How long the disk is left alone after a read has timed out.
const PAUSE: Duration = Duration::from_secs(5);

pub(super) struct ReadPool {
    /// Only its blocking threads are used. None while it is dropped.
    runtime: Option<Runtime>,
    threads: Arc<Semaphore>,
    /// A read that has timed out, which is alive until its call returns, and the time of that.
    overdue: Mutex<Option<(Weak<()>, Instant)>>,
}

impl ReadPool {
    pub(super) fn new() -> std::io::Result<Self> {
        let runtime =
            Builder::new_current_thread().max_blocking_threads(THREADS).thread_name("cache-read").build()?;
        Ok(Self {
            runtime: Some(runtime),
            threads: Arc::new(Semaphore::new(THREADS)),
            overdue: Mutex::default(),
        })
    }

    /// Whether reads should bypass the disk.
    pub(super) fn is_stalled(&self) -> bool {
        self.overdue.lock().as_ref().is_some_and(|(read, at)| read.strong_count() > 0 || at.elapsed() < PAUSE)
    }

    pub(super) async fn run<T: Send + 'static>(
        &self,
        patience: Duration,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, CacheError> {
        let alive = Arc::new(());
        let this_read = Arc::downgrade(&alive);
        let on_thread = async {
            let thread = Arc::clone(&self.threads).acquire_owned().await.ok()?;
            let call = move || {
                let _until_it_returns = (alive, thread);
                read()
            };
            self.runtime.as_ref()?.spawn_blocking(call).await.ok()
        };
        if let Ok(result) = tokio::time::timeout(patience, on_thread).await {
            return result.ok_or(CacheError::Closed);
        }

        let mut overdue = self.overdue.lock();
        if overdue.as_ref().is_none_or(|(read, _)| read.strong_count() == 0) {
            *overdue = Some((this_read, Instant::now()));
        }
        Err(CacheError::Slow)
    }
}

impl Drop for ReadPool {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hung_read_stalls_the_disk_until_it_returns() {
        let pool = ReadPool::new().unwrap();
        let (release, held) = std::sync::mpsc::channel::<()>();
        assert!(matches!(pool.run(PAUSE, move || held.recv()).await, Err(CacheError::Slow)));
        tokio::time::sleep(2 * PAUSE).await;
        assert!(pool.is_stalled());

        drop(release);
        let _idle = pool.threads.acquire_many(THREADS as u32).await.unwrap();
        assert!(!pool.is_stalled());
    }
}
