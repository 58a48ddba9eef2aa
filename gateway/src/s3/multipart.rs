//! The calls of a multipart upload. Its completion joins the parts by reference.

use super::errors::{Result, refuse};
use super::key_walk::Selection;
use super::listing::{Encoding, limit, text};
use super::record::{Content, Object, Record};
use super::uploads::{Staging, is_expired};
use super::{Store, key, payload, time, write};
use crate::files::{Draft, Permissions, READ_STEP, found, read_exact};
use crate::http::text_header;
use crate::sorted_dirs::child;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use dfs_client::{FsResult, Inode};
use hyper::HeaderMap;
use s3s::crypto::{Checksum, Md5};
use s3s::{S3Request, S3Response, dto, s3_error};

const PARTS_MAX: i32 = 10_000;
const PART_BYTES_MIN: u64 = 5 << 20;
/// With more runs of equal parts, the record would not fit, and the object counts as one part.
const RUNS_MAX: usize = 1000;

struct Upload {
    dir: Inode,
    path: String,
    record: Record,
}

impl Upload {
    async fn draft(&self, number: i32) -> Result<Draft> {
        if !(1..=PARTS_MAX).contains(&number) {
            refuse!(InvalidArgument, "A part's number must be between 1 and {PARTS_MAX}.");
        }
        Ok(Draft::new(self.dir.clone()).await?)
    }

    async fn add(&self, number: i32, draft: &Draft, content: Content) -> Result<Option<dto::ETag>> {
        let etag = dto::ETag::Strong(content.etag.clone());
        write::seal(draft, &mut Record::default(), content).await?;
        found(draft.file.publish(format!("{}/{number:05}", self.path), true).await)?
            .ok_or_else(|| s3_error!(NoSuchUpload))?;
        Ok(Some(etag))
    }

    async fn part(&self, number: i32) -> FsResult<Option<Object>> {
        let Some(inode) = child(&self.dir, format!("{number:05}").as_bytes()).await? else { return Ok(None) };
        Object::of(inode).await
    }

    /// The parts that a completion names, if they are valid.
    async fn parts(&self, listed: &[dto::CompletedPart]) -> Result<Vec<Object>> {
        if !listed.is_sorted_by(|a, b| a.part_number < b.part_number) {
            refuse!(InvalidPartOrder);
        }

        let mut parts = Vec::new();
        for listed in listed {
            let sums = [
                &listed.checksum_crc32,
                &listed.checksum_crc32c,
                &listed.checksum_crc64nvme,
                &listed.checksum_sha1,
                &listed.checksum_sha256,
            ];

            let is_listed = |part: &Object| {
                Some(part.etag()) == listed.e_tag
                    && sums
                        .into_iter()
                        .flatten()
                        .all(|sum| checksum(part).is_some_and(|(_, stored)| stored == sum))
            };

            parts.push(
                self.part(listed.part_number.unwrap_or(0))
                    .await?
                    .filter(is_listed)
                    .ok_or_else(|| s3_error!(InvalidPart))?,
            );
        }

        if parts.iter().rev().skip(1).any(|part| part.size() < PART_BYTES_MIN) {
            refuse!(EntityTooSmall, "Every part but the last needs at least 5 MiB.");
        }
        Ok(parts)
    }
}

fn checksum(object: &Object) -> Option<&(String, String)> {
    object.record.content.as_ref()?.checksum.as_ref()
}

fn checksum_by(object: &Object, algorithm: &str) -> Option<String> {
    checksum(object).filter(|(name, _)| name.ends_with(algorithm)).map(|(_, sum)| sum.clone())
}

/// Verifies the checksum of a completion, if it has one: over the parts' checksums, or else over the data.
async fn verified_checksum(
    request: &HeaderMap,
    parts: &[Object],
    draft: &Draft,
) -> Result<Option<(String, String)>> {
    let Some(name) = payload::checksum_header(request) else { return Ok(None) };
    let sent = text_header(request, &name).unwrap_or_default();
    let mut hasher = payload::Hasher::new(&name);
    let is_composite = sent.contains('-')
        || name.contains("sha")
        || text_header(request, "x-amz-checksum-type") == Some("COMPOSITE");
    if is_composite {
        parts
            .iter()
            .filter_map(checksum)
            .for_each(|(_, sum)| hasher.0.update(&BASE64_STANDARD.decode(sum).unwrap_or_default()));
    } else {
        for offset in (0..draft.size).step_by(READ_STEP) {
            hasher.0.update(
                &read_exact(&draft.file, offset, (draft.size - offset).min(READ_STEP as u64) as usize)
                    .await?,
            );
        }
    }

    let Some(sum) = hasher.finish().filter(|sum| sent.split('-').next() == Some(sum)) else {
        refuse!(BadDigest, "The checksum does not match the parts.")
    };
    Ok(Some((name, if is_composite { format!("{sum}-{}", parts.len()) } else { sum })))
}

impl Store<'_> {
    async fn upload(&self, bucket: &str, key: &str, id: &str) -> Result<Upload> {
        self.bucket(bucket).await?;
        let staging = Staging::new(self.fs, bucket);
        if let Some(dir) = staging.find(id).await?.filter(|dir| !is_expired(dir, self.upload_expiry_s))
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
        let id = Staging::new(self.fs, &bucket)
            .create(&Record { key: key.clone(), ..Record::from_request(&request.headers)? })
            .await?;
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
        let upload = self.upload(&input.bucket, &input.key, &input.upload_id).await?;
        let mut draft = upload.draft(input.part_number).await?;
        let content = payload::receive(&mut draft, input.body, &headers, trailing_headers.as_ref()).await?;
        let confirmation = payload::confirmation(Some(&content));
        Ok(S3Response::with_headers(
            dto::UploadPartOutput {
                e_tag: upload.add(input.part_number, &draft, content).await?,
                ..Default::default()
            },
            confirmation,
        ))
    }

    pub async fn upload_part_copy(
        &self,
        S3Request { input, headers, .. }: S3Request<dto::UploadPartCopyInput>,
    ) -> Result<S3Response<dto::UploadPartCopyOutput>> {
        let upload = self.upload(&input.bucket, &input.key, &input.upload_id).await?;
        let (source, file) = self.copy_source(&input.copy_source, &headers).await?;
        let range = match input.copy_source_range.as_deref().map(dto::Range::parse) {
            None => 0..source.size(),
            Some(Ok(dto::Range::Int { first, last: Some(last) })) if last < source.size() => first..last + 1,
            Some(Ok(dto::Range::Int { last: Some(_), .. })) => {
                refuse!(InvalidRange, "The range is not within the source.")
            }
            Some(_) => refuse!(InvalidArgument, "The range must have the form bytes=FIRST-LAST."),
        };

        // The data is not read, so the ETag only identifies it.
        let etag = hex::encode(Md5::checksum(format!("{} {range:?}", source.etag().value()).as_bytes()));
        let etag = Some(source.etag().into_value())
            .filter(|md5| md5.len() == 32 && range == (0..source.size()))
            .unwrap_or(etag);

        let mut draft = upload.draft(input.part_number).await?;
        if let Some(file) = &file {
            draft.append_range(file, range).await?;
        }

        let content = Content { etag, source: Some(Permissions::of(&source.inode)), ..Content::default() };
        let e_tag = upload.add(input.part_number, &draft, content).await?;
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
        let upload = self.upload(&input.bucket, &input.key, &input.upload_id).await?;
        let listed = input
            .multipart_upload
            .as_ref()
            .and_then(|upload| upload.parts.as_deref())
            .filter(|parts| !parts.is_empty());

        let parts = upload
            .parts(listed.ok_or_else(|| s3_error!(MalformedXML, "The request names no part."))?)
            .await?;
        let mut draft = self.draft(&input.bucket, &input.key).await?;
        let mut md5 = Md5::new();

        for part in &parts {
            draft
                .append_range(
                    &found(part.inode.read().await)?.ok_or_else(|| s3_error!(InvalidPart))?,
                    0..part.size(),
                )
                .await?;
            if let Some(source) = part.record.content.as_ref().and_then(|content| content.source) {
                source.restrict(&draft.file.inode().await?).await?;
            }
            md5.update(&hex::decode(part.etag().value()).unwrap_or_default());
        }

        if input.mpu_object_size.is_some_and(|size| size.try_into() != Ok(draft.size)) {
            refuse!(InvalidRequest, "The parts do not have the announced size.");
        }

        let runs: Vec<_> = parts
            .chunk_by(|a, b| a.size() == b.size())
            .map(|run| (run[0].size(), run.len() as u16))
            .collect();
        let content = Content {
            etag: format!("{}-{}", hex::encode(md5.finalize()), parts.len()),
            checksum: verified_checksum(request, &parts, &draft).await?,
            parts: if runs.len() <= RUNS_MAX { runs } else { Vec::new() },
            upload: input.upload_id.clone(),
            ..Content::default()
        };

        self.commit(
            (&input.bucket, &input.key),
            &draft,
            Record { key: String::new(), ..upload.record },
            content,
            request,
        )
        .await
    }

    pub async fn abort_multipart_upload(
        &self,
        input: dto::AbortMultipartUploadInput,
    ) -> Result<dto::AbortMultipartUploadOutput> {
        self.upload(&input.bucket, &input.key, &input.upload_id).await?;
        Staging::new(self.fs, &input.bucket).remove(&input.upload_id).await?;
        Ok(dto::AbortMultipartUploadOutput::default())
    }

    pub async fn list_parts(&self, input: dto::ListPartsInput) -> Result<dto::ListPartsOutput> {
        let upload = self.upload(&input.bucket, &input.key, &input.upload_id).await?;
        let limit = limit(input.max_parts)?;
        let after = input.part_number_marker.unwrap_or(0);
        let names = self.tenant.dirs.names(&upload.dir).await?;
        let numbers: Vec<i32> = names
            .iter()
            .filter_map(|name| str::from_utf8(name).ok()?.parse().ok())
            .filter(|number| *number > after)
            .collect();

        let mut parts = Vec::new();
        for &number in numbers.iter().take(limit) {
            parts.extend(upload.part(number).await?.map(|part| dto::Part {
                part_number: Some(number),
                e_tag: Some(part.etag()),
                last_modified: Some(part.modified()),
                size: part.size().try_into().ok(),
                checksum_crc32: checksum_by(&part, "crc32"),
                checksum_crc32c: checksum_by(&part, "crc32c"),
                checksum_crc64nvme: checksum_by(&part, "crc64nvme"),
                checksum_sha1: checksum_by(&part, "sha1"),
                checksum_sha256: checksum_by(&part, "sha256"),
            }));
        }

        Ok(dto::ListPartsOutput {
            is_truncated: Some(limit > 0 && numbers.len() > limit),
            part_number_marker: Some(after),
            next_part_number_marker: parts.last().and_then(|part| part.part_number),
            parts: Some(parts),
            max_parts: limit.try_into().ok(),
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(input.upload_id),
            owner: Some(self.owner()),
            storage_class: Some(dto::StorageClass::from_static("STANDARD")),
            ..Default::default()
        })
    }

    pub async fn list_multipart_uploads(
        &self,
        input: dto::ListMultipartUploadsInput,
    ) -> Result<dto::ListMultipartUploadsOutput> {
        self.bucket(&input.bucket).await?;
        let [prefix, delimiter, after, after_id] =
            [&input.prefix, &input.delimiter, &input.key_marker, &input.upload_id_marker]
                .map(|value| text(value.as_ref()));
        let selection = Selection { prefix, delimiter, after, limit: limit(input.max_uploads)? };
        let encoding = Encoding::of(input.encoding_type.as_ref())?;

        // By key and id. A common prefix has no id.
        let mut rows = std::collections::BTreeMap::new();
        for (id, dir) in Staging::new(self.fs, &input.bucket).all().await? {
            let key = found(Record::load(&dir).await)?.unwrap_or_default().key;
            let (key, id) = selection.group(&key).map_or((&key[..], id), |group| (group, String::new()));
            let is_after = key > after || (key == after && !after_id.is_empty() && *id > *after_id);
            if is_after && key.starts_with(prefix) && !is_expired(&dir, self.upload_expiry_s) {
                rows.insert((key.to_owned(), id), time(dir.attr().btime));
            }
        }

        let mut output = dto::ListMultipartUploadsOutput {
            is_truncated: Some(selection.limit > 0 && rows.len() > selection.limit),
            max_uploads: selection.limit.try_into().ok(),
            prefix: encoding.unless_empty(prefix),
            delimiter: encoding.unless_empty(delimiter),
            key_marker: encoding.key(after),
            upload_id_marker: Some(after_id.to_owned()),
            bucket: Some(input.bucket),
            encoding_type: input.encoding_type,
            ..Default::default()
        };

        for ((key, id), initiated) in rows.into_iter().take(selection.limit) {
            let key = encoding.key(&key);
            let owner = self.owner();
            (output.next_key_marker, output.next_upload_id_marker) = (key.clone(), Some(id.clone()));
            if id.is_empty() {
                output.common_prefixes.get_or_insert_default().push(dto::CommonPrefix { prefix: key });
                continue;
            }

            output.uploads.get_or_insert_default().push(dto::MultipartUpload {
                key,
                upload_id: Some(id),
                initiated: Some(initiated),
                initiator: Some(dto::Initiator {
                    id: owner.id.clone(),
                    display_name: owner.display_name.clone(),
                }),
                owner: Some(owner),
                storage_class: Some(dto::StorageClass::from_static("STANDARD")),
                ..Default::default()
            });
        }

        Ok(output)
    }
}
