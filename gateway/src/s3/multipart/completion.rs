//! Completing an upload: the client lists the parts that it wants, and they are joined by reference.
//!
//! The object is published before its parts are removed, and its record names the upload. So after a crash or
//! a lost response, the repeated request finds either the parts or the finished object.
//!
//! A client may also repeat it while the first still runs. The version's label therefore derives from the
//! upload's id, and the attempt that comes second finds that version instead of adding one.

use super::{Upload, checksums, part_name};
use crate::files::found;
use crate::http::xml_text::legal;
use crate::s3::bucket::{Bucket, Versioning};
use crate::s3::conditions::Preconditions;
use crate::s3::errors::{Result, refuse};
use crate::s3::object::Object;
use crate::s3::objects::{NewObject, Stored, WriteOptions, describe_stored};
use crate::s3::payload::{self, with_checksum};
use crate::s3::record::{Content, Record};
use crate::s3::request::keep_alive::Promise;
use crate::s3::{Store, key, marks};
use dfs_client::Inode;
use dfs_proto::posix::attr::FLAG_IMMUTABLE;
use futures::{StreamExt, TryStreamExt, stream};
use hyper::HeaderMap;
use s3s::crypto::{Checksum, Md5};
use s3s::{S3Request, S3Response, dto, s3_error};

const PART_BYTES_MIN: u64 = 5 << 20;
/// With more runs of equal parts, the record would not fit, and the object counts as one part.
const RUNS_MAX: usize = 1000;
const PARALLEL_LOOKUPS: usize = 32;
/// A quota is near unless it leaves this many times an object's size. Other uploads may complete meanwhile.
const HEADROOM: u64 = 16;

impl Store<'_> {
    pub async fn complete_multipart_upload(
        &self,
        request: S3Request<dto::CompleteMultipartUploadInput>,
        mut promise: Promise,
    ) -> Result<S3Response<dto::CompleteMultipartUploadOutput>> {
        let S3Request { input, headers, .. } = request;
        let bucket = self.bucket(&input.bucket).await?;
        self.check_encryption(&headers)?;

        let Stored { object, id } = match self.find_completed(&bucket, &input).await? {
            Some(stored) => stored,
            None => match self.complete(&bucket, &input, &headers, &mut promise).await {
                Ok(stored) => stored,
                // Another attempt may have succeeded meanwhile, and removed the parts.
                Err(error) => self.find_completed(&bucket, &input).await?.ok_or(error)?,
            },
        };

        let mut headers = describe_stored(&object, id.as_deref());
        headers.extend(self.expiration_header(&bucket, &input.key, &object).await);
        promise.give(headers.clone());
        if let Err(error) = self.staging(&bucket.dir).remove(&input.upload_id).await {
            tracing::warn!(%error, "the parts of a completed upload stay until they expire");
        }

        let output = dto::CompleteMultipartUploadOutput {
            e_tag: Some(object.etag()),
            checksum_type: payload::checksum_fields(object.checksum()).checksum_type,
            location: Some(crate::http::encode(key::path(&input.bucket, &input.key)?)),
            bucket: Some(legal(&input.bucket)),
            key: Some(legal(&input.key)),
            ..with_checksum!(object.checksum(), CompleteMultipartUploadOutput, Default::default())
        };
        Ok(S3Response::with_headers(output, headers))
    }

    /// A client repeats the request if the response was lost. The gateway may then have died before the new
    /// version had its twin and its lock, so it is completed again while the parts exist.
    async fn find_completed(
        &self,
        bucket: &Bucket,
        input: &dto::CompleteMultipartUploadInput,
    ) -> Result<Option<Stored>> {
        let Ok(slot) = self.slot(bucket, &input.key) else { return Ok(None) };
        let is_done = |object: &Object| {
            let content = object.record.content.as_ref();
            content.is_some_and(|content| !content.upload.is_empty() && content.upload == input.upload_id)
        };
        if !slot.current().await?.as_ref().is_some_and(is_done) {
            return Ok(None);
        }

        let selected = self.select(bucket, &input.key, None).await?;
        let is_protected = |twin: Inode| !bucket.has_object_lock() || twin.attr().flags & FLAG_IMMUTABLE != 0;
        let is_unfinished = bucket.versioning == Versioning::Enabled
            && self.staging(&bucket.dir).find(&input.upload_id).await?.is_some()
            && !slot.twin_of(&selected).await?.is_some_and(is_protected);
        Ok((is_done(&selected.object) && !is_unfinished)
            .then_some(Stored { object: selected.object, id: selected.id }))
    }

    async fn complete(
        &self,
        bucket: &Bucket,
        input: &dto::CompleteMultipartUploadInput,
        request: &HeaderMap,
        promise: &mut Promise,
    ) -> Result<Stored> {
        let upload = self.find_upload(&input.bucket, &input.key, &input.upload_id).await?;
        self.check_same_encryption(&upload, request)?;
        check_order(listed_parts(input))?;

        let mut options = WriteOptions {
            conditions: all_conditions(upload.options(), request)?,
            is_encrypted: upload.is_encrypted(),
            ..self.write_options(bucket, &upload.options()).await?
        };
        let last_part_at = upload.dir.attr().mtime.unwrap_or_default();
        let random = u128::from_be_bytes(Md5::checksum(input.upload_id.as_bytes())) as u64;
        promise.give(self.slot(bucket, &input.key)?.announce(&mut options, last_part_at, random).await?);

        let _turn = self.tenant.turns.queue(&upload.path).lock_owned().await;
        if let Some(stored) = self.find_completed(bucket, input).await? {
            return Ok(stored);
        }

        let join = Box::pin(self.join_parts(bucket, &upload, input, request, &options));
        let Some(charges) = &upload.charges else { return join.await };

        // The object takes the place of its parts in the quotas.
        let numbers = listed_parts(input).iter().filter_map(|listed| listed.part_number);
        let names: Vec<_> = numbers.map(part_name).collect();
        let steps = async {
            for name in &names {
                charges.release(name).await?;
            }
            join.await
        };

        let joined = steps.await;
        if joined.is_err() {
            for name in &names {
                charges.restore(&upload.dir, name).await;
            }
        }
        joined
    }

    async fn join_parts(
        &self,
        bucket: &Bucket,
        upload: &Upload,
        input: &dto::CompleteMultipartUploadInput,
        request: &HeaderMap,
        options: &WriteOptions,
    ) -> Result<Stored> {
        let lookups: Vec<_> =
            listed_parts(input).iter().map(|listed| self.find_part(upload, listed)).collect();
        let parts: Vec<_> = stream::iter(lookups).buffered(PARALLEL_LOOKUPS).try_collect().await?;
        let sizes: Vec<_> = parts.iter().map(Object::size).collect();
        check_sizes(&sizes)?;

        let mut draft = self.slot(bucket, &input.key)?.create_draft().await?;

        // Near a quota of the bucket or above it, the object takes the place of its parts there too.
        let needed = sizes.iter().sum::<u64>().saturating_mul(HEADROOM);
        if upload.dir.check_quotas(needed, 0).await.is_err() {
            let inos = parts.iter().map(|part| part.inode.attr().ino).collect();
            marks::mark_parts(&self.gateway.tenants, &draft.file.stat().await?, inos).await?;
        }

        for part in &parts {
            let file = found(part.inode.read().await)?.ok_or_else(|| s3_error!(InvalidPart))?;
            draft.append_range(&file, 0..part.size()).await?;
            if let Some(source) = part.record.content.as_ref().and_then(|content| content.source.as_ref()) {
                source.restrict(&draft.file.inode().await?).await?;
            }
        }
        if input.mpu_object_size.is_some_and(|size| size.try_into() != Ok(draft.size)) {
            refuse!(InvalidRequest, "The parts do not have the announced size.");
        }

        let etags: Vec<_> = parts.iter().map(Object::etag).collect();
        let checksum = checksums::of_object(upload, request, &parts, &draft).await?;
        let content = Content {
            etag: join_etags(&etags),
            part_checksums: checksums::of_parts(checksum.as_ref(), &parts),
            checksum,
            parts: encode_runs(&sizes),
            upload: input.upload_id.clone(),
            ..Content::default()
        };
        let record = Record {
            key: String::new(),
            options: Default::default(),
            charged: None,
            ..upload.record.clone()
        };
        self.commit(bucket, &input.key, NewObject { draft, record, content }, options).await
    }

    async fn find_part(&self, upload: &Upload, listed: &dto::CompletedPart) -> Result<Object> {
        let part = upload.part(listed.part_number.unwrap_or(0), &self.tenant.attributes).await?;
        let Some(part) = part else { refuse!(InvalidPart) };
        if !describes(listed, &part.etag(), part.checksum().map(|(_, sum)| sum.as_str())) {
            refuse!(InvalidPart);
        }
        Ok(part)
    }
}

fn listed_parts(input: &dto::CompleteMultipartUploadInput) -> &[dto::CompletedPart] {
    input.multipart_upload.as_ref().and_then(|upload| upload.parts.as_deref()).unwrap_or_default()
}

/// Those of the requests that begin and complete an upload. Neither may replace one of the other.
fn all_conditions(mut begun: HeaderMap, request: &HeaderMap) -> Result<Preconditions> {
    for (name, value) in begun.iter().filter(|(name, _)| name.as_str().starts_with("if-")) {
        if request.get(name).is_some_and(|repeated| repeated != value) {
            refuse!(InvalidRequest, "The upload was begun with another value of {name}.");
        }
    }

    begun.extend(request.clone());
    Ok(Preconditions::of_request(&begun))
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
        &listed.checksum_sha512,
        &listed.checksum_md5,
        &listed.checksum_xxhash3,
        &listed.checksum_xxhash64,
        &listed.checksum_xxhash128,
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

#[cfg(test)]
mod tests {
    use super::*;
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
}
