//! Unmounted disk detection for a daemon with several data directories.
//!
//! The file `DIRECTORIES` in each of them lists the paths that the daemon has used. An empty directory at a
//! listed path is a mount point without its disk, or a new disk. The daemon cannot distinguish them, so it
//! leaves the directory out of use until the operator or `dfs disk add` creates the file `NEW-DISK` in it.

use crate::store::dirs::DataDir;
use crate::store::durable;
use dfs_env::disk::Disk;
use dfs_proto::storage::NEW_DISK;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The name of the list in a data directory: one path a line.
pub const FILE: &str = "DIRECTORIES";

/// The paths that a daemon has used as data directories.
#[derive(Default)]
pub struct DirectoryList(BTreeSet<PathBuf>);

impl DirectoryList {
    /// Adds the list of a directory that has an identity. A list that is missing or cannot be read adds
    /// nothing.
    pub fn read(&mut self, disk: &dyn Disk, dir: &Path) {
        let bytes = disk.read(&dir.join(FILE)).unwrap_or_default();
        let lines = bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        self.0.extend(lines.map(|line| PathBuf::from(OsStr::from_bytes(line))));
    }

    /// Why a directory without an identity must not be initialised, if it must not.
    pub fn refusal_reason(&self, disk: &dyn Disk, dir: &Path) -> Option<String> {
        (self.0.contains(dir) && disk.read(&dir.join(NEW_DISK)).is_err()).then(|| {
            format!(
                "it was in use and is now empty: mount its disk, or a new one, and run `dfs disk add {}`",
                dir.display()
            )
        })
    }

    /// Adds the directories in use to the list and writes it to each of them. A failure is logged: a full
    /// disk must not prevent a start.
    pub fn store(mut self, disk: &dyn Disk, dirs: &[Arc<DataDir>]) {
        let in_use: Vec<&Path> =
            dirs.iter().filter(|dir| !dir.has_failed()).map(|dir| dir.path.as_path()).collect();
        self.0.extend(in_use.iter().map(|dir| dir.to_path_buf()));
        if self.0.len() < 2 {
            return;
        }
        let text: Vec<u8> =
            self.0.iter().flat_map(|path| [path.as_os_str().as_bytes(), b"\n"].concat()).collect();
        for dir in in_use {
            if let Err(error) = store_in(disk, dir, &text) {
                tracing::warn!(dir = %dir.display(), %error, "cannot record the list of data directories");
            }
        }
    }
}

fn store_in(disk: &dyn Disk, dir: &Path, text: &[u8]) -> io::Result<()> {
    if disk.read(&dir.join(NEW_DISK)).is_ok() {
        durable::remove(disk, &dir.join(NEW_DISK))?;
    }
    if disk.read(&dir.join(FILE)).is_ok_and(|stored| stored == text) {
        return Ok(());
    }
    durable::replace(disk, &dir.join(FILE), text)
}
