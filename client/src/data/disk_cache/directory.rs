//! The disk cache's private directory. All calls block.
//!
//! Others may own `cache_dir` or write to it. So the subdirectory is checked through its descriptor, and
//! files are reached only through that: a later rename or symlink changes nothing.

use super::config::DiskCacheConfig;
use super::error::CacheError;
use super::format::{DATA, INDEX, SegmentName, VERSION};
use rustix::fs::{self, AtFlags, Mode, OFlags};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};

/// FUSE, NFS, CIFS and SMB2 in linux/magic.h. Closing a file there may wait for a server, and every child
/// process of a mount closes the cache's files.
const REMOTE_TYPES: [u32; 4] = [0x6573_5546, 0x6969, 0xff53_4d42, 0xfe53_4d42];
/// The cache leaves a twentieth of its file system free, or this much if that is less.
const LEFT_FREE: u64 = 1 << 30;

pub(super) struct Directory {
    /// Holds the lock.
    handle: File,
    /// The file system's allocation unit.
    pub(super) block: u64,
}

impl Directory {
    /// Creates the directory if necessary, and locks it.
    pub(super) fn open(config: &DiskCacheConfig) -> Result<Self, CacheError> {
        let existing = config.dir.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
        if config.mount_point.as_ref().is_some_and(|point| existing.starts_with(point)) {
            return Err(CacheError::InMount);
        }
        check_local(&fs::statfs(&existing)?)?;

        // SAFETY: it cannot fail and touches no memory.
        let user = unsafe { libc::geteuid() };
        let name = format!("dfs-cache-v{VERSION}-{user}");
        let path = config.dir.join(&name);
        DirBuilder::new().recursive(true).mode(0o700).create(&path)?;

        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let handle = match fs::open(&path, flags, Mode::empty()) {
            Err(Errno::NOTDIR | Errno::LOOP) => return Err(CacheError::NotPrivate(name)),
            opened => File::from(opened?),
        };
        // A FUSE file system could claim any owner.
        check_local(&fs::fstatfs(&handle)?)?;
        let metadata = handle.metadata()?;
        if metadata.uid() != user || metadata.mode() & 0o077 != 0 {
            return Err(CacheError::NotPrivate(name));
        }

        match handle.try_lock() {
            Ok(()) => Ok(Self { block: fs::fstatvfs(&handle)?.f_frsize.max(4096), handle }),
            Err(TryLockError::WouldBlock) => Err(CacheError::InUse),
            Err(TryLockError::Error(error)) => Err(error.into()),
        }
    }

    pub(super) fn is_removed(&self) -> bool {
        self.handle.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }

    /// The oldest comes first.
    pub(super) fn segments(&self) -> io::Result<BTreeSet<SegmentName>> {
        let mut names = BTreeSet::new();
        for entry in fs::Dir::read_from(&self.handle)? {
            names.extend(entry?.file_name().to_str().ok().and_then(SegmentName::parse));
        }
        Ok(names)
    }

    pub(super) fn open_file(&self, name: SegmentName, extension: &str) -> io::Result<File> {
        self.open_with(&name.file(extension), OFlags::RDONLY)
    }

    pub(super) fn create_file(&self, name: SegmentName, extension: &str) -> io::Result<File> {
        self.open_with(&name.file(extension), OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)
    }

    fn open_with(&self, file: &str, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(fs::openat(&self.handle, file, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    pub(super) fn remove(&self, name: SegmentName) -> io::Result<()> {
        for extension in [DATA, INDEX] {
            match fs::unlinkat(&self.handle, name.file(extension), AtFlags::empty()) {
                // A directory is not the cache's.
                Ok(()) | Err(Errno::NOENT | Errno::ISDIR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    /// The space that a segment's files take. Each counts one more block, for its name and for the extent
    /// tree that write-back may add.
    pub(super) fn space_of(&self, files: [&File; 2]) -> Result<u64, CacheError> {
        let mut space = 0;
        for file in files {
            let metadata = file.metadata()?;
            if metadata.nlink() == 0 {
                return Err(CacheError::Removed);
            }
            space += metadata.len().next_multiple_of(self.block).max(metadata.blocks() * 512) + self.block;
        }
        Ok(space)
    }

    /// Whether the file system can spare so many bytes.
    pub(super) fn has_room(&self, bytes: u64) -> io::Result<bool> {
        let stat = fs::fstatvfs(&self.handle)?;
        let left_free = (stat.f_blocks.saturating_mul(stat.f_frsize) / 20).min(LEFT_FREE);
        let is_unlimited = stat.f_blocks == 0;
        Ok(is_unlimited || stat.f_bavail.saturating_mul(stat.f_frsize) >= left_free + bytes)
    }
}

fn check_local(stat: &fs::StatFs) -> Result<(), CacheError> {
    if REMOTE_TYPES.contains(&(stat.f_type as u32)) { Err(CacheError::NotLocal) } else { Ok(()) }
}
