//! The connection to a collector: TLS, headers, retries, and the cause of a failure.

use crate::Settings;
use bytes::Bytes;
use dfs_env::Env;
use hyper::{HeaderMap, Request, Response, StatusCode, Uri};
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{
    ExporterBuildError, Protocol, RetryPolicy, SpanExporter, WithExportConfig, WithHttpConfig,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkError;
use opentelemetry_sdk::trace::{SpanData, SpanExporter as _};
use parking_lot::Mutex;
use reqwest::Certificate;
use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The limit for one batch, with its retries.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The delays double from 0.1 s to 1.6 s, so a batch outlasts a restart of the collector of about 6 s.
const RETRIES_MAX: usize = 7;

/// Why a batch was lost. No variant has a header, or the body of a response, which may repeat one.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("{}: {source}", path.display())]
    UnreadableAuthority { path: PathBuf, source: io::Error },
    #[error("{}: expected PEM certificates", path.display())]
    InvalidAuthority { path: PathBuf, source: Option<reqwest::Error> },
    #[error("cannot set up TLS: {}", root_cause(.0))]
    Tls(#[from] reqwest::Error),
    #[error(transparent)]
    Setup(#[from] ExporterBuildError),
    #[error("{}", root_cause(&**.0))]
    Network(#[source] HttpError),
    #[error("the collector responded {0}")]
    Refused(StatusCode),
    #[error("the collector did not respond within {TIMEOUT:?}")]
    TimedOut,
    #[error(transparent)]
    Encoding(OTelSdkError),
}

fn root_cause<'e>(error: &'e (dyn Error + 'static)) -> &'e dyn Error {
    error.source().map_or(error, root_cause)
}

/// Why the latest attempt failed. The library reports a refused connection and a bad certificate alike.
type LastFailure = Arc<Mutex<Option<ExportError>>>;

/// Sends one batch at a time.
pub struct Exporter {
    url: Uri,
    headers: HeaderMap,
    authority_file: Option<PathBuf>,
    resource: Resource,
    /// Each batch tries to build it until that succeeds, so a missing certificate needs no restart.
    otlp: Option<SpanExporter>,
    last_failure: LastFailure,
}

impl Exporter {
    pub fn new(url: Uri, settings: &Settings, resource: Resource) -> Self {
        Self {
            url,
            headers: settings.otlp_headers.0.clone(),
            authority_file: settings.otlp_authority_file.0.clone(),
            resource,
            otlp: None,
            last_failure: LastFailure::default(),
        }
    }

    pub const fn url(&self) -> &Uri {
        &self.url
    }

    pub async fn export(&mut self, spans: Vec<SpanData>) -> Result<(), ExportError> {
        let otlp = match &self.otlp {
            Some(otlp) => otlp,
            None => self.otlp.insert(self.build_otlp()?),
        };

        // The library's own timeout only ends the retries, and not a request that hangs.
        let outcome = tokio::time::timeout(TIMEOUT, otlp.export(spans)).await;
        let last_failure = self.last_failure.lock().take();

        let exported = outcome.map_err(|_| ExportError::TimedOut)?;
        exported.map_err(|error| last_failure.unwrap_or(ExportError::Encoding(error)))
    }

    /// The library adds the headers of `OTEL_EXPORTER_OTLP_HEADERS`, which replace ours of the same name.
    fn build_otlp(&self) -> Result<SpanExporter, ExportError> {
        let transport =
            Transport { client: self.build_client()?, last_failure: Arc::clone(&self.last_failure) };
        let mut otlp = SpanExporter::builder()
            .with_http()
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(self.url.to_string())
            .with_timeout(TIMEOUT)
            .with_retry_policy(RetryPolicy::recommended().with_max_retries(RETRIES_MAX))
            .with_http_client(transport)
            .build()?;

        otlp.set_resource(&self.resource);
        Ok(otlp)
    }

    pub fn build_client(&self) -> Result<reqwest::Client, ExportError> {
        // A proxy or a redirect would take the headers to another server. HTTP/2's library logs its frames.
        let builder = reqwest::Client::builder()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .http1_only()
            .default_headers(self.headers.clone());

        let is_plain = self.url.scheme_str() == Some("http");
        let builder = match &self.authority_file {
            // Plain HTTP must work on a machine that has no system certificates.
            _ if is_plain => builder.tls_certs_only([]),
            Some(path) => builder.tls_certs_only(read_certificates(path)?),
            None => builder,
        };
        Ok(builder.build()?)
    }
}

fn read_certificates(path: &Path) -> Result<Vec<Certificate>, ExportError> {
    let text = dfs_env::settings::read(&Env::real(), path)
        .map_err(|source| ExportError::UnreadableAuthority { path: path.to_owned(), source })?;

    match Certificate::from_pem_bundle(text.trim_start_matches('\u{feff}').as_bytes()) {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        parsed => Err(ExportError::InvalidAuthority { path: path.to_owned(), source: parsed.err() }),
    }
}

/// The library's HTTP client, which records each failure.
#[derive(Debug)]
struct Transport {
    client: reqwest::Client,
    last_failure: LastFailure,
}

#[async_trait::async_trait]
impl HttpClient for Transport {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let response = self.client.send_bytes(request).await.map_err(|error| {
            *self.last_failure.lock() = Some(ExportError::Network(error));
            "the request failed"
        })?;

        if !response.status().is_success() {
            *self.last_failure.lock() = Some(ExportError::Refused(response.status()));
        }
        Ok(response)
    }
}
