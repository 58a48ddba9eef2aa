//! Reading objects: GET and HEAD with ranges and conditions, and tags.

use super::errors::{Result, custom, refuse};
use super::record::{Object, STORED_HEADERS};
use super::{Store, key, payload};
use crate::files::{self, found};
use crate::http::{self, Parameters, text_header};
use dfs_client::{ErrorCode, File};
use hyper::header::{self, HeaderName};
use hyper::{HeaderMap, StatusCode};
use s3s::dto::{self, Timestamp, TimestampFormat};
use s3s::{S3Request, S3Response, s3_error};
use std::ops::Range;

/// How often a lookup is repeated because the object was replaced meanwhile.
const ATTEMPTS: usize = 8;

/// Whether an If-Match or If-None-Match header names the object.
pub fn matches(list: &str, object: &Object) -> bool {
    list.split(',')
        .map(|tag| tag.trim().trim_start_matches("W/").trim_matches('"'))
        .any(|tag| tag == "*" || tag == object.etag().value())
}

/// Evaluates the conditions in the order of RFC 9110, 13.2.2. False: not modified. `prefix`: of the headers'
/// names.
pub fn is_wanted(object: &Object, headers: &HeaderMap, prefix: &str) -> Result<bool> {
    let tag = |name| text_header(headers, format!("{prefix}{name}")).map(|list| matches(list, object));
    let is_older = |name| {
        Some(
            object.modified()
                <= Timestamp::parse(
                    TimestampFormat::HttpDate,
                    text_header(headers, format!("{prefix}{name}"))?,
                )
                .ok()?,
        )
    };

    if tag("if-match").or(is_older("if-unmodified-since")) == Some(false) {
        refuse!(PreconditionFailed);
    }
    Ok(tag("if-none-match").or(is_older("if-modified-since")) != Some(true))
}

fn validators(object: &Object) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let mut date = Vec::new();
    headers.extend(object.etag().to_http_header().map(|etag| (header::ETAG, etag)));
    if object.modified().format(TimestampFormat::HttpDate, &mut date).is_ok() {
        http::set(&mut headers, header::LAST_MODIFIED, &String::from_utf8_lossy(&date));
    }
    headers
}

/// The range of a part, and the number of parts.
fn part(object: &Object, number: &str) -> Result<(Range<u64>, usize)> {
    let runs = object.record.content.iter().flat_map(|content| &content.parts);
    let sizes: Vec<u64> =
        runs.flat_map(|(size, count)| std::iter::repeat_n(*size, usize::from(*count))).take(10_000).collect();
    let end_of = |number: usize| {
        sizes[..number].iter().fold(0, |sum: u64, size| sum.saturating_add(*size)).min(object.size())
    };

    match number.parse() {
        Ok(1) if sizes.is_empty() => Ok((0..object.size(), 0)),
        Ok(number @ 1..) if number <= sizes.len() => Ok((end_of(number - 1)..end_of(number), sizes.len())),
        _ => Err(custom(
            StatusCode::RANGE_NOT_SATISFIABLE,
            "InvalidPartNumber",
            "The object has no such part.",
        )),
    }
}

impl Store<'_> {
    pub async fn find(&self, bucket: &str, key: &str) -> Result<Option<Object>> {
        self.bucket(bucket).await?;
        let Ok(path) = key::path(bucket, key) else { return Ok(None) };
        for _ in 0..ATTEMPTS {
            let inode =
                found(self.fs.inode(&path).await)?.filter(|inode| key.ends_with('/') || inode.is_file());
            let Some(inode) = inode else { return Ok(None) };
            match Object::of(inode).await? {
                None if !key.ends_with('/') => {}
                object => return Ok(object),
            }
        }
        refuse!(SlowDown, "The object is being replaced too often.")
    }

    pub async fn object(&self, bucket: &str, key: &str, version: Option<&str>) -> Result<Object> {
        let Some(live) = self.find(bucket, key).await? else {
            refuse!(NoSuchKey, "The specified key does not exist.")
        };
        let Some(version) = version else { return Ok(live) };
        let Some((_, inode)) = live.versions().await?.into_iter().find(|(id, _)| id == version) else {
            refuse!(NoSuchVersion)
        };
        Ok(Object::of(inode).await?.ok_or_else(|| s3_error!(NoSuchVersion))?)
    }

    /// A directory has no file.
    pub async fn open(
        &self,
        bucket: &str,
        key: &str,
        version: Option<&str>,
    ) -> Result<(Object, Option<File>)> {
        for _ in 0..ATTEMPTS {
            let object = self.object(bucket, key, version).await?;
            match object.inode.read().await {
                Err(error) if error.code == ErrorCode::ErrorIsDir => return Ok((object, None)),
                opened => {
                    if let Some(file) = found(opened)? {
                        return Ok((object, Some(file)));
                    }
                }
            }
        }
        refuse!(SlowDown, "The object is being replaced too often.")
    }

    /// The headers and the body of a GET or a HEAD.
    async fn fetch(
        &self,
        (bucket, key): (&str, &str),
        uri: &hyper::Uri,
        request: &HeaderMap,
        range: Option<dto::Range>,
    ) -> Result<(HeaderMap, Option<s3s::Body>)> {
        let query = Parameters::parse(uri.query().unwrap_or_default());
        let version = Some(query.text("versionId")).filter(|id| !id.is_empty());
        let (object, file) = self.open(bucket, key, version).await?;
        let mut headers = validators(&object);
        let size = object.size();
        if !is_wanted(&object, request, "")? {
            let mut error = s3_error!(NotModified);
            error.set_headers(headers);
            return Err(error.into());
        }

        let is_current = request
            .get(header::IF_RANGE)
            .is_none_or(|validator| headers.values().any(|own| own == validator));
        let (range, parts) = match (range.filter(|_| is_current), query.text("partNumber")) {
            (None, "") => (None, 0),
            (Some(range), "") => (
                Some(
                    range
                        .check(size)
                        .ok()
                        .filter(|range| !range.is_empty())
                        .ok_or_else(|| s3_error!(InvalidRange))?,
                ),
                0,
            ),
            (None, number) => part(&object, number).map(|(range, parts)| (Some(range), parts))?,
            (Some(_), _) => refuse!(InvalidRequest, "A request cannot have both a range and a part number."),
        };

        if range.is_none() && request.contains_key("x-amz-checksum-mode") {
            headers.extend(payload::confirmation(object.record.content.as_ref()));
        }

        let version = if version.is_some() {
            version.map(str::to_owned)
        } else {
            found(object.version_id().await)?.flatten()
        };

        let content_range = range
            .as_ref()
            .filter(|range| !range.is_empty())
            .map(|range| format!("bytes {}-{}/{size}", range.start, range.end - 1));
        let range = range.unwrap_or(0..size);
        let count = |count: usize| (count > 0).then(|| count.to_string());

        let own = [
            ("accept-ranges", Some("bytes".to_owned())),
            ("content-length", Some((range.end - range.start).to_string())),
            ("content-range", content_range),
            (
                "content-type",
                Some(mime_guess::from_path(key).first_raw().unwrap_or("binary/octet-stream").to_owned()),
            ),
            ("x-amz-version-id", version),
            ("x-amz-mp-parts-count", count(parts)),
            ("x-amz-tagging-count", count(object.record.tags.len())),
        ];

        let own = own.iter().filter_map(|(name, value)| Some((*name, value.as_deref()?)));
        let stored = object.record.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let overrides = STORED_HEADERS
            .map(|name| (name, query.text(&format!("response-{name}"))))
            .into_iter()
            .filter(|(_, value)| !value.is_empty());
        for (name, value) in own.chain(stored).chain(overrides) {
            if let Ok(name) = name.parse::<HeaderName>() {
                http::set(&mut headers, name, value);
            }
        }
        Ok((headers, file.map(|file| files::download(file, range))))
    }

    pub async fn get_object(
        &self,
        S3Request { input, uri, headers, .. }: S3Request<dto::GetObjectInput>,
    ) -> Result<S3Response<dto::GetObjectOutput>> {
        let (headers, body) = self.fetch((&input.bucket, &input.key), &uri, &headers, input.range).await?;
        Ok(S3Response::with_headers(
            dto::GetObjectOutput { body: body.map(Into::into), ..Default::default() },
            headers,
        ))
    }

    pub async fn head_object(
        &self,
        S3Request { input, uri, headers, .. }: S3Request<dto::HeadObjectInput>,
    ) -> Result<S3Response<dto::HeadObjectOutput>> {
        Ok(S3Response::with_headers(
            dto::HeadObjectOutput::default(),
            self.fetch((&input.bucket, &input.key), &uri, &headers, input.range).await?.0,
        ))
    }

    pub async fn get_object_tagging(
        &self,
        input: dto::GetObjectTaggingInput,
    ) -> Result<dto::GetObjectTaggingOutput> {
        let tags = self.open(&input.bucket, &input.key, input.version_id.as_deref()).await?.0.record.tags;
        Ok(dto::GetObjectTaggingOutput {
            tag_set: tags
                .into_iter()
                .map(|(key, value)| dto::Tag { key: Some(key), value: Some(value) })
                .collect(),
            version_id: input.version_id,
        })
    }
}
