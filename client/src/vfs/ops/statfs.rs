//! File system statistics (statfs): space and file counts.

use crate::vfs::{Client, own_cred, unexpected};
use dfs_proto::v1::{self, answer, query};
use dfs_proto::{FsResult, InodeNo};

impl Client {
    /// The space that is available at an inode: the cluster's, limited by the quotas above the inode.
    ///
    /// # Errors
    /// The session's.
    pub async fn statfs_at(&self, ino: InodeNo) -> FsResult<v1::FsStats> {
        self.statfs_as(&own_cred(), ino).await
    }

    /// The same for a user, whose own quota and whose group's apply too.
    ///
    /// # Errors
    /// The session's.
    pub async fn statfs_as(&self, cred: &v1::Cred, ino: InodeNo) -> FsResult<v1::FsStats> {
        self.or_last_space(cred, ino, self.ask_for_space(cred, ino)).await
    }

    /// Checks that the quotas above an inode leave a user so many bytes and files. Nothing is reserved.
    pub(crate) async fn check_quotas(
        &self,
        cred: &v1::Cred,
        ino: InodeNo,
        bytes: u64,
        files: u64,
    ) -> FsResult<()> {
        let query = v1::TreeQuery {
            ino: ino.get(),
            topic: v1::tree_query::Topic::Space.into(),
            needed_bytes: bytes,
            needed_rows: files,
            ..v1::TreeQuery::default()
        };

        match self.inner.master.query(cred, query::Op::Tree(query)).await {
            // Its creation is still in flight.
            Err(error) if error.code == v1::ErrorCode::ErrorStale => Ok(()),
            answer => answer.map(drop),
        }
    }

    async fn ask_for_space(&self, cred: &v1::Cred, ino: InodeNo) -> FsResult<v1::FsStats> {
        let query = v1::TreeQuery {
            ino: ino.get(),
            topic: v1::tree_query::Topic::Space.into(),
            ..v1::TreeQuery::default()
        };

        match self.inner.master.query(cred, query::Op::Tree(query)).await {
            Ok(answer::Body::StatFs(stats)) => Ok(stats),
            Ok(other) => Err(unexpected(&other)),
            // The inode is outside this identity's subtree by now, or its creation is still in flight.
            Err(error) if error.code == v1::ErrorCode::ErrorStale => self.statfs().await,
            Err(error) => Err(error),
        }
    }

    /// The cluster's space, as statfs(2) shows it.
    ///
    /// # Errors
    /// The session's.
    pub async fn statfs(&self) -> FsResult<v1::FsStats> {
        match self.inner.master.query(&own_cred(), query::Op::StatFs(v1::StatFs {})).await? {
            answer::Body::StatFs(stats) => Ok(stats),
            other => Err(unexpected(&other)),
        }
    }
}
