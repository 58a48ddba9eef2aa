//! Runtime setup for daemons: the tokio runtime, the open file limit, SIGHUP, and supervised tasks.

use futures::FutureExt;
use rustix::process::{Resource, Rlimit};
use std::io;
use std::num::NonZero;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};

/// How long work that panicked rests.
const REST: Duration = Duration::from_millis(100);
const CONNECTIONS_MAX: usize = 8;

/// Supervises a background task that others depend on: restarts it after a panic, which the panic hook logs.
pub async fn lasting<W: Future<Output = ()>>(mut work: impl FnMut() -> W) {
    while AssertUnwindSafe(work()).catch_unwind().await.is_err() {
        tokio::time::sleep(REST).await;
    }
}

/// The number of a runtime's workers: half of the machine's cores, or `TOKIO_WORKER_THREADS`.
///
/// A request passes through several processes of this machine or others, one after the other, and what it
/// costs is mostly the waking of the next thread. A worker that finds a second one asleep wakes it for every
/// task that it makes, only to race with it: on two cores a change of attributes takes 0.50 ms with two
/// workers and 0.34 ms with one.
#[must_use]
pub fn workers() -> usize {
    let chosen = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|text| text.parse().ok());
    let cores = || std::thread::available_parallelism().map_or(1, NonZero::get);
    chosen.map_or_else(|| cores().div_ceil(2), NonZero::get)
}

/// The most connections for one kind of data stream to one peer. One worker encrypts all of a connection.
#[must_use]
pub fn connections(runtime: &Handle) -> usize {
    (runtime.metrics().num_workers() / 2).clamp(1, CONNECTIONS_MAX)
}

/// Builds a multi-threaded runtime whose threads are called `name`, and lets the process open as many files as
/// the machine allows.
///
/// # Errors
/// When the system gives no threads or no epoll.
pub fn build(name: &str) -> io::Result<Runtime> {
    raise_open_files();
    Builder::new_multi_thread().enable_all().thread_name(name).worker_threads(workers()).build()
}

/// Makes this process and its children ignore SIGHUP, which a closing terminal or a log rotation sends.
pub fn ignore_hangup() {
    // SAFETY: it installs no handler and touches no memory. It cannot fail for this signal.
    unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) };
}

/// How many descriptors this process may have.
#[must_use]
pub fn open_files_limit() -> u64 {
    rustix::process::getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// A master has thousands of connections, and a chunk daemon keeps chunk files open besides. The default of
/// 1024 is for programs that use select(2).
fn raise_open_files() {
    let maximum = rustix::process::getrlimit(Resource::Nofile).maximum;
    if let Err(error) = rustix::process::setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_panics_begins_anew_and_what_ends_has_ended() {
        let mut times = 0;
        let work = || {
            times += 1;
            let done = times == 3;
            async move { assert!(done, "on purpose") }
        };
        lasting(work).await;
        assert_eq!(times, 3);
    }

    #[test]
    fn a_daemon_may_open_as_many_files_as_the_machine_allows() {
        let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: `limit` is a valid rlimit that outlives all three calls.
        unsafe {
            assert_eq!(libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit), 0);
            limit.rlim_cur = limit.rlim_max - 1;
            assert_eq!(libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit), 0);
            build("test").expect("a runtime");
            assert_eq!(libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit), 0);
        }
        assert_eq!(limit.rlim_cur, limit.rlim_max);
    }
}
