//! File helpers: atomic replacement, directory sync, page cache eviction, and the error for corrupt data.

use std::os::fd::AsRawFd;
use std::path::Path;
use std::{fs, io};

/// Puts a small file in place durably and atomically.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = fs::File::create(&temporary)?;
    io::Write::write_all(&mut file, bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    sync_dir(path.parent().unwrap_or(path))
}

/// Makes the names in a directory durable.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    fs::File::open(dir)?.sync_all()
}

/// Evicts a file from the page cache, so that the next read comes from the medium.
pub fn drop_from_page_cache(file: &fs::File) {
    // SAFETY: the descriptor is open for as long as `file` lives; the call changes no memory of ours.
    let result = unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
    if result != 0 {
        tracing::debug!(result, "posix_fadvise");
    }
}

/// An error about bytes that this version cannot read.
pub fn invalid(problem: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.to_string())
}
