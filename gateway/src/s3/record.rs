//! The object record: what S3 stores beside a file's data, as JSON in an extended attribute
//! (docs/formats/gateway.md).

use super::errors::{Result, refuse};
use crate::files;
use crate::http::{Parameters, text_header};
use dfs_client::{Attr, ErrorCode, FsResult, Inode};
use hyper::HeaderMap;
use s3s::dto::ETag;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The number is the format's version.
const XATTR: &[u8] = b"user.s3.v1";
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
const TAGS_MAX: usize = 10;

#[derive(Clone, Default, Serialize, Deserialize)]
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
}

/// What holds only until the file is changed by other means.
#[derive(Clone, Default, Serialize, Deserialize)]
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
    #[serde(skip_serializing_if = "String::is_empty")]
    pub upload: String,
    /// Of a copied part.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<files::Permissions>,
}

/// The size and the modification time.
pub fn state(attr: &Attr) -> (u64, i64, i64) {
    let modified = attr.mtime.unwrap_or_default();
    (attr.size, modified.seconds, modified.nanos.into())
}

impl Record {
    pub fn from_request(headers: &HeaderMap) -> Result<Self> {
        let mut record = Self::default();
        for name in headers
            .keys()
            .filter(|name| name.as_str().starts_with(USER_PREFIX) || STORED_HEADERS.contains(&name.as_str()))
        {
            let mut value = headers
                .get_all(name)
                .iter()
                .map(|value| String::from_utf8_lossy(value.as_bytes()))
                .collect::<Vec<_>>()
                .join(",");

            if name == "content-encoding" && value.contains("aws-chunked") {
                value = value
                    .split(',')
                    .map(str::trim)
                    .filter(|coding| *coding != "aws-chunked")
                    .collect::<Vec<_>>()
                    .join(", ");
            }

            if !value.is_empty() || name.as_str().starts_with(USER_PREFIX) {
                record.headers.insert(name.to_string(), value);
            }
        }

        if record.headers.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
            > HEADER_BYTES_MAX
        {
            refuse!(MetadataTooLarge, "An object's metadata may have at most 8 KiB.");
        }

        let tags = Parameters::parse(text_header(headers, "x-amz-tagging").unwrap_or_default()).0;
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
                    "An object has at most {TAGS_MAX} tags, with different keys of 1 to 128 characters and values of up to 256."
                );
            }
        }
        Ok(())
    }

    /// Any user of a mount can write the attribute, so this keeps only what a request could have set.
    pub async fn load(inode: &Inode) -> FsResult<Self> {
        let stored = match inode.xattr(XATTR).await {
            // A listing includes files that its user may not read.
            Err(error) if error.code == ErrorCode::ErrorAccess => None,
            stored => stored?,
        };

        let mut record: Self = stored.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
        record
            .headers
            .retain(|name, _| name.starts_with(USER_PREFIX) || STORED_HEADERS.contains(&name.as_str()));
        record.content = record.content.filter(|content| {
            (inode.is_dir() || content.state == state(inode.attr()))
                && content.etag.len() <= 40
                && content.etag.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
                && content.checksum.as_ref().is_none_or(|(name, _)| name.starts_with("x-amz-checksum-"))
        });
        Ok(record)
    }

    pub async fn store(&self, inode: &Inode) -> FsResult<()> {
        inode.set_xattr(XATTR, Some(serde_json::to_vec(self).expect("only strings and numbers").into())).await
    }
}

/// A file, or a directory that was put as an object.
pub struct Object {
    pub inode: Inode,
    pub record: Record,
}

impl Object {
    pub async fn of(inode: Inode) -> FsResult<Option<Self>> {
        let record =
            if inode.is_file() || inode.is_dir() { files::found(Record::load(&inode).await)? } else { None };
        Ok(record
            .filter(|record| inode.is_file() || record.content.is_some())
            .map(|record| Self { inode, record }))
    }

    pub fn size(&self) -> u64 {
        if self.inode.is_file() { self.inode.attr().size } else { 0 }
    }

    pub fn etag(&self) -> ETag {
        ETag::Strong(
            self.record
                .content
                .as_ref()
                .map_or_else(|| files::etag(self.inode.attr()), |content| content.etag.clone()),
        )
    }

    pub fn modified(&self) -> s3s::dto::Timestamp {
        super::time(if self.inode.is_file() { self.inode.attr().mtime } else { self.inode.attr().btime })
    }

    /// Its versions with their ids, the current one first. Content that has not been kept as a version has
    /// the id "null".
    pub async fn versions(&self) -> FsResult<Vec<(String, Inode)>> {
        let live = self.inode.attr();
        let mut kept =
            if live.versions > 0 && self.inode.is_file() { self.inode.history().await? } else { Vec::new() };
        let current = kept
            .pop_if(|(_, newest)| (newest.attr().btime, state(newest.attr())) == (live.btime, state(live)));

        // Numbers start again when a file is deleted and put again.
        let id = |number, inode: &Inode| {
            let born = inode.attr().btime.unwrap_or_default();
            format!("{number}-{:x}{:08x}", born.seconds, born.nanos)
        };
        let current = (
            current.map_or_else(|| "null".to_owned(), |(version, inode)| id(version.number, &inode)),
            self.inode.clone(),
        );
        Ok([current]
            .into_iter()
            .chain(kept.into_iter().rev().map(|(version, inode)| (id(version.number, &inode), inode)))
            .collect())
    }

    pub async fn version_id(&self) -> FsResult<Option<String>> {
        Ok(self.versions().await?.into_iter().next().map(|(id, _)| id).filter(|id| id != "null"))
    }
}
