//! Receives the body of an upload, and verifies its length, its MD5 and its checksum.

use super::errors::{Error, Result, custom, refuse};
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
use s3s::{TrailingHeaders, s3_error};

/// Amazon's limit for one request.
const BYTES_MAX: u64 = 5 << 30;
const ALGORITHMS: [&str; 5] = ["crc32", "crc32c", "crc64nvme", "sha1", "sha256"];

/// The checksum for a header such as `x-amz-checksum-crc32`; none for any other name.
pub struct Hasher(pub ChecksumHasher);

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

pub async fn receive(
    draft: &mut Draft,
    body: Option<StreamingBlob>,
    headers: &HeaderMap,
    trailers: Option<&TrailingHeaders>,
) -> Result<Content> {
    let length =
        text_header(headers, "x-amz-decoded-content-length").or(text_header(headers, header::CONTENT_LENGTH));
    let Some(length) = length.and_then(|length| length.parse::<u64>().ok()) else {
        refuse!(MissingContentLength)
    };

    if length > BYTES_MAX {
        refuse!(EntityTooLarge, "One request may upload at most 5 GiB: use a multipart upload.");
    }

    let decode = |md5| {
        BASE64_STANDARD.decode(md5).ok().filter(|md5| md5.len() == 16).ok_or_else(|| s3_error!(InvalidDigest))
    };
    let sent_md5 = headers.get("content-md5").map(decode).transpose()?;
    let name = checksum_header(headers).unwrap_or_default();
    let mut md5 = Md5::new();
    let mut hasher = Hasher::new(&name);
    let mut pieces = futures::stream::iter(body).flatten();

    while draft.size <= length
        && let Some(piece) = pieces.next().await
    {
        let piece = piece.map_err(|error| body_error(&error.to_string()))?;
        md5.update(&piece);
        hasher.0.update(&piece);
        draft.append(&piece).await?;
    }

    if draft.size != length {
        refuse!(IncompleteBody, "The body does not have the announced length.");
    }

    let md5 = md5.finalize();
    let checksum = hasher.finish();
    let trailers = trailers.and_then(TrailingHeaders::take).unwrap_or_default();
    if sent_md5.is_some_and(|sent| sent != md5)
        || checksum.as_deref() != text_header(headers, &name).or(text_header(&trailers, &name))
    {
        refuse!(BadDigest, "The Content-MD5 or checksum does not match the data.");
    }
    Ok(Content { etag: hex::encode(md5), checksum: checksum.map(|sum| (name, sum)), ..Content::default() })
}

/// The library's error types are private.
fn body_error(text: &str) -> Error {
    if text.contains("Sha256Mismatch") {
        custom(
            StatusCode::BAD_REQUEST,
            "XAmzContentSHA256Mismatch",
            "The header x-amz-content-sha256 does not match the data.",
        )
    } else if text.contains("SignatureMismatch") {
        s3_error!(SignatureDoesNotMatch).into()
    } else {
        s3_error!(IncompleteBody, "{text}").into()
    }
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
