//! Multipart uploads: a client sends a large object as numbered parts, in parallel and in any order.
//!
//! ```text
//! create ──▶ open ── complete ──▶ the object has its key, and the parts are removed
//!            │ ▲ └── abort, or no part for `upload_expiry_s` ──▶ the parts are removed
//!            └─┘ upload or copy a part, which replaces one of the same number
//! ```
//!
//! An open upload is a hidden directory whose record has the object's key and metadata. Each part is a file
//! in it with a record of its own.

mod completion;
mod listing;
mod staging;

pub use staging::{Staging, expire_uploads};

use super::errors::{Result, refuse};
use super::object::Object;
use super::record::{Content, Record};
use super::{Store, key, payload, write};
use crate::files::{Draft, Permissions, found};
use crate::sorted_dirs::child;
use dfs_client::{FsResult, Inode};
use s3s::crypto::{Checksum, Md5};
use s3s::{S3Request, S3Response, dto, s3_error};
use staging::is_expired;
use std::ops::Range;

pub const PARTS_MAX: i32 = 10_000;

struct Upload {
    dir: Inode,
    path: String,
    record: Record,
}

impl Upload {
    async fn create_draft(&self, number: i32) -> Result<Draft> {
        if !(1..=PARTS_MAX).contains(&number) {
            refuse!(InvalidArgument, "A part's number must be between 1 and {PARTS_MAX}.");
        }
        Ok(Draft::new(self.dir.clone()).await?)
    }

    async fn publish_part(&self, number: i32, draft: &Draft, content: Content) -> Result<Option<dto::ETag>> {
        let etag = dto::ETag::Strong(content.etag.clone());
        write::attach_record(draft, &mut Record::default(), content).await?;
        found(draft.file.publish(format!("{}/{number:05}", self.path), true).await)?
            .ok_or_else(|| s3_error!(NoSuchUpload))?;
        Ok(Some(etag))
    }

    async fn part(&self, number: i32) -> FsResult<Option<Object>> {
        let Some(inode) = child(&self.dir, format!("{number:05}").as_bytes()).await? else { return Ok(None) };
        Object::load(inode).await
    }
}

fn checksum(object: &Object) -> Option<&(String, String)> {
    object.record.content.as_ref()?.checksum.as_ref()
}

fn checksum_by(object: &Object, algorithm: &str) -> Option<String> {
    checksum(object).filter(|(name, _)| name.ends_with(algorithm)).map(|(_, sum)| sum.clone())
}

/// Unlike the range of a GET, it needs both ends, and is not cut to the source's size.
pub fn parse_copy_range(header: Option<&str>, size: u64) -> Result<Range<u64>> {
    let Some(header) = header else { return Ok(0..size) };
    let Ok(dto::Range::Int { first, last: Some(last) }) = dto::Range::parse(header) else {
        refuse!(InvalidArgument, "The range must have the form bytes=FIRST-LAST.")
    };

    if last >= size {
        refuse!(InvalidRange, "The range is not within the source.");
    }
    Ok(first..last + 1)
}

/// The data is not read, so unless its MD5 is known, the ETag only identifies it.
fn copied_part_etag(source_etag: &str, source_size: u64, range: &Range<u64>) -> String {
    let is_md5 = source_etag.len() == 32;
    if is_md5 && *range == (0..source_size) {
        return source_etag.to_owned();
    }
    hex::encode(Md5::checksum(format!("{source_etag} {range:?}").as_bytes()))
}

impl Store<'_> {
    async fn find_upload(&self, bucket: &str, key: &str, id: &str) -> Result<Upload> {
        self.bucket(bucket).await?;
        let staging = Staging::new(self.fs, bucket);
        if let Some(dir) =
            staging.find(id).await?.filter(|dir| !is_expired(self.fs, dir.attr(), self.upload_expiry_s))
            && let Some(record) = found(Record::load(&dir).await)?.filter(|record| record.key == key)
        {
            return Ok(Upload { dir, path: staging.path_of(id), record });
        }
        refuse!(NoSuchUpload, "The upload does not exist: it was completed or aborted, or has expired.")
    }

    pub async fn create_multipart_upload(
        &self,
        request: S3Request<dto::CreateMultipartUploadInput>,
    ) -> Result<S3Response<dto::CreateMultipartUploadOutput>> {
        let dto::CreateMultipartUploadInput { bucket, key, checksum_algorithm, .. } = request.input;
        self.bucket(&bucket).await?;
        key::path(&bucket, &key)?;

        let record = Record { key: key.clone(), ..Record::from_request(&request.headers)? };
        let id = Staging::new(self.fs, &bucket).create(&record).await?;
        Ok(S3Response::new(dto::CreateMultipartUploadOutput {
            bucket: Some(bucket),
            key: Some(key),
            upload_id: Some(id),
            checksum_algorithm,
            ..Default::default()
        }))
    }

    pub async fn upload_part(
        &self,
        request: S3Request<dto::UploadPartInput>,
    ) -> Result<S3Response<dto::UploadPartOutput>> {
        let S3Request { input, headers, trailing_headers, .. } = request;
        let upload = self.find_upload(&input.bucket, &input.key, &input.upload_id).await?;
        let mut draft = upload.create_draft(input.part_number).await?;
        let content = payload::receive(&mut draft, input.body, &headers, trailing_headers.as_ref()).await?;
        let confirmation = payload::confirmation(Some(&content));

        let e_tag = upload.publish_part(input.part_number, &draft, content).await?;
        Ok(S3Response::with_headers(dto::UploadPartOutput { e_tag, ..Default::default() }, confirmation))
    }

    pub async fn upload_part_copy(
        &self,
        S3Request { input, headers, .. }: S3Request<dto::UploadPartCopyInput>,
    ) -> Result<S3Response<dto::UploadPartCopyOutput>> {
        let upload = self.find_upload(&input.bucket, &input.key, &input.upload_id).await?;
        let (source, file) = self.copy_source(&input.copy_source, &headers).await?;
        let range = parse_copy_range(input.copy_source_range.as_deref(), source.size())?;
        let etag = copied_part_etag(source.etag().value(), source.size(), &range);

        let mut draft = upload.create_draft(input.part_number).await?;
        if let Some(file) = &file {
            draft.append_range(file, range).await?;
        }

        let content = Content { etag, source: Some(Permissions::of(&source.inode)), ..Content::default() };
        let e_tag = upload.publish_part(input.part_number, &draft, content).await?;
        let result = dto::CopyPartResult {
            e_tag,
            last_modified: Some(std::time::SystemTime::now().into()),
            ..Default::default()
        };

        Ok(S3Response::new(dto::UploadPartCopyOutput {
            copy_part_result: Some(result),
            ..Default::default()
        }))
    }

    pub async fn abort_multipart_upload(
        &self,
        input: dto::AbortMultipartUploadInput,
    ) -> Result<dto::AbortMultipartUploadOutput> {
        self.find_upload(&input.bucket, &input.key, &input.upload_id).await?;
        Staging::new(self.fs, &input.bucket).remove(&input.upload_id).await?;
        Ok(dto::AbortMultipartUploadOutput::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::errors::outcome;

    #[test]
    fn a_copied_range_has_both_ends_within_the_source() {
        assert_eq!(parse_copy_range(None, 10).unwrap(), 0..10);
        assert_eq!(parse_copy_range(Some("bytes=2-9"), 10).unwrap(), 2..10);
        assert_eq!(outcome(parse_copy_range(Some("bytes=2-10"), 10)), "InvalidRange");
        for header in ["bytes=2-", "bytes=-2", "bytes=3-2", "2-3"] {
            assert_eq!(outcome(parse_copy_range(Some(header), 10)), "InvalidArgument", "{header}");
        }
    }

    #[test]
    fn only_a_whole_copy_keeps_its_md5() {
        let md5 = "a".repeat(32);
        assert_eq!(copied_part_etag(&md5, 10, &(0..10)), md5);
        assert_ne!(copied_part_etag(&md5, 10, &(0..5)), copied_part_etag(&md5, 10, &(5..10)));
        assert_eq!(copied_part_etag(&format!("{md5}-2"), 10, &(0..10)).len(), 32);
    }
}
