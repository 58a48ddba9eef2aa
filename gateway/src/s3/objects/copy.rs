//! Copying an object. The copy shares its data with the source.

use super::{NewObject, describe_stored};
use crate::files::Draft;
use crate::http::{self, text_header};
use crate::s3::Store;
use crate::s3::acl::{Access, Permissions, READ};
use crate::s3::errors::{Result, refuse};
use crate::s3::payload::{self, with_checksum};
use crate::s3::record::{Content, Record};
use crate::s3::request::keep_alive::Promise;
use crate::s3::versions::Selected;
use dfs_client::{File, FsResult};
use hyper::HeaderMap;
use s3s::{S3ErrorCode, S3Request, S3Response, dto};
use std::ops::Range;

/// The headers with which a copy of an object to itself changes something.
const CHANGING_HEADERS: [&str; 2] = ["x-amz-checksum-algorithm", "x-amz-server-side-encryption"];

const TAGGING_DIRECTIVE: &str = "x-amz-tagging-directive";

pub struct Source {
    pub selected: Selected,
    /// A directory has none.
    file: Option<File>,
}

impl Source {
    /// Data that was not written with encryption may be older than the cluster's, and so is written again.
    pub async fn append_to(&self, draft: &mut Draft, range: Range<u64>, is_encrypted: bool) -> FsResult<()> {
        match &self.file {
            Some(file) if is_encrypted && !self.selected.object.is_encrypted() => {
                draft.append_copy(file, range).await
            }
            Some(file) => self.selected.object.append_to(draft, file, range).await,
            None => Ok(()),
        }
    }

    /// What keeps a copy as private as its source. The mode of a twin does not show who may read it.
    pub async fn restriction(&self, copy: &Access) -> FsResult<Option<Permissions>> {
        let inode = &self.selected.object.inode;
        if !inode.is_file() {
            return Ok(None);
        }

        let access = Access::load(inode).await?;
        let permissions = Permissions::new(&access, inode.attr());
        let is_as_open = inode.attr().has_acl && (access.other & READ != 0 || access == *copy);
        Ok(Some(if is_as_open { permissions.only_denials() } else { permissions }))
    }

    pub fn version_header(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        if let Some(id) = &self.selected.id {
            http::set(&mut headers, "x-amz-copy-source-version-id", id);
        }
        headers
    }
}

/// Whether a copy takes its metadata, or its tags, from the source and not from the request.
fn takes_from_source(request: &HeaderMap, directive: &str) -> Result<bool> {
    match text_header(request, directive) {
        None | Some("COPY") => Ok(true),
        Some("REPLACE") => Ok(false),
        Some(_) => refuse!(InvalidArgument, "{directive} must be COPY or REPLACE."),
    }
}

fn record_of_copy(input: &dto::CopyObjectInput, request: &HeaderMap, source: &Record) -> Result<Record> {
    let mut record = Record::from_request(request)?;
    if takes_from_source(request, "x-amz-metadata-directive")? {
        let is_onto_itself = match &input.copy_source {
            dto::CopySource::Bucket { bucket, key, version_id: None } => {
                **bucket == input.bucket && **key == input.key
            }
            _ => false,
        };
        if is_onto_itself && !CHANGING_HEADERS.into_iter().any(|name| request.contains_key(name)) {
            refuse!(InvalidRequest, "A copy of an object to itself must replace its metadata.");
        }
        record.headers.clone_from(&source.headers);
    }

    // Without a directive, Amazon would ignore the request's tags.
    if takes_from_source(request, TAGGING_DIRECTIVE)? && record.tags.is_empty() {
        record.tags.clone_from(&source.tags);
    } else if text_header(request, TAGGING_DIRECTIVE) == Some("COPY") && record.tags != source.tags {
        refuse!(InvalidRequest, "A copy with new tags needs {TAGGING_DIRECTIVE}: REPLACE.");
    }
    Ok(record)
}

/// The data is read only if the request names a checksum that the source lacks.
async fn with_requested_checksum(content: Content, request: &HeaderMap, draft: &Draft) -> Result<Content> {
    let Some(algorithm) = text_header(request, "x-amz-checksum-algorithm") else { return Ok(content) };
    let name = payload::requested_checksum(algorithm)?;
    if content.checksum.as_ref().is_some_and(|(own, _)| *own == name) {
        return Ok(content);
    }

    let checksum = payload::compute_checksum(&name, draft).await?.map(|sum| (name, sum));
    Ok(Content { checksum, part_checksums: Vec::new(), ..content })
}

impl Store<'_> {
    pub async fn copy_source(&self, source: &dto::CopySource, request: &HeaderMap) -> Result<Source> {
        let dto::CopySource::Bucket { bucket, key, version_id } = source else {
            refuse!(NotImplemented, "Access points are not supported.")
        };
        if let Some(expected) = request.get("x-amz-source-expected-bucket-owner") {
            self.check_owner(bucket, &String::from_utf8_lossy(expected.as_bytes())).await?;
        }

        let (_, selected, file) = match self.open(bucket, key, version_id.as_deref()).await {
            Err(error) if error.has_code(&S3ErrorCode::MethodNotAllowed) => {
                refuse!(InvalidRequest, "The source of a copy cannot be a delete marker.")
            }
            opened => opened?,
        };
        if !selected.object.validators().is_wanted(request, "x-amz-copy-source-")? {
            refuse!(PreconditionFailed);
        }
        Ok(Source { selected, file })
    }

    pub async fn copy_object(
        &self,
        S3Request { input, headers, .. }: S3Request<dto::CopyObjectInput>,
        mut promise: Promise,
    ) -> Result<S3Response<dto::CopyObjectOutput>> {
        let source = self.copy_source(&input.copy_source, &headers).await?;
        let original = &source.selected.object;
        let record = record_of_copy(&input, &headers, &original.record)?;
        let bucket = self.bucket(&input.bucket).await?;
        let slot = self.slot(&bucket, &input.key)?;
        let mut options = self.write_options(&bucket, &headers).await?;
        let mut draft = slot.create_draft().await?;

        let mut early = slot.announce(&mut options, self.fs.now(), rand::random()).await?;
        early.extend(source.version_header());
        promise.give(early);

        source.append_to(&mut draft, 0..original.size(), options.is_encrypted).await?;
        let file = draft.file.inode().await?;
        if let Some(permissions) = source.restriction(&Access::load(&file).await?).await? {
            permissions.restrict(&file).await?;
        }

        let content = Content { upload: String::new(), ..original.content() };
        let content = with_requested_checksum(content, &headers, &draft).await?;
        let stored = self.commit(&bucket, &input.key, NewObject { draft, record, content }, &options).await?;

        let copy = &stored.object;
        let result = dto::CopyObjectResult {
            e_tag: Some(copy.etag()),
            last_modified: Some(copy.modified()),
            checksum_type: payload::checksum_fields(copy.checksum()).checksum_type,
            ..with_checksum!(copy.checksum(), CopyObjectResult, Default::default())
        };
        let output = dto::CopyObjectOutput { copy_object_result: Some(result), ..Default::default() };

        let mut headers = describe_stored(copy, stored.id.as_deref());
        headers.extend(source.version_header());
        headers.extend(self.expiration_header(&bucket, &input.key, copy).await);
        Ok(S3Response::with_headers(output, headers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;

    #[test]
    fn a_copy_keeps_its_metadata_unless_told_otherwise() {
        let verdicts = ["", "d: COPY", "d: REPLACE", "d: replace"]
            .map(|text| takes_from_source(&headers(text), "d").ok());
        assert_eq!(verdicts, [Some(true), Some(true), Some(false), None]);
    }
}
