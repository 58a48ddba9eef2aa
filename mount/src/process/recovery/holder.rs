//! A process as a holder: the watchdog, or `dfs-mount --hold`. It passes what it holds to any process of the
//! mount's owner that connects to its socket.

use super::Held;
use crate::process::failure::Failure;
use crate::process::mountpoint::{self, Mount};
use crate::process::takeover::channel::{Channel, after, unexpected};
use crate::process::takeover::command::ask;
use crate::process::takeover::control_socket::{self, ControlSocket};
use dfs_proto::takeover::Empty;
use dfs_proto::takeover::frame::Body;
use nix::poll::{PollFd, PollFlags, poll};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);
/// How often a holder checks whether it is still needed.
const INTERVAL_MS: u16 = 500;

/// Serves at most one connection, for which it waits briefly.
pub fn offer(held: &Held, socket: &ControlSocket) {
    let _interrupted = poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], INTERVAL_MS);
    if let Some(peer) = socket.try_accept().filter(|peer| peer.check_peer().is_ok()) {
        let _peer_has_left = peer.send_with(Body::Held(Empty {}), &held.descriptors(), after(TIMEOUT));
    }
}

fn receive(channel: &Channel) -> io::Result<Held> {
    let mut descriptors = Vec::new();
    let Body::Held(_) = channel.receive_with(&mut descriptors, after(TIMEOUT))? else {
        return Err(unexpected());
    };
    Held::open(descriptors)
}

/// Asks the holders of a mount that has no process.
pub fn fetch(mount: &Mount) -> Option<Held> {
    let holders = control_socket::holders((mount.major, mount.minor));
    holders.filter_map(|holder| receive(&holder).ok()).find(|held| held.belongs_to(mount))
}

/// `dfs-mount --hold`. Returns when the mount has ended.
pub fn run(named: &Path) -> Result<(), Failure> {
    let shown = named.display();
    let mount = mountpoint::find_dfs(named)
        .ok_or_else(|| Failure::usage(format!("{shown}: no dfs is mounted there")))?;
    hold(&mount).map_err(|error| Failure::operation(format!("cannot hold {shown}: {error}")))
}

fn hold(mount: &Mount) -> io::Result<()> {
    let held = match control_socket::connect(nix::unistd::geteuid().as_raw(), mount) {
        Some(process) => ask(&process, Body::Hold(Empty {})).and_then(|()| receive(&process))?,
        None => fetch(mount).ok_or_else(|| io::Error::other("no process of this user serves or holds it"))?,
    };

    let socket = ControlSocket::bind_for_holder(held.device_number())?;
    while held.is_alive() {
        offer(&held, &socket);
    }
    Ok(())
}
