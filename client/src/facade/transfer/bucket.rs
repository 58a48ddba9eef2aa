//! Recognises the directories of S3 buckets, whose permissions no upload may change.

use crate::Inode;
use crate::bucket_marks::BUCKET_XATTR;
use dfs_proto::posix::acl::{self, Acl};
use dfs_proto::tree::{S3_ARCHIVE, S3_SETTINGS};
use dfs_proto::v1::ErrorCode;
use dfs_proto::{FsResult, InodeNo};

/// Whether a directory has a bucket's mark, its hidden files, or the default ACL that keeps new objects
/// private.
pub async fn is_bucket(dir: &Inode) -> FsResult<bool> {
    match dir.xattr(BUCKET_XATTR).await {
        Ok(None) => {}
        Err(error) if error.code == ErrorCode::ErrorAccess => {}
        marked => return marked.map(|_| true),
    }

    if has_bucket_default(dir).await? && !is_in_private_bucket(dir).await? {
        return Ok(true);
    }

    for name in [S3_SETTINGS, S3_ARCHIVE] {
        match dir.fs.client.lookup(&dir.fs.cred, dir.ino(), name).await {
            Err(error) if matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorAccess) => {}
            found => return found.map(|_| true),
        }
    }
    Ok(false)
}

/// The directories in such a bucket inherit its default ACL. An archive may have taken it from the parent.
async fn is_in_private_bucket(dir: &Inode) -> FsResult<bool> {
    let mut at = dir.clone();
    while at.ino() != InodeNo::ROOT {
        at = at.fs.inode_by_number(InodeNo(at.attr.parent)).await?;
        if has_bucket_default(&at).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn has_bucket_default(dir: &Inode) -> FsResult<bool> {
    Ok(dir.xattr(acl::DEFAULT).await?.is_some_and(|value| is_bucket_default(&value)))
}

/// Whether the xattr is a default ACL that the S3 gateway gives to a bucket.
#[must_use]
pub fn is_bucket_default(value: &[u8]) -> bool {
    let Ok(Some(list)) = Acl::parse(value) else { return false };
    let rights: Vec<_> = list.entries().iter().map(|entry| entry.perm).collect();
    matches!(rights[..], [7, 1, 0 | 1])
}
