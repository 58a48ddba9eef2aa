//! Closes files that are open by accident. A grant on a bucket lets its grantee search it, and so read each file
//! that has been hidden only by that.

use super::grants::{READ, WRITE};
use super::posix::Access;
use crate::files::{FILE_MODE, found};
use crate::s3::Store;
use crate::s3::bucket::ARCHIVE_NAME;
use crate::s3::errors::{Result, refuse};
use crate::s3::record::Record;
use crate::sorted_dirs::{PARALLEL, View, children};
use dfs_client::{ErrorCode, FsResult, Inode};
use futures::future::try_join_all;

/// The bucket's files, and its versions.
async fn trees_of(bucket: &Inode) -> FsResult<Vec<(Inode, View)>> {
    let mut trees = vec![(bucket.clone(), View::Files)];
    trees.extend(found(bucket.child(ARCHIVE_NAME).await)?.map(|top| (top, View::Archive)));
    Ok(trees)
}

impl Store<'_> {
    /// Only its owner can make a file private.
    pub(super) async fn check_files_closable(&self, bucket: &Inode) -> Result<()> {
        let check = |file: Inode, _| async move {
            if !self.owns(&file) && found(self.exposure(&file).await)?.flatten().is_some() {
                let uid = file.attr().uid;
                refuse!(
                    AccessDenied,
                    "The grant would also open files of user {uid}: make those private first."
                );
            }
            Ok(())
        };
        self.walk(trees_of(bucket).await?, check).await
    }

    /// Makes the user's files and versions private. Unless the grant `admits_more` users to the bucket, those
    /// whose permissions somebody has chosen keep them.
    pub(super) async fn close_files(&self, bucket: &Inode, admits_more: bool) -> Result<()> {
        let close = |file: Inode, view| async move {
            let Some(access) = found(self.exposure(&file).await)?.flatten() else { return Ok(()) };
            if self.owns(&file) && (admits_more || access == Access::of_mode(FILE_MODE)) {
                let closed = Access { group: 0, other: 0, ..access };
                let is_twin = view == View::Archive;
                found(if is_twin { closed.store_sealed(&file).await } else { closed.store(&file).await })?;
            }
            Ok(())
        };
        self.walk(trees_of(bucket).await?, close).await
    }

    /// Seals the twins that release 0.3.0 has left open to mounts. Their owners may be other users.
    pub async fn seal_twins(&self, archive: Inode) -> Result<()> {
        let seal = |file: Inode, _| async move {
            if file.attr().mode & (READ << 3 | READ) != 0 && file.attr().nlink == 1 {
                let steps = async {
                    Access::load(&file)
                        .await?
                        .store_sealed(&self.gateway.tenants.own_inode(&file).await?)
                        .await
                };
                found(steps.await)?;
            }
            Ok(())
        };
        self.walk(vec![(archive, View::Archive)], seal).await
    }

    /// The permissions of a file that is open to its group or to others, although S3 has not granted that.
    async fn exposure(&self, file: &Inode) -> FsResult<Option<Access>> {
        let access = Access::load(file).await?;
        if (access.group | access.other) & (READ | WRITE) == 0 {
            return Ok(None);
        }

        let tenants = &self.gateway.tenants;
        let record = Record::load(&tenants.own_inode(file).await?, &tenants.own_attributes).await?;
        Ok(if record.granted { None } else { Some(access) })
    }

    /// Visits the files of these trees, except those in private directories.
    async fn walk<F: Future<Output = Result<()>> + Send>(
        &self,
        mut pending: Vec<(Inode, View)>,
        visit: impl Fn(Inode, View) -> F + Sync,
    ) -> Result<()> {
        while let Some((dir, view)) = pending.pop() {
            let names = match found(self.tenant.dirs.view(&dir, view).await) {
                Err(error) if error.code == ErrorCode::ErrorAccess => continue,
                names => names?.unwrap_or_default(),
            };
            for batch in names.chunks(PARALLEL) {
                let mut visits = Vec::new();
                for (_, entry) in children(&dir, batch.to_vec()).await? {
                    if !entry.is_dir() {
                        visits.push(visit(entry, view));
                    } else if entry.attr().mode & 0o077 != 0 {
                        pending.push((entry, view));
                    }
                }
                try_join_all(visits).await?;
            }
        }
        Ok(())
    }
}
