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

mod charges;
mod checksums;
mod completion;
mod listing;
mod staging;

pub use charges::{is_charges, remove_if_orphaned, remove_orphaned_charges};
pub use staging::{Staging, is_expired};

use super::acl::Access;
use super::bucket::Bucket;
use super::conditions::Preconditions;
use super::errors::{Result, refuse};
use super::object::Object;
use super::objects::{WriteOptions, encryption_header};
use super::payload::with_checksum;
use super::record::{Content, PARTS_MAX, Record};
use super::request::keep_alive::Promise;
use super::{Store, payload};
use crate::attributes::Attributes;
use crate::files::{Draft, found};
use crate::http::xml_text::legal;
use crate::sorted_dirs::child;
use charges::Charges;
use dfs_client::v1::Timestamp;
use dfs_client::{FsResult, Inode};
use hyper::HeaderMap;
use s3s::crypto::{Checksum, Md5};
use s3s::{S3Request, S3Response, dto, s3_error};
use std::ops::Range;
use std::time::SystemTime;

/// The beginnings of the headers that take effect when an upload is completed.
const DEFERRED_HEADERS: [&str; 7] = [
    "if-",
    "x-amz-acl",
    "x-amz-checksum-algorithm",
    "x-amz-checksum-type",
    "x-amz-grant-",
    "x-amz-object-lock-",
    "x-amz-server-side-encryption",
];

struct Upload {
    dir: Inode,
    path: String,
    record: Record,
    charges: Option<Charges>,
}

fn part_name(number: i32) -> String {
    format!("{number:05}")
}

impl Upload {
    /// The deferred headers of the request that began it.
    fn options(&self) -> HeaderMap {
        let parse = |(name, value): (&String, &String)| Some((name.parse().ok()?, value.parse().ok()?));
        self.record.options.iter().filter_map(parse).collect()
    }

    fn is_encrypted(&self) -> bool {
        self.record.options.contains_key("x-amz-server-side-encryption")
    }

    /// The name of the checksum that each part has.
    fn checksum_name(&self) -> Option<String> {
        payload::requested_checksum(self.record.options.get("x-amz-checksum-algorithm")?).ok()
    }

    async fn create_draft(&self, number: i32) -> Result<Draft> {
        if !usize::try_from(number).is_ok_and(|number| (1..=PARTS_MAX).contains(&number)) {
            refuse!(InvalidArgument, "A part's number must be between 1 and {PARTS_MAX}.");
        }
        Ok(Draft::new(&self.dir).await?)
    }

    async fn publish_part(&self, number: i32, draft: &Draft, content: Content) -> Result<Option<dto::ETag>> {
        let etag = dto::ETag::Strong(content.etag.clone());
        Record::default().attach(draft, content, Timestamp::from_system(SystemTime::now())).await?;

        let name = part_name(number);
        let publish = async {
            if let Some(charges) = &self.charges {
                draft.sync().await?;
                charges.add(&draft.file.inode().await?, &name).await?;
            }
            draft.file.publish(format!("{}/{name}", self.path), true).await
        };

        let published = publish.await;
        if let Some(charges) = &self.charges
            && published.is_err()
        {
            charges.restore(&self.dir, &name).await;
        }
        found(published)?.ok_or_else(|| s3_error!(NoSuchUpload))?;
        Ok(Some(etag))
    }

    async fn part(&self, number: i32, attributes: &Attributes) -> FsResult<Option<Object>> {
        let Some(inode) = child(&self.dir, part_name(number).as_bytes()).await? else { return Ok(None) };
        Object::load(inode, attributes).await
    }
}

fn deferred_headers(headers: &HeaderMap) -> std::collections::BTreeMap<String, String> {
    let names =
        headers.keys().filter(|name| DEFERRED_HEADERS.iter().any(|start| name.as_str().starts_with(start)));
    let joined = |name| {
        let values = headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
        values.collect::<Vec<_>>().join(",")
    };
    names.map(|name| (name.to_string(), joined(name))).collect()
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
        let bucket_dir = self.bucket_dir(bucket).await?;
        let staging = self.staging(&bucket_dir);
        if let Some(dir) = staging.find(id).await?.filter(|dir| !self.has_expired(dir))
            && let Some(record) = found(Record::load(&dir, &self.tenant.attributes).await)?
            && record.key == key
        {
            let charges = staging.charges(id, &record).await?;
            return Ok(Upload { dir, path: format!("/{bucket}/{}/{id}", staging.name()), record, charges });
        }
        refuse!(NoSuchUpload, "The upload does not exist: it was completed or aborted, or has expired.")
    }

    /// A later request of an upload cannot add encryption: its earlier parts may be copies of older data.
    fn check_same_encryption(&self, upload: &Upload, headers: &HeaderMap) -> Result<()> {
        if self.check_encryption(headers)? && !upload.is_encrypted() {
            refuse!(InvalidRequest, "The upload was begun without encryption.");
        }
        Ok(())
    }

    /// Checks the options that a part's request has repeated.
    async fn check_part_options(&self, bucket: &str, upload: &Upload, headers: &HeaderMap) -> Result<()> {
        self.check_same_encryption(upload, headers)?;
        let conditions = Preconditions::of_request(headers);
        if conditions.is_empty() {
            return Ok(());
        }
        self.slot(&self.bucket(bucket).await?, &upload.record.key)?.check_conditions(&conditions).await
    }

    fn has_expired(&self, upload: &Inode) -> bool {
        is_expired(self.fs, upload.attr(), self.gateway.config.upload_expiry_s)
    }

    async fn describe_upload(&self, bucket: &Bucket, key: &str, headers: &HeaderMap) -> Result<Record> {
        let slot = self.slot(bucket, key)?;
        let WriteOptions { is_encrypted, acl, .. } = self.write_options(bucket, headers).await?;
        slot.check_acl(&acl).await?;
        // Only a user who could put the object may store its parts.
        slot.check_writable().await?;

        let mut options = deferred_headers(headers);
        checksums::complete_options(&mut options)?;
        if is_encrypted {
            options.insert(
                "x-amz-server-side-encryption".to_owned(),
                dto::ServerSideEncryption::AES256.to_owned(),
            );
        }

        let charged = self.dir_to_charge(&slot).await?;
        Ok(Record { key: key.to_owned(), options, charged, ..Record::from_request(headers)? })
    }

    pub async fn create_multipart_upload(
        &self,
        request: S3Request<dto::CreateMultipartUploadInput>,
    ) -> Result<S3Response<dto::CreateMultipartUploadOutput>> {
        let dto::CreateMultipartUploadInput { bucket, key, checksum_algorithm, .. } = request.input;
        let bucket = self.bucket(&bucket).await?;
        let record = self.describe_upload(&bucket, &key, &request.headers).await?;
        let id = self.staging(&bucket.dir).create(&record).await?;

        let output = dto::CreateMultipartUploadOutput {
            bucket: Some(legal(&bucket.name)),
            key: Some(legal(&key)),
            upload_id: Some(id),
            checksum_algorithm,
            checksum_type: record.options.get("x-amz-checksum-type").cloned().map(Into::into),
            ..Default::default()
        };
        let is_encrypted = record.options.contains_key("x-amz-server-side-encryption");
        Ok(S3Response::with_headers(output, encryption_header(is_encrypted)))
    }

    pub async fn upload_part(
        &self,
        request: S3Request<dto::UploadPartInput>,
    ) -> Result<S3Response<dto::UploadPartOutput>> {
        let S3Request { input, headers, trailing_headers, .. } = request;
        let upload = self.find_upload(&input.bucket, &input.key, &input.upload_id).await?;
        self.check_part_options(&input.bucket, &upload, &headers).await?;

        let mut draft = upload.create_draft(input.part_number).await?;
        let content = payload::receive(&mut draft, input.body, &headers, trailing_headers.as_ref()).await?;
        let mut confirmation = payload::confirmation(content.checksum.as_ref());
        confirmation.extend(encryption_header(upload.is_encrypted()));

        let e_tag = upload.publish_part(input.part_number, &draft, content).await?;
        Ok(S3Response::with_headers(dto::UploadPartOutput { e_tag, ..Default::default() }, confirmation))
    }

    pub async fn upload_part_copy(
        &self,
        S3Request { input, headers, .. }: S3Request<dto::UploadPartCopyInput>,
        mut promise: Promise,
    ) -> Result<S3Response<dto::UploadPartCopyOutput>> {
        let upload = self.find_upload(&input.bucket, &input.key, &input.upload_id).await?;
        self.check_part_options(&input.bucket, &upload, &headers).await?;
        let source = self.copy_source(&input.copy_source, &headers).await?;
        let object = &source.selected.object;
        let range = parse_copy_range(input.copy_source_range.as_deref(), object.size())?;
        let etag = copied_part_etag(object.etag().value(), object.size(), &range);

        let mut draft = upload.create_draft(input.part_number).await?;
        let mut headers = encryption_header(upload.is_encrypted());
        headers.extend(source.version_header());
        promise.give(headers.clone());

        source.append_to(&mut draft, range, upload.is_encrypted()).await?;
        let checksum = match upload.checksum_name() {
            Some(name) => payload::compute_checksum(&name, &draft).await?.map(|sum| (name, sum)),
            None => None,
        };

        let result = with_checksum!(checksum.as_ref(), CopyPartResult, Default::default());
        let restriction = source.restriction(&Access::default()).await?;
        let content = Content { etag, checksum, source: restriction, ..Content::default() };
        let e_tag = upload.publish_part(input.part_number, &draft, content).await?;

        let output = dto::UploadPartCopyOutput {
            copy_part_result: Some(dto::CopyPartResult {
                e_tag,
                last_modified: Some(SystemTime::now().into()),
                ..result
            }),
            ..Default::default()
        };
        Ok(S3Response::with_headers(output, headers))
    }

    pub async fn abort_multipart_upload(
        &self,
        input: dto::AbortMultipartUploadInput,
    ) -> Result<dto::AbortMultipartUploadOutput> {
        self.find_upload(&input.bucket, &input.key, &input.upload_id).await?;
        self.staging(&self.bucket_dir(&input.bucket).await?).remove(&input.upload_id).await?;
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
