//! The founding marker: the file `NEW-CLUSTER` lets a master with `bootstrap = false` create a file system.
//!
//! `dfs cluster init` puts it into the data directory, so a new or unmounted disk lacks it.

use super::files::sync_dir;
use std::path::Path;
use std::{fs, io};

pub const FILE: &str = "NEW-CLUSTER";

pub fn exists(dir: &Path) -> bool {
    dir.join(FILE).exists()
}

/// Removes the marker durably.
pub fn remove(dir: &Path) -> io::Result<()> {
    fs::remove_file(dir.join(FILE))?;
    sync_dir(dir)
}
