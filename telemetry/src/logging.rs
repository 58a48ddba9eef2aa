//! The log of a process: one line for each event, as text or JSON, with a filter that can be changed while it
//! runs.

use crate::settings::LogFormat;
use crate::{Program, Settings, log_service};
use parking_lot::Mutex;
use std::io::{self, Write};
use std::sync::OnceLock;
use tokio::signal::unix::Signal;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, reload};

/// The filter for the debug messages of dfs, without those of its libraries.
pub const DEBUG: &str = "info,dfs=debug";
/// What libraries log at `info` or above without cause for concern. openraft writes about 40 lines a second
/// while a master is down, and fuser one for each reply that the kernel does not expect, as after a takeover.
/// lsm_tree logs an error when the master interrupts a compaction.
const NOISY: [&str; 3] = ["openraft", "fuser", "lsm_tree"];

/// A log filter in the syntax of `RUST_LOG`.
pub struct Filter {
    text: String,
    parsed: EnvFilter,
}

impl Filter {
    /// Parses a filter. It silences the noisy libraries, unless it names them or is just `debug` or `trace`.
    ///
    /// # Errors
    /// Its syntax is invalid.
    pub fn parse(text: &str) -> Result<Self, String> {
        Self::parse_directives(text).map_err(|error| error.to_string())
    }

    fn parse_directives(text: &str) -> Result<Self, ParseError> {
        let is_wanted = |module: &str| {
            matches!(text, "debug" | "trace") || text.contains(module.split(':').next().unwrap_or(module))
        };
        let silenced: String =
            NOISY.iter().filter(|module| !is_wanted(module)).map(|module| format!("{module}=off,")).collect();
        let parsed = EnvFilter::try_new(silenced + if text.is_empty() { "error" } else { text })?;
        Ok(Self { text: text.to_owned(), parsed })
    }

    /// The filter in `RUST_LOG`, or `default` if that is unset or invalid.
    #[must_use]
    pub fn from_environment(default: &'static str) -> Self {
        let given = std::env::var("RUST_LOG").ok().and_then(|text| Self::parse(&text).ok());
        given.unwrap_or_else(|| Self::parse(default).expect("a constant"))
    }
}

/// Receives each line, without its line feed.
pub type Sink = Box<dyn Fn(Level, &str) + Send + Sync>;

/// Where the log goes.
pub enum Destination {
    Stderr,
    File(std::fs::File),
    /// It adds the time itself.
    Syslog(Sink),
}

struct Control {
    handle: reload::Handle<EnvFilter, Registry>,
    initial: String,
    current: Mutex<String>,
}

static CONTROL: OnceLock<Control> = OnceLock::new();

/// Starts the log. Call it once.
pub fn start(program: Program, settings: &Settings, filter: Filter, destination: Destination) {
    let format = settings.log_format;
    let has_time = !matches!(destination, Destination::Syslog(_));
    // A log that cannot be written has nowhere to report that.
    let sink: Sink = match destination {
        Destination::Stderr => {
            Box::new(|_, line| drop(io::stderr().write_all(format!("{line}\n").as_bytes())))
        }
        Destination::File(file) => {
            Box::new(move |_, line| drop((&file).write_all(format!("{line}\n").as_bytes())))
        }
        Destination::Syslog(sink) => sink,
    };

    let is_server = program != Program::Mount;
    let output = fmt::layer().with_ansi(false).with_writer(Lines { sink, format });
    let output = match format {
        LogFormat::Json => output.json().flatten_event(true).boxed(),
        LogFormat::Text if has_time => output.with_target(is_server).boxed(),
        LogFormat::Text => output.with_target(is_server).without_time().boxed(),
    };

    let buffer = Lines { sink: Box::new(log_service::buffer_line), format: LogFormat::Text };
    let buffer = fmt::layer()
        .with_ansi(false)
        .without_time()
        .with_level(false)
        .with_target(false)
        .with_writer(buffer)
        .boxed();

    let (reloadable, handle) = reload::Layer::new(filter.parsed);
    tracing_subscriber::registry()
        .with(reloadable)
        .with(if is_server { vec![output, buffer] } else { vec![output] })
        .init();
    CONTROL.get_or_init(|| Control {
        handle,
        current: Mutex::new(filter.text.clone()),
        initial: filter.text,
    });
}

/// The filter in force.
pub(crate) fn filter() -> String {
    CONTROL.get().map(|control| control.current.lock().clone()).unwrap_or_default()
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SetFilterError {
    #[error("this process has no log")]
    NoLog,
    #[error(transparent)]
    Syntax(#[from] ParseError),
    #[error(transparent)]
    Reload(#[from] reload::Error),
}

/// Replaces the filter. `default` stands for the one that the process started with.
pub(crate) fn set_filter(text: &str, by: &str) -> Result<(), SetFilterError> {
    let control = CONTROL.get().ok_or(SetFilterError::NoLog)?;
    let filter = Filter::parse_directives(if text == "default" { &control.initial } else { text })?;
    tracing::warn!(filter = filter.text, by, "changing the log level");
    let mut current = control.current.lock();
    control.handle.reload(filter.parsed)?;
    *current = filter.text;
    Ok(())
}

/// Switches debug logging on or off at each signal.
pub(crate) async fn toggle_debug(mut signal: Signal) {
    while signal.recv().await.is_some() {
        if let Err(error) = set_filter(if filter() == DEBUG { "default" } else { DEBUG }, "SIGUSR2") {
            tracing::warn!(%error, "cannot change the log level");
        }
    }
}

fn escape_with(text: &str, escaped: impl Fn(char) -> String) -> String {
    let mut line = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            line.push_str(&escaped(character));
        } else {
            line.push(character);
        }
    }
    line
}

/// Escapes the characters that can end a line, control a terminal or reorder the text around them.
#[must_use]
pub fn escape(text: &str) -> String {
    escape_with(text, |character| character.escape_default().to_string())
}

/// The same for one line of JSON, which may have any character above U+001F unescaped.
#[must_use]
pub fn escape_json(line: &str) -> String {
    escape_with(line, |character| format!("\\u{:04x}", u32::from(character)))
}

struct Lines {
    sink: Sink,
    format: LogFormat,
}

impl<'a> MakeWriter<'a> for Lines {
    type Writer = EventWriter<'a>;

    fn make_writer(&'a self) -> Self::Writer {
        EventWriter { lines: self, level: Level::INFO }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Self::Writer {
        EventWriter { lines: self, level: *metadata.level() }
    }
}

/// Writes one event, which the subscriber passes in a single call.
struct EventWriter<'a> {
    lines: &'a Lines,
    level: Level,
}

impl Write for EventWriter<'_> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event));
        (self.lines.sink)(
            self.level,
            &if self.lines.format == LogFormat::Json { escape_json(&line) } else { escape(&line) },
        );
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
        assert_eq!(escape_json("é\u{9b}\u{202e}"), "é\\u009b\\u202e");
    }
}
