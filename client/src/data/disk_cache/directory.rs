//! The disk cache's private directory. All calls block.

use super::config::DiskCacheConfig;
use super::error::CacheError;
use super::format::{DATA, INDEX, SegmentName, VERSION};
use crate::private_dir;
use rustix::fs::{self, AtFlags, Mode, OFlags};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};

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
        private_dir::check_parent(&config.dir, config.mount_point.as_deref())?;

        let name = format!("dfs-cache-v{VERSION}-{}", private_dir::user());
        DirBuilder::new().recursive(true).mode(0o700).create(config.dir.join(&name))?;
        let handle = private_dir::open(&config.dir, &name)?;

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
