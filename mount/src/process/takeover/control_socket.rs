//! The control socket, on which the process of a mount accepts takeover requests.
//!
//! It is named after the mount's device number, in a directory that only the mount's owner can enter. An
//! abstract socket would not do: any user could take its name, and root in a container that shares the host's
//! network could connect.

use super::channel::Channel;
use crate::process::mountpoint::Mount;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, UnixAddr};
use nix::unistd::geteuid;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The delay after a failed accept(2), as when no descriptor is left.
const ACCEPT_RETRY: Duration = Duration::from_secs(1);
/// How long connect(2) may wait for space in the backlog.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A listening socket. Dropping it removes its file.
pub struct ControlSocket {
    listener: UnixListener,
    pub path: PathBuf,
    /// The mount's device number.
    pub device: (u32, u32),
    /// The file's inode number. A later mount with the same device number replaces the file.
    ino: Option<u64>,
}

/// The socket's possible paths, in order of preference. Root of a user namespace cannot write to `/run`.
fn paths(owner: u32, (major, minor): (u32, u32)) -> impl Iterator<Item = PathBuf> {
    let run = (owner == 0).then(|| "/run/dfs-mount".to_owned());
    let dirs = run.into_iter().chain([format!("/tmp/dfs-mount-{owner}")]);
    dirs.map(move |dir| Path::new(&dir).join(format!("{major}:{minor}")))
}

impl ControlSocket {
    /// Creates the socket of a new mount.
    ///
    /// # Errors
    /// No private directory is available.
    pub fn bind(mount: &Mount) -> io::Result<Self> {
        let device = (mount.major, mount.minor);
        // This process must never call its own mount.
        Self::bind_first(
            paths(geteuid().as_raw(), device).filter(|path| !path.starts_with(&mount.place)),
            device,
        )
    }

    /// Creates the socket of one of a mount's holders.
    pub fn bind_for_holder(device: (u32, u32)) -> io::Result<Self> {
        holders(device).for_each(drop);
        let own = |path: PathBuf| path.with_extension(format!("holder-{}", std::process::id()));
        Self::bind_first(paths(geteuid().as_raw(), device).map(own), device)
    }

    fn bind_first(paths: impl Iterator<Item = PathBuf>, device: (u32, u32)) -> io::Result<Self> {
        let mut cause = io::Error::other("the mount covers the socket's directory");
        for path in paths {
            match bind_in_private_dir(&path) {
                Ok(listener) => return Ok(Self::adopt(listener.into(), path, device)),
                Err(error) => cause = io::Error::new(error.kind(), format!("{}: {error}", path.display())),
            }
        }
        Err(cause)
    }

    /// Takes ownership of a listening socket and its file.
    pub fn adopt(listener: OwnedFd, path: PathBuf, device: (u32, u32)) -> Self {
        Self { listener: listener.into(), ino: inode_number(&path), path, device }
    }

    /// A connection that is waiting.
    pub fn try_accept(&self) -> Option<Channel> {
        self.listener.accept().ok().map(|(stream, _)| Channel::new(stream))
    }

    /// Waits for a connection.
    pub async fn accept(&self) -> Channel {
        loop {
            let accepted = async {
                let listener = tokio::net::UnixListener::from_std(self.listener.try_clone()?)?;
                let stream = listener.accept().await?.0.into_std()?;
                stream.set_nonblocking(false).map(|()| stream)
            };
            match accepted.await {
                Ok(stream) => return Channel::new(stream),
                Err(error) => tracing::warn!(%error, "cannot accept a takeover request"),
            }
            tokio::time::sleep(ACCEPT_RETRY).await;
        }
    }
}

impl AsFd for ControlSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        if inode_number(&self.path) == self.ino {
            // A leftover is harmless: it refuses connections, and the next mount replaces it.
            let _removed = fs::remove_file(&self.path);
        }
    }
}

fn inode_number(path: &Path) -> Option<u64> {
    fs::symlink_metadata(path).ok().map(|metadata| metadata.ino())
}

fn bind_in_private_dir(path: &Path) -> io::Result<UnixListener> {
    let dir = path.parent().expect("the path has a directory");
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }

    let found = fs::symlink_metadata(dir)?;
    if !found.is_dir() || found.uid() != geteuid().as_raw() || found.mode() & 0o077 != 0 {
        return Err(io::Error::other("its directory is not private to this user"));
    }

    // Left by an earlier mount with this device number. If it cannot be removed, bind(2) reports that.
    let _removed = fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Connects to the process of a mount. None: no process of the mount's owner listens.
pub fn connect(owner: u32, mount: &Mount) -> Option<Channel> {
    let mut channels = paths(owner, (mount.major, mount.minor)).filter_map(|path| connect_to(&path).ok());
    channels.find(|channel| channel.peer_uid().is_ok_and(|uid| uid == owner))
}

fn holder_sockets(device: (u32, u32)) -> impl Iterator<Item = PathBuf> {
    paths(geteuid().as_raw(), device).flat_map(|control| {
        let entries = fs::read_dir(control.with_file_name("")).into_iter().flatten().flatten();
        entries
            .map(|entry| entry.path())
            .filter(move |path| *path != control && path.with_extension("") == control)
    })
}

pub fn has_holders(device: (u32, u32)) -> bool {
    holder_sockets(device).next().is_some()
}

/// Connects to this user's holders of a mount in turn, and removes the sockets of those that were killed.
pub fn holders(device: (u32, u32)) -> impl Iterator<Item = Channel> {
    let owner = geteuid().as_raw();
    holder_sockets(device).filter_map(move |path| match connect_to(&path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            let _removed = fs::remove_file(path);
            None
        }
        connected => connected.ok().filter(|channel| channel.peer_uid().is_ok_and(|uid| uid == owner)),
    })
}

fn connect_to(path: &Path) -> io::Result<Channel> {
    let stream = UnixStream::from(socket::socket(
        AddressFamily::Unix,
        SockType::Stream,
        SockFlag::SOCK_CLOEXEC,
        None,
    )?);
    stream.set_write_timeout(Some(CONNECT_TIMEOUT))?;
    socket::connect(stream.as_raw_fd(), &UnixAddr::new(path)?)?;
    Ok(Channel::new(stream))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn only_a_private_directory_gets_the_socket() {
        let top = tempfile::tempdir().expect("temporary directory");
        let dir = top.path().join("dir");
        let link = top.path().join("link");
        bind_in_private_dir(&dir.join("s")).expect("a new directory");
        std::os::unix::fs::symlink(&dir, &link).expect("made");
        bind_in_private_dir(&link.join("s")).expect_err("a symlink");
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o750)).expect("changed");
        bind_in_private_dir(&dir.join("s")).expect_err("others may enter");
    }

    #[test]
    fn a_socket_removes_its_own_file_but_not_a_later_one() {
        let top = tempfile::tempdir().expect("temporary directory");
        let path = top.path().join("dir/s");
        let bind =
            || ControlSocket::adopt(bind_in_private_dir(&path).expect("bound").into(), path.clone(), (0, 1));
        let earlier = bind();
        let later = bind();
        drop(earlier);
        connect_to(&path).expect("the later one listens");
        drop(later);
        assert!(!path.exists());
    }
}
