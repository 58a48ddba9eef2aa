//! Receives the body of an upload, and verifies its length, its MD5 and its checksum.
//!
//! | sent as | verified by | stored as |
//! |---|---|---|
//! | `x-amz-content-sha256`, or a signature for each chunk | the library, which fails the body | nothing |
//! | `Content-MD5`, optional | this file | the ETag, also if it was not sent |
//! | `x-amz-checksum-*`, optional, a header or a trailer | this file | the record's checksum |

use super::errors::{Result, custom, refuse};
use super::record::Content;
use crate::files::{Draft, READ_STEP, read_exact};
use crate::http::text_header;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use hyper::{HeaderMap, StatusCode, header};
use s3s::checksum::ChecksumHasher;
use s3s::crypto::{Checksum, Md5};
use s3s::dto::{self, StreamingBlob};
use s3s::{S3Error, StdError, TrailingHeaders, s3_error};
use std::ops::RangeInclusive;

/// Amazon's limit for one request.
pub const BYTES_MAX: u64 = 5 << 30;
const ALGORITHMS: [&str; 5] = ["crc32", "crc32c", "crc64nvme", "sha1", "sha256"];

/// The checksum for a header such as `x-amz-checksum-crc32`; none for any other name.
pub struct Hasher(ChecksumHasher);

impl Hasher {
    pub fn new(header: &str) -> Self {
        let is = |algorithm| header.strip_prefix("x-amz-checksum-") == Some(algorithm);
        Self(ChecksumHasher {
            crc32: is("crc32").then(Checksum::new),
            crc32c: is("crc32c").then(Checksum::new),
            crc64nvme: is("crc64nvme").then(Checksum::new),
            sha1: is("sha1").then(Checksum::new),
            sha256: is("sha256").then(Checksum::new),
            ..ChecksumHasher::default()
        })
    }

    pub fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    /// In Base64, as the header has it.
    pub fn finish(self) -> Option<String> {
        let sums = self.0.finalize();
        sums.checksum_crc32
            .or(sums.checksum_crc32c)
            .or(sums.checksum_crc64nvme)
            .or(sums.checksum_sha1)
            .or(sums.checksum_sha256)
    }
}

/// The name of the checksum that a request has as a header, or announces as a trailer.
pub fn checksum_header(headers: &HeaderMap) -> Option<String> {
    let trailer = text_header(headers, "x-amz-trailer").unwrap_or_default();
    ALGORITHMS
        .iter()
        .map(|algorithm| format!("x-amz-checksum-{algorithm}"))
        .find(|name| headers.contains_key(name) || trailer.eq_ignore_ascii_case(name))
}

/// The name of the checksum that a header such as `x-amz-checksum-algorithm: CRC32` asks for.
pub fn requested_checksum(algorithm: &str) -> Result<String> {
    let algorithm = algorithm.to_ascii_lowercase();
    if !ALGORITHMS.contains(&&*algorithm) {
        refuse!(NotImplemented, "The checksums are CRC32, CRC32C, CRC64NVME, SHA1 and SHA256.");
    }
    Ok(format!("x-amz-checksum-{algorithm}"))
}

/// A request has at most one checksum, of a known algorithm.
pub fn check_checksum_headers(headers: &HeaderMap) -> Result<()> {
    let trailers = text_header(headers, "x-amz-trailer").unwrap_or_default().to_ascii_lowercase();
    let names = headers.keys().map(header::HeaderName::as_str).chain(trailers.split(',').map(str::trim));
    let mut algorithms: Vec<_> = names
        .filter_map(|name| name.strip_prefix("x-amz-checksum-"))
        .filter(|rest| !["algorithm", "mode", "type"].contains(rest))
        .collect();

    algorithms.dedup();
    match algorithms[..] {
        [] => Ok(()),
        [algorithm] => requested_checksum(algorithm).map(drop),
        _ => refuse!(InvalidRequest, "A request may have only one checksum."),
    }
}

/// Reads a draft to compute its checksum.
pub async fn compute_checksum(name: &str, draft: &Draft) -> Result<Option<String>> {
    let mut hasher = Hasher::new(name);
    for offset in (0..draft.size).step_by(READ_STEP) {
        let len = (draft.size - offset).min(READ_STEP as u64);
        hasher.update(&read_exact(&draft.file, offset, len as usize).await?);
    }
    Ok(hasher.finish())
}

/// A checksum in the field for its algorithm.
pub fn checksum_fields(checksum: Option<&(String, String)>) -> dto::Checksum {
    let by = |algorithm| checksum.filter(|(name, _)| name.ends_with(algorithm)).map(|(_, sum)| sum.clone());
    dto::Checksum {
        checksum_crc32: by("crc32"),
        checksum_crc32c: by("crc32c"),
        checksum_crc64nvme: by("crc64nvme"),
        checksum_sha1: by("sha1"),
        checksum_sha256: by("sha256"),
        checksum_type: checksum.map(|(_, sum)| dto::ChecksumType::from_static(checksum_type(sum))),
        ..dto::Checksum::default()
    }
}

/// A message with the fields of [`checksum_fields`] for the algorithms, and the others from `rest`.
macro_rules! with_checksum {
    ($checksum:expr, $type:ident, $rest:expr) => {{
        let fields = $crate::s3::payload::checksum_fields($checksum);
        s3s::dto::$type {
            checksum_crc32: fields.checksum_crc32,
            checksum_crc32c: fields.checksum_crc32c,
            checksum_crc64nvme: fields.checksum_crc64nvme,
            checksum_sha1: fields.checksum_sha1,
            checksum_sha256: fields.checksum_sha256,
            ..$rest
        }
    }};
}
pub(super) use with_checksum;

/// Content-Length also counts the framing of an `aws-chunked` body. None: the body ends when it ends.
fn announced_length(headers: &HeaderMap) -> Result<Option<u64>> {
    let decoded = text_header(headers, "x-amz-decoded-content-length");
    if decoded.is_none() && headers.contains_key(header::TRANSFER_ENCODING) {
        return Ok(None);
    }

    match decoded.or(text_header(headers, header::CONTENT_LENGTH)).and_then(|length| length.parse().ok()) {
        Some(length @ 0..=BYTES_MAX) => Ok(Some(length)),
        Some(_) => refuse!(EntityTooLarge, "One request may upload at most 5 GiB: use a multipart upload."),
        None => refuse!(MissingContentLength),
    }
}

/// The sums of a body so far, and those in the request's headers.
pub struct Digests {
    sent_md5: Option<[u8; 16]>,
    md5: Md5,
    /// Empty if the request has no checksum.
    checksum_name: String,
    sent_checksum: Option<String>,
    checksum: Hasher,
}

impl Digests {
    pub fn new(headers: &HeaderMap) -> Result<Self> {
        let checksum_name = checksum_header(headers).unwrap_or_default();
        let sent_checksum = text_header(headers, &checksum_name).map(str::to_owned);
        Ok(Self {
            checksum: Hasher::new(&checksum_name),
            checksum_name,
            sent_checksum,
            ..Self::of_md5(headers)?
        })
    }

    pub fn of_md5(headers: &HeaderMap) -> Result<Self> {
        let decode = |md5| BASE64_STANDARD.decode(md5).ok()?.try_into().ok();
        let sent_md5 = match headers.get("content-md5") {
            Some(md5) => Some(decode(md5).ok_or_else(|| s3_error!(InvalidDigest))?),
            None => None,
        };

        let checksum = Hasher::new("");
        Ok(Self { sent_md5, md5: Md5::new(), checksum_name: String::new(), sent_checksum: None, checksum })
    }

    pub fn update(&mut self, data: &[u8]) {
        self.md5.update(data);
        self.checksum.update(data);
    }

    pub fn verify(self, trailers: &HeaderMap) -> Result<Content> {
        let md5 = self.md5.finalize();
        let md5_differs = self.sent_md5.is_some_and(|sent| sent != md5);

        let name = self.checksum_name;
        let checksum = self.checksum.finish();
        let sent_checksum = self.sent_checksum.as_deref().or(text_header(trailers, &name));
        if md5_differs || checksum.as_deref() != sent_checksum {
            refuse!(BadDigest, "The Content-MD5 or checksum does not match the data.");
        }
        Ok(Content {
            etag: hex::encode(md5),
            checksum: checksum.map(|sum| (name, sum)),
            ..Content::default()
        })
    }
}

pub async fn receive(
    draft: &mut Draft,
    body: Option<StreamingBlob>,
    headers: &HeaderMap,
    trailers: Option<&TrailingHeaders>,
) -> Result<Content> {
    let length = announced_length(headers)?;
    let mut digests = Digests::new(headers)?;

    let pieces = futures::stream::iter(body).flatten();
    fill(draft, pieces, &mut digests, length.unwrap_or(BYTES_MAX)).await?;
    match length {
        Some(length) if draft.size != length => {
            refuse!(IncompleteBody, "The body does not have the announced length.")
        }
        _ => check_size(draft.size, &(0..=BYTES_MAX))?,
    }
    digests.verify(&trailers.and_then(TrailingHeaders::take).unwrap_or_default())
}

/// Stops only beyond `bytes_max`: the last signature and the trailers follow the last byte.
pub async fn fill(
    draft: &mut Draft,
    mut pieces: impl Stream<Item = std::result::Result<Bytes, StdError>> + Unpin,
    digests: &mut Digests,
    bytes_max: u64,
) -> Result<()> {
    while draft.size <= bytes_max
        && let Some(piece) = pieces.next().await
    {
        let piece = piece.map_err(translate_body_error)?;
        digests.update(&piece);
        draft.append(&piece).await?;
    }
    Ok(())
}

pub fn check_size(size: u64, allowed: &RangeInclusive<u64>) -> Result<()> {
    if size > *allowed.end() {
        refuse!(EntityTooLarge, "This upload may have at most {} bytes.", allowed.end());
    }
    if size < *allowed.start() {
        refuse!(EntityTooSmall, "This upload must have at least {} bytes.", allowed.start());
    }
    Ok(())
}

/// The library's error types are private, so only the variant's name in their text tells them apart. Its
/// version is pinned, and the name selects only the code: the upload fails in any case.
fn translate_body_error(cause: StdError) -> S3Error {
    let text = cause.to_string();
    let mut error = if text.contains("Sha256Mismatch") {
        let message = "The header x-amz-content-sha256 does not match the data.";
        custom(StatusCode::BAD_REQUEST, "XAmzContentSHA256Mismatch", message)
    } else if text.contains("SignatureMismatch") {
        s3_error!(SignatureDoesNotMatch)
    } else {
        s3_error!(IncompleteBody, "{text}")
    };

    error.set_source(cause);
    error
}

/// A checksum over the parts' checksums ends with their count.
pub fn checksum_type(sum: &str) -> &'static str {
    if sum.contains('-') { "COMPOSITE" } else { "FULL_OBJECT" }
}

/// The response headers that confirm a checksum.
pub fn confirmation(checksum: Option<&(String, String)>) -> HeaderMap {
    let Some((name, sum)) = checksum else { return HeaderMap::new() };
    [(name.as_str(), sum.as_str()), ("x-amz-checksum-type", checksum_type(sum))]
        .into_iter()
        .filter_map(|(name, value)| Some((name.parse().ok()?, value.parse().ok()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;
    use crate::s3::errors::outcome;

    /// Of the body "abc".
    const CRC32: &str = "x-amz-checksum-crc32: NSRBwg==";
    const MD5: &str = "content-md5: kAFQmDzST7DWlj99KOF/cg==";

    fn verify(head: &str, body: &[u8], trailers: &str) -> Result<Content> {
        let head = headers(head);
        let mut digests = Digests::new(&head)?;
        digests.update(body);
        digests.verify(&headers(trailers))
    }

    #[test]
    fn the_length_is_required_and_limited() {
        let length = |text| announced_length(&headers(text));
        assert_eq!(length("content-length: 9\nx-amz-decoded-content-length: 3").unwrap(), Some(3));
        assert_eq!(length("content-length: 0\ntransfer-encoding: chunked").unwrap(), None);
        assert_eq!(length("content-length: 5368709120").unwrap(), Some(BYTES_MAX));
        assert_eq!(outcome(length("content-length: 5368709121")), "EntityTooLarge");
        assert_eq!(outcome(length("")), "MissingContentLength");
    }

    #[test]
    fn every_sum_that_is_sent_is_verified() {
        for (head, trailers) in [(MD5, ""), (CRC32, ""), ("x-amz-trailer: X-Amz-Checksum-CRC32", CRC32)] {
            assert_eq!(verify(head, b"abc", trailers).unwrap().etag, "900150983cd24fb0d6963f7d28e17f72");
            assert_eq!(outcome(verify(head, b"abd", trailers)), "BadDigest", "{head}");
        }
        assert_eq!(outcome(verify("content-md5: YWJj", b"abc", "")), "InvalidDigest");
    }

    #[test]
    fn an_announced_trailer_must_arrive() {
        for algorithm in ALGORITHMS {
            let head = format!("x-amz-trailer: x-amz-checksum-{algorithm}");
            assert_eq!(outcome(verify(&head, b"abc", "")), "BadDigest", "{algorithm}");
        }
    }

    #[test]
    fn a_verified_checksum_is_confirmed() {
        let confirmed = |head| confirmation(verify(head, b"abc", "").unwrap().checksum.as_ref());
        assert_eq!(confirmed(CRC32), headers(format!("{CRC32}\nx-amz-checksum-type: FULL_OBJECT")));
        assert!(confirmed(MD5).is_empty());
    }

    #[test]
    fn no_checksum_goes_unverified() {
        for (head, code) in [
            (&*format!("{CRC32}\nx-amz-checksum-type: FULL_OBJECT"), "OK"),
            (&format!("{CRC32}\nx-amz-checksum-sha1: a"), "InvalidRequest"),
            ("x-amz-trailer: x-amz-checksum-xxhash3", "NotImplemented"),
        ] {
            assert_eq!(outcome(check_checksum_headers(&headers(head))), code, "{head}");
        }
    }
}
