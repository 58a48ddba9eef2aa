//! The archive: a hidden tree in the bucket, with a directory for each key and a file for each version.
//!
//! The writers of a bucket may add and delete versions. The archive's top admits only those users, and
//! the directories below it admit all. A bucket's permissions can change through a mount, so each use compares
//! them, and the gateway corrects the top on its own account.
//!
//! A version is `.dfs-uploaded/KEY/.dfs-upload-f-ID`, or `.dfs-upload-d-ID` for the key `KEY/`. A delete
//! marker is an empty file. `user.s3.tags.v1`, a JSON object, replaces the tags of a version's record. From
//! level 8, the value of `trusted.s3.archive.v1` on the top is its birth time, once its versions count once
//! in quotas.

use super::label::Label;
use super::unmarked::archive_value;
use crate::files::found;
use crate::s3::Store;
use crate::s3::acl::{ALL, Access, Place, SEARCH, WRITE};
use crate::s3::bucket::{ARCHIVE_NAME, Bucket, Versioning};
use crate::s3::errors::{Result, refuse};
use crate::s3::slot::Slot;
use dfs_client::bucket_marks::ARCHIVE_XATTR;
use dfs_client::v1::SetAttr;
use dfs_client::v1::tree_change::Op;
use dfs_client::{ErrorCode, FsResult, Inode, InodeNo};
use dfs_proto::posix::attr::STICKY;

async fn wanted_access(bucket: &Inode) -> FsResult<Access> {
    let may_write = |permission| if permission & (WRITE | SEARCH) == WRITE | SEARCH { ALL } else { 0 };
    Ok(Access { owner: ALL, ..Access::load(bucket).await?.map(may_write) })
}

async fn is_in_step(top: &Inode, bucket: &Inode) -> FsResult<bool> {
    let ownership = |dir: &Inode| (dir.attr().uid, dir.attr().gid, dir.attr().mode & STICKY);
    let is_alike = top.is_dir() && ownership(top) == ownership(bucket) && !top.attr().has_default_acl;
    Ok(is_alike && Access::load(top).await? == wanted_access(bucket).await?)
}

/// As root. A user could have given the name to another user's directory, which lacks the mark.
async fn correct(bucket: &Inode) -> Result<()> {
    let Some(top) = found(bucket.child(ARCHIVE_NAME).await)? else { return Ok(()) };
    if !top.is_dir() || top.xattr(ARCHIVE_XATTR).await?.is_none() {
        if top.is_dir() && top.attr().uid == bucket.attr().uid {
            return Ok(());
        }
        refuse!(AccessDenied, "The bucket's hidden directory .dfs-uploaded is not its archive of versions.");
    }

    let owner = bucket.attr();
    let mode = Some(top.attr().mode & !STICKY | owner.mode & STICKY);
    top.set(SetAttr { uid: Some(owner.uid), gid: Some(owner.gid), mode, ..SetAttr::default() }).await?;
    top.set_xattr(dfs_proto::posix::acl::DEFAULT, None).await?;
    Ok(wanted_access(bucket).await?.store(&top).await?)
}

/// For a bucket that the gateway has loaded on its own account.
pub async fn correct_archive(bucket: &Bucket) -> Result<()> {
    match found(bucket.dir.child(ARCHIVE_NAME).await)? {
        Some(top) if bucket.versioning != Versioning::Off && !is_in_step(&top, &bucket.dir).await? => {
            correct(&bucket.dir).await
        }
        _ => Ok(()),
    }
}

impl Store<'_> {
    /// The archive's top, if the bucket has one.
    pub async fn archive(&self, bucket: &Bucket) -> Result<Option<Inode>> {
        if bucket.versioning == Versioning::Off {
            return Ok(None);
        }
        let Some(top) = found(bucket.dir.child(ARCHIVE_NAME).await)? else { return Ok(None) };

        // A snapshot cannot be corrected.
        let ino = InodeNo(bucket.dir.attr().ino);
        if !ino.is_live() || self.is_anonymous || is_in_step(&top, &bucket.dir).await? {
            return Ok(Some(top));
        }
        correct(&self.gateway.tenants.own_inode(&bucket.dir).await?).await?;
        Ok(found(bucket.dir.child(ARCHIVE_NAME).await)?)
    }

    pub async fn refresh_archive(&self, bucket: &str) -> Result<()> {
        self.archive(&self.bucket(bucket).await?).await.map(drop)
    }

    /// The archive's top. It is complete before it gets its name, because others use it at once.
    pub async fn ensure_archive(&self, bucket: &Bucket) -> Result<Inode> {
        self.adopt_copy(bucket).await?;
        if let Some(top) = self.archive(bucket).await? {
            return Ok(top);
        }

        let temporary =
            format!("{}-{:016x}", dfs_client::TEMPORARY_PREFIX, rand::random::<u64>()).into_bytes();
        let top = bucket.dir.make_dir_with_mode(&temporary, 0o700).await?;
        let steps = async {
            let value = archive_value(top.attr(), self.fs.feature_level());
            self.gateway.tenants.own_inode(&top).await?.set_xattr(ARCHIVE_XATTR, Some(value)).await?;
            top.set_xattr(dfs_proto::posix::acl::DEFAULT, None).await?;
            if top.attr().versions > 0 {
                top.change_tree(Op::SetVersions(0)).await?;
            }
            if self.uid() == bucket.owner() {
                wanted_access(&bucket.dir).await?.store(&top).await?;
            }
            bucket.dir.rename(&temporary, ARCHIVE_NAME, dfs_client::Replacing::Nothing).await
        };

        if let Err(error) = steps.await {
            bucket.dir.remove_dir(&temporary).await?;
            if error.code != ErrorCode::ErrorExists {
                return Err(error.into());
            }
        }
        self.archive(bucket).await?.ok_or_else(|| dfs_client::FsError::from(ErrorCode::ErrorStale).into())
    }
}

impl Slot<'_> {
    fn key_parts(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.key.split_terminator('/').map(str::as_bytes)
    }

    pub(super) fn twin_place(&self, label: Label) -> Place {
        let key = self.key.trim_end_matches('/').as_bytes();
        Place::new(self.bucket, [ARCHIVE_NAME, key, &self.version_name(label)].join(&b'/'))
    }

    /// The directories from the archive's top to the key's own. It is shorter if they do not all exist.
    async fn archive_path(&self) -> Result<Vec<Inode>> {
        let mut dirs = Vec::from_iter(self.store.archive(self.bucket).await?);
        for name in self.key_parts() {
            let Some(parent) = dirs.last() else { break };
            let Some(dir) = found(parent.child(name).await)?.filter(Inode::is_dir) else { break };
            dirs.push(dir);
        }
        Ok(dirs)
    }

    /// The directory of the key's versions.
    pub(super) async fn archive_dir(&self) -> Result<Option<Inode>> {
        Ok(self.archive_path().await?.into_iter().nth(self.key_parts().count()))
    }

    /// `pins`: it gets a locked version, which a rename must not take out of reach.
    pub async fn ensure_archive_dir(&self, pins: bool) -> Result<Inode> {
        let mut dir = self.store.ensure_archive(self.bucket).await?;
        let mode = 0o777 | self.bucket.dir.attr().mode & STICKY;
        if pins {
            self.bucket.dir.pin().await?;
            dir.pin().await?;
        }

        for name in self.key_parts() {
            dir = match found(dir.child(name).await)? {
                Some(existing) => existing,
                None => dir.make_dir_with_mode(name, mode).await?,
            };
            if pins {
                dir.pin().await?;
            }
        }
        Ok(dir)
    }

    /// Removes the key's directory if it is empty, and then those above it. It stops silently at an error.
    pub async fn prune_archive(&self) {
        let dirs = self.archive_path().await.unwrap_or_default();
        let parts: Vec<_> = self.key_parts().collect();
        for depth in (1..dirs.len()).rev() {
            if dirs[depth - 1].remove_dir(parts[depth - 1]).await.is_err() {
                break;
            }
        }
    }
}
