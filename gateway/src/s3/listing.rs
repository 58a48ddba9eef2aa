//! The two calls that list keys. They share one walk, and differ in how a client asks for the next page:
//!
//! | call | continues after |
//! |---|---|
//! | `ListObjects` | `marker`, a key |
//! | `ListObjectsV2` | `continuation-token`, which is opaque to clients and here a key in Base64 |

use super::Store;
use super::acl::Users;
use super::errors::{Result, refuse};
use super::key_walk::{Page, Selection};
use crate::http::{self, xml_text};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use s3s::dto;

pub const PAGE_MAX: i32 = 1000;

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
        Some(if self.is_url { http::encode(key) } else { xml_text::legal(key) })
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
        users: Option<&Users>,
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
                    owner: users.map(|users| users.owner(object.inode.attr().uid)),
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

        let mut page = self.list_page(&input.bucket, &Selection { prefix, delimiter, after, limit }).await?;
        if !encoding.is_url {
            end_at_expressible_key(&mut page);
        }
        let (contents, common_prefixes) = encoding.split(&page, Some(&self.owners_of(&page).await?));

        Ok(dto::ListObjectsOutput {
            contents,
            common_prefixes,
            prefix: encoding.prefix_of_version_1(prefix),
            delimiter: encoding.unless_empty(delimiter),
            marker: encoding.key(after),
            is_truncated: Some(page.next.is_some()),
            next_marker: page.next.and_then(|key| encoding.key(&key)),
            max_keys: input.max_keys.or(Some(PAGE_MAX)),
            name: Some(xml_text::legal(&input.bucket)),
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
        let users = if input.fetch_owner == Some(true) { Some(self.owners_of(&page).await?) } else { None };
        let (contents, common_prefixes) = encoding.split(&page, users.as_ref());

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
            name: Some(xml_text::legal(&input.bucket)),
            encoding_type: input.encoding_type,
            ..Default::default()
        })
    }

    async fn owners_of(&self, page: &Page) -> Result<Users> {
        let objects = page.entries.iter().filter_map(|(_, object)| object.as_ref());
        let uids: Vec<_> = objects.map(|object| object.inode.attr().uid).collect();
        self.users_for(uids.into_iter()).await
    }
}

/// A client sends the last key back as its marker, and one that XML cannot express arrives changed.
fn end_at_expressible_key(page: &mut Page) {
    let is_expressible = |key: &str| !key.contains(xml_text::is_illegal);
    if page.next.as_deref().is_some_and(|next| !is_expressible(next))
        && let Some(last) = page.entries.iter().rposition(|(key, _)| is_expressible(key))
    {
        page.entries.truncate(last + 1);
        page.next = Some(page.entries[last].0.clone());
    }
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

    #[test]
    fn a_marker_survives_the_response() {
        let entries = ["a", "b\u{1}"].map(|key| (key.to_owned(), None)).into();
        let mut page = Page { entries, next: Some("b\u{1}".into()) };
        end_at_expressible_key(&mut page);
        assert_eq!((page.entries.len(), page.next.as_deref()), (1, Some("a")));
    }
}
