//! `dfs-chunkd --erase`: deletes a stopped daemon's chunks and identity, so that it can join another cluster
//! as a new daemon.
//!
//! The chunks cannot be kept: another history gives their numbers to other data.

use super::identity::{self, StartError};
use super::{backup_files, cluster_history, directory_list, disk_states};
use crate::store::durable;
use dfs_env::disk::Disk;
use dfs_proto::access::REVOCATIONS_FILE;
use std::io;
use std::path::{Path, PathBuf};

/// In the order of their removal.
const METADATA_FILES: [&str; 6] =
    ["TERM", REVOCATIONS_FILE, directory_list::FILE, disk_states::FILE, cluster_history::FILE, "IDENTITY"];

/// Erases the data directories of the daemon `node`; the number of chunk files deleted. May be repeated after
/// a failure. Blocks.
///
/// # Errors
/// Usage: a directory belongs to another daemon, or none to this one. Failed: the daemon is running, or a
/// disk has failed.
pub fn erase(disk: &dyn Disk, paths: &[PathBuf], node: u64) -> Result<u64, StartError> {
    let failed = |path: &Path, error: io::Error| StartError::Failed(format!("{}: {error}", path.display()));
    let mut owned = Vec::new();
    for path in paths {
        match identity::node_in(disk, path)? {
            None => continue,
            Some(found) if found == node => {}
            Some(found) => {
                let text =
                    format!("{} belongs to chunk daemon {found:016x}, not {node:016x}", path.display());
                return Err(StartError::Usage(text));
            }
        }

        let lock = disk.lock(&path.join("LOCK")).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => {
                StartError::Failed(format!("{} is in use: stop the daemon first", path.display()))
            }
            _ => failed(path, error),
        })?;
        owned.push((path, lock));
    }

    if owned.is_empty() {
        return Err(StartError::Usage(format!("no data directory belongs to chunk daemon {node:016x}")));
    }

    // The chunks of all directories go first: after an interruption no chunk is left without the history that
    // it belongs to.
    let mut deleted = 0;
    for (path, _) in &owned {
        backup_files::erase(disk, path).map_err(|error| failed(path, error))?;
        deleted += delete_chunks(disk, path).map_err(|error| failed(path, error))?;
    }
    for name in METADATA_FILES {
        for (path, _) in &owned {
            durable::remove(disk, &path.join(name)).map_err(|error| failed(path, error))?;
        }
    }
    Ok(deleted)
}

/// Takes an empty directory from its daemon. An empty `DISKS` stays, so that no start takes it for a new disk.
/// Blocks.
///
/// # Errors
/// What its disk says.
pub fn disown(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    durable::replace(disk, &path.join(disk_states::FILE), b"")?;
    let mut others = METADATA_FILES.into_iter().filter(|name| *name != disk_states::FILE);
    others.try_for_each(|name| durable::remove(disk, &path.join(name)))
}

fn delete_chunks(disk: &dyn Disk, path: &Path) -> io::Result<u64> {
    let mut deleted = 0;
    for byte in 0..=255_u8 {
        let folder = path.join("chunks").join(format!("{byte:02x}"));
        let files = missing_is_fine(disk.list(&folder))?;
        for file in &files {
            disk.remove(file)?;
            deleted += 1;
        }
        if !files.is_empty() {
            disk.sync_dir(&folder)?;
        }
    }
    Ok(deleted)
}

fn missing_is_fine<T: Default>(result: io::Result<T>) -> io::Result<T> {
    result
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(T::default()) } else { Err(error) })
}
