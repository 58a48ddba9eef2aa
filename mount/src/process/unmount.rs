//! Unmounting (`dfs-mount --unmount` and `umount.fuse.dfs`).
//!
//! The command returns when all written data is durable and the mount's process has exited, so
//! `umount /mnt/dfs; poweroff` loses nothing.

use super::daemonize::wait_for_end;
use super::failure::Failure;
use super::mountpoint::{self, FS_TYPE, Mount, UnmountMode};
use super::recovery::holder;
use crate::fuse::SERVER_PID;
use crate::procfs;
use dfs_proto::limits;
use nix::errno::Errno;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long the process may take to end once it is unmounted: what is left to do is bounded by its operation
/// time-out.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long its other threads are waited for after its main thread.
const THREADS_WAIT: Duration = Duration::from_secs(2);
/// How long an unmount waits for the flush, also of a hard mount. The mount and its data then stay.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(limits::OPERATION_MS + limits::OPERATION_SLACK_MS);
/// How long a lazy unmount waits for the flush. dfs-mount continues the flush afterwards.
const LAZY_FLUSH: Duration = Duration::from_secs(10);
/// How long a busy mount is retried, and how often. A single stat(2) or statfs(2) of another process makes it
/// busy while the call lasts.
const BUSY_TIMEOUT: Duration = Duration::from_secs(3);
const BUSY_INTERVAL: Duration = Duration::from_millis(20);

/// Flushes and unmounts; with [`UnmountMode::Abort`] only the latter.
///
/// # Errors
/// Nothing of dfs is mounted there; it is busy; bytes could not be written (then it stays mounted, unless
/// `how` says otherwise).
pub fn run(named: &Path, how: UnmountMode) -> Result<(), Failure> {
    let shown = named.display();
    // These send no request to the mount, which may not respond. A crashed one has nothing to flush.
    let crashed =
        (how != UnmountMode::Abort).then(|| mountpoint::find_dfs(named)).flatten().filter(holder::is_crashed);
    let place = match &crashed {
        Some(mount) => Ok(mount.place.clone()),
        None if how == UnmountMode::Abort => std::path::absolute(named),
        None => mountpoint::resolve(named),
    };
    let place = place.map_err(|error| Failure::usage(format!("{shown}: {error}")))?;
    let mount = check_mounted(&place, named)?;

    let unmount = |how| {
        unmount_when_idle(&place, how).map_err(|error| match error.raw_os_error() {
            Some(libc::EBUSY) => Failure::operation(format!("{shown} is busy")),
            _ => Failure::operation(format!("{shown}: {error}")),
        })
    };

    if how == UnmountMode::Abort || crashed.is_some() {
        return unmount(how);
    }
    if mountpoint::is_dead(&place) {
        return unmount(UnmountMode::Lazy);
    }

    let flush_timeout = if how == UnmountMode::Lazy { LAZY_FLUSH } else { FLUSH_TIMEOUT };
    let process = match flush_within(&place, flush_timeout) {
        Ok(process) => process,
        Err(error) if how == UnmountMode::Lazy => {
            // The unmount must follow even if the terminal has closed.
            let _ = writeln!(io::stderr(), "dfs-mount: {shown}: not everything could be written: {error}");
            return unmount(how);
        }
        Err(error) => {
            return Err(Failure::operation(format!("{shown}: not everything could be written: {error}")));
        }
    };

    let times_mounted =
        || mountpoint::times_mounted(&mount).map_err(|error| Failure::operation(format!("/proc: {error}")));
    // Checked before the unmount too: afterwards another file system may reuse the device number.
    let is_bound = times_mounted()? > 1;
    unmount(how)?;

    // Where directories above it are bound (`mount --rbind`), the other mounts have gone with this one.
    let stays = is_bound && times_mounted()? > 0;
    // A lazy unmount lives as long as files are open, and the process serves what a bind mount was made of.
    if how == UnmountMode::Lazy || stays {
        return Ok(());
    }

    match wait_for_exit(process) {
        Ok(true) => Ok(()),
        Ok(false) => Err(Failure::operation(format!(
            "{shown}: process {process} has not ended after {EXIT_TIMEOUT:?}"
        ))),
        Err(error) => Err(Failure::operation(format!("{shown}: process {process}: {error}"))),
    }
}

/// False: the process still runs. The kernel may hold one of its threads on a hung cache disk for ever, but
/// its work is done once its main thread has exited.
fn wait_for_exit(process: u32) -> io::Result<bool> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while Instant::now() < deadline {
        let has_finished = procfs::is_zombie(process);
        if wait_for_end(process, THREADS_WAIT)? || has_finished {
            return Ok(true);
        }
    }
    Ok(false)
}

fn unmount_when_idle(place: &Path, how: UnmountMode) -> io::Result<()> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    loop {
        match mountpoint::unmount(place, how) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) && Instant::now() < deadline => {
                std::thread::sleep(BUSY_INTERVAL);
            }
            result => return result,
        }
    }
}

/// What is mounted on a place. Refuses it if that is no dfs; `named`: how the user calls it.
///
/// # Errors
/// That, or `/proc` cannot be read.
pub fn check_mounted(place: &Path, named: &Path) -> Result<Mount, Failure> {
    let mounted =
        mountpoint::mounted_on(place).map_err(|error| Failure::operation(format!("/proc: {error}")))?;
    mounted
        .filter(|mount| mount.fs_type == FS_TYPE)
        .ok_or_else(|| Failure::usage(format!("{}: no dfs is mounted there", named.display())))
}

/// As [`flush`], with a timeout. A flush that still hangs then ends with this process.
fn flush_within(place: &Path, bound: Duration) -> io::Result<u32> {
    let (sender, flushed) = std::sync::mpsc::channel();
    let place = place.to_owned();
    std::thread::Builder::new().name("flush".to_owned()).spawn(move || {
        // The receiver is gone after a timeout.
        let _late = sender.send(flush(&place));
    })?;
    flushed.recv_timeout(bound).unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Makes everything durable that was written through a mount, and returns the id of the process that serves
/// it.
pub fn flush(place: &Path) -> io::Result<u32> {
    let root = File::open(place)?;
    // SAFETY: the descriptor is open. Dirty pages of shared mappings go to the process.
    let mapped = Errno::result(unsafe { libc::syncfs(root.as_raw_fd()) });
    // Each call reports a loss once. Both are made, so that the next flush does not fail for the same loss.
    root.sync_all()?;
    mapped?;

    let mut process = 0_u32;
    // SAFETY: the ioctl writes four bytes (its number says so), which is the size of `process`.
    if unsafe { libc::ioctl(root.as_raw_fd(), libc::Ioctl::from(SERVER_PID), &raw mut process) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(process)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmount_requires_a_dfs_mount() {
        let dir = tempfile::tempdir().expect("temporary directory");
        for place in [dir.path().to_owned(), dir.path().join("missing"), "/proc".into()] {
            let failure = run(&place, UnmountMode::Now).expect_err("not ours");
            assert_eq!(failure.status, 2, "{failure}");
            assert_eq!(run(&place, UnmountMode::Abort).expect_err("not ours").status, 2);
        }
    }
}
