//! The three calls that list keys. They share one walk, and differ in how a client asks for the next page:
//!
//! | call | continues after |
//! |---|---|
//! | `ListObjects` | `marker`, a key |
//! | `ListObjectsV2` | `continuation-token`, which is opaque to clients and here a key in Base64 |
//! | `ListObjectVersions` | `key-marker` and `version-id-marker`, so a page can end within a key |

use super::Store;
use super::errors::{Result, refuse};
use super::key_walk::{Page, Selection};
use super::object::{Object, version_number};
use crate::files::found;
use crate::http;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use dfs_client::Inode;
use s3s::dto;

const PAGE_MAX: i32 = 1000;

pub fn page_size(requested: Option<i32>) -> Result<usize> {
    let Ok(limit) = requested.unwrap_or(PAGE_MAX).min(PAGE_MAX).try_into() else {
        refuse!(InvalidArgument, "A page's size cannot be negative.")
    };
    Ok(limit)
}

pub fn encode_token(key: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(key)
}

pub fn decode_token(token: &str) -> Option<String> {
    String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(token).ok()?).ok()
}

/// How keys appear in a response. XML cannot hold every character, so clients may ask for percent-encoding.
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

    /// The SDKs do not decode the prefix of `ListObjects`, so it is encoded only if XML requires that.
    fn prefix_of_version_1(self, prefix: &str) -> Option<String> {
        let breaks_xml = prefix.contains(|c: char| c.is_control() && !c.is_ascii_whitespace());
        if breaks_xml { self.key(prefix) } else { Some(prefix.to_owned()) }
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
        let prefix = input.prefix.as_deref().unwrap_or_default();
        let delimiter = input.delimiter.as_deref().unwrap_or_default();
        let after = input.marker.as_deref().unwrap_or_default();
        let encoding = Encoding::of(input.encoding_type.as_ref())?;
        let limit = page_size(input.max_keys)?;

        let page = self.list_page(&input.bucket, &Selection { prefix, delimiter, after, limit }).await?;
        let (contents, common_prefixes) = encoding.split(&page, Some(&self.owner()));

        Ok(dto::ListObjectsOutput {
            contents,
            common_prefixes,
            prefix: encoding.prefix_of_version_1(prefix),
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
        let prefix = input.prefix.as_deref().unwrap_or_default();
        let delimiter = input.delimiter.as_deref().unwrap_or_default();
        let start = input.start_after.as_deref().unwrap_or_default();
        let token = input.continuation_token.as_deref().unwrap_or_default();

        let Some(resumed) = decode_token(token) else {
            refuse!(InvalidArgument, "The continuation token is invalid.");
        };

        let encoding = Encoding::of(input.encoding_type.as_ref())?;
        let after = if token.is_empty() { start } else { &resumed };
        let limit = page_size(input.max_keys)?;

        let page = self.list_page(&input.bucket, &Selection { prefix, delimiter, after, limit }).await?;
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
            next_continuation_token: page.next.map(|key| encode_token(&key)),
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
        let prefix = input.prefix.as_deref().unwrap_or_default();
        let delimiter = input.delimiter.as_deref().unwrap_or_default();
        let after = input.key_marker.as_deref().unwrap_or_default();
        let after_id = input.version_id_marker.as_deref().unwrap_or_default();
        let encoding = Encoding::of(input.encoding_type.as_ref())?;
        let limit = page_size(input.max_keys)?;

        let mut page = self.list_page(&input.bucket, &Selection { prefix, delimiter, after, limit }).await?;

        let resumes_within_key = !after_id.is_empty() && after.starts_with(prefix);
        if resumes_within_key && let Some(object) = self.find(&input.bucket, after).await? {
            page.entries.insert(0, (after.to_owned(), Some(object)));
        }

        let mut rows = expand_versions(&page, after, after_id, limit).await?;
        let is_truncated = limit > 0 && (rows.len() > limit || page.next.is_some());
        rows.truncate(limit);

        let last = rows.last().filter(|_| is_truncated);
        let mut output = dto::ListObjectVersionsOutput {
            is_truncated: Some(is_truncated),
            next_key_marker: last.map(|row| row.key).or(page.next.as_ref()).and_then(|key| encoding.key(key)),
            next_version_id_marker: last.and_then(|row| Some(row.version.as_ref()?.id.clone())),
            prefix: encoding.key(prefix),
            delimiter: encoding.unless_empty(delimiter),
            key_marker: encoding.key(after),
            version_id_marker: Some(after_id.to_owned()),
            max_keys: input.max_keys.or(Some(PAGE_MAX)),
            name: Some(input.bucket),
            encoding_type: input.encoding_type,
            ..Default::default()
        };

        for Row { key, version } in rows {
            let Some(Version { id, inode, is_latest }) = version else {
                output
                    .common_prefixes
                    .get_or_insert_default()
                    .push(dto::CommonPrefix { prefix: encoding.key(key) });
                continue;
            };

            let version = Object::load(inode).await?.map(|object| dto::ObjectVersion {
                key: encoding.key(key),
                version_id: Some(id),
                is_latest: Some(is_latest),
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

/// An entry of `ListObjectVersions`.
struct Row<'p> {
    key: &'p String,
    /// None: the key is a common prefix.
    version: Option<Version>,
}

struct Version {
    id: String,
    inode: Inode,
    is_latest: bool,
}

/// The rows that follow the two markers. It stops once there are more than `limit`.
async fn expand_versions<'p>(
    page: &'p Page,
    after: &str,
    after_id: &str,
    limit: usize,
) -> Result<Vec<Row<'p>>> {
    let mut rows = Vec::new();
    for (key, object) in &page.entries {
        if rows.len() > limit {
            break;
        }
        let Some(object) = object else {
            rows.push(Row { key, version: None });
            continue;
        };

        let versions = found(object.versions().await)?.unwrap_or_default();
        for (position, (id, inode)) in versions.into_iter().enumerate() {
            let was_listed = key == after && version_number(&id) >= version_number(after_id);
            if !was_listed {
                rows.push(Row { key, version: Some(Version { id, inode, is_latest: position == 0 }) });
            }
        }
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_has_at_most_a_thousand_keys() {
        let sizes = [None, Some(0), Some(1001), Some(-1)].map(|requested| page_size(requested).ok());
        assert_eq!(sizes, [Some(1000), Some(0), Some(1000), None]);
    }

    #[test]
    fn a_token_holds_a_key() {
        assert_eq!(decode_token(&encode_token("é/?\u{1}")).unwrap(), "é/?\u{1}");
        assert_eq!(decode_token("a b"), None);
        assert_eq!(decode_token("_w"), None);
    }

    #[test]
    fn keys_are_encoded_only_on_request() {
        let encoding = |name| Encoding::of(Some(&dto::EncodingType::from_static(name)));
        assert!(encoding("base64").is_err());
        assert_eq!(Encoding::of(None).unwrap().key("a b").unwrap(), "a b");

        let url = encoding("url").unwrap();
        assert_eq!(url.key("a b/+").unwrap(), "a%20b/%2B");
        assert_eq!(url.prefix_of_version_1("a b").unwrap(), "a b");
        assert_eq!(url.prefix_of_version_1("a\u{1}").unwrap(), "a%01");
    }
}
