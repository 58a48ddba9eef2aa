//! A process as a holder: the watchdog, or `dfs-mount --hold`. It passes what it holds to any process of the
//! mount's owner that connects to its socket.

use super::{Held, unblock};
use crate::crash_table::Word;
use crate::process::failure::Failure;
use crate::process::mountpoint::{self, Mount};
use crate::process::takeover::channel::{Channel, after, unexpected};
use crate::process::takeover::command::ask;
use crate::process::takeover::control_socket::{self, ControlSocket};
use dfs_proto::takeover::Empty;
use dfs_proto::takeover::frame::Body;
use nix::poll::{PollFd, PollFlags, poll};
use std::fs::File;
use std::io::{self, Seek};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);
/// How often a holder checks whether it is still needed.
const INTERVAL_MS: u16 = 500;

/// After how many intervals it unblocks a killed process. The watchdog comes first, if that lives.
const STUCK_INTERVALS: u32 = 6;

/// Serves at most one connection, for which it waits briefly.
pub fn offer(held: &Held, socket: &ControlSocket) {
    let _interrupted = poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], INTERVAL_MS);
    if let Some(peer) = socket.try_accept().filter(|peer| peer.check_peer().is_ok()) {
        let _peer_has_left = peer.send_with(Body::Held(Empty {}), &held.descriptors(), after(TIMEOUT));
    }
}

fn receive(channel: &Channel) -> io::Result<Vec<OwnedFd>> {
    let mut descriptors = Vec::new();
    let Body::Held(_) = channel.receive_with(&mut descriptors, after(TIMEOUT))? else {
        return Err(unexpected());
    };
    Ok(descriptors)
}

/// Asks the holders of a mount that has no process.
pub fn fetch(mount: &Mount) -> Option<Held> {
    let holders = control_socket::holders((mount.major, mount.minor));
    holders
        .filter_map(|holder| receive(&holder).and_then(Held::open).ok())
        .find(|held| held.belongs_to(mount))
}

/// Whether a mount waits for its recovery.
pub fn is_crashed(mount: &Mount) -> bool {
    // The process of an earlier release would log a connection as a failed takeover.
    control_socket::has_holders((mount.major, mount.minor))
        && control_socket::connect(nix::unistd::geteuid().as_raw(), mount).is_none()
        && fetch(mount).is_some()
}

/// `dfs-mount --hold`. Returns when the mount has ended.
pub fn run(named: &Path) -> Result<(), Failure> {
    let shown = named.display();
    let mount = mountpoint::find_dfs(named)
        .ok_or_else(|| Failure::usage(format!("{shown}: no dfs is mounted there")))?;
    hold(&mount).map_err(|error| Failure::operation(format!("cannot hold {shown}: {error}")))
}

fn hold(mount: &Mount) -> io::Result<()> {
    let (held, mut server) = match Server::ask(mount).transpose()? {
        Some((held, server)) => (held, Some(server)),
        None => (
            fetch(mount).ok_or_else(|| io::Error::other("no process of this user serves or holds it"))?,
            None,
        ),
    };

    let socket = ControlSocket::bind_for_holder(held.device_number())?;
    while held.is_alive() && (server.is_some() || held.is_attached()) {
        offer(&held, &socket);
        server = server.and_then(|server| server.watch(&held)).or_else(|| Some(Server::ask(mount)?.ok()?.1));
    }
    Ok(())
}

/// The process that serves the mount, as a holder in another container sees it.
struct Server {
    pid: u64,
    device: File,
    /// Its file in `/proc`.
    status: File,
    stuck_intervals: u32,
}

impl Server {
    /// None: the mount has no process.
    fn ask(mount: &Mount) -> Option<io::Result<(Held, Self)>> {
        let process = control_socket::connect(nix::unistd::geteuid().as_raw(), mount)?;
        Some(ask(&process, Body::Hold(Empty {})).and_then(|()| {
            let [spare, table, device, status] = receive(&process)?.try_into().map_err(|_| unexpected())?;
            let held = Held::open(vec![spare, table])?;
            let pid = held.table.get(Word::Process)?;
            Ok((held, Self { pid, device: device.into(), status: status.into(), stuck_intervals: 0 }))
        }))
    }

    /// Whether its main thread has ended. None: all its threads have.
    fn is_killed(&self) -> Option<bool> {
        (&self.status).rewind().ok()?;
        let status = io::read_to_string(&self.status).ok()?;
        let is_killed = status.contains("\nState:\tZ");
        (!is_killed || !status.contains("\nThreads:\t1\n")).then_some(is_killed)
    }

    /// None: it serves no more. Closing its descriptor fails the requests that a killed one had read.
    fn watch(mut self, held: &Held) -> Option<Self> {
        self.stuck_intervals += u32::from(self.is_killed()?);
        if held.table.get(Word::Process).ok()? != self.pid {
            return None;
        }

        if self.stuck_intervals >= STUCK_INTERVALS {
            unblock::fail_requests(&self.device, held.table.get(Word::Request).ok()?, || {
                self.is_killed().is_none()
            });
        }
        Some(self)
    }
}
