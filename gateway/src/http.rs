//! HTTP helpers: responses, plain-text errors and URL parameters.

use crate::tenants::Refusal;
use bytes::Bytes;
use dfs_client::{ErrorCode, FsError};
use futures::{Stream, TryStreamExt};
use hyper::header::{self, AsHeaderName, HeaderName, HeaderValue};
use hyper::{HeaderMap, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode};
use s3s::Body;
use std::io;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub type Request = hyper::Request<Body>;
pub type Response = hyper::Response<Body>;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');
const SMALL_BODY_MAX: usize = 64 << 10;
const SMALL_BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// A time as HTTP can express it: in whole seconds, from 1970 to 9999.
pub fn time(stamp: Option<dfs_client::v1::Timestamp>) -> SystemTime {
    UNIX_EPOCH
        + Duration::from_secs(stamp.unwrap_or_default().seconds.clamp(0, 253_402_300_799).unsigned_abs())
}

/// Percent-encodes a path.
pub fn encode(path: impl AsRef<[u8]>) -> String {
    percent_encode(path.as_ref(), ESCAPED).to_string()
}

pub fn text_header(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Sets a header, unless the value has control characters.
pub fn set(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}

pub fn response(content_type: &str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    set(response.headers_mut(), header::CONTENT_TYPE, content_type);
    response
}

pub fn stream(pieces: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Body {
    Body::http_body_unsync(http_body_util::StreamBody::new(pieces.map_ok(hyper::body::Frame::data)))
}

/// Reads a form or a WebDAV request's XML.
pub async fn small_body(body: &mut Body) -> Result<Bytes, Failure> {
    let read = tokio::time::timeout(SMALL_BODY_TIMEOUT, body.store_all_limited(SMALL_BODY_MAX)).await;
    let read =
        read.map_err(|_| Failure::new(StatusCode::REQUEST_TIMEOUT, "the request's body took too long"))?;
    read.map_err(|_| {
        Failure::new(StatusCode::PAYLOAD_TOO_LARGE, "this request's body may have at most 64 KiB")
    })
}

/// An error of the console or of WebDAV.
pub struct Failure {
    pub status: StatusCode,
    line: String,
}

impl Failure {
    pub fn new(status: StatusCode, line: impl Into<String>) -> Self {
        Self { status, line: line.into() }
    }

    pub fn bad_request(line: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, line)
    }
}

impl From<Failure> for Response {
    fn from(failure: Failure) -> Self {
        let mut response = response("text/plain; charset=utf-8", failure.line + "\n");
        *response.status_mut() = failure.status;
        response
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Denied => {
                Self::new(StatusCode::UNAUTHORIZED, "The key or link is wrong, revoked or expired.")
            }
            Refusal::Throttled => {
                Self::new(StatusCode::TOO_MANY_REQUESTS, "Too many failed attempts. Wait a few seconds.")
            }
            Refusal::Unavailable => Self::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "The cluster is unavailable. The gateway's log has the cause.",
            ),
        }
    }
}

impl From<FsError> for Failure {
    fn from(error: FsError) -> Self {
        Self::new(status_of(&error), explain(&error))
    }
}

/// An error's text for a user.
pub fn explain(error: &FsError) -> String {
    let cause = match error.code {
        ErrorCode::ErrorAccess | ErrorCode::ErrorNotPermitted => "Permission denied",
        ErrorCode::ErrorReadOnly => "Read-only",
        ErrorCode::ErrorQuota => "Quota exceeded",
        ErrorCode::ErrorNoSpace => "No space left",
        _ => return error.to_string(),
    };
    let code = FsError::from(error.code).to_string();
    match error.message.trim_end_matches(&format!(" ({code})")).trim_end_matches(&format!(": {code}")) {
        detail if detail.is_empty() || detail == code => format!("{cause}."),
        detail => format!("{cause}: {detail}"),
    }
}

/// Also logs an error that is not the caller's.
pub fn status_of(error: &FsError) -> StatusCode {
    use ErrorCode as Code;

    match error.code {
        Code::ErrorNotFound | Code::ErrorStale | Code::ErrorNotDir => StatusCode::NOT_FOUND,
        Code::ErrorAccess | Code::ErrorNotPermitted | Code::ErrorReadOnly => StatusCode::FORBIDDEN,
        Code::ErrorExists
        | Code::ErrorIsDir
        | Code::ErrorNotEmpty
        | Code::ErrorConflict
        | Code::ErrorWouldBlock => StatusCode::CONFLICT,
        Code::ErrorInvalid
        | Code::ErrorNameTooLong
        | Code::ErrorLoop
        | Code::ErrorRange
        | Code::ErrorCrossDevice => StatusCode::BAD_REQUEST,
        Code::ErrorTooBig | Code::ErrorFileTooBig => StatusCode::PAYLOAD_TOO_LARGE,
        Code::ErrorQuota | Code::ErrorNoSpace => StatusCode::INSUFFICIENT_STORAGE,
        Code::ErrorNotSupported => StatusCode::NOT_IMPLEMENTED,
        _ => {
            static FAILED: dfs_env::LogRateLimit = dfs_env::LogRateLimit::new();
            FAILED.now().inspect(|suppressed| tracing::warn!(%error, suppressed, "a request failed"));
            StatusCode::SERVICE_UNAVAILABLE
        }
    }
}

/// The parameters of a query or a form. Values are bytes, as file names are.
pub struct Parameters(pub Vec<(String, Vec<u8>)>);

impl Parameters {
    pub fn parse(text: &str) -> Self {
        let decode = |text: &str| percent_decode(text.replace('+', " ").as_bytes()).collect::<Vec<u8>>();
        let pairs = text
            .split('&')
            .filter(|pair| !pair.is_empty())
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        Self(
            pairs
                .map(|(name, value)| (String::from_utf8_lossy(&decode(name)).into_owned(), decode(value)))
                .collect(),
        )
    }

    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(found, _)| found == name)
    }

    /// Empty if it is missing.
    pub fn bytes(&self, name: &str) -> &[u8] {
        self.0.iter().find(|(found, _)| found == name).map_or(&[], |(_, value)| value)
    }

    pub fn text(&self, name: &str) -> &str {
        str::from_utf8(self.bytes(name)).unwrap_or("\u{fffd}").trim()
    }

    /// None if it is missing or empty.
    pub fn parsed<T, E: std::fmt::Display>(
        &self,
        name: &str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Result<Option<T>, Failure> {
        let text = Some(self.text(name)).filter(|text| !text.is_empty());
        text.map(parse).transpose().map_err(|cause| Failure::bad_request(format!("{name}: {cause}")))
    }

    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Failure> {
        self.parsed(name, |text| text.parse().map_err(|_| "expected a whole number"))
    }
}
