//! Requests written as text, for unit tests and fuzz targets.

use super::Request;
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};

/// Far below the capacity of a `HeaderMap`, and as many as hyper accepts.
const HEADERS_MAX: usize = 100;

/// Lines of the form `name: value`. Other lines are left out.
pub fn headers(text: impl AsRef<[u8]>) -> HeaderMap {
    let parse = |line: &[u8]| {
        let mut parts = line.splitn(2, |byte| *byte == b':');
        let name = HeaderName::from_bytes(parts.next()?).ok()?;
        let value = HeaderValue::from_bytes(parts.next()?.trim_ascii()).ok()?;
        Some((name, value))
    };
    text.as_ref().split(|byte| *byte == b'\n').filter_map(parse).take(HEADERS_MAX).collect()
}

/// A line `METHOD TARGET`, and then headers.
pub fn request(text: impl AsRef<[u8]>) -> Option<Request> {
    let mut parts = text.as_ref().splitn(2, |byte| *byte == b'\n');
    let (method, target) = str::from_utf8(parts.next()?).ok()?.split_once(' ')?;

    let mut request = hyper::Request::builder().method(method).uri(target).body(s3s::Body::empty()).ok()?;
    *request.headers_mut() = headers(parts.next().unwrap_or_default());
    Some(request)
}
