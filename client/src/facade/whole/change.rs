//! Makes, copies and removes files and directories with their parents or their contents.

use crate::facade::links::unless_missing;
use crate::facade::path::{self, at, split_last};
use crate::facade::transfer::Destination;
use crate::facade::tree::TreeRemoval;
use crate::facade::{File, FileSystem, Inode, OpenOptions};
use dfs_proto::v1::{ErrorCode, Kind};
use dfs_proto::{FsError, FsResult};

impl FileSystem {
    /// Creates a directory and those above it, unless they exist. Other clients may create them at the same time.
    ///
    /// # Errors
    /// `ErrorExists` if something else has the path, and those of [`mkdir`](Self::mkdir).
    pub async fn create_dir_all(&self, path: impl AsRef<[u8]>, mode: u32) -> FsResult<()> {
        let mut missing = Vec::new();
        let mut dir = path.as_ref();
        loop {
            match unless_missing(self.stat(dir).await)? {
                Some(attr) if attr.kind() == Kind::Dir => break,
                Some(_) => return Err(at(dir)(ErrorCode::ErrorExists.into())),
                None => missing.push(dir),
            }
            dir = split_last(dir).ok_or_else(path::is_root)?.0;
        }

        for (above, dir) in missing.into_iter().enumerate().rev() {
            if let Err(error) = self.mkdir(dir, if above == 0 { mode } else { 0o777 }).await
                && !self.stat(dir).await.is_ok_and(|attr| attr.kind() == Kind::Dir)
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Runs a call that creates `path`. If directories above it are missing, creates them and runs it again.
    ///
    /// # Errors
    /// Those of the call and of [`create_dir_all`](Self::create_dir_all).
    pub async fn creating_parents<T>(&self, path: &[u8], call: impl AsyncFn() -> FsResult<T>) -> FsResult<T> {
        if let Some(done) = unless_missing(call().await)? {
            return Ok(done);
        }

        if let Some((parent, _)) = split_last(path) {
            self.create_dir_all(parent, 0o777).await?;
        }
        call().await
    }

    /// Creates a file without a name, which [`File::publish`] then puts at `path`.
    ///
    /// # Errors
    /// `ErrorIsDir`; `ErrorAccess` unless the user may write the directory, and a file that is there.
    pub async fn create_unnamed(&self, path: impl AsRef<[u8]>, mode: u32) -> FsResult<File> {
        let path = path.as_ref();
        let create = async {
            let place = self.destination(path).await?;
            if let Some(attr) = place.attr {
                if attr.kind() == Kind::Dir {
                    return Err(ErrorCode::ErrorIsDir.into());
                }
                Inode { fs: self.clone(), attr }.check_writable().await?;
            }
            self.inode_by_number(place.parent).await?.create_unnamed_masked(mode & 0o777, self.umask).await
        };
        create.await.map_err(at(path))
    }

    /// Where an upload to `path` goes.
    ///
    /// # Errors
    /// The path errors; `ErrorIsDir` for the root.
    pub async fn destination(&self, path: &[u8]) -> FsResult<Destination> {
        let followed = self.past_last_link(path).await?;
        let target = self.locate(&followed).await?.ok_or(ErrorCode::ErrorIsDir)?;
        let attr = unless_missing(self.lookup(&target).await)?;
        Ok(Destination { parent: target.dir, name: target.name.to_vec(), attr, path: path.to_vec() })
    }

    /// Copies a file by reference. The copy appears when it is complete, and replaces a file at `to`. A new one is
    /// at most as accessible as the original.
    ///
    /// # Errors
    /// Those of [`open`](Self::open), [`File::clone_range`] and [`File::publish`].
    pub async fn copy_file(&self, from: impl AsRef<[u8]>, to: impl AsRef<[u8]>) -> FsResult<()> {
        let source = self.open(from, OpenOptions::new().read(true)).await?;
        let original = source.inode().await?;
        let copy = self.create_unnamed(to.as_ref(), original.mode_without_acl().await?).await?;

        copy.clone_range(0, &source, 0..original.attr.size).await?;
        copy.publish(to, true).await?;
        copy.close().await.and(source.close().await)
    }

    /// Removes a file, a symlink, or a directory with everything in it. The trash restores it as one tree.
    ///
    /// # Errors
    /// The first one of [`remove`](Self::remove). `ErrorNotEmpty`, before anything is removed, if the directory has
    /// snapshots.
    pub async fn remove_all(&self, path: impl AsRef<[u8]>) -> FsResult<()> {
        let path = path.as_ref();
        let fs = self.for_tree_removal();
        let find = async { fs.lookup(&fs.locate(path).await?.ok_or_else(path::is_root)?).await };
        let attr = find.await.map_err(at(path))?;
        if attr.has_snapshots {
            return Err(at(path)(FsError::new(ErrorCode::ErrorNotEmpty, "the directory has snapshots")));
        }

        if attr.kind() == Kind::Dir {
            TreeRemoval::new(&Inode { fs: fs.clone(), attr }, path).run(Err).await?;
        }
        fs.remove(path).await
    }
}
