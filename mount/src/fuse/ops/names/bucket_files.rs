//! Protects the hidden files in which an S3 bucket keeps its settings and versions.
//!
//! `rsync --delete`, `git clean` and `find -delete` take them for leftovers. So a mount does not remove,
//! rename or replace them. S3 clients and `dfs rm` do. A plain copy of a bucket lacks the gateway's xattrs,
//! and is not protected.

use crate::fuse::state::MountState;
use dfs_proto::tree::{S3_ARCHIVE, S3_DIRECTORY_VERSION, S3_FILE_VERSION, S3_SETTINGS};
use dfs_proto::v1::{Attr, Cred, ErrorCode};
use dfs_proto::{FsError, FsResult, InodeNo};

fn is_version(name: &[u8]) -> bool {
    name.starts_with(S3_FILE_VERSION.as_bytes()) || name.starts_with(S3_DIRECTORY_VERSION.as_bytes())
}

/// Whether a bucket may have a hidden file of this name.
pub fn is_name(name: &[u8]) -> bool {
    name == S3_SETTINGS || name == S3_ARCHIVE || is_version(name)
}

impl MountState {
    /// Refuses to take such a name from a bucket's hidden file.
    pub async fn spare_bucket_file(&self, cred: &Cred, dir: InodeNo, name: &[u8]) -> FsResult<()> {
        let Some(file) = self.entry_of(cred, dir, name).await? else { return Ok(()) };

        // A delete marker has no xattr, so its archive decides.
        let marked = if is_version(name) { self.archive_around(cred, dir).await? } else { Some(file) };
        if marked.is_none_or(|attr| attr.bare) {
            return Ok(());
        }

        let text = "this is part of an S3 bucket: remove it with an S3 client or `dfs rm`";
        Err(FsError::new(ErrorCode::ErrorNotPermitted, text))
    }

    async fn entry_of(&self, cred: &Cred, dir: InodeNo, name: &[u8]) -> FsResult<Option<Attr>> {
        match self.client.lookup(cred, dir, name).await {
            // The directories above a mount of a subdirectory may be closed to the caller.
            Err(error) if matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorAccess) => Ok(None),
            result => result.map(Some),
        }
    }

    async fn archive_around(&self, cred: &Cred, mut dir: InodeNo) -> FsResult<Option<Attr>> {
        while dir != InodeNo::ROOT {
            let parent = InodeNo(self.client.getattr(dir).await?.parent);
            let archive = self.entry_of(cred, parent, S3_ARCHIVE).await?;
            if archive.is_some_and(|archive| archive.ino == dir.get()) {
                return Ok(archive);
            }
            dir = parent;
        }
        Ok(None)
    }
}
