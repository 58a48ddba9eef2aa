//! File handles of the facade: open options, positional reads and writes, sync and close.

use super::path::{self, READ, WRITE, at};
use super::{FileSystem, READ_MAX, to_completion};
use crate::{OpenFile, OpenFlags, Privileges};
use bytes::Bytes;
use dfs_proto::v1::{Attr, Create, ErrorCode, Kind, SetAttr};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::fmt;
use std::sync::Arc;
use tokio::runtime::Handle;

/// How [`FileSystem::open`] opens a file. All options are off by default; set at least `read` or `write`.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct OpenOptions {
    flags: OpenFlags,
    create: bool,
    create_new: bool,
    mode: u32,
}

impl Default for OpenOptions {
    fn default() -> Self {
        Self { flags: OpenFlags::default(), create: false, create_new: false, mode: 0o644 }
    }
}

impl OpenOptions {
    /// All options off, and mode `0o644`.
    pub fn new() -> Self {
        Self::default()
    }

    /// Allows [`File::read_at`].
    pub fn read(mut self, read: bool) -> Self {
        self.flags.read = read;
        self
    }

    /// Allows [`File::write_at`].
    pub fn write(mut self, write: bool) -> Self {
        self.flags.write = write;
        self
    }

    /// Allows [`File::append`], also on an append-only file. Requires `write`.
    pub fn append(mut self, append: bool) -> Self {
        self.flags.append = append;
        self
    }

    /// Truncates an existing file to length 0. Requires `write`.
    pub fn truncate(mut self, truncate: bool) -> Self {
        self.flags.truncate = truncate;
        self
    }

    /// Creates the file if it does not exist. Requires `write`.
    pub fn create(self, create: bool) -> Self {
        Self { create, ..self }
    }

    /// Creates the file, and fails with `ErrorExists` if the name exists. Requires `write`.
    pub fn create_new(self, create_new: bool) -> Self {
        Self { create_new, ..self }
    }

    /// The permission bits of a file that is created.
    pub fn mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    fn check(self) -> FsResult<()> {
        let why = if !self.flags.read && !self.flags.write {
            "the options must include read or write"
        } else if !self.flags.write && self.flags.append {
            "the option append requires write"
        } else if !self.flags.write && (self.flags.truncate || self.create || self.create_new) {
            "the options truncate, create and create_new require write"
        } else {
            return Ok(());
        };
        Err(FsError::new(ErrorCode::ErrorInvalid, why))
    }
}

impl FileSystem {
    /// Opens a regular file. Permissions are checked now, not on later reads and writes.
    ///
    /// # Errors
    /// `ErrorNotFound`, `ErrorExists`, `ErrorAccess`, `ErrorIsDir`; `ErrorLoop` for a symlink; `ErrorInvalid`
    /// for another file type or contradictory options.
    pub async fn open(&self, path: impl AsRef<[u8]>, options: OpenOptions) -> FsResult<File> {
        let fs = self.clone();
        let owned = path.as_ref().to_vec();
        // The task drops its `File` if the caller has gone.
        let opened = to_completion(async move {
            let open = fs.open_retrying(&owned, options).await?;
            Ok(File::new(fs, open, owned))
        });
        opened.await.map_err(at(path.as_ref()))
    }

    /// Opens a file for writing: truncates it, or creates it with mode `0o644`.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub async fn create(&self, path: impl AsRef<[u8]>) -> FsResult<File> {
        self.open(path, OpenOptions::new().write(true).create(true).truncate(true)).await
    }

    /// Another client may create or replace the file between the lookup and the open.
    async fn open_retrying(&self, path: &[u8], options: OpenOptions) -> FsResult<Arc<OpenFile>> {
        let raced =
            |code| code == ErrorCode::ErrorStale || (code == ErrorCode::ErrorExists && !options.create_new);
        path::retry_races(raced, || self.open_inode(path, options)).await
    }

    /// The master lets an owner open a file whatever its mode, because under a mount the kernel has checked
    /// that.
    ///
    /// # Errors
    /// `ErrorAccess`.
    pub fn check_owner(&self, attr: &Attr, flags: OpenFlags) -> FsResult<()> {
        let user = self.client.taken_for(&self.cred);
        let wanted = if flags.read { READ } else { 0 } | if flags.write { WRITE } else { 0 };
        if user.uid == attr.uid && !user.is_root() && (attr.mode >> 6) & wanted != wanted {
            return Err(ErrorCode::ErrorAccess.into());
        }
        Ok(())
    }

    async fn open_inode(&self, path: &[u8], options: OpenOptions) -> FsResult<Arc<OpenFile>> {
        options.check()?;
        if self.follows_symlinks && !options.create && !options.create_new {
            return self.open_found(&self.resolve(path).await?, options.flags).await;
        }

        let path =
            if options.create_new { path.to_vec() } else { Box::pin(self.past_last_link(path)).await? };
        let target = self.locate(&path).await?.ok_or(ErrorCode::ErrorIsDir)?;
        match self.lookup(&target).await {
            Ok(_) if options.create_new => Err(ErrorCode::ErrorExists.into()),
            Ok(attr) => self.open_found(&attr, options.flags).await,
            Err(error)
                if error.code == ErrorCode::ErrorNotFound && (options.create || options.create_new) =>
            {
                if target.wants_dir {
                    return Err(FsError::new(ErrorCode::ErrorIsDir, "a file's path must not end with '/'"));
                }
                // Always exclusive: a file that has appeared meanwhile must pass the checks above.
                let create = Create { umask: self.umask, ..target.create(Kind::File, options.mode, true) };
                Ok(self.client.create_open(&self.cred, create, options.flags).await?.1)
            }
            Err(error) => Err(error),
        }
    }

    async fn open_found(&self, attr: &Attr, flags: OpenFlags) -> FsResult<Arc<OpenFile>> {
        match attr.kind() {
            Kind::File => {
                self.check_owner(attr, flags)?;
                self.client.open(&self.cred, InodeNo(attr.ino), flags).await
            }
            Kind::Dir => Err(ErrorCode::ErrorIsDir.into()),
            Kind::Symlink => Err(FsError::new(ErrorCode::ErrorLoop, "symlinks are not followed")),
            _ => Err(FsError::new(ErrorCode::ErrorInvalid, "not a regular file")),
        }
    }
}

/// An open regular file. It has no cursor, so several tasks can use it at once.
///
/// Writes are buffered. Call [`close`](Self::close) to learn whether they were stored. Dropping the handle
/// also releases the file and stores its writes, in the background; [`FileSystem::sync`] or
/// [`FileSystem::shutdown`] then reports a failure.
///
/// A write-back error belongs to the file, not the handle. The next write, sync or close through any writable
/// handle of this session reports it.
pub struct File {
    pub(super) fs: FileSystem,
    pub(super) open: Arc<OpenFile>,
    /// The path at the time of the open, for messages.
    path: Vec<u8>,
    /// Runs the release of a dropped handle, which may be dropped on any thread.
    runtime: Handle,
    released: bool,
}

impl File {
    pub(super) fn new(fs: FileSystem, open: Arc<OpenFile>, path: Vec<u8>) -> Self {
        Self { fs, open, path, runtime: Handle::current(), released: false }
    }

    /// Reads up to `len` bytes at `offset`. Returns fewer only at the end of the file.
    ///
    /// # Errors
    /// `ErrorAccess` if the file was not opened for reading; `ErrorInvalid` if `len` is above 1 GiB;
    /// `ErrorIo` if no replica has the data.
    pub async fn read_at(&self, offset: u64, len: usize) -> FsResult<Bytes> {
        if len > READ_MAX {
            return Err(at(&self.path)(FsError::new(
                ErrorCode::ErrorInvalid,
                "one read may have at most 1 GiB",
            )));
        }
        // The client does not check this, and another user's open may have authorized the session to read.
        let read = if self.open.flags.read {
            self.fs.client.read(&self.open, offset, len).await
        } else {
            Err(FsError::new(ErrorCode::ErrorAccess, "the file is not open for reading"))
        };
        read.map_err(at(&self.path))
    }

    /// Announces that this range will be read in order. Readahead then begins with the first read, and
    /// fetches nothing around the range. It is only a hint: any read remains allowed.
    pub fn will_read(&self, range: std::ops::Range<u64>) {
        self.open.will_read(range);
    }

    /// Writes all of `data` at `offset`. Waits while the write buffer is full. A gap before `offset` reads as
    /// zeros.
    ///
    /// # Errors
    /// `ErrorAccess` if the file was not opened for writing; `ErrorFileTooBig`; the write-back error of an
    /// earlier write.
    pub async fn write_at(&self, offset: u64, data: &[u8]) -> FsResult<()> {
        let privileges = Privileges::of_writer(&self.fs.cred);
        self.fs.client.write(&self.open, offset, data, &privileges).await.map_err(at(&self.path))
    }

    /// Writes all of `data` at the end, in one piece even if other clients append too. Returns its offset.
    ///
    /// # Errors
    /// As [`write_at`](Self::write_at).
    pub async fn append(&self, data: &[u8]) -> FsResult<u64> {
        let privileges = Privileges::of_writer(&self.fs.cred);
        self.fs.client.append(&self.open, data, &privileges).await.map_err(at(&self.path))
    }

    /// Truncates or extends the file.
    ///
    /// # Errors
    /// `ErrorAccess` if the file was not opened for writing; `ErrorFileTooBig`.
    pub async fn set_len(&self, size: u64) -> FsResult<()> {
        if !self.open.flags.write {
            return Err(at(&self.path)(ErrorCode::ErrorAccess.into()));
        }

        let fs = self.fs.clone();
        let ino = self.open.ino.get();
        let resize =
            SetAttr { ino, size: Some(size), by_handle: true, mtime_now: true, ..SetAttr::default() };
        let resized = to_completion(async move { fs.client.setattr(&fs.cred, resize).await });
        resized.await.map(drop).map_err(at(&self.path))
    }

    /// Returns the file's current attributes, including the effect of buffered writes.
    ///
    /// # Errors
    /// `ErrorTimedOut`.
    pub async fn stat(&self) -> FsResult<Attr> {
        self.fs.client.getattr(self.open.ino).await.map_err(at(&self.path))
    }

    /// Waits until the file's data and this session's earlier namespace changes are durable. Does nothing on
    /// a read-only handle, so that a reader cannot consume a writer's error.
    ///
    /// # Errors
    /// A write-back error: `ErrorNoSpace`, `ErrorIo` or `ErrorTimedOut`.
    pub async fn sync(&self) -> FsResult<()> {
        let client = &self.fs.client;
        let synced = client.flush(&self.open).await;

        // Another handle may have received the error for data that was written through this one.
        let writes = self.open.flags.write || self.open.flags.append;
        let unseen = self.open.errors().catch_up(client, self.open.ino).take().filter(|_| writes);
        unseen.map_or(synced, Err).map_err(at(&self.path))
    }

    /// Calls [`sync`](Self::sync) and releases the file, also if the sync fails.
    ///
    /// # Errors
    /// As [`sync`](Self::sync).
    pub async fn close(mut self) -> FsResult<()> {
        let synced = self.sync().await;
        // `release` never suspends, so it cannot be cancelled after this flag is set.
        self.released = true;
        let released = self.fs.client.release(Arc::clone(&self.open)).await;
        synced.and(released.map_err(at(&self.path)))
    }
}

impl Drop for File {
    fn drop(&mut self) {
        if self.released {
            return;
        }
        let client = self.fs.client.clone();
        let open = Arc::clone(&self.open);
        self.runtime.spawn(async move {
            let ino = open.ino;
            if let Err(error) = client.release(open).await {
                tracing::debug!(%ino, %error, "the session ended before a dropped file was released");
            }
        });
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "File({}, inode {})", path::show(&self.path), self.open.ino)
    }
}
