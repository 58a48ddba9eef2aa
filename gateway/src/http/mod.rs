//! What the three protocols share of HTTP: headers, bodies, parameters and plain-text errors.

mod failure;
mod parameters;
pub mod proxy;
#[cfg(any(test, fuzzing))]
pub mod testing;
pub mod xml_text;

pub use failure::{Failure, Refusal, explain, status_of};
pub use parameters::{Field, InvalidParameter, Parameters};

use bytes::Bytes;
use chrono::NaiveDate;
use dfs_client::v1::Timestamp;
use futures::{Stream, TryStreamExt};
use hyper::HeaderMap;
use hyper::header::{self, AsHeaderName, HeaderValue, IntoHeaderName};
use hyper::http::uri::Authority;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use s3s::Body;
use std::io;
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub type Request = hyper::Request<Body>;
pub type Response = hyper::Response<Body>;

/// All but the slash and the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');
const SMALL_BODY_MAX: usize = 64 << 10;
const SMALL_BODY_TIMEOUT: Duration = Duration::from_secs(30);
const LAST_DAY: NaiveDate = NaiveDate::from_ymd_opt(9999, 12, 31).expect("a date");
const LAST_SECOND: i64 = LAST_DAY.and_hms_opt(23, 59, 59).expect("a time").and_utc().timestamp();

/// A time as HTTP can express it: in whole seconds, from 1970 to 9999. A mount can give a file any other.
pub fn time(stamp: Option<Timestamp>) -> SystemTime {
    let seconds = stamp.unwrap_or_default().seconds.clamp(0, LAST_SECOND);
    UNIX_EPOCH + Duration::from_secs(seconds.unsigned_abs())
}

/// Percent-encodes a path.
pub fn encode(path: impl AsRef<[u8]>) -> String {
    percent_encode(path.as_ref(), ESCAPED).to_string()
}

/// A header's first value, if that is printable ASCII.
pub fn text_header(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// The Host header in lowercase, without its port. Empty if there is none.
pub fn host_name(headers: &HeaderMap) -> String {
    let authority = text_header(headers, header::HOST).and_then(|host| host.parse::<Authority>().ok());
    authority.map(|authority| authority.host().to_ascii_lowercase()).unwrap_or_default()
}

/// Sets a header, unless the value has control characters.
pub fn set(headers: &mut HeaderMap, name: impl IntoHeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}

/// The value of Content-Range, which names the last byte and so cannot express an empty range.
pub fn content_range(range: &Range<u64>, size: u64) -> String {
    debug_assert!(!range.is_empty() && range.end <= size);
    format!("bytes {}-{}/{size}", range.start, range.end - 1)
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
pub async fn read_small_body(body: &mut Body) -> Result<Bytes, Failure> {
    let read = tokio::time::timeout(SMALL_BODY_TIMEOUT, body.store_all_limited(SMALL_BODY_MAX));
    read.await.map_err(Failure::BodyTooSlow)?.map_err(Failure::BodyTooLarge)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_clamped_to_what_http_can_express() {
        for (seconds, expected) in [(-1, 0), (7, 7), (i64::MAX, 253_402_300_799)] {
            assert_eq!(
                time(Some(Timestamp { seconds, nanos: 9 })),
                UNIX_EPOCH + Duration::from_secs(expected)
            );
        }
    }

    #[test]
    fn an_encoded_path_is_safe_in_a_query() {
        assert_eq!(encode(b"/a-._~/ +&#%\xff"), "/a-._~/%20%2B%26%23%25%FF");
    }

    #[test]
    fn a_value_cannot_add_a_header() {
        let mut headers = testing::headers("etag: old");
        set(&mut headers, header::ETAG, "new\r\nset-cookie: a");
        assert_eq!(headers, testing::headers("etag: old"));
    }

    #[tokio::test]
    async fn a_small_body_is_limited_also_without_a_length() {
        let body = |len| stream(futures::stream::iter([Ok(vec![0; len].into())]));
        assert_eq!(read_small_body(&mut body(SMALL_BODY_MAX)).await.unwrap().len(), SMALL_BODY_MAX);
        assert_eq!(read_small_body(&mut body(SMALL_BODY_MAX + 1)).await.unwrap_err().status(), 413);
    }
}
