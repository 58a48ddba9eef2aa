//! Receives the body of an upload, and verifies its length, its MD5 and its checksum.
//!
//! | sent as | verified by | stored as |
//! |---|---|---|
//! | `x-amz-content-sha256`, or a signature for each chunk | the library, which fails the body | nothing |
//! | `Content-MD5`, optional | this file | the ETag, also if it was not sent |
//! | `x-amz-checksum-*`, optional, a header or a trailer | this file | the record's checksum |

use super::errors::{Result, custom, refuse};
use super::record::Content;
use crate::files::Draft;
use crate::http::text_header;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::StreamExt;
use hyper::{HeaderMap, StatusCode, header};
use s3s::checksum::ChecksumHasher;
use s3s::crypto::{Checksum, Md5};
use s3s::dto::StreamingBlob;
use s3s::{S3Error, StdError, TrailingHeaders, s3_error};

/// Amazon's limit for one request.
const BYTES_MAX: u64 = 5 << 30;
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

/// Content-Length also counts the framing of an `aws-chunked` body.
fn announced_length(headers: &HeaderMap) -> Result<u64> {
    let length =
        text_header(headers, "x-amz-decoded-content-length").or(text_header(headers, header::CONTENT_LENGTH));
    match length.and_then(|length| length.parse().ok()) {
        Some(length @ 0..=BYTES_MAX) => Ok(length),
        Some(_) => refuse!(EntityTooLarge, "One request may upload at most 5 GiB: use a multipart upload."),
        None => refuse!(MissingContentLength),
    }
}

/// The sums of a body so far, and the request's headers with which they must agree.
struct Digests<'h> {
    headers: &'h HeaderMap,
    sent_md5: Option<[u8; 16]>,
    md5: Md5,
    /// Empty if the request has no checksum.
    checksum_name: String,
    checksum: Hasher,
}

impl<'h> Digests<'h> {
    fn new(headers: &'h HeaderMap) -> Result<Self> {
        let decode = |md5| BASE64_STANDARD.decode(md5).ok()?.try_into().ok();
        let sent_md5 = match headers.get("content-md5") {
            Some(md5) => Some(decode(md5).ok_or_else(|| s3_error!(InvalidDigest))?),
            None => None,
        };

        let checksum_name = checksum_header(headers).unwrap_or_default();
        Ok(Self { headers, sent_md5, md5: Md5::new(), checksum: Hasher::new(&checksum_name), checksum_name })
    }

    fn update(&mut self, data: &[u8]) {
        self.md5.update(data);
        self.checksum.update(data);
    }

    fn verify(self, trailers: &HeaderMap) -> Result<Content> {
        let md5 = self.md5.finalize();
        let md5_differs = self.sent_md5.is_some_and(|sent| sent != md5);

        let name = self.checksum_name;
        let checksum = self.checksum.finish();
        let sent_checksum = text_header(self.headers, &name).or(text_header(trailers, &name));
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

    // This reads on after the last byte: the last signature and the trailers follow it.
    let mut pieces = futures::stream::iter(body).flatten();
    while draft.size <= length
        && let Some(piece) = pieces.next().await
    {
        let piece = piece.map_err(translate_body_error)?;
        digests.update(&piece);
        draft.append(&piece).await?;
    }

    if draft.size != length {
        refuse!(IncompleteBody, "The body does not have the announced length.");
    }
    digests.verify(&trailers.and_then(TrailingHeaders::take).unwrap_or_default())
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
pub fn confirmation(content: Option<&Content>) -> HeaderMap {
    let Some((name, sum)) = content.and_then(|content| content.checksum.as_ref()) else {
        return HeaderMap::new();
    };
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
        assert_eq!(length("content-length: 9\nx-amz-decoded-content-length: 3").unwrap(), 3);
        assert_eq!(length("content-length: 5368709120").unwrap(), BYTES_MAX);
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
        let confirmed = |head| confirmation(Some(&verify(head, b"abc", "").unwrap()));
        assert_eq!(confirmed(CRC32), headers(format!("{CRC32}\nx-amz-checksum-type: FULL_OBJECT")));
        assert!(confirmed(MD5).is_empty());
    }
}
