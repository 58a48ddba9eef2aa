//! The `--takeover` command: asks the process of a mount to replace itself with this program, and reports the
//! outcome.

use super::channel::{Channel, after, encode_path, unexpected};
use super::control_socket;
use crate::process::failure::Failure;
use crate::process::mountpoint::{self, Mount};
use crate::process::namespace::MountNamespace;
use crate::process::unmount::check_mounted;
use dfs_proto::takeover::Request;
use dfs_proto::takeover::frame::Body;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long the old process may take to accept the request. It may be busy with another one.
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the takeover may take. The old process's own limits add up to less.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the command waits for the old process to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns when the new process serves the mount.
///
/// # Errors
/// No dfs is mounted there, the caller may not take it over, or the takeover failed.
pub fn run(named: &Path, namespace: &MountNamespace) -> Result<(), Failure> {
    let mount = namespace.run(|| find_mount(named))?;
    let failure = |cause: &dyn std::fmt::Display| {
        Failure::operation(format!("cannot take over {}: {cause}", named.display()))
    };
    let owner = mount.owner.unwrap_or(0);
    let caller = nix::unistd::geteuid().as_raw();
    if caller != 0 && caller != owner {
        return Err(failure(&"only root and the user who mounted it may"));
    }

    let program = own_program(&mount).map_err(|error| failure(&error))?;
    let channel = control_socket::connect(owner, &mount).ok_or_else(|| {
        failure(&"its process has ended or does not support takeover; unmount and mount again")
    })?;
    request(&channel, &program).map_err(|error| failure(&error))
}

/// Prefers the mount table to resolving the path, which may wait for the mount.
fn find_mount(named: &Path) -> Result<Mount, Failure> {
    let invalid = |error| Failure::usage(format!("{}: {error}", named.display()));
    check_mounted(&std::path::absolute(named).map_err(invalid)?, named)
        .or_else(|_| check_mounted(&mountpoint::resolve(named).map_err(invalid)?, named))
}

fn own_program(mount: &Mount) -> io::Result<PathBuf> {
    // It would deadlock on its first page fault.
    if std::fs::metadata("/proc/self/exe")?.dev() == libc::makedev(mount.major, mount.minor) {
        return Err(io::Error::other("this program is in the mount itself"));
    }
    std::env::current_exe()
}

/// Begins a conversation on a mount's control socket.
pub fn ask(channel: &Channel, request: Body) -> io::Result<()> {
    let Body::Greeting(_) = channel.receive(after(GREETING_TIMEOUT))? else { return Err(unexpected()) };
    channel.send(request, after(GREETING_TIMEOUT))
}

fn request(channel: &Channel, program: &Path) -> io::Result<()> {
    ask(channel, Body::Request(Request { program: encode_path(program) }))?;
    let Body::Done(_) = channel.receive(after(OUTCOME_TIMEOUT))? else { return Err(unexpected()) };
    // The connection closes when the old process exits. The takeover is complete even if that is late.
    let _closed = channel.receive(after(EXIT_TIMEOUT));
    Ok(())
}
