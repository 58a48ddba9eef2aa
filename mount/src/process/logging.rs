//! The log of a mount: a file, standard error, or syslog. Each event is one line.
//!
//! syslog(3) blocks while the log daemon does not read, so only a dedicated thread calls it. Other threads add to a
//! bounded queue, and drop their message if it is full.

use super::cli::MountRequest;
use super::failure::Failure;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};
use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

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
pub fn filter(request: &MountRequest) -> Result<EnvFilter, Failure> {
    let text = match &request.log {
        Some(text) => text.clone(),
        None => std::env::var("RUST_LOG").unwrap_or_else(|_| "info".to_owned()),
    };
    // The FUSE library logs an error for each reply whose request the kernel does not know, as after a takeover.
    let text =
        if matches!(text.as_str(), "error" | "warn" | "info") { format!("{text},fuser=off") } else { text };
    EnvFilter::try_new(&text).map_err(|error| Failure::usage(format!("--log '{text}': {error}")))
}

/// Logs to the log file if there is one, else to standard error in the foreground and to syslog in the background.
/// Call it after the fork, because it may start a thread.
///
/// # Errors
/// The file cannot be opened, or the thread cannot be started.
pub fn start(request: &MountRequest, place: &Path, filter: EnvFilter) -> Result<DrainGuard, Failure> {
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_target(false);
    let backlog = Arc::new(Backlog::default());
    match &request.log_file {
        Some(path) => {
            let file = File::options()
                .create(true)
                .append(true)
                .open(path)
                .map_err(|error| Failure::operation(format!("log file {}: {error}", path.display())))?;
            log.with_ansi(false).with_writer(Destination::File(file)).init();
        }
        None if !request.foreground => {
            let queue = SyslogQueue::start(place, Arc::clone(&backlog), syslog)
                .map_err(|error| Failure::operation(format!("cannot start a thread: {error}")))?;
            // SAFETY: openlog keeps the pointer, and the string is static.
            unsafe { libc::openlog(c"dfs-mount".as_ptr(), libc::LOG_PID, libc::LOG_DAEMON) };
            log.with_ansi(false).without_time().with_writer(Destination::Syslog(queue)).init();
        }
        None if io::stderr().is_terminal() => log.with_ansi(true).with_writer(io::stderr).init(),
        None => log.with_ansi(false).with_writer(Destination::Stderr).init(),
    }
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
    /// Starts the thread that calls `send`. Each message begins with the mount point, because all mounts share a tag.
    fn start(
        place: &Path,
        backlog: Arc<Backlog>,
        send: impl Fn(Level, String) + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, receiver) = sync_channel::<(Level, String)>(QUEUE_MAX);
        let (prefix, shared) = (escape(&place.to_string_lossy()), Arc::clone(&backlog));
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

/// Escapes control characters and line separators, so that a file name cannot forge a log line.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() || matches!(character, '\u{2028}' | '\u{2029}') {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

enum Destination {
    File(File),
    Stderr,
    Syslog(SyslogQueue),
}

impl<'a> MakeWriter<'a> for Destination {
    type Writer = EventWriter<'a>;

    fn make_writer(&'a self) -> Self::Writer {
        EventWriter { destination: self, level: Level::INFO }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Self::Writer {
        EventWriter { destination: self, level: *metadata.level() }
    }
}

/// Writes one event, which the subscriber passes in a single call.
struct EventWriter<'a> {
    destination: &'a Destination,
    level: Level,
}

impl Write for EventWriter<'_> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = escape(&String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event)));
        match self.destination {
            Destination::File(file) => (&*file).write_all((line + "\n").as_bytes())?,
            Destination::Stderr => io::stderr().write_all((line + "\n").as_bytes())?,
            Destination::Syslog(queue) => queue.push(self.level, &line),
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escape("é %n\n\0\x1b\u{2028}"), r"é %n\n\u{0}\u{1b}\u{2028}");
    }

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
