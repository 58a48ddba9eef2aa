//! The data directory of a restore: what may be removed from it before, and who owns it afterwards.

use crate::raft::log::LogStore;
use crate::storage::identity::RESTORING;
use crate::storage::join_marker;
use dfs_env::Disk;
use dfs_env::disk::RealDisk;
use dfs_proto::access::REVOCATIONS_FILE;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;
use std::{fs, io};

/// Whether a master has only waited on this locked directory, and has received nothing.
pub fn is_unused(dir: &Path) -> io::Result<bool> {
    let has_waited =
        ["IDENTITY", join_marker::FILE, "log", "snapshots"].iter().all(|name| dir.join(name).exists());
    if !has_waited || fs::read_dir(dir.join("snapshots"))?.next().is_some() {
        return Ok(false);
    }

    let log = LogStore::open_offline(&dir.join("log"))?;
    let ends = log.ends();
    log.close();
    Ok(ends? == (None, None) && !dir.join("log.old").exists())
}

/// Removes the files of an unfinished restore, and those of a master that had only waited before it.
pub fn clear(dir: &Path) -> io::Result<()> {
    if dir.join("IDENTITY").exists() {
        return Err(io::Error::other("a master has started to use it"));
    }

    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_name().to_str().unwrap_or_default() {
            "STATE"
            | "BALLAST"
            | "PEERS"
            | "RESTORING.tmp"
            | REVOCATIONS_FILE
            | "REVOCATIONS.tmp"
            | join_marker::FILE => {
                fs::remove_file(entry.path())?;
            }
            name if matches!(name, "snapshots" | "log") || name.starts_with("state-") => {
                fs::remove_dir_all(entry.path())?;
            }
            _ => {}
        }
    }

    // Last, so that a repeated restore resumes this.
    match fs::remove_file(dir.join(RESTORING)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => RealDisk.sync_dir(dir),
    }
}

/// Gives the files that root has written to the owner of the directory, as whom the master runs.
pub fn hand_over(dir: &Path) {
    let Some(owner) = fs::metadata(dir).ok().filter(|owner| owner.uid() != 0) else { return };
    // A directory that was refused may be somebody else's, and has gained only the lock.
    let top = if dir.join("IDENTITY").exists() { dir.join(".") } else { dir.join("LOCK") };
    if let Err(error) = chown_tree(&top, &owner)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(dir = %dir.display(), %error, "cannot give the files to the directory's owner");
    }
}

fn chown_tree(path: &Path, owner: &fs::Metadata) -> io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    let is_linked_elsewhere = !found.is_dir() && found.nlink() > 1;
    if path.ends_with("lost+found") || is_linked_elsewhere {
        return Ok(());
    }

    if found.is_dir() {
        for entry in fs::read_dir(path)? {
            chown_tree(&entry?.path(), owner)?;
        }
    }
    if found.uid() == 0 { lchown(path, Some(owner.uid()), Some(owner.gid())) } else { Ok(()) }
}
