//! Completing an upload: the client lists the parts that it wants, and they are joined by reference.
//!
//! The object is published before its parts are removed, and its record names the upload. So after a crash or
//! a lost response, the repeated request finds either the parts or the finished object.

use super::staging::Staging;
use super::{Upload, checksum, checksum_by};
use crate::files::{Draft, READ_STEP, found, read_exact};
use crate::http::text_header;
use crate::s3::errors::{Result, refuse};
use crate::s3::object::Object;
use crate::s3::record::{Content, Record};
use crate::s3::{Store, key, payload};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hyper::HeaderMap;
use s3s::crypto::{Checksum, Md5};
use s3s::{S3Request, S3Response, dto, s3_error};

const PART_BYTES_MIN: u64 = 5 << 20;
/// With more runs of equal parts, the record would not fit, and the object counts as one part.
const RUNS_MAX: usize = 1000;

impl Store<'_> {
    pub async fn complete_multipart_upload(
        &self,
        request: S3Request<dto::CompleteMultipartUploadInput>,
    ) -> Result<S3Response<dto::CompleteMultipartUploadOutput>> {
        let S3Request { input, headers, .. } = request;
        // A client repeats the request if the response was lost.
        let is_done = |object: &Object| {
            object
                .record
                .content
                .as_ref()
                .is_some_and(|content| !content.upload.is_empty() && content.upload == input.upload_id)
        };

        let object = match self.find(&input.bucket, &input.key).await?.filter(is_done) {
            Some(object) => object,
            None => self.join_parts(&input, &headers).await?,
        };
        if let Err(error) = Staging::new(self.fs, &input.bucket).remove(&input.upload_id).await {
            tracing::warn!(%error, "the parts of a completed upload stay until they expire");
        }

        Ok(S3Response::new(dto::CompleteMultipartUploadOutput {
            e_tag: Some(object.etag()),
            checksum_crc32: checksum_by(&object, "crc32"),
            checksum_crc32c: checksum_by(&object, "crc32c"),
            checksum_crc64nvme: checksum_by(&object, "crc64nvme"),
            checksum_sha1: checksum_by(&object, "sha1"),
            checksum_sha256: checksum_by(&object, "sha256"),
            checksum_type: checksum(&object)
                .map(|(_, sum)| dto::ChecksumType::from_static(payload::checksum_type(sum))),
            version_id: object.version_id().await?,
            location: Some(crate::http::encode(key::path(&input.bucket, &input.key)?)),
            bucket: Some(input.bucket),
            key: Some(input.key),
            ..Default::default()
        }))
    }

    async fn join_parts(
        &self,
        input: &dto::CompleteMultipartUploadInput,
        request: &HeaderMap,
    ) -> Result<Object> {
        let upload = self.find_upload(&input.bucket, &input.key, &input.upload_id).await?;
        let listed = input.multipart_upload.as_ref().and_then(|upload| upload.parts.as_deref());
        let parts = find_parts(&upload, listed.unwrap_or_default()).await?;
        let sizes: Vec<_> = parts.iter().map(Object::size).collect();
        check_sizes(&sizes)?;

        let mut draft = self.create_draft(&input.bucket, &input.key).await?;
        for part in &parts {
            let file = found(part.inode.read().await)?.ok_or_else(|| s3_error!(InvalidPart))?;
            draft.append_range(&file, 0..part.size()).await?;
            if let Some(source) = part.record.content.as_ref().and_then(|content| content.source) {
                source.restrict(&draft.file.inode().await?).await?;
            }
        }
        if input.mpu_object_size.is_some_and(|size| size.try_into() != Ok(draft.size)) {
            refuse!(InvalidRequest, "The parts do not have the announced size.");
        }

        let etags: Vec<_> = parts.iter().map(Object::etag).collect();
        let content = Content {
            etag: join_etags(&etags),
            checksum: verify_checksum(request, &parts, &draft).await?,
            parts: encode_runs(&sizes),
            upload: input.upload_id.clone(),
            ..Content::default()
        };
        let record = Record { key: String::new(), ..upload.record };
        self.commit((&input.bucket, &input.key), &draft, record, content, request).await
    }
}

async fn find_parts(upload: &Upload, listed: &[dto::CompletedPart]) -> Result<Vec<Object>> {
    check_order(listed)?;

    let mut parts = Vec::new();
    for listed in listed {
        let Some(part) = upload.part(listed.part_number.unwrap_or(0)).await? else { refuse!(InvalidPart) };
        if !describes(listed, &part.etag(), checksum(&part).map(|(_, sum)| sum.as_str())) {
            refuse!(InvalidPart);
        }
        parts.push(part);
    }
    Ok(parts)
}

/// Numbers must rise, and may have gaps.
fn check_order(listed: &[dto::CompletedPart]) -> Result<()> {
    if listed.is_empty() {
        refuse!(MalformedXML, "The request names no part.");
    }
    if !listed.is_sorted_by(|a, b| a.part_number < b.part_number) {
        refuse!(InvalidPartOrder);
    }
    Ok(())
}

/// Whether a stored part is the one that the client means. Another request may have replaced it.
fn describes(listed: &dto::CompletedPart, etag: &dto::ETag, checksum: Option<&str>) -> bool {
    let sums = [
        &listed.checksum_crc32,
        &listed.checksum_crc32c,
        &listed.checksum_crc64nvme,
        &listed.checksum_sha1,
        &listed.checksum_sha256,
    ];
    listed.e_tag.as_ref() == Some(etag) && sums.into_iter().flatten().all(|sum| checksum == Some(sum))
}

fn check_sizes(sizes: &[u64]) -> Result<()> {
    if sizes.iter().rev().skip(1).any(|size| *size < PART_BYTES_MIN) {
        refuse!(EntityTooSmall, "Every part but the last needs at least 5 MiB.");
    }
    Ok(())
}

fn encode_runs(sizes: &[u64]) -> Vec<(u64, u16)> {
    let runs: Vec<_> = sizes.chunk_by(u64::eq).map(|run| (run[0], run.len() as u16)).collect();
    if runs.len() <= RUNS_MAX { runs } else { Vec::new() }
}

/// The MD5 of the parts' MD5s, and their count. Some clients compute the same to verify the upload.
fn join_etags(parts: &[dto::ETag]) -> String {
    let mut md5 = Md5::new();
    for etag in parts {
        md5.update(&hex::decode(etag.value()).unwrap_or_default());
    }
    format!("{}-{}", hex::encode(md5.finalize()), parts.len())
}

/// Whether the checksum in this header is over the parts' checksums. Only a CRC can be over the data.
fn is_composite(request: &HeaderMap, name: &str) -> bool {
    let has_count = text_header(request, name).is_some_and(|sum| sum.contains('-'));
    has_count || name.contains("sha") || text_header(request, "x-amz-checksum-type") == Some("COMPOSITE")
}

/// Returns the name and the value of the request's checksum, if it has one.
async fn verify_checksum(
    request: &HeaderMap,
    parts: &[Object],
    draft: &Draft,
) -> Result<Option<(String, String)>> {
    let Some(name) = payload::checksum_header(request) else { return Ok(None) };
    let is_composite = is_composite(request, &name);

    let mut hasher = payload::Hasher::new(&name);
    if is_composite {
        for (_, sum) in parts.iter().filter_map(checksum) {
            hasher.update(&BASE64_STANDARD.decode(sum).unwrap_or_default());
        }
    } else {
        for offset in (0..draft.size).step_by(READ_STEP) {
            let len = (draft.size - offset).min(READ_STEP as u64);
            hasher.update(&read_exact(&draft.file, offset, len as usize).await?);
        }
    }

    let sent = text_header(request, &name).unwrap_or_default().split('-').next();
    let Some(sum) = hasher.finish().filter(|sum| sent == Some(sum)) else {
        refuse!(BadDigest, "The checksum does not match the parts.")
    };
    Ok(Some((name, if is_composite { format!("{sum}-{}", parts.len()) } else { sum })))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;
    use crate::s3::errors::outcome;

    fn etag(text: &str) -> dto::ETag {
        dto::ETag::Strong(text.into())
    }

    fn listed(number: i32) -> dto::CompletedPart {
        dto::CompletedPart { part_number: Some(number), e_tag: Some(etag("a")), ..Default::default() }
    }

    #[test]
    fn parts_are_listed_once_and_in_order() {
        assert_eq!(outcome(check_order(&[2, 5].map(listed))), "OK");
        assert_eq!(outcome(check_order(&[2, 2].map(listed))), "InvalidPartOrder");
        assert_eq!(outcome(check_order(&[5, 2].map(listed))), "InvalidPartOrder");
        assert_eq!(outcome(check_order(&[])), "MalformedXML");
    }

    #[test]
    fn a_replaced_part_is_noticed() {
        assert!(describes(&listed(1), &etag("a"), Some("sum")));
        assert!(!describes(&listed(1), &etag("b"), None));

        let with_sum = dto::CompletedPart { checksum_sha1: Some("sum".into()), ..listed(1) };
        let verdicts = [Some("sum"), Some("other"), None].map(|sum| describes(&with_sum, &etag("a"), sum));
        assert_eq!(verdicts, [true, false, false]);
    }

    #[test]
    fn only_the_last_part_may_be_small() {
        assert_eq!(outcome(check_sizes(&[PART_BYTES_MIN, 0])), "OK");
        assert_eq!(outcome(check_sizes(&[PART_BYTES_MIN - 1, PART_BYTES_MIN])), "EntityTooSmall");
    }

    #[test]
    fn sizes_are_stored_as_a_bounded_number_of_runs() {
        assert_eq!(encode_runs(&[7, 7, 3, 7]), [(7, 2), (3, 1), (7, 1)]);
        assert!(encode_runs(&Vec::from_iter(0..=RUNS_MAX as u64)).is_empty());
    }

    #[test]
    fn the_etag_is_over_the_bytes_of_the_parts_etags() {
        // The MD5 of "abc".
        assert_eq!(join_etags(&["61", "6263"].map(etag)), "900150983cd24fb0d6963f7d28e17f72-2");
    }

    #[test]
    fn a_crc_is_over_the_data_unless_the_request_says_otherwise() {
        let check = |name, rest| is_composite(&headers(format!("{name}: {rest}")), name);
        assert!(!check("x-amz-checksum-crc32", "sum"));
        assert!(check("x-amz-checksum-crc32", "sum-2"));
        assert!(check("x-amz-checksum-crc32", "sum\nx-amz-checksum-type: COMPOSITE"));
        assert!(check("x-amz-checksum-sha1", "sum"));
    }
}
