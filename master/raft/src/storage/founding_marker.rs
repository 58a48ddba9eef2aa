//! The founding marker: the file `NEW-CLUSTER` lets a master without `bootstrap = true` create a file system.
//!
//! `dfs cluster init` or a master's first start puts it into the data directory, so a new or unmounted disk
//! lacks it.

use super::files::write_marker;
use dfs_env::Disk;
use std::io;
use std::path::Path;

pub const FILE: &str = "NEW-CLUSTER";

pub fn exists(disk: &dyn Disk, dir: &Path) -> bool {
    disk.exists(&dir.join(FILE)).unwrap_or(false)
}

/// Creates the marker durably.
pub fn create(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    write_marker(disk, dir, FILE, b"")
}

/// Removes the marker durably.
pub fn remove(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.remove(&dir.join(FILE))?;
    disk.sync_dir(dir)
}
