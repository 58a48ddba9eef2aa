//! A bucket's ACL on its directories.
//!
//! In S3 a bucket's ACL covers listing and writing at any depth, and says nothing about reading objects. A
//! bucket that was given one is *managed*: its default ACL keeps new files private, and the directories that
//! S3 creates in it follow the bucket's own permissions.
//!
//! An object can be granted to someone who may not list its bucket. The bucket must then be searchable. That
//! is safe only if its other files are private, which [`Management`] records.

use super::grants::Grants;
use super::posix::{ALL, Access, SEARCH};
use crate::files::{DIR_MODE, found};
use crate::s3::Store;
use crate::s3::bucket::{ARCHIVE_NAME, Bucket};
use crate::s3::errors::{Result, refuse};
use crate::s3::record::Record;
use crate::sorted_dirs::{PARALLEL, View, child, children};
use dfs_client::v1::SetAttr;
use dfs_client::{FsResult, Inode, InodeNo};
use futures::future::try_join_all;

/// The kinds of a bucket's default ACL. Both managed ones give new files the mode 0600.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Management {
    /// It has none.
    Plain,
    /// It was set by other means.
    Foreign,
    /// The bucket was empty when it got its ACL.
    FromStart,
    /// It may have files that only the bucket's own permissions hide.
    Later,
}

const FROM_START_MODE: u32 = 0o711;
const LATER_MODE: u32 = 0o710;

impl Management {
    pub async fn of(bucket: &Inode) -> FsResult<Self> {
        Ok(match Access::load_default(bucket).await? {
            None => Self::Plain,
            Some(default) if default == Access::of_mode(FROM_START_MODE) => Self::FromStart,
            Some(default) if default == Access::of_mode(LATER_MODE) => Self::Later,
            Some(_) => Self::Foreign,
        })
    }

    pub fn is_managed(self) -> bool {
        matches!(self, Self::FromStart | Self::Later)
    }

    fn default_acl(self) -> Access {
        Access::of_mode(if self == Self::FromStart { FROM_START_MODE } else { LATER_MODE })
    }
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

    /// Lets the grantees of an object reach it.
    pub async fn open_for_object_grants(&self, bucket: &Bucket, grants: &Grants) -> Result<()> {
        let access = Access::load(&bucket.dir).await?;
        if access.other & SEARCH != 0
            || grants.0.keys().all(|grantee| access.lets_search(*grantee, &bucket.dir))
        {
            return Ok(());
        }

        if Management::of(&bucket.dir).await? != Management::FromStart {
            refuse!(
                NotImplemented,
                "The grantee cannot enter this bucket, and letting it might expose other files. Grant it the \
                 bucket too."
            );
        }
        Ok(access.map(|permission| permission | SEARCH).store(&bucket.dir).await?)
    }

    /// `closes`: objects that were granted earlier must become unreachable.
    pub async fn set_bucket_grants(&self, bucket: &Bucket, grants: &Grants, closes: bool) -> Result<()> {
        let top = &bucket.dir;
        let former = Management::of(top).await?;
        let has_versions = self.archive(bucket).await?.is_some_and(|archive| archive.attr().size > 0);
        let management = match former {
            Management::Foreign => {
                refuse!(NotImplemented, "The bucket has a default ACL that S3 cannot express: use setfacl.")
            }
            _ if !has_versions && self.tenant.dirs.names(top).await?.is_empty() => Management::FromStart,
            Management::FromStart if !closes => Management::FromStart,
            _ => Management::Later,
        };

        let old = Access::load(top).await?;
        let stays_searchable = former == Management::FromStart && !closes && old.other & SEARCH != 0;
        let new =
            Access::of_mode(if stays_searchable { 0o711 } else { 0o700 }).with_grants(grants, top.attr());

        // Below the bucket first: a repeated request recognises those directories by the bucket's old ACL.
        management.default_acl().store_default(top).await?;
        self.update_dirs(top, &old, &new, management).await?;

        // A grant lets its grantee search the bucket, and so read each file that has the usual mode.
        if management == Management::Later && !grants.0.is_empty() {
            self.close_files(top).await?;
        }
        Ok(new.store(top).await?)
    }

    /// Makes the user's files and versions private if nobody has chosen their permissions.
    async fn close_files(&self, bucket: &Inode) -> Result<()> {
        let mut pending = vec![(bucket.clone(), View::Files)];
        pending.extend(found(bucket.child(ARCHIVE_NAME).await)?.map(|top| (top, View::Archive)));

        while let Some((dir, view)) = pending.pop() {
            let names = match found(self.tenant.dirs.view(&dir, view).await) {
                Err(error) if error.code == dfs_client::ErrorCode::ErrorAccess => continue,
                names => names?.unwrap_or_default(),
            };
            for batch in names.chunks(PARALLEL) {
                let entries = children(&dir, batch.to_vec()).await?.into_iter().map(|(_, entry)| entry);
                let (dirs, files): (Vec<_>, Vec<_>) = entries.partition(Inode::is_dir);
                try_join_all(files.iter().map(|file| self.close_file(file))).await?;
                pending.extend(dirs.into_iter().map(|dir| (dir, view)));
            }
        }
        Ok(())
    }

    async fn close_file(&self, file: &Inode) -> FsResult<()> {
        let is_usual = file.attr().mode & 0o7777 == crate::files::FILE_MODE && !file.attr().has_acl;
        if is_usual
            && self.owns(file)
            && found(Record::load(file, &self.tenant.attributes).await)?.is_some_and(|record| !record.granted)
        {
            found(super::private().store(file).await)?;
        }
        Ok(())
    }

    /// Directories with permissions of their own keep them, as does everything below them.
    async fn update_dirs(
        &self,
        top: &Inode,
        old: &Access,
        new: &Access,
        management: Management,
    ) -> Result<()> {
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
                    management.default_acl().store_default(&dir).await?;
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
