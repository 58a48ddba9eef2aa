//! Changes of a directory's entries by its handle, some of them conditional.

use super::path::{READ, SEARCH, Target};
use super::{Inode, to_completion};
use bytes::Bytes;
use dfs_proto::FsResult;
use dfs_proto::v1::{InodeVersion, Kind, NameChange, Rename};

/// What a rename may replace.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum Replacing<'i> {
    /// `ErrorExists` if the name exists.
    Nothing,
    /// Whatever has the name.
    Anything,
    /// `ErrorConflict` unless the name refers to this file, as it was when its handle was made.
    Unchanged(&'i Inode),
}

fn version_of(inode: &Inode) -> InodeVersion {
    InodeVersion { ino: inode.attr.ino, version: inode.attr.version }
}

impl Inode {
    /// Fails unless the user may list this directory.
    pub async fn check_listable(&self) -> FsResult<()> {
        self.fs.require(&self.attr, READ | SEARCH).await
    }

    /// The entries that were added, replaced or removed since this directory had an earlier `version`, oldest
    /// first. None: the leader does not know them, but it begins to record them.
    pub async fn changes_since(&self, version: u64) -> FsResult<Option<Vec<NameChange>>> {
        self.check_listable().await?;
        self.fs.client.name_changes(&self.fs.cred, self.ino(), version).await
    }

    /// As [`Inode::child`], for a directory whose entries are to be changed. It needs no query while other tasks
    /// change them too, but the size, links, times and version in its attributes may lack those changes.
    pub async fn child_to_change(&self, name: &[u8]) -> FsResult<Self> {
        self.fs.require(&self.attr, SEARCH).await?;
        let attr = self.fs.client.lookup_for_change(&self.fs.cred, self.ino(), name).await?;
        Ok(Self { fs: self.fs.clone(), attr })
    }

    /// Creates a directory in this one. The `umask` applies unless this one has a default ACL.
    pub async fn make_dir(&self, name: &[u8], umask: u32) -> FsResult<Self> {
        self.create_dir(name, 0o777, umask).await
    }

    /// Creates a directory in this one with at most the permission bits `mode`, whatever the default ACL says.
    pub async fn make_dir_with_mode(&self, name: &[u8], mode: u32) -> FsResult<Self> {
        self.create_dir(name, mode, 0).await
    }

    async fn create_dir(&self, name: &[u8], mode: u32, umask: u32) -> FsResult<Self> {
        let fs = self.fs.clone();
        let target = Target { dir: self.ino(), name, wants_dir: true };
        let create = dfs_proto::v1::Create { umask, ..target.create(Kind::Dir, mode, true) };
        to_completion(async move { Ok(Self { attr: fs.client.create(&fs.cred, create).await?.attr, fs }) })
            .await
    }

    /// Creates a symlink in this directory, with the target of another.
    pub async fn copy_symlink(&self, source: &Self, name: &[u8]) -> FsResult<()> {
        let fs = self.fs.clone();
        let mut create =
            Target { dir: self.ino(), name, wants_dir: false }.create(Kind::Symlink, 0o777, true);
        create.target = fs.client.readlink(source.ino()).await?;
        to_completion(async move { fs.client.create(&fs.cred, create).await.map(drop) }).await
    }

    /// Removes an empty directory from this one.
    pub async fn remove_dir(&self, name: &[u8]) -> FsResult<()> {
        let Self { fs, .. } = self.clone();
        let dir = self.ino();
        let name = name.to_vec();
        to_completion(async move { fs.client.remove_in(fs.removal, &fs.cred, dir, &name, true).await }).await
    }

    /// Gives a file a name in this directory. `ErrorExists`: the name is taken.
    pub async fn link(&self, file: &Self, name: &[u8]) -> FsResult<Self> {
        let fs = self.fs.clone();
        let dir = self.ino();
        let ino = file.ino();
        let name = name.to_vec();
        to_completion(async move { Ok(Self { attr: fs.client.link(&fs.cred, ino, dir, &name).await?, fs }) })
            .await
    }

    /// Renames an entry within this directory.
    pub async fn rename(&self, from: &[u8], to: &[u8], replacing: Replacing<'_>) -> FsResult<()> {
        self.rename_copy(from, to, replacing, None).await
    }

    /// As [`Inode::rename`], for a copy of `original`. `ErrorConflict`: that file has been changed, renamed or
    /// removed since its handle was made.
    pub async fn rename_copy(
        &self,
        from: &[u8],
        to: &[u8],
        replacing: Replacing<'_>,
        original: Option<&Self>,
    ) -> FsResult<()> {
        let no_replace = matches!(replacing, Replacing::Nothing);
        let expected = match replacing {
            Replacing::Unchanged(old) => Some(version_of(old)),
            Replacing::Nothing | Replacing::Anything => None,
        };

        let fs = self.fs.clone();
        let dir = self.ino();
        let change = Rename {
            parent: dir.get(),
            name: Bytes::copy_from_slice(from),
            new_parent: dir.get(),
            new_name: Bytes::copy_from_slice(to),
            no_replace,
            expected,
            original: original.map(version_of),
            ..Rename::default()
        };
        to_completion(async move {
            if change.expected.or(change.original).is_some() {
                return fs.client.rename_if(&fs.cred, &change).await;
            }
            fs.client.rename(&fs.cred, dir, &change.name, dir, &change.new_name, no_replace, false).await
        })
        .await
    }

    /// Removes a file's name from this directory, under the condition of [`Replacing::Unchanged`].
    pub async fn unlink_unchanged(&self, name: &[u8], file: &Self) -> FsResult<()> {
        let expected = version_of(file);
        let fs = self.fs.clone();
        let dir = self.ino();
        let name = name.to_vec();
        to_completion(async move { fs.client.unlink_if(&fs.cred, dir, &name, expected).await }).await
    }
}
