//! The `telemetry` table of a settings file, and the environment variables that override it.

mod headers;

use crate::Program;
use dfs_env::duration::{self, Unit};
use headers::Headers;
use hyper::Uri;
use serde::Deserialize;
use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

/// The settings for metrics, traces and logs.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// None: the program's default.
    pub metrics: Option<MetricsAddress>,
    pub(crate) log_format: LogFormat,
    pub(crate) otlp_endpoint: Collector,
    pub(crate) otlp_headers: Headers,
    pub(crate) otlp_authority_file: AuthorityFile,
    pub(crate) trace_sample: Share,
    /// 0: slow operations are not logged.
    pub(crate) slow_ms: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            metrics: None,
            log_format: LogFormat::Text,
            otlp_endpoint: Collector(None),
            otlp_headers: Headers::default(),
            otlp_authority_file: AuthorityFile(None),
            trace_sample: Share(Share::WHOLE / 100),
            slow_ms: 1000,
        }
    }
}

impl Settings {
    /// Applies the environment variables.
    ///
    /// # Errors
    /// One line that names the invalid variable.
    pub fn with_environment(self) -> Result<Self, String> {
        self.apply_variables().map_err(|error| error.to_string())
    }

    fn apply_variables(self) -> Result<Self, InvalidVariable<&'static str>> {
        let share = |text: String| Share::try_from(text.parse().unwrap_or(f64::NAN));
        let millis = |text: String| {
            duration::parse_whole(&text, Unit::Milliseconds).map_err(|_| "expected a number of milliseconds")
        };

        Ok(Self {
            metrics: variable("DFS_METRICS", TryFrom::try_from)?.or(self.metrics),
            log_format: variable("DFS_LOG_FORMAT", TryFrom::try_from)?.unwrap_or(self.log_format),
            otlp_endpoint: variable("DFS_OTLP_ENDPOINT", TryFrom::try_from)?.unwrap_or(self.otlp_endpoint),
            trace_sample: variable("DFS_TRACE_SAMPLE", share)?.unwrap_or(self.trace_sample),
            slow_ms: variable("DFS_SLOW_MS", millis)?.unwrap_or(self.slow_ms),
            ..self
        })
    }

    pub(crate) fn metrics_address(&self, program: Program) -> Option<SocketAddr> {
        match (self.metrics, program) {
            (Some(MetricsAddress(address)), _) => address,
            (None, Program::Master) => Some((Ipv4Addr::LOCALHOST, 9710).into()),
            (None, Program::Chunkd) => Some((Ipv4Addr::LOCALHOST, 9720).into()),
            (None, Program::Gateway) => Some((Ipv4Addr::LOCALHOST, 9730).into()),
            // A machine often has several mounts.
            (None, Program::Mount) => None,
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{name}: {cause}")]
struct InvalidVariable<E> {
    name: &'static str,
    cause: E,
}

fn variable<T, E: Display>(
    name: &'static str,
    parse: impl Fn(String) -> Result<T, E>,
) -> Result<Option<T>, InvalidVariable<E>> {
    let text = std::env::var(name).unwrap_or_default().trim().to_owned();
    if text.is_empty() {
        return Ok(None);
    }
    parse(text).map(Some).map_err(|cause| InvalidVariable { name, cause })
}

/// The exporter reads these variables itself, and skips an invalid header silently. Other programs on the
/// machine may share them, so they do not prevent a start.
pub(crate) fn warn_of_invalid_header_variables() {
    let parse = |list: String| Headers::parse_list(&list);
    let parsed =
        [variable("OTEL_EXPORTER_OTLP_HEADERS", parse), variable("OTEL_EXPORTER_OTLP_TRACES_HEADERS", parse)];
    for error in parsed.into_iter().filter_map(Result::err) {
        tracing::warn!(%error, "ignoring a header for the trace collector");
    }
}

/// Where the endpoint listens. None: nowhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "PortOrText")]
pub struct MetricsAddress(Option<SocketAddr>);

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a port, IP:PORT or \"off\"")]
enum PortOrText {
    Port(u16),
    Text(String),
}

impl TryFrom<PortOrText> for MetricsAddress {
    type Error = &'static str;

    fn try_from(value: PortOrText) -> Result<Self, Self::Error> {
        match value {
            PortOrText::Port(port) => port.to_string().try_into(),
            PortOrText::Text(text) => text.try_into(),
        }
    }
}

impl TryFrom<String> for MetricsAddress {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let text = text.trim().to_ascii_lowercase();
        match text.trim_start_matches("localhost:").parse::<u16>() {
            _ if text == "off" => Ok(Self(None)),
            Ok(port) => Ok(Self(Some((Ipv4Addr::LOCALHOST, port).into()))),
            Err(_) => text.parse().map(Some).map(Self).map_err(|_| "expected a port, IP:PORT or \"off\""),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) enum LogFormat {
    Text,
    Json,
}

impl TryFrom<String> for LogFormat {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match text.trim().to_ascii_lowercase().as_str() {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err("expected \"text\" or \"json\""),
        }
    }
}

/// The URL that traces are posted to. None: there are no traces.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Collector(pub Option<Uri>);

impl TryFrom<String> for Collector {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let base = text.trim().trim_end_matches('/').trim_end_matches("/v1/traces");
        let has_user_or_query = base.contains(['@', '?', '#']);
        match format!("{base}/v1/traces").parse::<Uri>() {
            _ if matches!(base, "" | "off") => Ok(Self(None)),
            Ok(url) if matches!(url.scheme_str(), Some("http" | "https")) && !has_user_or_query => {
                Ok(Self(Some(url)))
            }
            _ => Err("expected an OTLP/HTTP address, such as http://127.0.0.1:4318 or https://HOST"),
        }
    }
}

/// The certificates that an HTTPS collector is verified with. None: those of the system.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "PathBuf")]
pub(crate) struct AuthorityFile(pub Option<PathBuf>);

impl TryFrom<PathBuf> for AuthorityFile {
    type Error = &'static str;

    /// A mount has left its working directory by the time that it reads the file.
    fn try_from(path: PathBuf) -> Result<Self, Self::Error> {
        if path.is_absolute() { Ok(Self(Some(path))) } else { Err("expected an absolute path") }
    }
}

/// A fraction, in millionths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "f64")]
pub(crate) struct Share(pub u32);

impl Share {
    pub const WHOLE: u32 = 1_000_000;
}

impl TryFrom<f64> for Share {
    type Error = &'static str;

    fn try_from(share: f64) -> Result<Self, Self::Error> {
        (0.0..=1.0)
            .contains(&share)
            .then(|| Self((share * f64::from(Self::WHOLE)).ceil() as u32))
            .ok_or("expected a number from 0 to 1")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_endpoint_is_on_loopback_unless_an_address_says_otherwise() {
        for (text, address) in [
            ("", Some("127.0.0.1:9710")),
            ("metrics = 9", Some("127.0.0.1:9")),
            ("metrics = 'localhost:9'", Some("127.0.0.1:9")),
            ("metrics = '[::]:9'", Some("[::]:9")),
            ("metrics = 'Off'", None),
        ] {
            let found = toml::from_str::<Settings>(text).unwrap().metrics_address(Program::Master);
            assert_eq!(found.map(|found| found.to_string()).as_deref(), address);
        }
    }

    #[test]
    fn invalid_values_are_refused() {
        assert_eq!(toml::from_str::<Settings>("trace_sample = 1").unwrap().trace_sample, Share(Share::WHOLE));
        for text in [
            "metrics = 70000",
            "trace_sample = 5",
            "otlp_endpoint = 'grpc://a'",
            "otlp_endpoint = 'https://user:password@a'",
            "otlp_authority_file = 'authority.pem'",
            "log_format = 'xml'",
            "slow = 1",
        ] {
            assert!(toml::from_str::<Settings>(text).unwrap_err().message().contains("expected"), "{text}");
        }
    }
}
