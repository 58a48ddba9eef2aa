//! The log of a mount: a file, standard error, or syslog. Each event is one line.
//!
//! syslog(3) blocks while the log daemon does not read, so only a dedicated thread calls it. Other threads
//! add to a bounded queue, and drop their message if it is full.

use super::cli::MountRequest;
use super::failure::Failure;
use dfs_telemetry::logging::{self, Destination, Filter, escape};
use dfs_telemetry::{Program, Settings};
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};
use tracing::Level;

/// The most messages that wait for syslog.
const QUEUE_MAX: usize = 1024;
/// Longer syslog messages are truncated. rsyslog's default limit is 8 KiB with the header.
const MESSAGE_BYTES_MAX: usize = 8000;
/// How long the process waits at its exit for queued messages, and how often it checks.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const DRAIN_INTERVAL: Duration = Duration::from_millis(2);

/// The filter of `--log`, else of `RUST_LOG`.
///
/// # Errors
/// Its syntax is invalid.
pub fn filter(request: &MountRequest) -> Result<Filter, Failure> {
    let text = match &request.log {
        Some(text) => text.clone(),
        None => std::env::var("RUST_LOG").unwrap_or_else(|_| "info".to_owned()),
    };
    Filter::parse(&text).map_err(|error| Failure::usage(format!("--log '{text}': {error}")))
}

/// Logs to the log file if there is one, else to standard error in the foreground and to syslog in the
/// background. Call it after the fork, because it may start a thread.
///
/// # Errors
/// The file cannot be opened, or the thread cannot be started.
pub fn start(
    request: &MountRequest,
    place: &Path,
    settings: &Settings,
    filter: Filter,
) -> Result<DrainGuard, Failure> {
    let backlog = Arc::new(Backlog::default());
    let destination = match &request.log_file {
        Some(path) => {
            let file = File::options()
                .create(true)
                .append(true)
                .open(path)
                .map_err(|error| Failure::operation(format!("log file {}: {error}", path.display())))?;
            Destination::File(file)
        }
        None if !request.foreground => {
            let queue = SyslogQueue::start(place, Arc::clone(&backlog), syslog)
                .map_err(|error| Failure::operation(format!("cannot start a thread: {error}")))?;
            // SAFETY: openlog keeps the pointer, and the string is static.
            unsafe { libc::openlog(c"dfs-mount".as_ptr(), libc::LOG_PID, libc::LOG_DAEMON) };
            Destination::Syslog(Box::new(move |level, line| queue.push(level, line)))
        }
        None => Destination::Stderr,
    };
    logging::start(Program::Mount, settings, filter, destination);

    // A panic ends one request, not the mount; it must be seen.
    std::panic::set_hook(Box::new(|panic| tracing::error!("dfs-mount panicked: {panic}")));
    Ok(DrainGuard(backlog))
}

/// When dropped, waits up to [`DRAIN_TIMEOUT`] for queued messages to reach syslog.
pub struct DrainGuard(Arc<Backlog>);

impl Drop for DrainGuard {
    fn drop(&mut self) {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while self.0.pending.load(Ordering::SeqCst) > 0 && Instant::now() < deadline {
            std::thread::sleep(DRAIN_INTERVAL);
        }
    }
}

#[derive(Default)]
struct Backlog {
    /// Messages that are queued or being sent.
    pending: AtomicUsize,
    /// Messages dropped since the last report of that.
    dropped: AtomicUsize,
}

struct SyslogQueue {
    sender: SyncSender<(Level, String)>,
    backlog: Arc<Backlog>,
}

impl SyslogQueue {
    /// Starts the thread that calls `send`. Each message begins with the mount point, because all mounts
    /// share a tag.
    fn start(
        place: &Path,
        backlog: Arc<Backlog>,
        send: impl Fn(Level, String) + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, receiver) = sync_channel::<(Level, String)>(QUEUE_MAX);
        let prefix = escape(&place.to_string_lossy());
        let shared = Arc::clone(&backlog);
        std::thread::Builder::new().name("syslog".to_owned()).spawn(move || {
            for (level, line) in receiver {
                send(level, format!("{prefix}: {line}"));
                let dropped = shared.dropped.swap(0, Ordering::SeqCst);
                if dropped > 0 {
                    send(
                        Level::WARN,
                        format!("{prefix}: WARN syslog was too slow; dropped {dropped} messages"),
                    );
                }
                shared.pending.fetch_sub(1, Ordering::SeqCst);
            }
        })?;

        Ok(Self { sender, backlog })
    }

    fn push(&self, level: Level, line: &str) {
        let line = line[..line.floor_char_boundary(MESSAGE_BYTES_MAX)].trim_start().to_owned();
        self.backlog.pending.fetch_add(1, Ordering::SeqCst);
        if self.sender.try_send((level, line)).is_err() {
            self.backlog.dropped.fetch_add(1, Ordering::SeqCst);
            self.backlog.pending.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

fn syslog(level: Level, line: String) {
    let priority = match level {
        Level::ERROR => libc::LOG_ERR,
        Level::WARN => libc::LOG_WARNING,
        Level::INFO => libc::LOG_INFO,
        _ => libc::LOG_DEBUG,
    };
    // `escape` has removed all zero bytes.
    let Ok(line) = CString::new(line) else { return };
    // SAFETY: the format takes one string, and both end with a zero byte.
    unsafe { libc::syslog(priority, c"%s".as_ptr(), line.as_ptr()) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_syslog_drops_messages_and_reports_their_number() {
        let (sender, log) = sync_channel(0);
        let send = move |_, line| sender.send(line).expect("the test receives");
        let queue = SyslogQueue::start(Path::new("/m"), Arc::default(), send).expect("a thread");
        for _ in 0..2 * QUEUE_MAX {
            queue.push(Level::INFO, "event");
        }
        drop(queue);
        let (events, reports): (Vec<String>, Vec<String>) = log.iter().partition(|line| line == "/m: event");
        let dropped = 2 * QUEUE_MAX - events.len();
        assert!(dropped >= QUEUE_MAX - 1);
        assert_eq!(reports, [format!("/m: WARN syslog was too slow; dropped {dropped} messages")]);
    }
}
