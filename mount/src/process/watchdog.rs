//! Watchdog: a child process that aborts the FUSE connection if dfs-mount cannot finish exiting.
//!
//! A notification can wait uninterruptibly for a page or a directory that an unanswered request keeps locked.
//! If dfs-mount is killed or crashes then, that thread keeps `/dev/fuse` open, so the kernel never ends the
//! request. Only another process can break this deadlock, through the connection's `abort` file in the
//! fusectl file system.
//!
//! The watchdog's standard output is that file. Its standard input is a pipe that closes with dfs-mount's
//! last thread.
//!
//! With the option `recover`, the watchdog first fails the requests instead. After a crash it holds the
//! connection, and starts a background mount again. Its standard input is then a socket, with one frame.

use super::recovery::{Held, holder, unblock};
use super::takeover::channel::{Channel, after, decode_path, unexpected};
use super::takeover::control_socket::ControlSocket;
use crate::crash_table::Word;
use crate::{detached_mount, procfs};
use dfs_proto::takeover::Watch;
use dfs_proto::takeover::frame::Body;
use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// The process name. It does not contain "dfs-mount", so that killing by that name spares the watchdog.
pub const NAME: &CStr = c"dfs-watchdog";
/// How often the watchdog checks dfs-mount's main thread, and how long the other threads may outlive it.
const INTERVAL_MS: libc::c_int = 1000;
const FRAME_TIMEOUT: Duration = Duration::from_secs(10);
/// The exit status of a dfs-mount that no further attempt can help.
const INVALID_SETTINGS: i32 = 2;
/// Where systems mount fusectl.
const FUSECTL: &str = "/sys/fs/fuse/connections";

/// A running watchdog. It lasts as long as this process, even if this is dropped.
pub struct Watchdog(Child);

impl Watchdog {
    /// Starts the watchdog of the mount with this minor device number. A failure is logged: the mount works
    /// without it.
    pub fn start(minor: u32, recovery: Option<(Watch, [BorrowedFd<'_>; 3])>) -> Option<Self> {
        let warn = |error: &io::Error| {
            tracing::warn!(
                %error,
                "no watchdog: a killed dfs-mount may need umount -f; is {FUSECTL} mounted?"
            );
        };
        Self::spawn(minor, recovery).inspect_err(warn).ok()
    }

    fn spawn(minor: u32, recovery: Option<(Watch, [BorrowedFd<'_>; 3])>) -> io::Result<Self> {
        let mut command = Command::new("/proc/self/exe");
        command.arg0(OsStr::from_bytes(NAME.to_bytes())).current_dir("/").process_group(0);
        // Opened now: after an unmount the open file has no effect, but its path may belong to another mount.
        let abort = open_abort_file(minor);
        command.stderr(Stdio::null());

        let Some((watch, descriptors)) = recovery else {
            let mut child = command.stdin(Stdio::piped()).stdout(abort?).spawn()?;
            std::mem::forget(child.stdin.take());
            return Ok(Self(child));
        };

        let (ours, theirs) = UnixStream::pair()?;
        let child =
            command.stdin(OwnedFd::from(theirs)).stdout(abort.map_or(Stdio::null(), Stdio::from)).spawn()?;
        let channel = Channel::new(ours);
        channel.send_with(Body::Watch(watch), &descriptors, after(FRAME_TIMEOUT))?;
        std::mem::forget(channel);
        Ok(Self(child))
    }

    /// Call when another process has taken the connection over.
    pub fn stop(mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            tracing::warn!(%error, "cannot stop the watchdog");
        }
    }
}

fn open_abort_file(minor: u32) -> io::Result<File> {
    let open = |fusectl: &str| File::options().write(true).open(format!("{fusectl}/{minor}/abort"));
    detached_mount::mount(c"fusectl")
        .and_then(|root| open(&format!("/proc/self/fd/{}", root.as_raw_fd())))
        .or_else(|_| open(FUSECTL))
}

/// Runs in the watchdog process, until dfs-mount has exited or its connection is aborted.
///
/// # Errors
/// The connection could not be aborted.
pub fn run() -> io::Result<()> {
    // SAFETY: the name is a static C string, and nothing in this process owns a descriptor above 2.
    unsafe {
        libc::prctl(libc::PR_SET_NAME, NAME.as_ptr());
        // A service manager sends these to every process of the service.
        for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP] {
            libc::signal(signal, libc::SIG_IGN);
        }
        // Before Linux 5.9, inherited descriptors stay open until dfs-mount has exited.
        libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0);
    }

    let parent = Channel::new(io::stdin().as_fd().try_clone_to_owned()?.into());
    if parent.peer_uid().is_ok() { watch_and_hold(&parent) } else { watch(|| false) }
}

/// `unblock` returns whether it has let dfs-mount exit.
fn watch(unblock: impl FnOnce() -> bool) -> io::Result<()> {
    while !wait_for_exit(INTERVAL_MS) {
        if procfs::is_parent_zombie() && !wait_for_exit(INTERVAL_MS) {
            return if unblock() { Ok(()) } else { io::stdout().write_all(b"1\n") };
        }
    }
    Ok(())
}

fn watch_and_hold(parent: &Channel) -> io::Result<()> {
    let mut descriptors = Vec::new();
    let frame = parent.receive_with(&mut descriptors, after(FRAME_TIMEOUT))?;
    let (Body::Watch(task), Some(device)) = (frame, descriptors.pop()) else { return Err(unexpected()) };
    let held = Held::open(descriptors)?;
    // With -N it is in another namespace.
    let was_attached = held.is_attached();
    let socket = task.holds.then(|| ControlSocket::bind_for_holder(held.device_number()).ok()).flatten();

    let device = File::from(device);
    watch(|| {
        unblock::fail_requests(&device, held.table.get(Word::Request).unwrap_or(0), || wait_for_exit(1))
    })?;
    // The kernel now fails the requests that dfs-mount had read.
    drop(device);

    let Some(socket) = socket else { return Ok(()) };
    let mut attempt: Option<Child> = None;
    while held.is_alive()
        && held.table.generation() == task.generation
        && (held.is_attached() || !was_attached)
    {
        holder::offer(&held, &socket);
        attempt = match attempt.as_mut().map(Child::try_wait).transpose()? {
            None => match restart(&task, &held) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                // The lack of memory that killed dfs-mount may last.
                started => started.ok().flatten(),
            },
            Some(None) => attempt,
            Some(Some(status)) if status.code() == Some(INVALID_SETTINGS) => break,
            Some(Some(_)) => None,
        };
    }
    Ok(())
}

/// None: a supervisor does that.
fn restart(task: &Watch, held: &Held) -> io::Result<Option<Child>> {
    let Some((program, arguments)) = task.restart.split_first() else { return Ok(None) };
    let mut command = Command::new(decode_path(program));
    command.args(arguments.iter().map(decode_path)).stdin(Stdio::null()).stdout(Stdio::null());

    let directory = decode_path(&held.header.directory);
    if directory.is_dir() {
        command.current_dir(directory);
    }
    command.spawn().map(Some)
}

/// Returns whether dfs-mount's descriptors are closed.
fn wait_for_exit(timeout_ms: libc::c_int) -> bool {
    let mut pipe = libc::pollfd { fd: libc::STDIN_FILENO, events: libc::POLLIN, revents: 0 };
    // SAFETY: it points to one entry, which outlives the call.
    unsafe { libc::poll(&raw mut pipe, 1, timeout_ms) > 0 }
}
