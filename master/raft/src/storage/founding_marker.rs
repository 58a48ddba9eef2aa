//! The founding marker: the file `NEW-CLUSTER` lets a master without `bootstrap = true` create a file system.
//!
//! `dfs cluster init` or a master's first start puts it into the data directory, so a new or unmounted disk
//! lacks it.

use super::files::sync_dir;
use std::path::Path;
use std::{fs, io};

pub const FILE: &str = "NEW-CLUSTER";

pub fn exists(dir: &Path) -> bool {
    dir.join(FILE).exists()
}

/// Creates the marker durably.
pub fn create(dir: &Path) -> io::Result<()> {
    fs::File::create(dir.join(FILE))?.sync_all()?;
    sync_dir(dir)
}

/// Removes the marker durably.
pub fn remove(dir: &Path) -> io::Result<()> {
    fs::remove_file(dir.join(FILE))?;
    sync_dir(dir)
}
