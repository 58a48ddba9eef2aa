//! Symlinks: making and reading them, and paths that lead through them.

use super::admin::invalid;
use super::path::{self, Target, at};
use super::{FileSystem, to_completion};
use bytes::Bytes;
use dfs_proto::limits::SYMLINKS_MAX;
use dfs_proto::v1::resolve_path::Follow;
use dfs_proto::v1::{Attr, Create, ErrorCode, Kind};
use dfs_proto::{FsResult, InodeNo};

impl FileSystem {
    /// The same session and user, with the kernel's rules for paths: symlinks are followed, and `.` and `..` are
    /// allowed. An absolute symlink begins at the session's root. [`rename`](Self::rename) and
    /// [`remove`](Self::remove) still act on a link itself.
    ///
    /// The leader resolves each such path, in one query.
    #[must_use]
    pub fn following_symlinks(&self) -> Self {
        Self { follows_symlinks: true, ..self.clone() }
    }

    /// As [`stat`](Self::stat), but never follows a symlink in the last name.
    ///
    /// # Errors
    /// `ErrorNotFound`.
    pub async fn stat_link(&self, path: impl AsRef<[u8]>) -> FsResult<Attr> {
        let path = path.as_ref();
        let follow = if self.follows_symlinks { Follow::Parents } else { Follow::None };
        self.resolve_at_leader(path, follow).await.map_err(at(path))
    }

    /// The target of a symlink.
    ///
    /// # Errors
    /// `ErrorInvalid` if it is no symlink.
    pub async fn read_link(&self, path: impl AsRef<[u8]>) -> FsResult<Bytes> {
        let link = self.stat_link(path.as_ref()).await?;
        self.client.readlink(InodeNo(link.ino)).await.map_err(at(path.as_ref()))
    }

    /// Creates a symlink at `path`.
    ///
    /// # Errors
    /// `ErrorExists`; `ErrorAccess` without write permission on the parent.
    pub async fn symlink(&self, target: impl AsRef<[u8]>, path: impl AsRef<[u8]>) -> FsResult<()> {
        let fs = self.clone();
        let owned = path.as_ref().to_vec();
        let target = Bytes::copy_from_slice(target.as_ref());
        let symlink = to_completion(async move {
            if target.contains(&0) {
                return Err(invalid("a symlink's target must not contain a NUL byte"));
            }

            let place = fs.locate(&owned).await?.ok_or(ErrorCode::ErrorExists)?;
            let create = Create { target, ..place.create(Kind::Symlink, 0o777, true) };
            fs.client.create(&fs.cred, create).await.map(drop)
        });
        symlink.await.map_err(at(path.as_ref()))
    }

    pub(super) async fn resolve_at_leader(&self, path: &[u8], follow: Follow) -> FsResult<Attr> {
        path::check(path)?;
        self.client.resolve_following(&self.cred, path, follow).await
    }

    pub(super) async fn locate_following<'p>(&self, path: &'p [u8]) -> FsResult<Option<Target<'p>>> {
        path::check(path)?;
        let Some((dir, name)) = path::split_last(path) else { return Ok(None) };
        if matches!(name, b"." | b"..") {
            return Err(invalid("the path must not end with '.' or '..'"));
        }

        // The dot makes the leader check the permission to search the directory.
        let dir = self.resolve_at_leader(&[dir, b"."].concat(), Follow::All).await?;
        Ok(Some(Target { dir: InodeNo(dir.ino), name, wants_dir: path.ends_with(b"/") }))
    }

    /// Where a write to `path` goes: a path whose last name is no symlink, and need not exist.
    pub(super) async fn past_last_link(&self, path: &[u8]) -> FsResult<Vec<u8>> {
        let mut path = path.to_vec();
        if !self.follows_symlinks {
            return Ok(path);
        }

        for _ in 0..=SYMLINKS_MAX {
            let found = unless_missing(self.resolve_at_leader(&path, Follow::Parents).await)?;
            let Some(link) = found.filter(|attr| attr.kind() == Kind::Symlink) else { return Ok(path) };

            // The leader decides whether the user may follow it.
            unless_missing(self.resolve_at_leader(&path, Follow::All).await)?;
            let target = self.client.readlink(InodeNo(link.ino)).await?;
            path = match path::split_last(&path) {
                Some((dir, _)) if !target.starts_with(b"/") => [dir, &target].concat(),
                _ => target.to_vec(),
            };
        }
        Err(ErrorCode::ErrorLoop.into())
    }
}

pub(super) fn unless_missing<T>(result: FsResult<T>) -> FsResult<Option<T>> {
    match result {
        Err(error) if error.code == ErrorCode::ErrorNotFound => Ok(None),
        result => result.map(Some),
    }
}
