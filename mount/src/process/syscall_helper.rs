//! Helper process for system calls that may block on this mount.
//!
//! If a thread of dfs-mount made such a call, it could hang in the kernel with the FUSE device open. Not even
//! SIGKILL could then end the mount.

use super::forced_stat;
use super::mountpoint::{self, UnmountMode};
use super::namespace::MountNamespace;
use crate::fuse::PathResolver;
use crate::kernel_cache::node_ids::InodeHandle;
use clap::ValueEnum;
use futures::FutureExt;
use futures::future::BoxFuture;
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::{Pid, getpgid};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often the helper process is polled for its exit.
const POLL: Duration = Duration::from_millis(2);
/// How often a path is resolved while renames keep the kernel from moving a directory's entry.
const RESOLVE_ATTEMPTS: usize = 200;
/// The exit status for an error without an errno.
const OTHER: u8 = 255;

/// The call that a helper process makes. Its exit status is an errno.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum HelperTask {
    /// Has the kernel hand over what programs have changed in shared mappings.
    Write,
    /// As umount(8).
    Unmount,
    /// Ends every request that is under way with an error, and takes the mount out of the tree.
    Abort,
    /// The same, if what is mounted there is dead.
    Clear,
    /// Calls statfs(2), which parks one of the threads that read requests for a takeover.
    Statfs,
    /// Calls lstat(2) on a path in the mount.
    Resolve,
    /// Makes the kernel request the attributes of a path in the mount.
    Stat,
    /// The same for a file handle.
    StatHandle,
}

/// Resolves paths of a mount in helper processes.
pub struct Resolver {
    pub namespace: Arc<MountNamespace>,
    pub place: PathBuf,
}

impl PathResolver for Resolver {
    fn resolve<'a>(&'a self, path: &'a Path, timeout: Duration) -> BoxFuture<'a, io::Result<()>> {
        async move { assist(HelperTask::Resolve, &self.namespace, &self.place.join(path), timeout).await }
            .boxed()
    }

    fn stat<'a>(
        &'a self,
        handle: InodeHandle,
        path: Option<&'a Path>,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<()>> {
        async move {
            // The mount may have moved, or only a bind mount of it may be left.
            let place = self.namespace.enter(|| mountpoint::reachable_place(handle.device))?;
            let place = place.ok_or(io::ErrorKind::NotFound)?;

            let handle_path = forced_stat::handle_path(&place, handle);
            let by_handle = assist(HelperTask::StatHandle, &self.namespace, &handle_path, timeout).await;
            let has_reached_file = |error: &io::Error| {
                matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock)
            };
            let is_refused = by_handle.as_ref().is_err_and(|error| !has_reached_file(error));
            match path.filter(|_| is_refused) {
                Some(path) => assist(HelperTask::Stat, &self.namespace, &place.join(path), timeout).await,
                None => by_handle,
            }
        }
        .boxed()
    }

    fn owns(&self, thread: u32) -> bool {
        // A helper is a child that leads its process group.
        let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        let leader = getpgid(Some(Pid::from_raw(thread.cast_signed())));
        thread != 0 && leader.and_then(|leader| waitid(Id::Pid(leader), flags)).is_ok()
    }
}

/// A helper process that is killed when this is dropped.
struct HelperProcess(Child);

impl Drop for HelperProcess {
    fn drop(&mut self) {
        // It may have ended; and one that hangs in the kernel ends when dfs-mount does.
        if matches!(self.0.try_wait(), Ok(None)) {
            let _killed = self.0.kill();
            let pid = Pid::from_raw(self.0.id().cast_signed());
            let _reaper =
                std::thread::Builder::new().spawn(move || waitid(Id::Pid(pid), WaitPidFlag::WEXITED));
        }
    }
}

/// Runs a task in a helper process.
///
/// # Errors
/// The call's error; TimedOut after `bound`.
pub async fn assist(
    task: HelperTask,
    namespace: &MountNamespace,
    place: &Path,
    bound: Duration,
) -> io::Result<()> {
    let name = task.to_possible_value().expect("no task is hidden").get_name().to_owned();
    let mut command = Command::new("/proc/self/exe");
    command.args(["--assist", &name]).arg(place).process_group(0);
    namespace.pass_to(&mut command)?;

    let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    let mut helper = HelperProcess(child);
    let deadline = Instant::now() + bound;
    loop {
        if let Some(status) = helper.0.try_wait()? {
            return match status.code() {
                Some(0) => Ok(()),
                Some(code) if code != i32::from(OTHER) => Err(io::Error::from_raw_os_error(code)),
                _ => Err(io::Error::other(format!("the helper process ended with {status}"))),
            };
        }

        if Instant::now() >= deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Runs a task in this process, which is the helper. Returns the exit status.
pub fn run(task: HelperTask, place: &Path) -> u8 {
    let done = match task {
        HelperTask::Write => write_pages(place),
        HelperTask::Unmount => mountpoint::unmount(place, UnmountMode::Now),
        HelperTask::Statfs => mountpoint::statfs(place),
        HelperTask::Resolve => resolve(place),
        HelperTask::Stat => forced_stat::by_path(place),
        HelperTask::StatHandle => forced_stat::by_handle(place),
        HelperTask::Clear if !mountpoint::is_dead(place) => Ok(()),
        HelperTask::Abort | HelperTask::Clear => mountpoint::unmount(place, UnmountMode::Abort),
    };
    match done {
        Ok(()) => 0,
        Err(error) => error.raw_os_error().and_then(|code| u8::try_from(code).ok()).unwrap_or(OTHER),
    }
}

fn resolve(path: &Path) -> io::Result<()> {
    for _ in 0..RESOLVE_ATTEMPTS {
        match path.symlink_metadata() {
            Err(error) if error.raw_os_error() == Some(libc::ESTALE) => std::thread::sleep(POLL),
            result => return result.map(drop),
        }
    }
    Err(io::Error::from_raw_os_error(libc::ESTALE))
}

fn write_pages(place: &Path) -> io::Result<()> {
    use std::os::fd::AsRawFd;
    let root = std::fs::File::open(place)?;
    // SAFETY: the descriptor is open and the call touches no memory.
    if unsafe { libc::syncfs(root.as_raw_fd()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_status_is_the_errno() {
        let dir = tempfile::tempdir().expect("temporary directory");
        assert_eq!(run(HelperTask::Write, dir.path()), 0);
        assert_eq!(run(HelperTask::Clear, dir.path()), 0, "a live directory is not unmounted");
        assert_eq!(i32::from(run(HelperTask::Write, &dir.path().join("missing"))), libc::ENOENT);
    }
}
