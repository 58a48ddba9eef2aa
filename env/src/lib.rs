//! Environment abstraction: clock, randomness, disk and network behind traits.
//!
//! Every daemon and the client library do all their I/O through one [`Env`]. Production uses [`Env::real`].
//! The simulator in `tests/sim/` supplies its own, so a whole cluster runs deterministically in one process
//! from one seed. Sleeps and timeouts use `tokio::time`, which the simulator drives.

pub mod accounts;
pub mod allocator;
pub mod bucket;
pub mod clock;
pub mod defect;
pub mod disk;
pub mod duration;
mod eager_task;
pub mod log_rate_limit;
pub mod mountinfo;
pub mod net;
pub mod peer;
pub mod runtime;
pub mod settings;
mod time_slice;

pub use clock::Clock;
pub use disk::{Disk, DiskFile};
pub use eager_task::{begin, hand_over, spawn_eager};
pub use log_rate_limit::LogRateLimit;
pub use net::{Listener, Net, Stream};

use std::sync::Arc;

/// The clock, disk, network and randomness of a process. Cheap to clone.
#[derive(Clone)]
pub struct Env {
    pub clock: Arc<dyn Clock>,
    pub disk: Arc<dyn Disk>,
    pub net: Arc<dyn Net>,
    /// Where randomness comes from.
    pub random: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Whether blocking calls may leave the thread; the simulator runs them where they are.
    pub threads: bool,
}

impl Env {
    /// The machine that this process runs on.
    #[must_use]
    pub fn real() -> Self {
        Self {
            clock: Arc::new(clock::SystemClock),
            disk: Arc::new(disk::RealDisk),
            net: Arc::new(net::Tcp),
            random: Arc::new(rand::random::<u64>),
            threads: true,
        }
    }

    /// A random number.
    #[must_use]
    pub fn random(&self) -> u64 {
        (self.random)()
    }

    /// Runs a call that may block (an fdatasync, say) without holding up the runtime.
    ///
    /// # Errors
    /// What `call` returns; and when it panicked, an error that says so.
    pub async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> std::io::Result<T> + Send + 'static,
    ) -> std::io::Result<T> {
        if !self.threads {
            let lag = self.disk.lag();
            if !lag.is_zero() {
                tokio::time::sleep(lag).await;
            }
            return call();
        }

        let (sender, result) = tokio::sync::oneshot::channel();
        tokio::task::spawn_blocking(move || {
            let result = call();
            // The caller may have been cancelled.
            hand_over(|| drop(sender.send(result)));
        });
        result.await.unwrap_or_else(|_| {
            Err(std::io::Error::other(
                "a blocking call did not complete: it panicked, or the process is exiting",
            ))
        })
    }
}
