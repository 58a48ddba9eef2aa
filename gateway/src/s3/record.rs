//! The object record: what S3 stores beside a file's data, as JSON in an extended attribute
//! (docs/FORMATS.md).
//!
//! A mount changes a file without knowing of its record. Whatever describes the data is therefore stored with
//! the file's size and modification time, and is ignored once they differ. Headers and tags stay.
//!
//! Every key is optional. `place` is the first 16 digits of the MD5 of `/BUCKET/KEY`; `version` holds only
//! there, or if the archive has that version. A key of `version_ids` (level 8) is the version's id, or
//! `0-BIRTH-SIZE-MTIME` for content without one. After a backdated edit the masters rename the key `content`
//! to `expired`.

use super::acl::Permissions;
use super::errors::{Result, refuse};
use crate::attributes::Attributes;
use crate::files::Draft;
use crate::http::Parameters;
use dfs_client::v1::{Kind, Timestamp};
use dfs_client::{Attr, FsResult, Inode};
use hyper::HeaderMap;
use hyper::header::HeaderName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The number is the format's version.
const XATTR: &[u8] = dfs_proto::tree::S3_XATTR;
const USER_PREFIX: &str = "x-amz-meta-";
pub const STORED_HEADERS: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];
const HEADER_BYTES_MAX: usize = 8 << 10;
/// Of a multipart upload.
pub const PARTS_MAX: usize = 10_000;
const TAGS_MAX: usize = 10;
/// An MD5 in hexadecimal, with room for a count of parts.
const ETAG_BYTES_MAX: usize = 40;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<Content>,
    /// A directory that exists only for the keys below it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub implicit: bool,
    /// The key of a multipart upload, on its directory.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// Of a multipart upload: the headers that take effect when it is completed.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    /// Of a multipart upload: the inode of the directory in whose quotas its parts count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub charged: Option<u64>,
    /// S3 has set the file's ACL, which therefore ends with the object.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub granted: bool,
    /// The versions of `dfs set --versions` that S3 shows under another id, or as deleted if that is empty.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub version_ids: BTreeMap<String, String>,
}

/// What holds only until the file is changed by other means.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Content {
    pub state: (u64, i64, i64),
    pub etag: String,
    /// The header's name and value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checksum: Option<(String, String)>,
    /// Runs of parts with the same size, as that size and their count.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<(u64, u16)>,
    /// The id of the multipart upload that made it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub upload: String,
    /// Of a copied part.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<Permissions>,
    /// The values of the parts' checksums.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub part_checksums: Vec<String>,
    /// The label of the version that it is.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// Stands for the bucket and the key that it was stored under. A rename takes the record elsewhere.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub place: String,
    /// It was written with server-side encryption.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
    /// Of the twin of a file without a label: the [`origin`] of that file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<(u64, i64, i64)>,
}

/// The inode number and the birth time, which no edit changes and no copy keeps.
pub fn origin(attr: &Attr) -> (u64, i64, i64) {
    let born = attr.btime.unwrap_or_default();
    (attr.ino, born.seconds, born.nanos.into())
}

/// The size and the modification time.
pub fn state(attr: &Attr) -> (u64, i64, i64) {
    let modified = attr.mtime.unwrap_or_default();
    (attr.size, modified.seconds, modified.nanos.into())
}

impl Content {
    /// The sizes of its parts. Empty if it was not uploaded in parts.
    pub fn part_sizes(&self) -> impl Iterator<Item = u64> {
        self.parts.iter().flat_map(|(size, count)| std::iter::repeat_n(*size, usize::from(*count)))
    }

    /// Its ETag and checksum become headers of responses, so they are checked too.
    fn is_valid_for(&self, attr: &Attr) -> bool {
        let is_current = attr.kind() == Kind::Dir || self.state == state(attr);
        let is_etag = self.etag.len() <= ETAG_BYTES_MAX
            && self.etag.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        let is_checksum = self.checksum.as_ref().is_none_or(|(name, _)| name.starts_with("x-amz-checksum-"));
        is_current && is_etag && is_checksum
    }
}

pub fn is_stored(header: &str) -> bool {
    header.starts_with(USER_PREFIX) || STORED_HEADERS.contains(&header)
}

/// All values of a header as one. `aws-chunked` describes the upload and not the object, so it is left out.
fn stored_value(headers: &HeaderMap, name: &str) -> String {
    let values = headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    let value = values.collect::<Vec<_>>().join(",");

    if name == "content-encoding" && value.contains("aws-chunked") {
        let codings = value.split(',').map(str::trim).filter(|coding| *coding != "aws-chunked");
        return codings.collect::<Vec<_>>().join(", ");
    }
    value
}

impl Record {
    pub fn from_request(headers: &HeaderMap) -> Result<Self> {
        let mut record = Self::default();
        for name in headers.keys().map(HeaderName::as_str).filter(|name| is_stored(name)) {
            let value = stored_value(headers, name);
            if !value.is_empty() || name.starts_with(USER_PREFIX) {
                record.headers.insert(name.to_owned(), value);
            }
        }

        let header_bytes: usize = record.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        if header_bytes > HEADER_BYTES_MAX {
            refuse!(MetadataTooLarge, "An object's metadata may have at most 8 KiB.");
        }

        let tags = Parameters::parse(&stored_value(headers, "x-amz-tagging")).0;
        record.set_tags(
            tags.into_iter().map(|(key, value)| (key, String::from_utf8_lossy(&value).into_owned())),
        )?;
        Ok(record)
    }

    pub fn set_tags(&mut self, tags: impl Iterator<Item = (String, String)>) -> Result<()> {
        self.tags.clear();
        for (key, value) in tags {
            let fits = (1..=128).contains(&key.chars().count())
                && value.chars().count() <= 256
                && self.tags.len() < TAGS_MAX;
            if !fits || self.tags.insert(key, value).is_some() {
                refuse!(
                    InvalidTag,
                    "An object has at most {TAGS_MAX} tags, with different keys of 1 to 128 characters \
                     and values of up to 256."
                );
            }
        }
        Ok(())
    }

    pub fn set_tag_list(&mut self, tags: Vec<s3s::dto::Tag>) -> Result<()> {
        self.set_tags(
            tags.into_iter().map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default())),
        )
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("only strings and numbers")
    }

    /// Any user of a mount can write the attribute, so this keeps only what a request could have set.
    pub fn decode(json: &[u8], attr: &Attr) -> Self {
        let mut record: Self = serde_json::from_slice(json).unwrap_or_default();
        record.headers.retain(|name, _| is_stored(name));
        record.content = record.content.filter(|content| content.is_valid_for(attr));
        record
    }

    pub async fn load(inode: &Inode, attributes: &Attributes) -> FsResult<Self> {
        let stored = attributes.get(inode, XATTR).await?;
        Ok(stored.map(|json| Self::decode(&json, inode.attr())).unwrap_or_default())
    }

    /// The label that S3 has written a file with, also if an edit has voided it since.
    pub async fn first_label(file: &Inode, attributes: &Attributes) -> FsResult<Option<String>> {
        let stored = attributes.get(file, XATTR).await?.unwrap_or_default();
        let record: serde_json::Value = serde_json::from_slice(&stored).unwrap_or_default();

        // The masters rename the key after a backdated edit.
        let label = ["content", "expired"].into_iter().find_map(|key| record[key]["version"].as_str());
        Ok(label.map(str::to_owned))
    }

    /// Stores it on a draft, bound to its size and to this modification time.
    pub async fn attach(&mut self, draft: &Draft, content: Content, mtime: Timestamp) -> FsResult<()> {
        self.content = Some(Content { state: state(&draft.stamp(mtime).await?), ..content });
        self.store(&draft.file.inode().await?).await
    }

    pub async fn store(&self, inode: &Inode) -> FsResult<()> {
        inode.set_xattr(XATTR, Some(self.encode().into())).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;
    use crate::s3::errors::outcome;
    use dfs_client::v1::Timestamp;
    use proptest::collection::btree_map;
    use proptest::option;
    use proptest::prelude::*;

    fn file(size: u64, seconds: i64, nanos: u32) -> Attr {
        Attr { kind: Kind::File.into(), size, mtime: Some(Timestamp { seconds, nanos }), ..Attr::default() }
    }

    prop_compose! {
        fn any_content()(
            version in "([0-9a-f]{32}[a-d])?",
            place in "([0-9a-f]{16})?",
            part_checksums in any::<Vec<String>>(),
            encrypted: bool,
            origin: Option<(u64, i64, i64)>,
            etag in "[0-9a-f]{32}(-[0-9]{1,5})?",
            checksum in option::of(("x-amz-checksum-[a-z0-9]+", ".*")),
            parts in any::<Vec<(u64, u16)>>(),
            upload in "([0-9a-f]{44})?",
            source in option::of(r#"\{"mode":[1-9]{1,4},"gid":[1-9]{1,9},"has_acl":(true|false)\}"#),
        ) -> Content {
            let source = source.map(|json| serde_json::from_str(&json).unwrap());
            let state = (0, 0, 0);
            Content {
                state, etag, checksum, parts, upload, source, part_checksums, version, place, encrypted, origin
            }
        }
    }

    proptest! {
        #[test]
        fn a_record_survives_a_round_trip(
            headers in btree_map("x-amz-meta-[a-z]*|content-type|expires", ".*", 0..5),
            tags in btree_map(".+", ".*", 0..=TAGS_MAX),
            content in option::of(any_content()),
            implicit: bool,
            key in "(.*)?",
            size: u64,
            seconds: i64,
            nanos in 0..1_000_000_000_u32,
        ) {
            let attr = file(size, seconds, nanos);
            let content = content.map(|content| Content { state: state(&attr), ..content });
            let record = Record { headers, tags, content, implicit, key, ..Record::default() };
            prop_assert_eq!(&Record::decode(&record.encode(), &attr), &record);

            // A change by other means voids the content, and nothing else.
            let rest = Record { content: None, ..record.clone() };
            let other_size = file(!size, seconds, nanos);
            for changed in [other_size, file(size, !seconds, nanos), file(size, seconds, !nanos)] {
                prop_assert_eq!(&Record::decode(&record.encode(), &changed), &rest);
            }
        }
    }

    #[test]
    fn version_1_is_read_and_written_unchanged() {
        let stored = concat!(
            r#"{"headers":{"x-amz-meta-a":"b"},"tags":{"k":"v"},"content":{"state":[3,4,5],"etag":"a-2","#,
            r#""checksum":["x-amz-checksum-crc32","NSRBwg=="],"parts":[[2,1],[1,1]],"upload":"0f","#,
            r#""source":{"mode":384,"gid":7,"has_acl":true}},"implicit":true,"key":"k"}"#,
        );
        assert_eq!(Record::decode(stored.as_bytes(), &file(3, 4, 5)).encode(), stored.as_bytes());
        assert_eq!(Record::default().encode(), b"{}");
    }

    #[test]
    fn what_no_request_could_have_stored_is_ignored() {
        for stored in [
            "not JSON",
            r#"{"headers":{"set-cookie":"a"}}"#,
            r#"{"content":{"etag":"\"x"}}"#,
            r#"{"content":{"checksum":["set-cookie","a"]}}"#,
        ] {
            assert_eq!(Record::decode(stored.as_bytes(), &file(0, 0, 0)), Record::default(), "{stored}");
        }
    }

    #[test]
    fn a_directory_stays_an_object_when_its_entries_change() {
        let dir = Attr { kind: Kind::Dir.into(), ..file(1, 2, 3) };
        assert!(Record::decode(br#"{"content":{}}"#, &dir).content.is_some());
    }

    #[test]
    fn a_request_stores_only_what_describes_the_object() {
        for (sent, stored) in [
            ("authorization: a\ncontent-encoding: aws-chunked\nexpires:", "{}"),
            ("content-encoding: aws-chunked, gzip", r#"{"headers":{"content-encoding":"gzip"}}"#),
            ("x-amz-meta-a: 1\nx-amz-meta-a: 2", r#"{"headers":{"x-amz-meta-a":"1,2"}}"#),
            ("x-amz-meta-a:", r#"{"headers":{"x-amz-meta-a":""}}"#),
            ("x-amz-tagging: a=b+c&d", r#"{"tags":{"a":"b c","d":""}}"#),
        ] {
            assert_eq!(Record::from_request(&headers(sent)).unwrap().encode(), stored.as_bytes(), "{sent}");
        }
    }

    #[test]
    fn metadata_and_tags_are_limited() {
        let send = |name, value: &str| outcome(Record::from_request(&headers(format!("{name}: {value}"))));
        assert_eq!(send("x-amz-meta-a", &"v".repeat(HEADER_BYTES_MAX)), "MetadataTooLarge");
        assert_eq!(send("x-amz-tagging", &"%C3%A9".repeat(128)), "OK");
        assert_eq!(send("x-amz-tagging", "0&1&2&3&4&5&6&7&8&9"), "OK");

        let long_value = format!("k={}", "v".repeat(257));
        for tags in ["=v", "a&a", "0&1&2&3&4&5&6&7&8&9&10", &"k".repeat(129), &long_value] {
            assert_eq!(send("x-amz-tagging", tags), "InvalidTag", "{tags}");
        }
    }
}
