//! A bucket's ACL on its directories.
//!
//! In S3 a bucket's ACL covers listing and writing at any depth, and says nothing about reading objects. A
//! bucket that S3 has created or given an ACL is *managed*: its default ACL keeps new files private, and the
//! directories that S3 creates in it follow the bucket's own permissions.
//!
//! A directory that another protocol creates in a managed bucket is private until the bucket's ACL is put
//! again. PutBucketAcl is refused for a bucket with a default ACL from `setfacl`.

use super::grants::Grants;
use super::posix::{ALL, Access, SEARCH};
use crate::files::{DIR_MODE, found};
use crate::s3::Store;
use crate::s3::bucket::Bucket;
use crate::s3::errors::{Result, refuse};
use crate::s3::record::Record;
use crate::sorted_dirs::child;
use bytes::Bytes;
use dfs_client::bucket_marks::BUCKET_XATTR;
use dfs_client::v1::SetAttr;
use dfs_client::{FsResult, Inode, InodeNo};

/// The kinds of a directory's default ACL.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Management {
    /// It has none.
    Plain,
    /// It was set by other means.
    Foreign,
    /// It gives new files the mode 0600.
    Managed,
}

/// The default ACLs of a managed bucket, as modes. Only release 0.3.0 has written the second.
const MANAGED_MODES: [u32; 2] = [0o711, 0o710];

impl Management {
    pub async fn of(bucket: &Inode) -> FsResult<Self> {
        Ok(match Access::load_default(bucket).await? {
            None => Self::Plain,
            Some(default) if MANAGED_MODES.map(Access::of_mode).contains(&default) => Self::Managed,
            Some(_) => Self::Foreign,
        })
    }

    pub fn is_managed(self) -> bool {
        self == Self::Managed
    }
}

pub async fn manage(dir: &Inode) -> FsResult<()> {
    Access::of_mode(MANAGED_MODES[0]).store_default(dir).await
}

/// Keeps `dfs put` from changing a bucket's permissions, whatever its default ACL becomes.
pub async fn mark(bucket: &Inode) -> FsResult<()> {
    bucket.set_xattr(BUCKET_XATTR, Some(Bytes::from_static(b"1"))).await
}

/// The permissions of a directory in a managed bucket. The bucket decides who may search.
fn following(bucket_access: &Access, bucket: &Inode, dir: &Inode) -> Access {
    let mut access = Access { owner: ALL, ..bucket_access.clone() }.map(|permission| permission | SEARCH);
    if dir.attr().gid != bucket.attr().gid && access.group != access.other {
        access.groups.insert(bucket.attr().gid, access.group);
        access.group = access.other;
    }
    if dir.attr().uid != bucket.attr().uid {
        access.users.insert(bucket.attr().uid, ALL);
    }
    access
}

impl Store<'_> {
    /// For a directory that S3 has just created.
    pub async fn follow_bucket_acl(&self, bucket: &Bucket, dir: Inode) -> FsResult<Inode> {
        let is_managed = Management::of(&bucket.dir).await?.is_managed();
        if !is_managed || !Management::of(&dir).await?.is_managed() {
            return Ok(dir);
        }
        following(&Access::load(&bucket.dir).await?, &bucket.dir, &dir).store(&dir).await?;
        self.fs.inode_by_number(InodeNo(dir.attr().ino)).await
    }

    /// Whether a directory has the permissions that S3 would give a new one.
    pub async fn has_default_access(&self, bucket: &Bucket, dir: &Inode, parent: &Inode) -> FsResult<bool> {
        let default = Access::load_default(parent).await?;
        if Access::load_default(dir).await? != default {
            return Ok(false);
        }

        let access = Access::load(dir).await?;
        if access == default.unwrap_or_else(|| Access::of_mode(DIR_MODE)) {
            return Ok(true);
        }
        let is_managed = Management::of(&bucket.dir).await?.is_managed();
        Ok(is_managed && access == following(&Access::load(&bucket.dir).await?, &bucket.dir, dir))
    }

    pub async fn set_bucket_grants(&self, bucket: &Bucket, grants: &Grants) -> Result<()> {
        let top = &bucket.dir;
        if Management::of(top).await? == Management::Foreign {
            refuse!(NotImplemented, "The bucket has a default ACL that S3 cannot express: use setfacl.");
        }

        let old = Access::load(top).await?;
        let new = Access::of_mode(0o700).with_grants(grants, top.attr());
        self.keep_unrecorded_grants(bucket, &old).await?;

        let admits_more = grants.0.keys().any(|grantee| !old.lets_search(*grantee, top));
        if admits_more {
            self.check_files_closable(bucket).await?;
        }

        // Below the bucket first: a repeated request recognises those directories by the bucket's old ACL.
        manage(top).await?;
        self.update_dirs(top, &old, &new).await?;
        if !grants.0.is_empty() {
            self.close_files(bucket, admits_more).await?;
        }
        new.store(top).await?;
        Ok(mark(top).await?)
    }

    /// Directories with permissions of their own keep them, as does everything below them.
    async fn update_dirs(&self, top: &Inode, old: &Access, new: &Access) -> Result<()> {
        let mut pending = vec![top.clone()];
        while let Some(parent) = pending.pop() {
            let names = found(self.tenant.dirs.names(&parent).await)?.unwrap_or_default();
            for name in names.iter().filter(|name| name.ends_with(b"/")) {
                let Some(dir) = child(&parent, name).await? else { continue };
                let access = Access::load(&dir).await?;
                let is_usual = access == Access::of_mode(DIR_MODE)
                    || Access::load_default(&dir).await?.as_ref() == Some(&access)
                    || [old, new].into_iter().any(|bucket| access == following(bucket, top, &dir));
                if !is_usual || Management::of(&dir).await? == Management::Foreign {
                    continue;
                }

                if let Some(dir) = self.take_over(dir, top).await? {
                    manage(&dir).await?;
                    following(new, top, &dir).store(&dir).await?;
                    pending.push(dir);
                }
            }
        }
        Ok(())
    }

    /// A grantee owns the directories that its puts have created, and could write them after its grant has
    /// ended. The bucket's owner gets those that it may write already. None: it stays another user's.
    async fn take_over(&self, dir: Inode, bucket: &Inode) -> FsResult<Option<Inode>> {
        let owner = bucket.attr().uid;
        let is_for_owner = dir.attr().uid != owner
            && Access::load(&dir).await?.users.get(&owner) == Some(&ALL)
            && Record::load(&dir, &self.tenant.attributes).await?.implicit;
        if !is_for_owner {
            return Ok(self.owns(&dir).then_some(dir));
        }

        let ino = InodeNo(dir.attr().ino);
        let change = SetAttr { uid: Some(owner), gid: Some(bucket.attr().gid), ..SetAttr::default() };
        self.gateway.tenants.own_inode(&dir).await?.set(change).await?;
        self.fs.inode_by_number(ino).await.map(Some)
    }
}
