//! Closes files that are open by accident. A grant on a bucket lets its grantee search it, and so read each file
//! that has been hidden only by that.

use super::grants::{READ, WRITE};
use super::posix::Access;
use super::trusted::Place;
use crate::files::{FILE_MODE, found};
use crate::s3::Store;
use crate::s3::bucket::{ARCHIVE_NAME, Bucket};
use crate::s3::errors::{Result, refuse};
use crate::sorted_dirs::{PARALLEL, View, children};
use dfs_client::{ErrorCode, FsResult, Inode};
use dfs_proto::posix::attr::FLAG_IMMUTABLE;
use futures::future::try_join_all;

/// The bucket's files, and its versions.
const BOTH_TREES: &[View] = &[View::Files, View::Archive];

impl Store<'_> {
    /// Only its owner can make a file private.
    pub(super) async fn check_files_closable(&self, bucket: &Bucket) -> Result<()> {
        let check = |file: Inode, place, _| async move {
            if !self.owns(&file) && found(self.exposure(&file, &place).await)?.flatten().is_some() {
                let uid = file.attr().uid;
                refuse!(
                    AccessDenied,
                    "The grant would also open files of user {uid}: make those private first."
                );
            }
            Ok(())
        };
        self.walk(bucket, BOTH_TREES, check).await
    }

    /// Makes the user's files and versions private. Unless the grant `admits_more` users to the bucket, those
    /// whose permissions somebody has chosen keep them.
    pub(super) async fn close_files(&self, bucket: &Bucket, admits_more: bool) -> Result<()> {
        let close = |file: Inode, place, view| async move {
            let Some(closed) = found(self.exposure(&file, &place).await)?.flatten() else { return Ok(()) };
            let is_usual = found(Access::load(&file).await)? == Some(Access::of_mode(FILE_MODE));
            if self.owns(&file) && (admits_more || is_usual) {
                let is_twin = view == View::Archive;
                found(if is_twin {
                    self.protect_twin(&file, &closed).await
                } else {
                    closed.store(&file).await
                })?;
            }
            Ok(())
        };
        self.walk(bucket, BOTH_TREES, close).await
    }

    /// Seals the twins that were written below feature level 8, and so are open to mounts. Their owners may be
    /// other users.
    pub async fn seal_twins(&self, bucket: &Bucket) -> Result<()> {
        let seal = |file: Inode, place: Place| async move {
            let attr = file.attr();
            if attr.mode & 0o077 == 0 || attr.nlink != 1 {
                return Ok(());
            }

            // A locked twin can get no attribute, and cannot be moved either.
            if attr.flags & FLAG_IMMUTABLE == 0 && self.trusted_record(&file).await?.is_none() {
                let grants = self.grants_of(&file, &place).await?;
                self.record_grants(&file, place, &grants).await?;
            }
            if attr.mode & (READ << 3 | READ) == 0 {
                return Ok(());
            }
            let access = Access::load(&file).await?;
            self.protect_twin(&self.gateway.tenants.own_inode(&file).await?, &access).await
        };
        let visit = |file, place, _| async move { Ok(found(seal(file, place).await).map(drop)?) };
        self.walk(bucket, &[View::Archive], visit).await
    }

    /// For a file that gives its group or others more than S3 has granted: its permissions without that.
    async fn exposure(&self, file: &Inode, place: &Place) -> FsResult<Option<Access>> {
        let access = Access::load(file).await?;
        if (access.group | access.other) & (READ | WRITE) == 0 {
            return Ok(None);
        }

        let grants = self.grants_of(file, place).await?;
        let allowed = Access { group: 0, other: 0, ..access.clone() }.with_grants(&grants, file.attr());
        let closed = access.clone().within(&allowed, true);
        Ok(if closed == access { None } else { Some(closed) })
    }

    /// Visits the files of a bucket's trees, except those in private directories.
    pub(super) async fn walk<F: Future<Output = Result<()>> + Send>(
        &self,
        bucket: &Bucket,
        trees: &[View],
        visit: impl Fn(Inode, Place, View) -> F + Sync,
    ) -> Result<()> {
        let mut pending = Vec::new();
        for &view in trees {
            if view != View::Archive {
                pending.push((bucket.dir.clone(), Vec::new(), view));
            } else if let Some(top) = found(bucket.dir.child(ARCHIVE_NAME).await)? {
                pending.push((top, [ARCHIVE_NAME, b"/"].concat(), view));
            }
        }

        while let Some((dir, prefix, view)) = pending.pop() {
            let names = match found(self.tenant.dirs.view(&dir, view).await) {
                Err(error) if error.code == ErrorCode::ErrorAccess => continue,
                names => names?.unwrap_or_default(),
            };
            for batch in names.chunks(PARALLEL) {
                let mut visits = Vec::new();
                for (name, entry) in children(&dir, batch.to_vec()).await? {
                    let path = [prefix.as_slice(), &name].concat();
                    if !entry.is_dir() {
                        visits.push(visit(entry, Place::new(bucket, path), view));
                    } else if entry.attr().mode & 0o077 != 0 {
                        pending.push((entry, [path.as_slice(), b"/"].concat(), view));
                    }
                }
                try_join_all(visits).await?;
            }
        }
        Ok(())
    }
}
