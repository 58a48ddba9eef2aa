//! Reading objects: GET and HEAD, with ranges and conditions.
//!
//! A put gives the key to a new inode. A read takes its record and its data from one inode, so it never mixes
//! two objects. If that inode is removed before it is open, the key is looked up again: it was never missing.

use crate::files::{self, found};
use crate::http::{self, Parameters};
use crate::s3::acl::SEARCH;
use crate::s3::bucket::Bucket;
use crate::s3::errors::{Result, custom, refuse};
use crate::s3::record::{Content, PARTS_MAX, Record, STORED_HEADERS};
use crate::s3::slot::Attempts;
use crate::s3::versions::Selected;
use crate::s3::{Store, payload};
use dfs_client::{ErrorCode, File};
use hyper::header::{self, HeaderName};
use hyper::{HeaderMap, StatusCode};
use s3s::{S3ErrorCode, S3Request, S3Response, dto, s3_error};
use std::ops::Range;

/// The bytes that a request asks for.
#[derive(Debug, Default, PartialEq)]
pub struct Portion {
    /// None: the whole object.
    pub range: Option<Range<u64>>,
    /// How many parts the object has, if one of them was asked for.
    parts: usize,
}

impl Portion {
    pub fn select(record: &Record, size: u64, range: Option<dto::Range>, part_number: &str) -> Result<Self> {
        match (range, part_number) {
            (None, "") => Ok(Self::default()),
            (Some(range), "") => match range.check(size) {
                Ok(range) if !range.is_empty() => Ok(Self { range: Some(range), parts: 0 }),
                _ => {
                    let mut headers = HeaderMap::new();
                    http::set(&mut headers, header::CONTENT_RANGE, &format!("bytes */{size}"));
                    let mut error = s3_error!(InvalidRange, "The requested range is not satisfiable.");
                    error.set_headers(headers);
                    Err(error.into())
                }
            },
            (None, number) => Self::of_part(record, size, number),
            (Some(_), _) => refuse!(InvalidRequest, "A request cannot have both a range and a part number."),
        }
    }

    /// A user may have written the record, so its sizes are cut to the file's.
    fn of_part(record: &Record, size: u64, number: &str) -> Result<Self> {
        let sizes: Vec<u64> = record.content.iter().flat_map(Content::part_sizes).take(PARTS_MAX).collect();
        let end_of = |number: usize| sizes[..number].iter().copied().fold(0, u64::saturating_add).min(size);

        let range = match number.parse() {
            Ok(1) if sizes.is_empty() => 0..size,
            Ok(number @ 1..) if number <= sizes.len() => end_of(number - 1)..end_of(number),
            _ => {
                let message = "The object has no such part.";
                return Err(custom(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidPartNumber", message).into());
            }
        };
        Ok(Self { range: Some(range), parts: sizes.len() })
    }

    /// Clients compare the checksum with what they receive, so a range has none.
    fn checksum_headers(&self, content: Option<&Content>, part_number: &str) -> HeaderMap {
        let checksum = content.and_then(|content| content.checksum.as_ref());
        let mut headers = payload::confirmation(checksum);
        if self.range.is_none() {
            return headers;
        }

        let index = part_number.parse::<usize>().ok().and_then(|number| number.checked_sub(1));
        let of_part = content.zip(index).and_then(|(content, index)| content.part_checksums.get(index));
        match checksum.and_then(|(name, _)| name.parse::<HeaderName>().ok()).zip(of_part) {
            Some((name, sum)) => http::set(&mut headers, name, sum),
            None => headers.clear(),
        }
        headers
    }

    fn describe(&self, headers: &mut HeaderMap, size: u64) {
        let length = self.range.as_ref().map_or(size, |range| range.end - range.start);
        http::set(headers, header::ACCEPT_RANGES, "bytes");
        headers.insert(header::CONTENT_LENGTH, length.into());

        if let Some(range) = self.range.as_ref().filter(|range| !range.is_empty()) {
            http::set(headers, header::CONTENT_RANGE, &http::content_range(range, size));
        }
        if self.parts > 0 {
            headers.insert("x-amz-mp-parts-count", self.parts.into());
        }
    }
}

/// A stored header replaces the guessed type, and a parameter such as `response-content-type` replaces both.
pub fn add_metadata(headers: &mut HeaderMap, key: &str, record: &Record, query: &Parameters) {
    let guessed_type = mime_guess::from_path(key).first_raw().unwrap_or("binary/octet-stream");
    http::set(headers, header::CONTENT_TYPE, guessed_type);
    if !record.tags.is_empty() {
        headers.insert("x-amz-tagging-count", record.tags.len().into());
    }

    for (name, value) in &record.headers {
        if let Ok(name) = name.parse::<HeaderName>() {
            http::set(headers, name, value);
        }
    }

    for name in STORED_HEADERS {
        let value = query.text(&format!("response-{name}"));
        if !value.is_empty() {
            http::set(headers, name, value);
        }
    }
}

impl Store<'_> {
    /// A directory has no file.
    pub async fn open(
        &self,
        bucket: &str,
        key: &str,
        version: Option<&str>,
    ) -> Result<(Bucket, Selected, Option<File>)> {
        let mut attempts = Attempts::new();
        loop {
            let (bucket, selected) = self.select_to_read(bucket, key, version).await?;
            if self.is_anonymous {
                self.check_public(&bucket, &selected.object.inode).await?;
            }

            match selected.object.readable().read().await {
                Err(error) if error.code == ErrorCode::ErrorIsDir => return Ok((bucket, selected, None)),
                opened => match found(opened)? {
                    Some(file) => return Ok((bucket, selected, Some(file))),
                    None => attempts.pause().await?,
                },
            }
        }
    }

    /// Also finds an object that is granted to a caller who may not enter its bucket.
    pub async fn select_to_read(
        &self,
        name: &str,
        key: &str,
        version: Option<&str>,
    ) -> Result<(Bucket, Selected)> {
        let shared = || async {
            let Some((bucket, object)) = self.find_shared(name, key).await? else { return Result::Ok(None) };
            Ok(Selected::of_shared(&bucket, object, version).map(|selected| (bucket, selected)))
        };

        // The masters would audit a refusal, although the request succeeds.
        let dir = self.bucket_dir(name).await?;
        let is_shut_out = !dir.attr().has_acl && !dir.permits(SEARCH).await?;
        if is_shut_out && let Some(selected) = shared().await? {
            return Ok(selected);
        }

        match self.select_in(name, key, version).await {
            Err(error) if error.is_denial() && !is_shut_out => shared().await?.ok_or(error),
            selected => selected,
        }
    }

    /// An unsigned request learns that a key is missing only if it may list the bucket.
    async fn select_in(&self, name: &str, key: &str, version: Option<&str>) -> Result<(Bucket, Selected)> {
        let bucket = self.bucket(name).await?;
        let selected = self.select(&bucket, key, version).await;

        let is_missing = selected.as_ref().is_err_and(|error| {
            error.has_code(&S3ErrorCode::NoSuchKey) || error.has_code(&S3ErrorCode::NoSuchVersion)
        });
        if self.is_anonymous && is_missing && !self.is_listable_by_all(&bucket).await? {
            refuse!(AccessDenied, "The request is not signed.");
        }
        Ok((bucket, selected?))
    }

    /// The headers and the body of a GET or a HEAD.
    async fn fetch(
        &self,
        (bucket, key): (&str, &str),
        uri: &hyper::Uri,
        request: &HeaderMap,
        range: Option<dto::Range>,
    ) -> Result<(HeaderMap, Option<s3s::Body>)> {
        let query = Parameters::of_query(uri);
        let version = Some(query.text("versionId")).filter(|id| !id.is_empty());
        let (bucket, selected, file) = self.open(bucket, key, version).await?;
        let object = &selected.object;
        let size = object.size();

        let validators = object.validators();
        let mut headers = validators.to_headers();
        if !validators.is_wanted(request, "")? {
            let mut error = s3_error!(NotModified);
            error.set_headers(headers);
            return Err(error.into());
        }

        // A client that resumes the download of other content gets the whole object.
        let is_current = request
            .get(header::IF_RANGE)
            .is_none_or(|validator| headers.values().any(|own| own == validator));
        let range = range.filter(|_| is_current);
        let portion = Portion::select(&object.record, size, range, query.text("partNumber"))?;
        portion.describe(&mut headers, size);

        if request.contains_key("x-amz-checksum-mode") {
            headers
                .extend(portion.checksum_headers(object.record.content.as_ref(), query.text("partNumber")));
        }

        headers.extend(super::describe_stored(object, selected.id.as_deref()));
        if version.is_none() {
            headers.extend(self.expiration_header(&bucket, key, object).await);
        }
        if bucket.has_object_lock() {
            headers.extend(self.slot(&bucket, key)?.lock_headers(&selected).await?);
        }
        add_metadata(&mut headers, key, &object.record, &query);

        let body = file.map(|file| files::download(file, portion.range.unwrap_or(0..size)));
        Ok((headers, body))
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
        let (headers, _) = self.fetch((&input.bucket, &input.key), &uri, &headers, input.range).await?;
        Ok(S3Response::with_headers(dto::HeadObjectOutput::default(), headers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;
    use crate::s3::errors::outcome;

    fn select(runs: &[(u64, u16)], range: &str, part: &str) -> Result<Portion> {
        let content = Some(Content { parts: runs.into(), ..Content::default() });
        Portion::select(&Record { content, ..Record::default() }, 10, dto::Range::parse(range).ok(), part)
    }

    #[test]
    fn a_part_is_found_from_the_runs_of_sizes() {
        let runs = [(4, 2), (2, 1)];
        for (number, range) in [("1", 0..4), ("2", 4..8), ("3", 8..10)] {
            assert_eq!(select(&runs, "", number).unwrap(), Portion { range: Some(range), parts: 3 });
        }
        for number in ["0", "4", "x"] {
            assert_eq!(outcome(select(&runs, "", number)), "InvalidPartNumber");
        }
        assert_eq!(select(&[], "", "1").unwrap().range, Some(0..10));
        assert_eq!(select(&[(u64::MAX, 3)], "", "3").unwrap().range, Some(10..10));
    }

    #[test]
    fn a_range_must_begin_within_the_object() {
        let mut sent = HeaderMap::new();
        select(&[], "bytes=8-99", "").unwrap().describe(&mut sent, 10);
        assert_eq!(sent, headers("accept-ranges: bytes\ncontent-length: 2\ncontent-range: bytes 8-9/10"));

        assert_eq!(outcome(select(&[], "bytes=10-", "")), "InvalidRange");
        assert_eq!(outcome(select(&[], "bytes=0-", "1")), "InvalidRequest");
    }

    #[test]
    fn the_type_comes_from_the_query_the_record_or_the_key() {
        for (stored, query, expected) in [
            ("", "response-set-cookie=a", "image/png"),
            ("content-type: a/b", "", "a/b"),
            ("content-type: a/b", "response-content-type=c/d", "c/d"),
        ] {
            let record = Record::from_request(&headers(stored)).unwrap();
            let mut sent = HeaderMap::new();
            add_metadata(&mut sent, "k.png", &record, &Parameters::parse(query));
            assert_eq!(sent, headers(format!("content-type: {expected}")));
        }
    }
}
