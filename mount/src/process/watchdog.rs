//! Watchdog: a child process that aborts the FUSE connection if dfs-mount cannot finish exiting.
//!
//! A notification can wait uninterruptibly for a page or a directory that an unanswered request keeps locked.
//! If dfs-mount is killed or crashes then, that thread keeps `/dev/fuse` open, so the kernel never ends the
//! request. Only another process can break this deadlock, through the connection's `abort` file in the
//! fusectl file system.
//!
//! The watchdog's standard output is that file. Its standard input is a pipe that closes with dfs-mount's
//! last thread.

use crate::{detached_mount, procfs};
use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// The process name. It does not contain "dfs-mount", so that killing by that name spares the watchdog.
pub const NAME: &CStr = c"dfs-watchdog";
/// How often the watchdog checks dfs-mount's main thread, and how long the other threads may outlive it.
const INTERVAL_MS: libc::c_int = 1000;
/// Where systems mount fusectl.
const FUSECTL: &str = "/sys/fs/fuse/connections";

/// A running watchdog. It lasts as long as this process, even if this is dropped.
pub struct Watchdog(Child);

impl Watchdog {
    /// Starts the watchdog of the mount with this minor device number. A failure is logged: the mount works
    /// without it.
    pub fn start(minor: u32) -> Option<Self> {
        let warn = |error: &io::Error| {
            tracing::warn!(
                %error,
                "no watchdog: a killed dfs-mount may need umount -f; is {FUSECTL} mounted?"
            );
        };
        Self::spawn(minor).inspect_err(warn).ok()
    }

    fn spawn(minor: u32) -> io::Result<Self> {
        let mut command = Command::new("/proc/self/exe");
        command.arg0(OsStr::from_bytes(NAME.to_bytes())).current_dir("/").process_group(0);
        // Opened now: after an unmount the open file has no effect, but its path may belong to another mount.
        command.stdin(Stdio::piped()).stdout(open_abort_file(minor)?).stderr(Stdio::null());
        let mut child = command.spawn()?;
        std::mem::forget(child.stdin.take());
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

    while !wait_for_exit() {
        if procfs::is_parent_zombie() && !wait_for_exit() {
            return io::stdout().write_all(b"1\n");
        }
    }
    Ok(())
}

/// Waits for one interval at most. Returns whether dfs-mount's descriptors are closed.
fn wait_for_exit() -> bool {
    let mut pipe = libc::pollfd { fd: libc::STDIN_FILENO, events: libc::POLLIN, revents: 0 };
    // SAFETY: it points to one entry, which outlives the call.
    unsafe { libc::poll(&raw mut pipe, 1, INTERVAL_MS) > 0 }
}
