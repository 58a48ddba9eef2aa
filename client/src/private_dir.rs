//! A local directory that only this process's user can enter. All calls block.
//!
//! Others may own its parent or write to it. So it is checked through its descriptor, and files must be
//! reached only through that: a later rename or symlink changes nothing.

use dfs_proto::limits::SYMLINKS_MAX;
use rustix::fs::{self, Mode, OFlags};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// FUSE, NFS, CIFS and SMB2 in linux/magic.h. Closing a file there may wait for a server, and every child
/// process of a mount closes the mount's files.
const REMOTE_TYPES: [u32; 4] = [0x6573_5546, 0x6969, 0xff53_4d42, 0xfe53_4d42];

#[derive(Debug, thiserror::Error)]
pub(crate) enum PrivateDirError {
    #[error("its subdirectory {0} must belong to this user, have mode 0700 and be no symlink")]
    NotPrivate(String),
    #[error("it is in the mount itself")]
    InMount,
    #[error("it is on FUSE or a network file system, and needs a local one")]
    NotLocal,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<Errno> for PrivateDirError {
    fn from(errno: Errno) -> Self {
        Self::Io(errno.into())
    }
}

pub(crate) fn user() -> u32 {
    // SAFETY: it cannot fail and touches no memory.
    unsafe { libc::geteuid() }
}

/// Checks a parent, which need not exist yet.
pub(crate) fn check_parent(parent: &Path, mount_point: Option<&Path>) -> Result<(), PrivateDirError> {
    if mount_point.is_some_and(|point| leads_into(parent, point, SYMLINKS_MAX)) {
        return Err(PrivateDirError::InMount);
    }

    let existing = parent.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
    check_local(&fs::statfs(&existing)?)
}

/// It follows symlinks itself, because a call on the mount may wait for this very process.
fn leads_into(path: &Path, mount_point: &Path, symlinks: usize) -> bool {
    let mut reached = PathBuf::new();
    let mut rest = path.components();
    while let Some(component) = rest.next() {
        if component == Component::ParentDir {
            reached.pop();
        } else {
            reached.push(component);
        }
        if reached.starts_with(mount_point) {
            return true;
        }

        if let Ok(target) = reached.read_link() {
            reached.pop();
            return symlinks > 0 && leads_into(&reached.join(target).join(rest), mount_point, symlinks - 1);
        }
    }

    false
}

pub(crate) fn open(parent: &Path, name: &str) -> Result<File, PrivateDirError> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let handle = match fs::open(parent.join(name), flags, Mode::empty()) {
        Err(Errno::NOTDIR | Errno::LOOP) => return Err(PrivateDirError::NotPrivate(name.to_owned())),
        opened => File::from(opened?),
    };

    // A FUSE file system could claim any owner.
    check_local(&fs::fstatfs(&handle)?)?;
    let metadata = handle.metadata()?;
    if metadata.uid() != user() || metadata.mode() & 0o077 != 0 {
        return Err(PrivateDirError::NotPrivate(name.to_owned()));
    }

    Ok(handle)
}

fn check_local(stat: &fs::StatFs) -> Result<(), PrivateDirError> {
    if REMOTE_TYPES.contains(&(stat.f_type as u32)) { Err(PrivateDirError::NotLocal) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_into_the_mount_is_recognised_through_symlinks() {
        let top = tempfile::tempdir().expect("temporary directory");
        let top = top.path().canonicalize().expect("it exists");
        std::os::unix::fs::symlink("mnt/home", top.join("home")).expect("created");
        std::os::unix::fs::symlink("loop", top.join("loop")).expect("created");

        let paths = ["mnt/a", "home/a", "b/../mnt", "mnt2", "loop/a"];
        let inside = paths.map(|path| leads_into(&top.join(path), &top.join("mnt"), SYMLINKS_MAX));
        assert_eq!(inside, [true, true, true, false, false]);
    }
}
