//! Object Lock: the retention and the legal hold of a file, which the masters enforce.

use super::{Inode, to_completion};
use dfs_proto::FsResult;
use dfs_proto::object_lock::{FLAG_PINNED, ObjectLock, XATTR};
use dfs_proto::posix::attr::FLAG_IMMUTABLE;
use dfs_proto::v1::ChangeLock;

impl Inode {
    /// A file's lock, which is empty if it has none.
    pub async fn object_lock(&self) -> FsResult<ObjectLock> {
        if self.attr.flags & FLAG_IMMUTABLE == 0 {
            return Ok(ObjectLock::default());
        }
        match self.fs.client.getxattr(&self.fs.cred, self.ino(), XATTR).await {
            Err(error) if error.code == dfs_proto::v1::ErrorCode::ErrorNoData => Ok(ObjectLock::default()),
            text => text.map(|text| ObjectLock::parse(&text)),
        }
    }

    /// Changes a file's lock. `ErrorNotPermitted`: the identity's grant or the present lock forbids it.
    /// `ErrorQuota`: the identity has locked too much.
    pub async fn change_object_lock(&self, change: ChangeLock) -> FsResult<()> {
        let fs = self.fs.clone();
        let ino = self.ino();
        to_completion(async move { fs.client.change_lock(&fs.cred, ino, change).await }).await
    }

    /// Whether this directory cannot be renamed, because it leads to locked files.
    #[must_use]
    pub fn is_pinned(&self) -> bool {
        self.attr.flags & FLAG_PINNED != 0
    }

    /// Pins this directory until it is removed.
    pub async fn pin(&self) -> FsResult<()> {
        if self.is_pinned() { Ok(()) } else { self.change_object_lock(ChangeLock::default()).await }
    }
}
