//! The three calls that list keys.

use super::Store;
use super::errors::{Result, refuse};
use super::key_walk::{Page, Selection};
use super::record::Object;
use crate::files::found;
use crate::http;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use s3s::dto;

const PAGE_MAX: i32 = 1000;

pub fn limit(requested: Option<i32>) -> Result<usize> {
    let Ok(limit) = requested.unwrap_or(PAGE_MAX).min(PAGE_MAX).try_into() else {
        refuse!(InvalidArgument, "A page's size cannot be negative.")
    };
    Ok(limit)
}

pub fn text(value: Option<&String>) -> &str {
    value.map_or("", String::as_str)
}

/// How keys appear in a response.
#[derive(Clone, Copy)]
pub struct Encoding {
    is_url: bool,
}

impl Encoding {
    pub fn of(requested: Option<&dto::EncodingType>) -> Result<Self> {
        if requested.is_some_and(|encoding| encoding.as_str() != "url") {
            refuse!(InvalidArgument, "The only encoding type is url.");
        }
        Ok(Self { is_url: requested.is_some() })
    }

    pub fn key(self, key: &str) -> Option<String> {
        Some(if self.is_url { http::encode(key) } else { key.to_owned() })
    }

    pub fn unless_empty(self, key: &str) -> Option<String> {
        self.key(key).filter(|key| !key.is_empty())
    }

    fn split(
        self,
        page: &Page,
        owner: Option<&dto::Owner>,
    ) -> (Option<Vec<dto::Object>>, Option<Vec<dto::CommonPrefix>>) {
        let mut objects = Vec::new();
        let mut prefixes = Vec::new();
        for (key, object) in &page.entries {
            match object {
                None => prefixes.push(dto::CommonPrefix { prefix: self.key(key) }),
                Some(object) => objects.push(dto::Object {
                    key: self.key(key),
                    e_tag: Some(object.etag()),
                    last_modified: Some(object.modified()),
                    size: object.size().try_into().ok(),
                    owner: owner.cloned(),
                    storage_class: Some(dto::ObjectStorageClass::from_static("STANDARD")),
                    ..Default::default()
                }),
            }
        }

        (Some(objects), Some(prefixes))
    }
}

impl Store<'_> {
    pub async fn list_objects(&self, input: dto::ListObjectsInput) -> Result<dto::ListObjectsOutput> {
        let [prefix, delimiter, after] =
            [&input.prefix, &input.delimiter, &input.marker].map(|value| text(value.as_ref()));
        let encoding = Encoding::of(input.encoding_type.as_ref())?;
        let page = self
            .page(&input.bucket, &Selection { prefix, delimiter, after, limit: limit(input.max_keys)? })
            .await?;
        let (contents, common_prefixes) = encoding.split(&page, Some(&self.owner()));

        Ok(dto::ListObjectsOutput {
            contents,
            common_prefixes,
            // The SDKs do not decode it in this version.
            prefix: if prefix.contains(|c: char| c.is_control() && !c.is_ascii_whitespace()) {
                encoding.key(prefix)
            } else {
                Some(prefix.to_owned())
            },
            delimiter: encoding.unless_empty(delimiter),
            marker: encoding.key(after),
            is_truncated: Some(page.next.is_some()),
            next_marker: page.next.and_then(|key| encoding.key(&key)),
            max_keys: input.max_keys.or(Some(PAGE_MAX)),
            name: Some(input.bucket),
            encoding_type: input.encoding_type,
            ..Default::default()
        })
    }

    pub async fn list_objects_v2(&self, input: dto::ListObjectsV2Input) -> Result<dto::ListObjectsV2Output> {
        let [prefix, delimiter, start, token] =
            [&input.prefix, &input.delimiter, &input.start_after, &input.continuation_token]
                .map(|value| text(value.as_ref()));
        let Some(resumed) =
            BASE64_URL_SAFE_NO_PAD.decode(token).ok().and_then(|key| String::from_utf8(key).ok())
        else {
            refuse!(InvalidArgument, "The continuation token is invalid.");
        };

        let encoding = Encoding::of(input.encoding_type.as_ref())?;
        let after = if token.is_empty() { start } else { &resumed };
        let page = self
            .page(&input.bucket, &Selection { prefix, delimiter, after, limit: limit(input.max_keys)? })
            .await?;
        let (contents, common_prefixes) =
            encoding.split(&page, Some(&self.owner()).filter(|_| input.fetch_owner == Some(true)));

        Ok(dto::ListObjectsV2Output {
            contents,
            common_prefixes,
            key_count: page.entries.len().try_into().ok(),
            prefix: encoding.key(prefix),
            delimiter: encoding.unless_empty(delimiter),
            start_after: encoding.unless_empty(start),
            is_truncated: Some(page.next.is_some()),
            next_continuation_token: page.next.map(|key| BASE64_URL_SAFE_NO_PAD.encode(key)),
            continuation_token: input.continuation_token,
            max_keys: input.max_keys.or(Some(PAGE_MAX)),
            name: Some(input.bucket),
            encoding_type: input.encoding_type,
            ..Default::default()
        })
    }

    pub async fn list_object_versions(
        &self,
        input: dto::ListObjectVersionsInput,
    ) -> Result<dto::ListObjectVersionsOutput> {
        let [prefix, delimiter, after, after_id] =
            [&input.prefix, &input.delimiter, &input.key_marker, &input.version_id_marker]
                .map(|value| text(value.as_ref()));
        let encoding = Encoding::of(input.encoding_type.as_ref())?;
        let limit = limit(input.max_keys)?;

        let mut page = self.page(&input.bucket, &Selection { prefix, delimiter, after, limit }).await?;
        if !after_id.is_empty()
            && after.starts_with(prefix)
            && let Some(object) = self.find(&input.bucket, after).await?
        {
            page.entries.insert(0, (after.to_owned(), Some(object)));
        }

        // Each row is a key, and unless it is a common prefix, a version's position, id and inode.
        let mut rows = Vec::new();
        for (key, object) in &page.entries {
            match object {
                _ if rows.len() > limit => break,
                None => rows.push((key, None)),
                Some(object) => {
                    let number = |id: &str| {
                        id.split_once('-').and_then(|(number, _)| number.parse().ok()).unwrap_or(u64::MAX)
                    };
                    let is_older = |id: &str| number(id) < number(after_id);
                    let versions =
                        found(object.versions().await)?.unwrap_or_default().into_iter().enumerate();

                    rows.extend(
                        versions
                            .filter(|(_, (id, _))| key != after || is_older(id))
                            .map(|version| (key, Some(version))),
                    );
                }
            }
        }

        let is_truncated = limit > 0 && (rows.len() > limit || page.next.is_some());
        rows.truncate(limit);
        let last = rows.last().filter(|_| is_truncated);
        let mut output = dto::ListObjectVersionsOutput {
            is_truncated: Some(is_truncated),
            next_key_marker: last
                .map(|(key, _)| *key)
                .or(page.next.as_ref())
                .and_then(|key| encoding.key(key)),
            next_version_id_marker: last.and_then(|(_, version)| Some(version.as_ref()?.1.0.clone())),
            prefix: encoding.key(prefix),
            delimiter: encoding.unless_empty(delimiter),
            key_marker: encoding.key(after),
            version_id_marker: Some(after_id.to_owned()),
            max_keys: input.max_keys.or(Some(PAGE_MAX)),
            name: Some(input.bucket),
            encoding_type: input.encoding_type,
            ..Default::default()
        };

        for (key, version) in rows {
            let Some((position, (id, inode))) = version else {
                output
                    .common_prefixes
                    .get_or_insert_default()
                    .push(dto::CommonPrefix { prefix: encoding.key(key) });
                continue;
            };

            let version = Object::of(inode).await?.map(|object| dto::ObjectVersion {
                key: encoding.key(key),
                version_id: Some(id),
                is_latest: Some(position == 0),
                e_tag: Some(object.etag()),
                last_modified: Some(object.modified()),
                size: object.size().try_into().ok(),
                owner: Some(self.owner()),
                storage_class: Some(dto::ObjectVersionStorageClass::from_static("STANDARD")),
                ..Default::default()
            });
            output.versions.get_or_insert_default().extend(version);
        }

        Ok(output)
    }
}
