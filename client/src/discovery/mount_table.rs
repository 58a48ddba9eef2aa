//! The mount table. Reading it never waits for a mount.

use dfs_env::mountinfo;
use std::io;
use std::path::{Path, PathBuf};

/// All mount points, and whether each is of dfs.
pub fn all() -> io::Result<Vec<(PathBuf, bool)>> {
    let table = std::fs::read(mountinfo::OWN)?;
    Ok(mountinfo::entries(&table).map(|entry| (entry.mount_point(), entry.is_dfs())).collect())
}

pub fn dfs_mounts() -> io::Result<Vec<PathBuf>> {
    Ok(all()?.into_iter().filter_map(|(point, is_dfs)| is_dfs.then_some(point)).collect())
}

#[must_use]
pub fn is_dfs_mount(dir: &Path) -> bool {
    dfs_mount_of(dir).is_some_and(|point| point == dir)
}

/// The mount point of the file system that holds an absolute path, if that is dfs. Symlinks are not resolved.
#[must_use]
pub fn dfs_mount_of(path: &Path) -> Option<PathBuf> {
    let above = all().ok()?.into_iter().filter(|(point, _)| path.starts_with(point));
    // Of equal mount points this takes the last, which covers the others.
    let (point, is_dfs) = above.max_by_key(|(point, _)| point.as_os_str().len())?;
    is_dfs.then_some(point)
}

/// Follows the symlinks of an absolute path until it enters a mount of dfs, as with a /home that is a link.
#[must_use]
pub fn resolve_outside_mounts(path: &Path) -> PathBuf {
    let mut reached = PathBuf::new();
    for name in path.components() {
        let is_outside = dfs_mount_of(&reached).is_none();
        reached.push(name);
        if is_outside && !is_dfs_mount(&reached) && reached.is_symlink() {
            reached = reached.canonicalize().unwrap_or(reached);
        }
    }
    reached
}

/// Whether the last name of an absolute path is a symlink outside the mounts of dfs that leads into one.
#[must_use]
pub fn is_symlink_into_mount(path: &Path) -> bool {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else { return false };

    let entry = resolve_outside_mounts(dir).join(name);
    dfs_mount_of(&entry).is_none()
        && entry.is_symlink()
        && dfs_mount_of(&resolve_outside_mounts(&entry)).is_some()
}
