//! Where journals lie, and the locks on them. All calls block.
//!
//! ```text
//!   PARENT/dfs-journal-UID/      the store of one local user
//!       OWNER.lock               locked by the process that replays this owner's journals
//!       OWNER-ID/                one journal; locked while its mount lives, and during its replay
//!           1, 2, …              its segments
//! ```
//!
//! An empty journal tells a recovering mount that it has lost nothing. Any mount removes one that is unlocked
//! and a day old.

use super::error::JournalError;
use super::record::Owner;
use crate::private_dir::{self, PrivateDirError};
use dfs_proto::checksum::crc32c;
use dfs_proto::encryption::derive;
use rustix::fs::{self, AtFlags, Mode, OFlags};
use rustix::io::Errno;
use std::fs::{DirBuilder, File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// An empty journal tells a recovering mount that nothing was lost. After this time no such mount waits.
const EMPTY_KEPT: Duration = Duration::from_hours(24);

/// Tells a journal from all others. Its upper half is a hash of the mount point. It is never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalId(pub u64);

impl JournalId {
    pub(crate) fn new(mount_point: Option<&Path>, random: u64) -> Self {
        let place = mount_point.map_or(0, |path| crc32c(path.as_os_str().as_encoded_bytes()));
        Self((u64::from(place) << 32) | (random >> 32).max(1))
    }

    pub(crate) fn is_of(self, mount_point: Option<&Path>) -> bool {
        self.0 >> 32 == Self::new(mount_point, 0).0 >> 32
    }
}

/// The beginning of the names of an owner's journals. It omits the history, so that a journal from before a
/// restore is found and reported.
fn prefix(owner: &Owner) -> String {
    let digest = derive(owner.cluster_id.as_bytes(), "dfs journal name", &[]);
    let cluster = u64::from_le_bytes(*digest.first_chunk().expect("a digest is longer"));
    format!("{cluster:016x}-{}", owner.identity)
}

/// False: another process has the lock.
fn try_lock(file: &File) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn open_in(dir: &File, name: &str, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(fs::openat(dir, name, flags, Mode::RUSR | Mode::WUSR)?.into())
}

fn names_in(dir: &File) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::Dir::read_from(dir)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }

    names.retain(|name| !name.starts_with('.'));
    Ok(names)
}

/// The journals of one local user below one parent.
pub(crate) struct Store {
    handle: File,
    /// Only for messages.
    path: PathBuf,
}

impl Store {
    fn name() -> String {
        format!("dfs-journal-{}", private_dir::user())
    }

    /// None: it does not exist.
    pub fn open(parent: &Path, mount_point: Option<&Path>) -> Result<Option<Arc<Self>>, JournalError> {
        match private_dir::check_parent(parent, mount_point).and_then(|()| Self::open_checked(parent)) {
            Ok(store) => Ok(Some(store)),
            Err(PrivateDirError::Io(error)) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(JournalError::Directory(parent.to_owned(), error)),
        }
    }

    pub fn create(parent: &Path, mount_point: Option<&Path>) -> Result<Arc<Self>, JournalError> {
        let create = || {
            private_dir::check_parent(parent, mount_point)?;
            DirBuilder::new().recursive(true).mode(0o755).create(parent)?;
            DirBuilder::new().recursive(true).mode(0o700).create(parent.join(Self::name()))?;
            Self::open_checked(parent)
        };
        create().map_err(|error| JournalError::Directory(parent.to_owned(), error))
    }

    fn open_checked(parent: &Path) -> Result<Arc<Self>, PrivateDirError> {
        let handle = private_dir::open(parent, &Self::name())?;
        Ok(Arc::new(Self { handle, path: parent.join(Self::name()) }))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The right to replay an owner's journals. None: another process has it.
    pub fn lock_for_replay(&self, owner: &Owner) -> io::Result<Option<ReplayLock>> {
        let name = format!("{}.lock", prefix(owner));
        let file = open_in(&self.handle, &name, OFlags::RDONLY | OFlags::CREATE)?;
        // The previous holder may have removed it.
        if !try_lock(&file)? || file.metadata()?.nlink() == 0 {
            return Ok(None);
        }

        Ok(Some(ReplayLock { store: self.handle.try_clone()?, name, _file: file }))
    }

    /// All journals of an owner, including those of living mounts.
    pub fn journals_of(&self, owner: &Owner) -> io::Result<Vec<JournalId>> {
        let prefix = format!("{}-", prefix(owner));
        let id_in = |name: &String| u64::from_str_radix(name.strip_prefix(&prefix)?, 16).ok();
        Ok(names_in(&self.handle)?.iter().filter_map(id_in).map(JournalId).collect())
    }

    /// Removes the empty journals that killed mounts of any cluster left long ago.
    pub fn remove_old_and_empty(&self) -> io::Result<()> {
        for name in names_in(&self.handle)? {
            let Ok(dir) = open_in(&self.handle, &name, OFlags::DIRECTORY) else { continue };
            let age = dir.metadata()?.modified()?.elapsed().unwrap_or_default();
            if age > EMPTY_KEPT && try_lock(&dir)? {
                let _has_segments = fs::unlinkat(&self.handle, &name, AtFlags::REMOVEDIR);
            }
        }

        Ok(())
    }
}

pub(crate) struct ReplayLock {
    store: File,
    name: String,
    _file: File,
}

impl Drop for ReplayLock {
    fn drop(&mut self) {
        let _stays_for_the_next = fs::unlinkat(&self.store, &self.name, AtFlags::empty());
    }
}

/// A journal's directory.
pub(crate) struct JournalDir {
    store: Arc<Store>,
    handle: File,
    name: String,
    pub id: JournalId,
}

impl JournalDir {
    fn name(owner: &Owner, JournalId(id): JournalId) -> String {
        format!("{}-{id:016x}", prefix(owner))
    }

    pub fn create(store: &Arc<Store>, owner: &Owner, id: JournalId) -> Result<Self, JournalError> {
        // A process that looks for journals may take the directory before it is locked, so it gets its name
        // only afterwards.
        let name = Self::name(owner, id);
        let draft = format!("{name}.new");
        fs::mkdirat(&store.handle, &draft, Mode::RWXU).map_err(io::Error::from)?;

        let handle = open_in(&store.handle, &draft, OFlags::DIRECTORY)?;
        handle.lock()?;
        fs::renameat(&store.handle, &draft, &store.handle, &name).map_err(io::Error::from)?;
        Ok(Self { store: Arc::clone(store), handle, name, id })
    }

    /// Does not lock it. None: it has been removed.
    pub fn open(store: &Arc<Store>, owner: &Owner, id: JournalId) -> io::Result<Option<Self>> {
        let name = Self::name(owner, id);
        match open_in(&store.handle, &name, OFlags::DIRECTORY) {
            Ok(handle) => Ok(Some(Self { store: Arc::clone(store), handle, name, id })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// False: another process has it, or has removed it.
    pub fn try_lock(&self) -> io::Result<bool> {
        Ok(try_lock(&self.handle)? && !self.is_removed())
    }

    pub fn path(&self) -> PathBuf {
        self.store.path.join(&self.name)
    }

    pub fn is_removed(&self) -> bool {
        self.handle.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }

    /// The oldest comes first.
    pub fn segments(&self) -> io::Result<Vec<u64>> {
        let mut numbers: Vec<u64> = names_in(&self.handle)?.iter().flat_map(|name| name.parse()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    pub fn has_segments(&self) -> bool {
        self.segments().is_ok_and(|numbers| !numbers.is_empty())
    }

    pub fn read_segment(&self, number: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        open_in(&self.handle, &number.to_string(), OFlags::RDONLY)?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    pub fn create_segment(&self, number: u64) -> io::Result<File> {
        open_in(&self.handle, &number.to_string(), OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)
    }

    pub fn remove_segment(&self, number: u64) -> io::Result<()> {
        match fs::unlinkat(&self.handle, number.to_string(), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Makes it survive a power loss.
    pub fn sync(&self) -> io::Result<()> {
        for number in self.segments()? {
            open_in(&self.handle, &number.to_string(), OFlags::RDONLY)?.sync_all()?;
        }

        self.handle.sync_all()?;
        self.store.handle.sync_all()
    }

    /// It must have no segments.
    pub fn remove(self) -> io::Result<()> {
        Ok(fs::unlinkat(&self.store.handle, &self.name, AtFlags::REMOVEDIR)?)
    }
}
