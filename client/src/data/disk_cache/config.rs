//! The disk cache's settings.

use std::path::{Path, PathBuf};

const SIZE_DEFAULT: u64 = 10 << 30;
const SIZE_MIN: u64 = 4 << 20;

/// Why the settings of a disk cache are refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DiskCacheConfigError {
    /// The directory would depend on the working directory.
    #[error("cache_dir: {0:?} is not an absolute path")]
    Relative(PathBuf),
    /// The size is below the minimum.
    #[error("cache_size must be at least 4MiB")]
    TooSmall,
    /// The cache would be stored in the mount that it serves.
    #[error("cache_dir: {0:?} is in the mount itself")]
    InMount(PathBuf),
}

/// Where a client keeps the data that it has read, for [`crate::Client::use_disk_cache`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskCacheConfig {
    pub(super) dir: PathBuf,
    pub(super) size: u64,
    pub(super) mount_point: Option<PathBuf>,
}

impl DiskCacheConfig {
    /// A cache in `dir` that takes at most `size` bytes, by default 10 GiB. This does not touch the disk.
    ///
    /// # Errors
    /// The path is relative, or the size is below 4 MiB.
    pub fn new(dir: impl Into<PathBuf>, size: Option<u64>) -> Result<Self, DiskCacheConfigError> {
        let dir = dir.into();
        let size = size.unwrap_or(SIZE_DEFAULT);
        if !dir.is_absolute() {
            return Err(DiskCacheConfigError::Relative(dir));
        }
        if size < SIZE_MIN {
            return Err(DiskCacheConfigError::TooSmall);
        }
        Ok(Self { dir, size, mount_point: None })
    }

    /// Keeps the cache out of the mount that it serves. Symlinks are checked when the cache opens, because
    /// resolving them may wait for its disk.
    ///
    /// # Errors
    /// The directory is below the mount point.
    #[doc(hidden)]
    pub fn outside(self, mount_point: &Path) -> Result<Self, DiskCacheConfigError> {
        if self.dir.strip_prefix(mount_point).is_ok_and(|rest| !rest.starts_with("..")) {
            return Err(DiskCacheConfigError::InMount(self.dir));
        }
        Ok(Self { mount_point: Some(mount_point.to_owned()), ..self })
    }
}
