//! Runtime setup for daemons: the tokio runtime, the open file limit, SIGHUP, and supervised tasks.

use futures::FutureExt;
use std::io;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// How long work that panicked rests.
const REST: Duration = Duration::from_millis(100);

/// Supervises a background task that others depend on: restarts it after a panic, which the panic hook logs.
pub async fn lasting<W: Future<Output = ()>>(mut work: impl FnMut() -> W) {
    while AssertUnwindSafe(work()).catch_unwind().await.is_err() {
        tokio::time::sleep(REST).await;
    }
}

/// Builds a multi-threaded runtime whose threads are called `name`, with half as many workers as the machine
/// has cores (`TOKIO_WORKER_THREADS`: so many), and lets the process open as many files as the machine
/// allows.
///
/// A request passes through several processes of this machine or others, one after the other, and what it
/// costs is mostly the waking of the next thread. A worker that finds a second one asleep wakes it for every
/// task that it makes, only to race with it: on two cores a change of attributes takes 0.50 ms with two
/// workers and 0.34 ms with one.
///
/// # Errors
/// When the system gives no threads or no epoll.
pub fn build(name: &str) -> io::Result<Runtime> {
    raise_open_files();
    let mut builder = Builder::new_multi_thread();
    builder.enable_all().thread_name(name);
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        builder.worker_threads(cores.div_ceil(2));
    }
    builder.build()
}

/// Makes this process and its children ignore SIGHUP, which a closing terminal or a log rotation sends.
pub fn ignore_hangup() {
    // SAFETY: it installs no handler and touches no memory. It cannot fail for this signal.
    unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) };
}

/// A master has thousands of connections, and a chunk daemon keeps chunk files open besides. The default of
/// 1024 is for programs that use select(2).
fn raise_open_files() {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is a valid rlimit that outlives both calls.
    let raised = unsafe {
        libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) == 0 && {
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) == 0
        }
    };
    if !raised {
        tracing::warn!(error = %io::Error::last_os_error(), "cannot raise the open file limit");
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
