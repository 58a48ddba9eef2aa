//! Inode handles: several operations on one file or directory, which a concurrent rename cannot redirect.

use super::path::{READ, SEARCH, at};
use super::{File, FileSystem, to_completion};
use crate::OpenFlags;
use bytes::Bytes;
use dfs_proto::limits::{DIR_PAGE_MAX, NAME_MAX};
use dfs_proto::posix::acl::{self, Acl};
use dfs_proto::quota::Account;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{
    AccountUsage, Attr, DirPage, ErrorCode, FsStats, Kind, Quota, SetAttr, TreeReport, tree_change,
};
use dfs_proto::{FsError, FsResult, InodeNo};

/// A file or directory that a user has reached by a path. Its methods fail with `ErrorAccess` or
/// `ErrorNotPermitted` if the user lacks the permission, and with `ErrorStale` once it is deleted.
#[derive(Clone)]
pub struct Inode {
    pub(super) fs: FileSystem,
    pub(super) attr: Attr,
}

impl FileSystem {
    /// The inode at a path.
    ///
    /// # Errors
    /// As [`FileSystem::stat`].
    pub async fn inode(&self, path: impl AsRef<[u8]>) -> FsResult<Inode> {
        Ok(Inode { fs: self.clone(), attr: self.resolve(path.as_ref()).await.map_err(at(path.as_ref()))? })
    }

    /// The inode with a number. As with a file handle, the directories above it need not be searchable.
    ///
    /// # Errors
    /// `ErrorStale` if it does not exist, or the session's identity cannot reach it.
    pub async fn inode_by_number(&self, ino: InodeNo) -> FsResult<Inode> {
        Ok(Inode { fs: self.clone(), attr: self.client.getattr(ino).await? })
    }
}

impl File {
    /// The file's inode, with its current attributes.
    ///
    /// # Errors
    /// As [`File::stat`].
    pub async fn inode(&self) -> FsResult<Inode> {
        Ok(Inode { fs: self.fs.clone(), attr: self.stat().await? })
    }
}

impl Inode {
    /// The attributes when this handle was made.
    #[must_use]
    pub fn attr(&self) -> &Attr {
        &self.attr
    }

    /// Whether it is a directory.
    #[must_use]
    pub fn is_dir(&self) -> bool {
        self.attr.kind() == Kind::Dir
    }

    /// Whether it is a regular file.
    #[must_use]
    pub fn is_file(&self) -> bool {
        self.attr.kind() == Kind::File
    }

    pub(super) fn ino(&self) -> InodeNo {
        InodeNo(self.attr.ino)
    }

    /// An entry of this directory.
    pub async fn child(&self, name: &[u8]) -> FsResult<Self> {
        self.fs.require(&self.attr, SEARCH).await?;
        // A user who may search the directory may also learn from the cache that a name is absent.
        if let Some(Err(absent)) = self.fs.client.cached_lookup(self.ino(), name)
            && name.len() <= NAME_MAX
        {
            return Err(absent);
        }

        Ok(Self { fs: self.fs.clone(), attr: self.fs.client.lookup(&self.fs.cred, self.ino(), name).await? })
    }

    /// A page of this directory's entries: the first for 0, else the one after the entry with this cookie.
    pub async fn entries(&self, cookie: u64) -> FsResult<DirPage> {
        self.fs.require(&self.attr, READ).await?;
        let page = self.fs.client.read_dir(&self.fs.cred, self.ino(), cookie, DIR_PAGE_MAX, true).await?;

        // As with `ls -l`, only the attributes of entries need it.
        if !page.entries.is_empty() {
            self.fs.require(&self.attr, SEARCH).await?;
        }
        Ok(page)
    }

    /// Removes an entry of this directory that is no directory itself.
    pub async fn unlink(&self, name: &[u8]) -> FsResult<()> {
        self.fs.require(&self.attr, SEARCH).await?;
        let fs = self.fs.clone();
        let ino = self.ino();
        let name = name.to_vec();
        to_completion(async move { fs.client.remove_in(fs.removal, &fs.cred, ino, &name, false).await }).await
    }

    /// Opens a regular file for reading.
    pub async fn read(&self) -> FsResult<File> {
        self.open(OpenFlags { read: true, ..OpenFlags::default() }).await
    }

    /// Opens a regular file for reading and writing.
    pub async fn edit(&self) -> FsResult<File> {
        self.open(OpenFlags { read: true, write: true, ..OpenFlags::default() }).await
    }

    pub(super) async fn open(&self, flags: OpenFlags) -> FsResult<File> {
        if !self.is_file() {
            return Err(FsError::new(
                if self.is_dir() { ErrorCode::ErrorIsDir } else { ErrorCode::ErrorInvalid },
                "not a regular file",
            ));
        }

        self.fs.check_owner(&self.attr, flags)?;
        let fs = self.fs.clone();
        let ino = self.ino();
        to_completion(async move {
            let open = fs.client.open(&fs.cred, ino, flags).await?;
            Ok(File::new(fs, open, format!("inode {ino}").into_bytes()))
        })
        .await
    }

    /// Fails unless the user may write it.
    pub async fn check_writable(&self) -> FsResult<()> {
        self.fs.client.access(&self.fs.cred, self.ino(), super::path::WRITE).await
    }

    /// Whether its mode and its ACL give the user these permissions: 4 to read, 2 to write, 1 to search.
    /// Unlike a refused attempt, a no is not audited and raises no alert.
    pub async fn permits(&self, wanted: u32) -> FsResult<bool> {
        let user = self.fs.client.taken_for(&self.fs.cred);
        let stored = if self.attr.consults_acl(&user) { self.xattr(acl::ACCESS).await? } else { None };
        let list = Acl::parse(&stored.unwrap_or_default())?;
        Ok(self.attr.permits(&user, wanted, list.as_ref()))
    }

    /// A stored extended attribute.
    pub async fn xattr(&self, name: &[u8]) -> FsResult<Option<Bytes>> {
        if self.attr.bare && name.starts_with(b"user.") {
            return Ok(None);
        }
        match self.fs.client.getxattr(&self.fs.cred, self.ino(), name).await {
            Err(error) if error.code == ErrorCode::ErrorNoData => Ok(None),
            value => value.map(Some),
        }
    }

    /// Sets an extended attribute, or with None removes it if it exists.
    pub async fn set_xattr(&self, name: &[u8], value: Option<Bytes>) -> FsResult<()> {
        let fs = self.fs.clone();
        let ino = self.ino();
        let name = name.to_vec();
        to_completion(async move {
            let changed = match value {
                Some(value) => fs.client.setxattr(&fs.cred, ino, &name, &value, false, false).await,
                None => fs.client.removexattr(&fs.cred, ino, &name).await,
            };
            changed.or_else(|error| if error.code == ErrorCode::ErrorNoData { Ok(()) } else { Err(error) })
        })
        .await
    }

    /// Changes attributes or the storage policy. The change's `ino` and `by_handle` are ignored.
    pub async fn set(&self, change: SetAttr) -> FsResult<Attr> {
        let fs = self.fs.clone();
        let change = SetAttr { ino: self.attr.ino, by_handle: false, ..change };
        to_completion(async move { fs.client.setattr(&fs.cred, change).await }).await
    }

    /// Takes or deletes a snapshot, or sets a quota or a retention. A quota whose history allowance would
    /// delete history fails with [`NEEDS_FORCE`](crate::history::NEEDS_FORCE).
    pub async fn change_tree(&self, change: tree_change::Op) -> FsResult<()> {
        let fs = self.fs.clone();
        let ino = self.ino();
        to_completion(async move { fs.client.change_tree(&fs.cred, ino, change).await.map(drop) }).await
    }

    /// Sets its quota, even if a lower history allowance deletes history.
    pub async fn force_quota(&self, quota: Quota) -> FsResult<()> {
        let fs = self.fs.clone();
        let ino = self.ino();
        to_completion(async move { fs.client.force_quota(&fs.cred, ino, Account::All, quota, None).await })
            .await
    }

    /// The quotas of all accounts at and below it, with what they count.
    pub async fn quotas(&self) -> FsResult<Vec<AccountUsage>> {
        self.fs.client.quotas(&self.fs.cred, self.ino()).await
    }

    /// The bytes below a directory that its quota counts.
    pub async fn counted_bytes(&self) -> FsResult<u64> {
        let all = Account::All..=Account::All;
        let mut entries = self.fs.client.usage_by_account(&self.fs.cred, self.ino(), all).await?;
        Ok(entries.pop().unwrap_or_default().counted_bytes)
    }

    /// Fails with the refusal of a quota above it that leaves the user fewer bytes or files.
    pub async fn check_quotas(&self, bytes: u64, files: u64) -> FsResult<()> {
        self.fs.client.check_quotas(&self.fs.cred, self.ino(), bytes, files).await
    }

    /// Its usage, or the quotas at and below it.
    pub async fn query_tree(&self, topic: Topic) -> FsResult<TreeReport> {
        self.fs.client.query_tree(&self.fs.cred, self.ino(), topic, &[]).await
    }

    /// What a user or a group has below it.
    pub(crate) async fn usage_of(&self, owner: Account) -> FsResult<dfs_proto::v1::AccountUsage> {
        let mut found = self.fs.client.usage_by_account(&self.fs.cred, self.ino(), owner..=owner).await?;
        Ok(found.pop().unwrap_or_default())
    }

    /// The space that the cluster and the quotas above it leave.
    pub async fn space(&self) -> FsResult<FsStats> {
        self.fs.client.statfs_at(self.ino()).await
    }
}
