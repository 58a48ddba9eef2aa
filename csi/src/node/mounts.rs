//! The mount table, bind mounts, and calls that may wait for a mount.

use crate::busy::Turn;
use crate::error::{Result, refuse, required};
use dfs_env::mountinfo;
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub struct Mount {
    pub place: PathBuf,
    pub device: (u32, u32),
    pub is_read_only: bool,
}

/// The mounts of dfs.
pub fn all() -> io::Result<Vec<Mount>> {
    let table = std::fs::read(mountinfo::OWN)?;
    let mounts = mountinfo::entries(&table).filter(mountinfo::Entry::is_dfs);
    Ok(mounts
        .map(|entry| Mount {
            place: entry.mount_point(),
            device: entry.device,
            is_read_only: entry.mount_options.contains("ro"),
        })
        .collect())
}

pub fn find(place: &Path) -> io::Result<Option<Mount>> {
    Ok(all()?.into_iter().rfind(|mount| mount.place == place))
}

/// A path of a request, as the mount table would show it. It sends no request to a mount there.
pub fn resolve(field: &str, text: &str) -> Result<PathBuf> {
    let path = Path::new(required(field, text)?);
    let Some((parent, name)) = path.parent().zip(path.file_name()).filter(|_| path.is_absolute()) else {
        refuse!(InvalidArgument, "{field} {text:?} is not an absolute path")
    };
    Ok(parent.canonicalize().unwrap_or_else(|_| parent.to_owned()).join(name))
}

/// The mount has its flags before it is attached, because a remount would not propagate out of the container.
pub fn bind(source: &Path, target: &Path, is_read_only: bool) -> io::Result<()> {
    let source = CString::new(source.as_os_str().as_bytes())?;
    let target = CString::new(target.as_os_str().as_bytes())?;
    let attr_set = if is_read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
    let attr = libc::mount_attr { attr_set, attr_clr: 0, propagation: 0, userns_fd: 0 };

    // SAFETY: the strings and `attr` outlive the calls, and open_tree returns a new descriptor.
    unsafe {
        let tree = libc::syscall(
            libc::SYS_open_tree,
            libc::AT_FDCWD,
            source.as_ptr(),
            libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC,
        );
        let tree = OwnedFd::from_raw_fd(Errno::result(tree)? as RawFd);
        Errno::result(libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attr,
            size_of_val(&attr),
        ))?;
        Errno::result(libc::syscall(
            libc::SYS_move_mount,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_FDCWD,
            target.as_ptr(),
            libc::MOVE_MOUNT_F_EMPTY_PATH,
        ))?;
    }
    Ok(())
}

/// Removes every mount of dfs from a place. It works also if they are busy or have no process.
pub fn detach(place: &Path) -> io::Result<()> {
    while find(place)?.is_some() {
        let unmounted = umount2(place, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
        // Its process may have been first.
        if unmounted.is_err() && find(place)?.is_some() {
            unmounted?;
        }
    }
    Ok(())
}

/// Makes all that was written through a mount durable.
pub fn flush(place: &Path) -> io::Result<()> {
    let root = std::fs::File::open(place)?;
    let pages = nix::unistd::syncfs(&root);
    root.sync_all().and(pages.map_err(io::Error::from))
}

/// Makes a call that waits during an outage. It keeps the turn until it returns, so such threads do not add up.
pub async fn call<T: Send + 'static>(
    turn: Turn,
    timeout: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    let thread = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        work()
    });
    let Ok(result) = tokio::time::timeout(timeout, thread).await else {
        refuse!(Unavailable, "the mount does not respond: the cluster or this node's mounter is down")
    };
    Ok(result.map_err(io::Error::other)?)
}
