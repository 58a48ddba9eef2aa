//! An object: an inode with its record and its ETag.

use super::conditions::Validators;
use super::record::{Content, Record};
use crate::attributes::Attributes;
use crate::files::{Draft, found};
use dfs_client::{File, FsResult, Inode};
use s3s::dto::ETag;
use std::ops::Range;

/// A file, or a directory that was put as an object.
#[derive(Clone)]
pub struct Object {
    pub inode: Inode,
    pub record: Record,
    etag: String,
    /// The same file in the gateway's own session, if the caller's cannot read it.
    reader: Option<Inode>,
}

impl Object {
    /// A file that was written through a mount has no stored ETag.
    pub async fn new(inode: Inode, record: Record, attributes: &Attributes) -> FsResult<Self> {
        let etag = match &record.content {
            Some(content) => content.etag.clone(),
            None => attributes.etag(&inode).await?,
        };
        Ok(Self { inode, record, etag, reader: None })
    }

    pub fn read_through(self, reader: Inode) -> Self {
        Self { reader: Some(reader), ..self }
    }

    /// The handle for reading its data and its attributes.
    pub fn readable(&self) -> &Inode {
        self.reader.as_ref().unwrap_or(&self.inode)
    }

    /// Whether the caller's session has the file, and so can copy it by reference.
    pub fn is_in_session(&self) -> bool {
        self.reader.is_none()
    }

    /// `file`: this object, opened for reading.
    pub async fn append_to(&self, draft: &mut Draft, file: &File, range: Range<u64>) -> FsResult<()> {
        if self.is_in_session() {
            draft.append_range(file, range).await
        } else {
            draft.append_copy(file, range).await
        }
    }

    /// None: the inode is no object, or has just been removed.
    pub async fn load(inode: Inode, attributes: &Attributes) -> FsResult<Option<Self>> {
        if !inode.is_file() && !inode.is_dir() {
            return Ok(None);
        }
        let Some(record) = found(Record::load(&inode, attributes).await)? else { return Ok(None) };

        if inode.is_dir() && record.content.is_none() {
            return Ok(None);
        }
        Self::new(inode, record, attributes).await.map(Some)
    }

    pub fn size(&self) -> u64 {
        if self.inode.is_file() { self.inode.attr().size } else { 0 }
    }

    pub fn etag(&self) -> ETag {
        ETag::Strong(self.etag.clone())
    }

    /// What a copy's record says about the same data.
    pub fn content(&self) -> Content {
        Content { etag: self.etag.clone(), ..self.record.content.clone().unwrap_or_default() }
    }

    /// A directory's modification time follows the keys below it, which are other objects.
    pub fn mtime(&self) -> Option<dfs_client::v1::Timestamp> {
        if self.inode.is_file() { self.inode.attr().mtime } else { self.inode.attr().btime }
    }

    pub fn modified(&self) -> s3s::dto::Timestamp {
        super::time(self.mtime())
    }

    pub fn validators(&self) -> Validators {
        Validators { etag: self.etag(), modified: self.modified() }
    }

    /// The header's name and value.
    pub fn checksum(&self) -> Option<&(String, String)> {
        self.record.content.as_ref()?.checksum.as_ref()
    }

    /// Whether it has had a lock. Only the masters can say if that has ended.
    pub fn is_locked(&self) -> bool {
        self.inode.attr().flags & dfs_proto::posix::attr::FLAG_IMMUTABLE != 0
    }

    pub fn is_encrypted(&self) -> bool {
        self.record.content.as_ref().is_some_and(|content| content.encrypted)
    }
}
