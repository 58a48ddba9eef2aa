//! Protects the hidden files in which an S3 bucket keeps its settings and versions.
//!
//! `rsync --delete`, `git clean` and `find -delete` take them for leftovers. So a mount does not remove,
//! rename or replace them. S3 clients and `dfs rm` do.
//!
//! A copy of a bucket is not protected. A plain one lacks the gateway's xattrs. If a program such as `cp -a`
//! sets those, the mount adds a mark, which the gateway removes when it stores a version or a setting there.

use crate::fuse::state::MountState;
use dfs_client::bucket_marks::{ARCHIVE_XATTR, COPY_XATTR, SETTINGS_XATTR};
use dfs_proto::tree::{S3_ARCHIVE, S3_DIRECTORY_VERSION, S3_FILE_VERSION, S3_SETTINGS};
use dfs_proto::v1::{Attr, Cred, ErrorCode, Kind};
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
        let mut marked = if is_version(name) { self.archive_around(cred, dir).await? } else { Some(file) };

        // Only root can restore an archive's xattr, so the settings beside it decide then.
        if let Some(archive) = marked.filter(|attr| attr.bare && attr.kind() == Kind::Dir) {
            marked = self.entry_of(cred, InodeNo(archive.parent), S3_SETTINGS).await?;
        }
        let Some(marked) = marked.filter(|attr| !attr.bare) else { return Ok(()) };
        match self.client.getxattr(cred, InodeNo(marked.ino), COPY_XATTR).await {
            Err(error) if matches!(error.code, ErrorCode::ErrorNoData | ErrorCode::ErrorAccess) => {}
            copy => return copy.map(drop),
        }

        let text = "this is part of an S3 bucket: remove it with an S3 client or `dfs rm`";
        Err(FsError::new(ErrorCode::ErrorNotPermitted, text))
    }

    /// Comes before an xattr is set. Marks a new file that this makes the copy of a bucket's hidden file.
    pub async fn mark_bucket_copy(&self, cred: &Cred, ino: InodeNo, xattr: &[u8]) -> FsResult<()> {
        if [SETTINGS_XATTR, ARCHIVE_XATTR].contains(&xattr) && self.client.getattr(ino).await?.bare {
            self.client.setxattr(cred, ino, COPY_XATTR, b"1", false, false).await?;
        }
        Ok(())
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
