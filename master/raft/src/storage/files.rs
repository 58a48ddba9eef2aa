//! File helpers: opening, page cache eviction, and the error for corrupt data.

use dfs_env::defect::{self, Defect};
use dfs_env::disk::{OpenMode, if_exists};
use dfs_env::{Disk, DiskFile};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Opens a file for writing, and creates it if it is missing.
pub fn open_or_create(disk: &dyn Disk, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
    match if_exists(disk.open(path, OpenMode::Write))? {
        Some(file) => Ok(file),
        None => disk.open(path, OpenMode::CreateNew),
    }
}

/// Creates an empty file in the place of any other.
pub fn create_anew(disk: &dyn Disk, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
    if_exists(disk.remove(path))?;
    disk.open(path, OpenMode::CreateNew)
}

/// Writes a file whose existence is what matters, durably. Unlike with [`Disk::replace`], an empty one needs no
/// space, and a crash may leave any one empty.
pub fn write_marker(disk: &dyn Disk, dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let file = open_or_create(disk, &dir.join(name))?;
    file.set_len(0)?;
    file.write_all_at(content, 0)?;
    file.sync_data()?;
    disk.sync_dir(dir)
}

/// Syncs a file and evicts it from the page cache, so that reads return what is durable. A killed process may
/// have left unsynced bytes there, and after a failed sync the kernel may keep pages that it has not written.
pub fn settle(file: &dyn DiskFile) -> io::Result<()> {
    file.sync_data()?;
    if !defect::has(Defect::PageCacheTrusted) {
        evict(file);
    }
    Ok(())
}

/// Evicts a file from the page cache if the system allows that, so that the next read comes from the medium.
pub fn evict(file: &dyn DiskFile) {
    if let Err(error) = file.forget_cached(0..u64::MAX) {
        tracing::debug!(%error, "cannot evict a file from the page cache");
    }
}

/// An error about bytes that this version cannot read.
pub fn invalid(problem: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.to_string())
}
