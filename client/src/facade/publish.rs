//! Atomic writes: a file is filled while it has no name, and is then published. If its writer dies first, it
//! disappears.

use super::path::{self, at};
use super::transfer::Access;
use super::{File, FileSystem, Inode, to_completion};
use crate::OpenFlags;
use dfs_proto::posix::acl;
use dfs_proto::v1::{Attr, Create, ErrorCode, KeepVersion, Kind, SetAttr, tree_change};
use dfs_proto::{FsError, FsResult};
use std::ops::Range;
use std::sync::Arc;

/// How the name begins that a file has for a moment before it replaces another.
pub const TEMPORARY_PREFIX: &str = ".dfs-upload";

impl Inode {
    /// Creates a file without a name, which inherits this directory's group, default ACL and storage policy.
    pub async fn create_unnamed(&self, mode: u32) -> FsResult<File> {
        // As a umask, the mode yields to a default ACL.
        self.create_unnamed_masked(0o666, !mode & 0o777).await
    }

    pub(super) async fn create_unnamed_masked(&self, mode: u32, umask: u32) -> FsResult<File> {
        let fs = self.fs.clone();
        let parent = self.attr.ino;
        let create =
            Create { parent, kind: Kind::File.into(), mode, umask, anonymous: true, ..Create::default() };

        to_completion(async move {
            let (_, open) = fs
                .client
                .create_open(&fs.cred, create, OpenFlags { read: true, write: true, ..OpenFlags::default() })
                .await?;
            Ok(File::new(fs, open, b"a new file".to_vec()))
        })
        .await
    }

    /// Gives this new file the group, the permissions and the storage policy of the one that it replaces, and
    /// for root its owner. A policy beyond the bounds of a confined identity is left out.
    ///
    /// # Errors
    /// `ErrorNotPermitted` if the user is not in the group, and anybody's rights depend on that group.
    pub async fn take_over_from(&self, old: &Self) -> FsResult<()> {
        // An earlier attempt may have changed this file since the handle was made.
        let new = self.fs.inode_by_number(self.ino()).await?;
        let (uid, gid) = new.try_owner_of(old).await?;
        new.set_access(old, old.access().await?.handed_to(uid, gid)?).await
    }

    /// As [`Inode::take_over_from`], but narrows the permissions if the group cannot be kept.
    pub async fn inherit(&self, old: &Self) -> FsResult<()> {
        let mut access = old.access().await?;
        if self.try_owner_of(old).await?.1 != access.gid {
            access.mode = access.mode_for_other_group()?;
        }
        self.set_access(old, access).await
    }

    /// The mode for a copy that does not get this inode's ACL: see [`Access::mode_without_acl`].
    ///
    /// # Errors
    /// The ACL cannot be read.
    pub async fn mode_without_acl(&self) -> FsResult<u32> {
        let access = Access { mode: self.attr.mode, ..self.access().await? };
        Ok(access.mode_without_acl())
    }

    pub(super) async fn access(&self) -> FsResult<Access> {
        let Attr { uid, gid, mode, has_acl, .. } = self.attr;
        let acl = if has_acl { self.xattr(acl::ACCESS).await? } else { None };
        Ok(Access { uid, gid, mode: mode & 0o777, acl: acl.map(Vec::from) })
    }

    /// Returns the owner and the group that this file has afterwards.
    async fn try_owner_of(&self, old: &Self) -> FsResult<(u32, u32)> {
        let present = (self.attr.uid, self.attr.gid);
        let is_root = self.fs.client.taken_for(&self.fs.cred).is_root();
        let wanted = (if is_root { old.attr.uid } else { self.attr.uid }, old.attr.gid);
        if wanted == present {
            return Ok(present);
        }

        let change = SetAttr { uid: is_root.then_some(wanted.0), gid: Some(wanted.1), ..SetAttr::default() };
        match self.set(change).await {
            Err(error) if error.code == ErrorCode::ErrorNotPermitted => Ok(present),
            result => result.map(|_| wanted),
        }
    }

    async fn set_access(&self, old: &Self, Access { mode, acl, .. }: Access) -> FsResult<()> {
        let new = &self.attr;
        let Attr { replicas, min_replicas, versions, .. } = old.attr;
        let has_acl = acl.is_some() || new.has_acl;
        if has_acl {
            self.set_xattr(acl::ACCESS, acl.map(Into::into)).await?;
        }

        let differing = |old, new| (old != new).then_some(old);
        let replicas = differing(replicas, new.replicas);
        let min_replicas = differing(min_replicas, new.min_replicas);
        // Beside a mode, the master skips the policies that a confined identity may not set.
        let change =
            SetAttr { mode: Some(mode), replicas, min_replicas, ..SetAttr::copying_form(&old.attr, new) };
        if has_acl || mode != new.mode || change.sets_policy() {
            self.set(change).await?;
        }

        if versions > new.versions
            && let Err(error) = self.change_tree(tree_change::Op::SetVersions(versions)).await
            && error.code != ErrorCode::ErrorNotPermitted
        {
            return Err(error);
        }
        Ok(())
    }
}

impl File {
    /// Copies a range of another file to `offset`, by reference.
    ///
    /// # Errors
    /// `ErrorAccess` unless the source is open for reading and this file for writing. `ErrorConflict` if the
    /// source is too short.
    pub async fn clone_range(&self, offset: u64, source: &Self, range: Range<u64>) -> FsResult<()> {
        if !source.open.flags.read || !self.open.flags.write {
            return Err(ErrorCode::ErrorAccess.into());
        }

        let fs = self.fs.clone();
        let from = Arc::clone(&source.open);
        let to = Arc::clone(&self.open);
        to_completion(async move {
            let mut at = range.start;
            while at < range.end {
                let to_offset = offset + (at - range.start);
                let copied =
                    fs.client.clone_range(&fs.cred, &from, at, &to, to_offset, range.end - at).await?;
                if copied == 0 {
                    let text = "the source was truncated during the copy";
                    return Err(FsError::new(ErrorCode::ErrorConflict, text));
                }
                at += copied;
            }

            Ok(())
        })
        .await
    }

    /// Makes a file from [`Inode::create_unnamed`] durable, and gives it a path. With `replace`, it takes the
    /// place and the permissions of a file that the user may write. The name is durable on return if
    /// [`crate::ClientConfig::sync_names`] is set.
    ///
    /// # Errors
    /// `ErrorExists`, `ErrorIsDir`, `ErrorQuota`, and as [`Inode::take_over_from`] and
    /// [`FileSystem::rename`]. The path is then unchanged.
    pub async fn publish(&self, path: impl AsRef<[u8]>, replace: bool) -> FsResult<()> {
        self.sync().await?;
        let new = self.inode().await?;
        let owned = path.as_ref().to_vec();
        let is_race =
            move |code| code == ErrorCode::ErrorStale || (replace && code == ErrorCode::ErrorExists);
        let link = async move { path::retry_races(is_race, || new.fs.link(&new, &owned, replace)).await };
        to_completion(link).await.map_err(at(path.as_ref()))?;
        self.keep_version().await
    }

    /// Gives this file the content of another by reference, and keeps its inode and its locks. A shorter
    /// content takes two steps.
    ///
    /// # Errors
    /// As [`File::clone_range`].
    pub async fn overwrite_with(&self, source: &Self) -> FsResult<()> {
        source.sync().await?;
        let size = source.stat().await?.size;
        self.clone_range(0, source, 0..size).await?;
        let resize = SetAttr { size: Some(size), mtime_now: true, kill_priv: true, ..SetAttr::default() };
        self.inode().await?.set(resize).await?;
        self.sync().await?;
        self.keep_version().await
    }

    /// Says that the content is unfinished: closing the file keeps no version, unless it is written again.
    pub fn skip_version(&self) {
        crate::Client::skip_version(&self.open);
    }

    /// Keeps the content as a version, if the file's policy asks for versions. [`File::publish`] does that.
    ///
    /// # Errors
    /// The session's.
    pub async fn keep_version(&self) -> FsResult<()> {
        let inode = self.inode().await?;
        if inode.attr.versions == 0 {
            Ok(())
        } else {
            inode.change_tree(tree_change::Op::KeepVersion(KeepVersion::default())).await
        }
    }
}

impl FileSystem {
    async fn link(&self, new: &Inode, path: &[u8], replace: bool) -> FsResult<()> {
        let path = if replace { Box::pin(self.past_last_link(path)).await? } else { path.to_vec() };
        let target =
            self.locate(&path).await?.filter(|target| !target.wants_dir).ok_or(ErrorCode::ErrorIsDir)?;
        let client = &self.client;
        let cred = &self.cred;
        let dir = target.dir;

        let old = match self.lookup(&target).await {
            Err(error) if error.code == ErrorCode::ErrorNotFound => {
                return client.link(cred, new.ino(), dir, target.name).await.map(drop);
            }
            found => Inode { fs: self.clone(), attr: found? },
        };
        if !replace || !old.is_file() {
            return Err(if old.is_dir() { ErrorCode::ErrorIsDir } else { ErrorCode::ErrorExists }.into());
        }

        old.check_writable().await?;
        new.take_over_from(&old).await?;
        let temporary = format!("{TEMPORARY_PREFIX}-{}", new.ino()).into_bytes();
        client.link(cred, new.ino(), dir, &temporary).await?;
        match client.rename(cred, dir, &temporary, dir, target.name, false, false).await {
            Ok(()) => Ok(()),
            failed => failed.and(client.unlink(cred, dir, &temporary).await),
        }
    }
}
