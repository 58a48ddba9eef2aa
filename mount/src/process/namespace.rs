//! Mount namespaces (`-N`).
//!
//! As mount(8) does, dfs-mount enters the target namespace only for the calls that concern the mount point.
//! Each runs on a short-lived thread. The settings, `/dev/fuse`, `/proc`, name resolution and the log belong
//! to the original namespace, so the target needs nothing but the mount point.

use super::failure::Failure;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// The original `/proc`, once a target namespace is open. The target may have none, or that of another pid
/// namespace.
static ORIGINAL_PROC: OnceLock<File> = OnceLock::new();

/// The mount namespace that contains the mount point. An open one stays alive until this is dropped.
pub struct MountNamespace(Option<File>);

impl MountNamespace {
    /// Opens the argument of `-N`: a process id or a namespace file. `None` is the namespace of this process.
    ///
    /// # Errors
    /// It does not exist, is not a mount namespace, or this process may not enter it.
    pub fn open(argument: Option<&Path>) -> Result<Self, Failure> {
        let Some(argument) = argument else { return Ok(Self(None)) };
        let failure = |error: io::Error| {
            let prefix = format!("mount namespace {}", argument.display());
            match error.raw_os_error() {
                Some(libc::EINVAL) => Failure::usage(format!("{prefix}: not a mount namespace")),
                Some(libc::ENOENT) => Failure::usage(format!("{prefix}: no such process or file")),
                _ => Failure::operation(format!("{prefix}: {error}")),
            }
        };

        let path = match argument.to_str().and_then(|text| text.parse::<u32>().ok()) {
            Some(pid) => PathBuf::from(format!("/proc/{pid}/ns/mnt")),
            None => argument.to_owned(),
        };

        // Without O_NONBLOCK, opening a FIFO would wait for a writer.
        let flags = libc::O_NONBLOCK | libc::O_NOCTTY;
        let file = File::options().read(true).custom_flags(flags).open(path).map_err(failure)?;
        let target = file.metadata().map_err(failure)?;
        let proc_failure = |error| Failure::operation(format!("/proc: {error}"));
        let own = std::fs::metadata("/proc/self/ns/mnt").map_err(proc_failure)?;
        if (target.dev(), target.ino()) == (own.dev(), own.ino()) {
            return Ok(Self(None));
        }

        let proc = File::open("/proc").map_err(proc_failure)?;
        ORIGINAL_PROC.get_or_init(|| proc);
        let namespace = Self(Some(file));
        namespace.enter(|| Ok(())).map_err(failure)?;
        Ok(namespace)
    }

    /// The namespace of another process's [`Self::descriptor`].
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn adopt(descriptor: Option<&OwnedFd>) -> Result<Self, Failure> {
        let path = descriptor.map(|open| PathBuf::from(format!("/proc/self/fd/{}", open.as_raw_fd())));
        Self::open(path.as_deref())
    }

    /// `None`: this is the namespace of the process.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.0.as_ref().map(File::as_fd)
    }

    /// Whether this is not the namespace of the process.
    pub fn is_foreign(&self) -> bool {
        self.0.is_some()
    }

    /// Runs `work` in the namespace. The thread has ended on return, so the caller may still fork.
    ///
    /// # Errors
    /// That of `work`, or the namespace cannot be entered.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let Some(file) = &self.0 else { return work() };
        std::thread::scope(|scope| {
            let thread =
                std::thread::Builder::new().name("namespace".to_owned()).spawn_scoped(scope, || {
                    // SAFETY: the descriptor is open, and neither call touches memory. setns(2) refuses a
                    // thread that shares its root and working directory with others, hence the unshare.
                    let entered = unsafe {
                        libc::unshare(libc::CLONE_FS) == 0
                            && libc::setns(file.as_raw_fd(), libc::CLONE_NEWNS) == 0
                    };
                    if entered { work() } else { Err(io::Error::last_os_error()) }
                })?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// As [`Self::enter`], for work that fails with a [`Failure`].
    ///
    /// # Errors
    /// That of `work`, or the namespace cannot be entered.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> Result<T, Failure> + Send) -> Result<T, Failure> {
        self.enter(|| Ok(work())).map_err(|error| Failure::operation(format!("mount namespace: {error}")))?
    }

    /// Makes another dfs-mount process use this namespace. It inherits the descriptor as its standard input.
    ///
    /// # Errors
    /// The descriptor cannot be duplicated.
    pub fn pass_to(&self, command: &mut Command) -> io::Result<()> {
        match &self.0 {
            Some(file) => command.args(["-N", "/proc/self/fd/0"]).stdin(file.try_clone()?),
            None => command.stdin(Stdio::null()),
        };
        Ok(())
    }
}

/// The mount table of the calling thread's namespace, in the format of proc_pid_mountinfo(5).
///
/// # Errors
/// `/proc` cannot be read.
pub fn read_mountinfo() -> io::Result<Vec<u8>> {
    let Some(proc) = ORIGINAL_PROC.get() else { return std::fs::read("/proc/self/mountinfo") };
    let path = c"thread-self/mountinfo";
    // SAFETY: the descriptor is open and the path ends with a zero byte.
    let descriptor =
        unsafe { libc::openat(proc.as_raw_fd(), path.as_ptr(), libc::O_RDONLY | libc::O_CLOEXEC) };
    if descriptor < 0 {
        return Err(io::Error::last_os_error());
    }
    let mut text = Vec::new();
    // SAFETY: the descriptor was just opened and has no other owner.
    unsafe { File::from_raw_fd(descriptor) }.read_to_end(&mut text)?;
    Ok(text)
}

/// Names this process's pid namespace.
pub fn pid_namespace() -> bytes::Bytes {
    std::fs::read_link("/proc/self/ns/pid").unwrap_or_default().into_os_string().into_encoded_bytes().into()
}

/// The kernel numbers a mount's callers as its first process saw them. In another namespace, those numbers
/// would give a caller the groups of some other process.
pub fn check_pid_namespace(original: &[u8]) -> io::Result<()> {
    if pid_namespace() == original {
        Ok(())
    } else {
        Err(io::Error::other("it was mounted in another pid namespace"))
    }
}
