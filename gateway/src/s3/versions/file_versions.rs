//! The versions that the masters keep of a file with `dfs set --versions`. They end with their file, so they are
//! not S3's versioning. A bucket without that lists them, and any bucket serves them.
//!
//! An id is `NUMBER-BIRTH`, with the time at which the inode was created, because numbers start again when a
//! file is deleted and put again.

use super::label::NULL_ID;
use crate::s3::errors::{Result, refuse};
use crate::s3::object::Object;
use crate::s3::record::state;
use dfs_client::{Attr, FsResult, Inode};

impl Object {
    /// Its versions with their ids, from the current one to the oldest.
    pub async fn file_versions(&self) -> FsResult<Vec<(String, Inode)>> {
        let live = self.inode.attr();
        let is_versioned = live.versions > 0 && self.inode.is_file();
        let mut kept = if is_versioned { self.inode.history().await? } else { Vec::new() };

        let is_current = |attr: &Attr| attr.btime == live.btime && state(attr) == state(live);
        let current_id = match kept.pop_if(|(_, newest)| is_current(newest.attr())) {
            Some((version, inode)) => format_id(version.number, inode.attr()),
            None => NULL_ID.to_owned(),
        };

        let mut versions = vec![(current_id, self.inode.clone())];
        for (version, inode) in kept.into_iter().rev() {
            versions.push((format_id(version.number, inode.attr()), inode));
        }
        Ok(versions)
    }

    pub async fn file_version_id(&self) -> FsResult<Option<String>> {
        Ok(self.file_versions().await?.into_iter().next().map(|(id, _)| id).filter(|id| id != NULL_ID))
    }
}

pub fn format_id(number: u64, attr: &Attr) -> String {
    let born = attr.btime.unwrap_or_default();
    format!("{number}-{:x}{:08x}", born.seconds, born.nanos)
}

/// Orders ids by age. One without a number is the current content, and so the newest.
pub fn number(id: &str) -> u64 {
    id.split_once('-').and_then(|(number, _)| number.parse().ok()).unwrap_or(u64::MAX)
}

/// Whether deleting a version deletes the file. That ends all its versions, so there must be no other.
pub fn is_whole_file(ids: &[String], version: &str) -> Result<bool> {
    let exists = ids.iter().any(|id| id == version);
    if exists && ids.len() > 1 {
        refuse!(NotImplemented, "One of several versions from `dfs set --versions` cannot be deleted.");
    }
    Ok(exists)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::errors::outcome;
    use dfs_client::v1::Timestamp;

    #[test]
    fn a_version_id_has_its_number_and_its_birth() {
        let attr = Attr { btime: Some(Timestamp { seconds: 255, nanos: 1 }), ..Attr::default() };
        assert_eq!(format_id(10, &attr), "10-ff00000001");
        assert_eq!(["9-f", "10-0", NULL_ID].map(number), [9, 10, u64::MAX]);
    }

    #[test]
    fn deleting_a_version_never_deletes_another() {
        let ids = ["2-a", "1-a"].map(String::from);
        assert!(is_whole_file(&ids[..1], "2-a").unwrap());
        assert!(!is_whole_file(&ids[..1], "2-b").unwrap());
        assert!(!is_whole_file(&ids, "3-a").unwrap());
        assert_eq!(outcome(is_whole_file(&ids, "2-a")), "NotImplemented");
    }
}
