//! An object: an inode with its record, its ETag and its versions.
//!
//! S3's versions are the file versions that the masters keep. An id is `NUMBER-BIRTH`, with the time at which
//! the inode was created, because numbers start again when a file is deleted and put again.

use super::conditions::Validators;
use super::record::{Record, state};
use crate::files;
use dfs_client::{Attr, FsResult, Inode};
use s3s::dto::ETag;

/// The id of content that has not been kept as a version.
const UNVERSIONED: &str = "null";

/// A file, or a directory that was put as an object.
pub struct Object {
    pub inode: Inode,
    pub record: Record,
}

impl Object {
    /// None: the inode is no object, or has just been removed.
    pub async fn load(inode: Inode) -> FsResult<Option<Self>> {
        if !inode.is_file() && !inode.is_dir() {
            return Ok(None);
        }
        let Some(record) = files::found(Record::load(&inode).await)? else { return Ok(None) };

        let is_object = inode.is_file() || record.content.is_some();
        Ok(is_object.then_some(Self { inode, record }))
    }

    pub fn size(&self) -> u64 {
        if self.inode.is_file() { self.inode.attr().size } else { 0 }
    }

    /// A file that was written through a mount has no stored ETag.
    pub fn etag(&self) -> ETag {
        ETag::Strong(match &self.record.content {
            Some(content) => content.etag.clone(),
            None => files::etag(self.inode.attr()),
        })
    }

    /// A directory's modification time follows the keys below it, which are other objects.
    pub fn modified(&self) -> s3s::dto::Timestamp {
        super::time(if self.inode.is_file() { self.inode.attr().mtime } else { self.inode.attr().btime })
    }

    pub fn validators(&self) -> Validators {
        Validators { etag: self.etag(), modified: self.modified() }
    }

    /// Its versions with their ids, from the current one to the oldest.
    pub async fn versions(&self) -> FsResult<Vec<(String, Inode)>> {
        let live = self.inode.attr();
        let is_versioned = live.versions > 0 && self.inode.is_file();
        let mut kept = if is_versioned { self.inode.history().await? } else { Vec::new() };

        let is_current = |attr: &Attr| attr.btime == live.btime && state(attr) == state(live);
        let current_id = match kept.pop_if(|(_, newest)| is_current(newest.attr())) {
            Some((version, inode)) => format_version_id(version.number, inode.attr()),
            None => UNVERSIONED.to_owned(),
        };

        let mut versions = vec![(current_id, self.inode.clone())];
        for (version, inode) in kept.into_iter().rev() {
            versions.push((format_version_id(version.number, inode.attr()), inode));
        }
        Ok(versions)
    }

    pub async fn version_id(&self) -> FsResult<Option<String>> {
        Ok(self.versions().await?.into_iter().next().map(|(id, _)| id).filter(|id| id != UNVERSIONED))
    }
}

pub fn format_version_id(number: u64, attr: &Attr) -> String {
    let born = attr.btime.unwrap_or_default();
    format!("{number}-{:x}{:08x}", born.seconds, born.nanos)
}

/// Orders ids by age. One without a number is the current content, and so the newest.
pub fn version_number(id: &str) -> u64 {
    id.split_once('-').and_then(|(number, _)| number.parse().ok()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_client::v1::Timestamp;

    #[test]
    fn a_version_id_has_its_number_and_its_birth() {
        let attr = Attr { btime: Some(Timestamp { seconds: 255, nanos: 1 }), ..Attr::default() };
        assert_eq!(format_version_id(10, &attr), "10-ff00000001");
        assert_eq!(["9-f", "10-0", UNVERSIONED].map(version_number), [9, 10, u64::MAX]);
    }
}
