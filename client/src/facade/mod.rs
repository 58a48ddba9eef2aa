//! The facade: path-based access to the file system, on behalf of one user.
//!
//! It is a layer over the inode-based [`Client`]. That API leaves two jobs to the kernel, which the facade
//! does itself: it resolves paths, and it checks permissions before it uses a cached name or directory
//! listing.

mod admin;
mod delegation;
mod entries;
mod file;
mod inode;
mod links;
mod lock;
mod object_lock;
mod operations;
mod path;
mod publish;
mod restore;
mod sharing;
pub mod transfer;
pub mod tree;
mod watch;
mod whole;

pub use admin::Admin;
pub use delegation::Delegation;
pub use entries::Replacing;
pub use file::{File, OpenOptions};
pub use inode::Inode;
pub use lock::FileLock;
pub use operations::{AuditPages, MasterProbe};
pub use publish::TEMPORARY_PREFIX;
pub use watch::{Change, ChangeKind, Watch, WatchPosition};
pub use whole::{Contents, Described, Span};

use crate::{Client, ClientConfig, Removal, settings};
use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, Kind};
use dfs_proto::{FsError, FsResult, InodeNo};
use path::{READ, SEARCH, at};
use std::sync::Arc;

/// How many bytes [`FileSystem::read`] requests at a time.
const READ_STEP: usize = 4 << 20;
/// The most bytes that one call returns.
const READ_MAX: usize = 1 << 30;

/// A connection to a cluster, acting as one user. Clones are cheap and share one session and its caches.
///
/// # Paths
///
/// * A path is a byte string and need not be UTF-8. Names are compared byte for byte.
/// * A path must start with `/`: there is no working directory. Repeated slashes count as one. A trailing
///   slash requires a directory.
/// * Relative or empty paths, the names `.` and `..`, and NUL bytes are refused with `ErrorInvalid`. A name
///   above 255 bytes or a path above 4096 bytes is refused with `ErrorNameTooLong`.
/// * Symlinks are never followed. A symlink before the last name gives `ErrorNotDir`, and opening one gives
///   `ErrorLoop`. [`stat`](Self::stat), [`rename`](Self::rename) and [`remove`](Self::remove) act on the link
///   itself.
///
/// A path that starts with a directory's path therefore cannot resolve to anything outside that directory.
/// [`following_symlinks`](Self::following_symlinks) gives the kernel's rules instead.
///
/// # Permissions
///
/// Every call is checked against the user's [`Cred`] as POSIX specifies, including ACLs, root squashing and
/// search permission on each directory of the path. The cluster trusts the credential: the program must
/// authenticate its users. No umask applies, unless [`with_umask`](Self::with_umask) sets one.
///
/// # Durability
///
/// Other clients see a change when its call returns, but it may not be durable yet. [`File::sync`],
/// [`File::close`] after writing, and [`sync`](Self::sync) wait until it is. If the masters refuse a
/// namespace change after its call has returned, the next change in that directory and the next
/// [`sync`](Self::sync) report the error, whichever user of this session makes the call.
///
/// `open`, `create`, `mkdir`, `rename` and `remove` run to their end even if their future is dropped.
///
/// # Errors
///
/// Besides the errors that each method lists, a call can fail with the path errors above, with
/// `ErrorNotFound`, `ErrorNotDir` or `ErrorAccess` for a directory of the path, and with `ErrorTimedOut` when
/// the cluster does not answer within [`ClientConfig::operation_timeout`]. The message names the path.
#[derive(Clone)]
pub struct FileSystem {
    client: Client,
    cred: Arc<Cred>,
    removal: Removal,
    follows_symlinks: bool,
    umask: u32,
}

/// One name in a directory.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ListEntry {
    /// The name, without the directory's path.
    pub name: Bytes,
    /// The file type.
    pub kind: Kind,
    /// The attributes; `None` if the user may read the directory but not search it.
    pub attr: Option<Attr>,
}

/// One page of a directory listing.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ListPage {
    /// In hash order, without `.` and `..`.
    pub entries: Vec<ListEntry>,
    /// The cursor for the next page; `None` on the last page.
    pub next: Option<u64>,
}

impl FileSystem {
    /// Connects to a cluster and acts as the user of this process. Requires a Tokio runtime.
    ///
    /// # Errors
    /// No master accepts the session within [`ClientConfig::connect_timeout`]; the message says what each
    /// answered.
    pub async fn connect(config: ClientConfig) -> FsResult<Self> {
        let client = Client::connect(Env::real(), config).await?;
        Ok(Self::from_client(client, crate::vfs::process_cred()))
    }

    /// As [`connect`](Self::connect), with the settings of `/etc/dfs/client.toml`, `DFS_MASTERS` and
    /// `DFS_AUTHORITY`.
    ///
    /// # Errors
    /// `ErrorInvalid` if the settings are unusable or name no master, and those of
    /// [`connect`](Self::connect).
    pub async fn connect_default() -> FsResult<Self> {
        let config = settings::load(&Env::real(), None)
            .map_err(|error| FsError::new(ErrorCode::ErrorInvalid, error.to_string()))?;
        Self::connect(config).await
    }

    /// Uses the session of an existing client, acting as `cred`.
    #[must_use]
    pub fn from_client(client: Client, cred: Cred) -> Self {
        Self { client, cred: Arc::new(cred), removal: Removal::default(), follows_symlinks: false, umask: 0 }
    }

    /// Keeps the data that this session reads on a local disk.
    ///
    /// # Errors
    /// As [`Client::use_disk_cache`].
    pub fn use_disk_cache(&self, config: crate::DiskCacheConfig) -> FsResult<()> {
        self.client.use_disk_cache(config)
    }

    /// The same session, acting as another user. Sends nothing to the cluster.
    #[must_use]
    pub fn as_user(&self, cred: Cred) -> Self {
        Self { cred: Arc::new(cred), removal: Removal::default(), ..self.clone() }
    }

    /// The same session and user. The umask applies to the files and directories that are created by path, unless
    /// their directory has a default ACL.
    #[must_use]
    pub fn with_umask(&self, umask: u32) -> Self {
        Self { umask: umask & 0o777, ..self.clone() }
    }

    /// The cluster's time, which file times come from. This machine's clock does not affect it.
    #[must_use]
    pub fn now(&self) -> dfs_proto::v1::Timestamp {
        self.client.master().now()
    }

    /// The cluster's feature level, as this session knows it.
    #[must_use]
    pub fn feature_level(&self) -> dfs_proto::FeatureLevel {
        self.client.feature_level()
    }

    /// The user on whose behalf calls are made.
    #[must_use]
    pub fn cred(&self) -> &Cred {
        &self.cred
    }

    /// Returns the attributes of a file, directory or symlink.
    ///
    /// # Errors
    /// `ErrorNotFound`.
    pub async fn stat(&self, path: impl AsRef<[u8]>) -> FsResult<Attr> {
        let path = path.as_ref();
        self.resolve(path).await.map_err(at(path))
    }

    /// Lists one page of a directory. Pass `None` for the first page, then each page's [`ListPage::next`].
    ///
    /// `limit` is clamped to 1..=1024. A page can be shorter, and is longer if names at its end share a hash.
    /// Each name that exists throughout the listing appears exactly once.
    ///
    /// # Errors
    /// `ErrorNotDir`; `ErrorAccess` without read permission.
    pub async fn list(&self, path: impl AsRef<[u8]>, cursor: Option<u64>, limit: u32) -> FsResult<ListPage> {
        let path = path.as_ref();
        let list = async {
            let dir = self.resolve(path).await?;
            self.require(&dir, READ).await?;
            let with_attrs = match self.require(&dir, SEARCH).await {
                Ok(()) => true,
                Err(error) if error.code == ErrorCode::ErrorAccess => false,
                Err(error) => return Err(error),
            };
            self.client.read_dir(&self.cred, InodeNo(dir.ino), cursor.unwrap_or(0), limit, with_attrs).await
        };

        let page = list.await.map_err(at(path))?;
        let next = page.entries.last().filter(|_| !page.end).map(|last| last.cookie);
        let entry =
            |entry: v1::DirEntry| ListEntry { kind: entry.kind(), name: entry.name, attr: entry.attr };
        Ok(ListPage { entries: page.entries.into_iter().map(entry).collect(), next })
    }

    /// Creates a directory with the permission bits `mode`. Its parent must exist.
    ///
    /// # Errors
    /// `ErrorExists`; `ErrorAccess` without write permission on the parent.
    pub async fn mkdir(&self, path: impl AsRef<[u8]>, mode: u32) -> FsResult<Attr> {
        let fs = self.clone();
        let owned = path.as_ref().to_vec();
        let mkdir = to_completion(async move {
            let target = fs.locate(&owned).await?.ok_or(ErrorCode::ErrorExists)?;
            let create = v1::Create { umask: fs.umask, ..target.create(Kind::Dir, mode, true) };
            Ok(fs.client.create(&fs.cred, create).await?.attr)
        });
        mkdir.await.map_err(at(path.as_ref()))
    }

    /// Renames atomically, and replaces what is at `to`.
    ///
    /// # Errors
    /// As rename(2); `ErrorInvalid` if either path is the root.
    pub async fn rename(&self, from: impl AsRef<[u8]>, to: impl AsRef<[u8]>) -> FsResult<()> {
        self.rename_with(from.as_ref(), to.as_ref(), false).await
    }

    /// As [`FileSystem::rename`], but replaces nothing.
    ///
    /// # Errors
    /// Also `ErrorExists`.
    pub async fn rename_new(&self, from: impl AsRef<[u8]>, to: impl AsRef<[u8]>) -> FsResult<()> {
        self.rename_with(from.as_ref(), to.as_ref(), true).await
    }

    async fn rename_with(&self, from: &[u8], to: &[u8], no_replace: bool) -> FsResult<()> {
        let fs = self.clone();
        let owned = (from.to_vec(), to.to_vec());
        let rename = to_completion(async move {
            let old = fs.locate(&owned.0).await?.ok_or_else(path::is_root)?;
            let new = fs.locate(&owned.1).await?.ok_or_else(path::is_root)?;
            if (old.wants_dir || new.wants_dir) && fs.lookup(&old).await?.kind() != Kind::Dir {
                return Err(ErrorCode::ErrorNotDir.into());
            }
            fs.client.rename(&fs.cred, old.dir, old.name, new.dir, new.name, no_replace, false).await
        });
        rename.await.map_err(|error| error.during(format!("{} to {}", path::show(from), path::show(to))))
    }

    /// Removes a file, a symlink or an empty directory. An open file stays usable until it is closed.
    ///
    /// # Errors
    /// `ErrorNotFound`, `ErrorNotEmpty`; `ErrorAccess` without write permission on the parent;
    /// `ErrorNotPermitted` in a sticky directory; `ErrorInvalid` for the root.
    pub async fn remove(&self, path: impl AsRef<[u8]>) -> FsResult<()> {
        self.remove_with(path.as_ref(), None).await
    }

    /// As rmdir(2) with `is_dir`, and else as unlink(2).
    ///
    /// # Errors
    /// Those of [`remove`](Self::remove), and `ErrorNotDir` or `ErrorIsDir`.
    pub async fn remove_of_type(&self, path: impl AsRef<[u8]>, is_dir: bool) -> FsResult<()> {
        self.remove_with(path.as_ref(), Some(is_dir)).await
    }

    async fn remove_with(&self, path: &[u8], is_dir: Option<bool>) -> FsResult<()> {
        let fs = self.clone();
        let owned = path.to_vec();
        let remove = to_completion(async move {
            let target = fs.locate(&owned).await?.ok_or_else(path::is_root)?;
            let found = fs.lookup(&target).await?;
            let is_dir = is_dir.unwrap_or(found.kind() == Kind::Dir);
            fs.client.remove_in(fs.removal, &fs.cred, target.dir, target.name, is_dir).await
        });
        remove.await.map_err(at(path))
    }

    /// Reads a whole file into memory. The result is not a snapshot if the file is written meanwhile.
    ///
    /// # Errors
    /// `ErrorFileTooBig` above 1 GiB, and those of [`open`](Self::open) and [`File::read_at`].
    pub async fn read(&self, path: impl AsRef<[u8]>) -> FsResult<Vec<u8>> {
        let file = self.open(path.as_ref(), OpenOptions::new().read(true)).await?;
        let mut contents = Vec::new();
        let size_at_open = file.stat().await?.size;
        loop {
            // The file can grow during the read.
            if size_at_open.max(contents.len() as u64) > READ_MAX as u64 {
                let why = "the file is above 1 GiB: read it in pieces with read_at";
                return Err(at(path.as_ref())(FsError::new(ErrorCode::ErrorFileTooBig, why)));
            }
            let piece = file.read_at(contents.len() as u64, READ_STEP).await?;
            contents.extend_from_slice(&piece);
            if piece.len() < READ_STEP && contents.len() <= READ_MAX {
                return file.close().await.map(|()| contents);
            }
        }
    }

    /// Creates or truncates a file, writes `contents`, and waits until they are durable.
    ///
    /// Readers can see the partly written file, and it stays empty or partly written if the future is
    /// dropped. To replace a file atomically, write to another name and rename it.
    ///
    /// # Errors
    /// Those of [`create`](Self::create), [`File::write_at`] and [`File::close`].
    pub async fn write(&self, path: impl AsRef<[u8]>, contents: impl AsRef<[u8]>) -> FsResult<()> {
        let file = self.create(path).await?;
        let written = file.write_at(0, contents.as_ref()).await;
        written.and(file.close().await)
    }

    /// Waits until all earlier writes and namespace changes of this session, by any user, are durable.
    ///
    /// # Errors
    /// The first write-back error or deferred error that has not been reported.
    pub async fn sync(&self) -> FsResult<()> {
        self.client.sync().await
    }

    /// Flushes everything and ends the session, for all clones and open files. Call it before the program
    /// exits, or buffered writes and acknowledged namespace changes can be lost.
    ///
    /// # Errors
    /// Something could not be stored within the operation time-out. The session ends regardless.
    pub async fn shutdown(&self) -> FsResult<()> {
        self.client.shutdown().await
    }
}

/// Runs an operation in a task. One that was cancelled halfway would leave a file open, or the cache without
/// its result.
async fn to_completion<T: Send + 'static>(
    operation: impl Future<Output = FsResult<T>> + Send + 'static,
) -> FsResult<T> {
    tokio::spawn(operation)
        .await
        .unwrap_or_else(|error| Err(FsError::new(ErrorCode::ErrorIo, error.to_string())))
}
